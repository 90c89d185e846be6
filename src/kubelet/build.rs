//! Generates the CSI client, and the server side for the test driver, without `protoc`.

use std::{env, error::Error, fs, path::PathBuf};

const CLIENT: [&str; 2] = ["csi/csi.proto", "csi/registration.proto"];
const DRIVER: [&str; 3] = ["csi/csi.proto", "csi/registration.proto", "examples/csi_driver/controller.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    for file in CLIENT.iter().chain(&DRIVER) {
        println!("cargo:rerun-if-changed={file}");
    }
    let files = protox::compile(CLIENT, ["."])?;
    tonic_prost_build::configure().build_server(false).build_transport(false).compile_fds(files)?;
    let folder = PathBuf::from(env::var("OUT_DIR")?).join("driver");
    fs::create_dir_all(&folder)?;
    let files = protox::compile(DRIVER, ["."])?;
    let driver = tonic_prost_build::configure().build_client(false).build_transport(false).out_dir(folder);
    Ok(driver.compile_fds(files)?)
}

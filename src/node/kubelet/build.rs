//! Generates the gRPC code of CSI, plugin registration and devices, and the server side of the test CSI driver, without `protoc`.

use std::{env, error::Error, fs, path::PathBuf};

const CLIENT: [&str; 2] = ["csi/csi.proto", "registration.proto"];
const DRIVER: [&str; 3] = ["csi/csi.proto", "registration.proto", "examples/csi_driver/controller.proto"];
const DEVICES: [&str; 3] = ["devices/plugin.proto", "devices/dra.proto", "devices/pod_resources.proto"];
/// The messages that the kubelet saves in its records.
const SAVED: [&str; 6] = [
    ".v1beta1.Edits",
    ".v1beta1.Mount",
    ".v1beta1.DeviceNode",
    ".v1beta1.CdiDevice",
    ".dra.Claim",
    ".dra.Device",
];

fn main() -> Result<(), Box<dyn Error>> {
    for file in CLIENT.iter().chain(&DRIVER).chain(&DEVICES) {
        println!("cargo:rerun-if-changed={file}");
    }
    let builder = || tonic_prost_build::configure().build_transport(false);
    builder().build_server(false).compile_fds(protox::compile(CLIENT, ["."])?)?;
    let saved = "#[derive(serde::Deserialize, serde::Serialize)] #[serde(default)]";
    let devices =
        SAVED.iter().fold(builder().btree_map("."), |all, message| all.type_attribute(message, saved));
    devices.compile_fds(protox::compile(DEVICES, ["."])?)?;
    let folder = PathBuf::from(env::var("OUT_DIR")?).join("driver");
    fs::create_dir_all(&folder)?;
    Ok(builder().build_client(false).out_dir(folder).compile_fds(protox::compile(DRIVER, ["."])?)?)
}

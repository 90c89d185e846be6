//! Compiles `cri.proto` without `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=cri.proto");
    let files = protox::compile(["cri.proto"], ["."])?;
    Ok(tonic_prost_build::configure().build_server(false).build_transport(false).compile_fds(files)?)
}

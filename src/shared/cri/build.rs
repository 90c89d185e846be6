//! Compiles the `.proto` files without `protoc`.

const FILES: [&str; 5] = [
    "cri.proto",
    "containerd/content.proto",
    "containerd/images.proto",
    "containerd/leases.proto",
    "containerd/snapshots.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for file in FILES {
        println!("cargo:rerun-if-changed={file}");
    }
    let files = protox::compile(FILES, ["."])?;
    Ok(tonic_prost_build::configure().build_server(false).build_transport(false).compile_fds(files)?)
}

//! Compiles the wire-compatible subset of etcd's v3 API, the Batch service and gRPC's health protocol,
//! without `protoc`.

const FILES: [&str; 5] = ["rpc.proto", "batch.proto", "lock.proto", "election.proto", "health.proto"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for file in FILES {
        println!("cargo:rerun-if-changed={file}");
    }
    let files = protox::compile(FILES, ["."])?;
    tonic_prost_build::configure().bytes(".").codec_path("crate::codec::SizedCodec").compile_fds(files)?;
    Ok(())
}

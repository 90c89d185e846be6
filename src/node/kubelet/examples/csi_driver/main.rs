//! The test driver as a program, to be run beside the usual sidecars: `csi_driver --endpoint /csi/csi.sock --node w1
//! --data /srv/volumes`.

#![expect(clippy::unwrap_used, reason = "the test driver panics on unexpected errors")]

mod controller;
mod driver;

use std::{path::PathBuf, sync::Arc};

use clap::Parser;
use tokio::task::JoinSet;

#[derive(Parser)]
struct Flags {
    /// The socket to listen on.
    #[arg(long)]
    endpoint: PathBuf,
    #[arg(long, default_value = "folders.example.com")]
    name: String,
    /// The driver's ID for the node.
    #[arg(long)]
    node: String,
    /// A data directory that all nodes share.
    #[arg(long)]
    data: PathBuf,
    /// Maximum volumes per node; 0 for no limit.
    #[arg(long, default_value_t = 0)]
    max_volumes: i64,
    /// Registration socket to create in the kubelet's plugins_registry, in place of node-driver-registrar.
    #[arg(long)]
    register: Option<PathBuf>,
}

#[tokio::main]
async fn main() {
    let flags = Flags::parse();
    std::fs::create_dir_all(flags.data.join("volumes")).unwrap();
    let (statuses, mut answers) = tokio::sync::mpsc::unbounded_channel();
    let mut tasks = JoinSet::new();
    if let Some(socket) = &flags.register {
        let (name, endpoint) = (flags.name.clone(), flags.endpoint.clone());
        driver::Registrar { kind: "CSIPlugin".into(), name, endpoint, statuses }.start(socket, &mut tasks);
        tasks.spawn(async move {
            while let Some(answer) = answers.recv().await {
                eprintln!("the kubelet says: {answer:?}");
            }
        });
    }
    let Flags { name, node, data, max_volumes, .. } = flags;
    Arc::new(driver::Driver { name, node, data, max_volumes }).serve(&flags.endpoint).await;
}

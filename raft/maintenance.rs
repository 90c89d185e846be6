//! What a running member does for itself: its disk, its log, its history, and whether its state is the others'.
//!
//! Keeps true: none of it ends while the member may go on. Each is a file of its own, except automatic compaction.

pub(crate) mod corruption;
pub(crate) mod disk_space;
mod log_size;
mod upgrade;

use crate::{
    consensus::node::Node,
    error::Error,
    flags::{Config, Retention},
    identity,
    mvcc::command::Command,
    storage::log::Log,
};
use std::time::Duration;

/// Looks after the disk, the history and the state, until that is found to be wrong.
pub(crate) async fn run(config: &Config, node: &Node, log: &Log) -> Error {
    let path = &config.flags.data_dir;
    tokio::select! {
        () = compact(config, node) => Error::Stopped("nobody compacts".into()),
        () = disk_space::watch(config, node) => Error::Stopped("nobody looks at the disk".into()),
        () = log_size::watch(path, node, log) => Error::Stopped("nobody cuts the log".into()),
        () = upgrade::watch(node) => Error::Stopped("nobody raises the cluster level".into()),
        () = corruption::watch(node) => {
            if let Err(error) = corruption::mark(&identity::folder(path)) {
                tracing::error!(%error, "cannot note that this member's state differs");
            }
            Error::Differs { path: path.clone() }
        }
    }
}

/// Automatic compaction, by the leader.
async fn compact(config: &Config, node: &Node) {
    let (pause, keep) = match config.retention {
        Retention::Off => return std::future::pending().await,
        Retention::Revisions(keep) => (Duration::from_secs(300), Some(keep)),
        Retention::Age(age) => (age.min(Duration::from_secs(3600)).max(Duration::from_secs(1)), None),
    };
    let mut last = node.local.machine.revision();
    loop {
        tokio::time::sleep(pause).await;
        let now = node.local.machine.revision();
        let revision = keep.map_or(last, |keep| now - keep);
        last = now;
        if node.leader() == Some(config.id) && revision > node.local.machine.compacted() {
            match node.propose(Command::Compact(revision)).await {
                Ok(_) => tracing::info!(revision, "compacted"),
                Err(error) => tracing::warn!(%error, revision, "could not compact"),
            }
        }
    }
}

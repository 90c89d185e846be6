//! A member's background tasks: disk space, purging the log, the quota, automatic compaction, corruption checks, upgrades.
//!
//! None of the tasks ends while the member is healthy.

pub(crate) mod corruption;
pub(crate) mod disk_space;
pub(crate) mod purge;
mod quota;
mod reclaim;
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

/// Runs all tasks. Returns when this member's data are found to be damaged, or to differ from the majority's.
pub(crate) async fn run(config: &Config, node: &Node, log: &Log) -> Error {
    let path = &config.flags.data_dir;
    tokio::select! {
        () = compact(config, node) => Error::Stopped("automatic compaction ended".into()),
        () = disk_space::watch(config, node) => Error::Stopped("the disk space monitor ended".into()),
        () = purge::watch(config, node, log) => Error::Stopped("the purge of the log ended".into()),
        () = quota::watch(config, node) => Error::Stopped("the quota monitor ended".into()),
        () = reclaim::watch(config, node) => Error::Stopped("the reclaiming of disk space ended".into()),
        () = upgrade::watch(node) => Error::Stopped("the cluster level monitor ended".into()),
        source = corruption::watch_files(node, log) => Error::Damaged { path: path.clone(), source },
        () = corruption::watch(node, config.flags.corrupt_check_time) => {
            if let Err(error) = corruption::mark(&identity::folder(path)) {
                tracing::error!(%error, "cannot record that this member's data differ");
            }
            Error::Differs { path: path.clone() }
        }
    }
}

/// Automatic compaction, by the leader.
async fn compact(config: &Config, node: &Node) {
    let (pause, keep) = match config.retention {
        Retention::Off | Retention::Quota => return std::future::pending().await,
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

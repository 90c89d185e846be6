//! Limits the Raft log by size. openraft purges only by number of entries (`--snapshot-count`), and one entry
//! may exceed a megabyte.
//!
//! Invariant: an entry is purged only after the state that includes it is on disk.

use crate::{consensus::node::Node, maintenance::disk_space, storage::log::Log};
use platform::threads;
use std::{path::Path, time::Duration};
use tokio::time::sleep_until;

/// Maximum size of the log, in bytes.
const MAX_LOG_BYTES: u64 = 512 << 20;
/// On a small disk the limit is its size divided by this.
const DISK_DIVISOR: u64 = 8;
/// How often the size is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Purges the log whenever it is too large. Never returns.
pub(crate) async fn watch(folder: &Path, node: &Node, log: &Log) {
    let most =
        disk_space::total(folder).map_or(MAX_LOG_BYTES, |total| MAX_LOG_BYTES.min(total / DISK_DIVISOR));
    loop {
        sleep_until(node.local.next_tick(POLL_INTERVAL)).await;
        let size = log.size();
        if size <= most {
            continue;
        }
        // Sync the state first: after a restart openraft assumes that applied entries are on disk, which may
        // not be true yet.
        let machine = node.local.machine.clone();
        let synced = match threads::blocking(move || machine.sync()).await.flatten() {
            Ok(saved) => saved.applied.map_or(0, |id| id.index),
            Err(error) => {
                tracing::warn!(%error, size, "the log is large and cannot be purged");
                continue;
            }
        };
        if let Some(upto) = purge_index(log.first(), synced) {
            tracing::info!(size, upto, "the log is large: purging it");
            let trigger = node.local.raft.trigger();
            // openraft purges only up to its last snapshot; the next check gets the rest. Both calls fail
            // only during shutdown.
            let _ = trigger.snapshot().await;
            let _ = trigger.purge_log(upto).await;
        }
    }
}

/// The index to purge up to: halfway from `first` to `synced`. The newer half is kept so that slightly
/// lagging members need no snapshot.
fn purge_index(first: u64, synced: u64) -> Option<u64> {
    (synced > first).then(|| first + (synced - first) / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_older_half_of_the_log_is_purged() {
        assert_eq!(purge_index(100, 200), Some(150));
        assert_eq!(purge_index(100, 101), Some(100));
        assert_eq!(purge_index(100, 100), None);
        assert_eq!(purge_index(100, 7), None);
    }
}

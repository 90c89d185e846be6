//! Purges the Raft log, by number of entries (`--snapshot-count`) and by size.
//!
//! Invariants:
//! - An entry is purged only after the state that includes it is on disk.
//! - The leader keeps the entries that a live follower lacks, also during its snapshot, until the log is too large.
//! - No follower can keep the log above its limit.

use crate::{consensus::node::Node, flags::Config, maintenance::disk_space, storage::log::Log, work::mutant};
use platform::threads;
use std::time::Duration;
use tokio::time::{sleep_until, timeout};

/// Maximum size of the log, in bytes.
const MAX_LOG_BYTES: u64 = 512 << 20;
/// On a small disk the limit is its size divided by this.
const DISK_DIVISOR: u64 = 8;
/// How often the size is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The indexes that decide a purge.
#[derive(Clone, Copy, Debug)]
struct Positions {
    /// The first entry of the log.
    first: u64,
    /// The last entry of the newest snapshot.
    snapshot: u64,
    /// The last entry that all live followers have.
    replicated: u64,
}

impl Positions {
    /// The last entry to purge so that `keep` entries of the snapshot stay, for members that are briefly away.
    fn by_count(&self, keep: u64) -> Option<u64> {
        let upto = self.snapshot.checked_sub(keep)?.min(self.replicated);
        (upto > self.first).then_some(upto)
    }

    /// The last entry of the older half.
    fn by_size(&self) -> Option<u64> {
        (self.snapshot > self.first).then(|| self.first + (self.snapshot - self.first) / 2)
    }
}

/// The size above which the log is purged whoever needs it.
pub(crate) fn max_bytes(config: &Config) -> u64 {
    disk_space::total(&config.flags.data_dir)
        .map_or(MAX_LOG_BYTES, |total| MAX_LOG_BYTES.min(total / DISK_DIVISOR))
}

/// Purges the log after each snapshot, and whenever it is too large. Never returns.
pub(crate) async fn watch(config: &Config, node: &Node, log: &Log) {
    let (local, max_bytes) = (&node.local, max_bytes(config));
    let mut snapshots = local.raft.watch_snapshot_progress();
    let mut synced = 0;
    loop {
        let is_large = tokio::select! {
            () = sleep_until(local.next_tick(POLL_INTERVAL)) => log.size() > max_bytes,
            Ok(()) = snapshots.changed() => false,
        };
        if is_large {
            // openraft purges only up to its last snapshot. These triggers fail only during shutdown.
            let _ = local.raft.trigger().snapshot().await;
            let _ = timeout(POLL_INTERVAL, snapshots.changed()).await;
        }
        let followers = local.followers();
        let live = followers.iter().filter(|(id, _)| local.answers(*id) && !mutant!(PurgesDuringSnapshot));
        let positions = Positions {
            first: log.first(),
            snapshot: snapshots.get().map_or(0, |id| id.index),
            replicated: live.map(|(_, matched)| *matched).min().unwrap_or(u64::MAX),
        };
        let by_size = positions.by_size().filter(|_| is_large);
        let Some(upto) = positions.by_count(config.flags.snapshot_count / 2).max(by_size) else { continue };
        // After a restart, openraft counts the entries that it has replayed as part of the snapshot.
        if synced < upto {
            let Some(applied) = sync_state(node).await else { continue };
            synced = applied;
        }
        if is_large {
            tracing::info!(size = log.size(), upto, "the log is large: purging it");
        }
        let _ = local.raft.trigger().purge_log(upto.min(synced)).await;
        // openraft postpones a purge for as long as it sends those entries to a follower.
        for (id, _) in followers.into_iter().filter(|(_, at)| *at < upto && !mutant!(WaitsForHungFollower)) {
            local.url(id).inspect(|url| node.peers.get(id, url).append.close());
        }
    }
}

/// Syncs the state, and returns the index of its last entry. A failure stops the member.
async fn sync_state(node: &Node) -> Option<u64> {
    let machine = node.local.machine.clone();
    let saved = threads::blocking(move || machine.sync()).await.flatten();
    let saved = saved.inspect_err(|error| node.local.machine.failure.set("the state", error));
    Some(saved.ok()?.applied?.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_size_purges_what_a_follower_lacks() {
        let check = |first, snapshot, replicated, by_count, by_size| {
            let positions = Positions { first, snapshot, replicated };
            assert_eq!((positions.by_count(20), positions.by_size()), (by_count, by_size), "{positions:?}");
        };
        check(100, 200, u64::MAX, Some(180), Some(150));
        check(100, 200, 120, Some(120), Some(150));
        check(100, 200, 0, None, Some(150));
        check(100, 101, u64::MAX, None, Some(100));
        check(100, 100, u64::MAX, None, None);
        check(0, 7, u64::MAX, None, Some(3));
    }
}

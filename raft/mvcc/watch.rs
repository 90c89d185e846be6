//! A ring buffer of recent changes, shared by all watchers. `services/watch.rs` filters and sends them.
//!
//! Invariant: a watcher gets every uncompacted change once, in revision order, and a revision is never split.
//! Watchers pull: each keeps its next revision and reads from the ring or, if it lags, from disk. There is no
//! queue per watcher that could overflow.

use crate::{mvcc::state::Commit, work::mutant};
use std::{collections::VecDeque, sync::Arc};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// Bytes of changes kept in memory.
const RING_BYTES: usize = 4 << 20;
/// Memory overhead of a change besides its key and value.
const CHANGE_BYTES: usize = 200;
/// Maximum number of revisions returned at a time.
const MAX_REVISIONS: usize = 1024;

/// The ring buffer and the current revision.
pub(crate) struct Hub {
    ring: Mutex<Ring>,
    revision: watch::Sender<i64>,
}

struct Ring {
    commits: VecDeque<Arc<Commit>>,
    bytes: usize,
    /// Every change from this revision on is in the ring.
    floor: i64,
}

impl Hub {
    pub(crate) fn new(revision: i64) -> Self {
        let ring = Ring { commits: VecDeque::new(), bytes: 0, floor: revision + 1 };
        Self { ring: Mutex::new(ring), revision: watch::Sender::new(revision) }
    }

    /// Appends changes, which must follow the existing ones.
    pub(crate) fn publish(&self, commits: Vec<Commit>) {
        let Some(revision) = commits.last().map(|commit| commit.revision) else { return };
        let mut ring = self.ring();
        for commit in commits {
            ring.push(Arc::new(commit));
        }
        // Under the ring's lock, so that no response has events after the revision in its header.
        self.revision.send_replace(revision);
    }

    /// Empties the ring after the revision has jumped, as with a snapshot. Earlier changes are only on disk.
    pub(crate) fn reset(&self, revision: i64) {
        *self.ring() = Ring { commits: VecDeque::new(), bytes: 0, floor: revision + 1 };
        self.revision.send_replace(revision);
    }

    /// Subscribes to the latest published revision.
    pub(crate) fn subscribe(&self) -> watch::Receiver<i64> {
        self.revision.subscribe()
    }

    /// The latest published revision.
    pub(crate) fn revision(&self) -> i64 {
        *self.revision.borrow()
    }

    /// Up to [`MAX_REVISIONS`] revisions from `revision` on, oldest first. `None` if the ring no longer
    /// reaches back that far.
    pub(crate) fn since(&self, revision: i64) -> Option<Vec<Arc<Commit>>> {
        let ring = self.ring();
        if revision < ring.floor && !mutant!(StarvedLosesEvents) {
            return None;
        }
        let skip = ring.commits.partition_point(|commit| commit.revision < revision);
        Some(ring.commits.iter().skip(skip).take(MAX_REVISIONS).cloned().collect())
    }

    fn ring(&self) -> MutexGuard<'_, Ring> {
        self.ring.lock()
    }
}

impl Ring {
    fn push(&mut self, commit: Arc<Commit>) {
        self.bytes += size(&commit);
        self.commits.push_back(commit);
        while self.bytes > RING_BYTES {
            let Some(oldest) = self.commits.pop_front() else { break };
            self.bytes -= size(&oldest);
            self.floor = oldest.revision + 1;
        }
    }
}

fn size(commit: &Commit) -> usize {
    commit.changes.iter().map(|change| change.kv.key.len() + change.kv.value.len() + CHANGE_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::{command::KeyValue, state::Change};

    fn commit(revision: i64, bytes: usize) -> Commit {
        let kv = KeyValue { value: vec![0; bytes].into(), modified: revision, ..KeyValue::default() };
        Commit { revision, changes: vec![Change { kv: Arc::new(kv), prev: None }] }
    }

    fn taken(hub: &Hub, from: i64) -> Option<Vec<i64>> {
        hub.since(from).map(|commits| commits.iter().map(|commit| commit.revision).collect())
    }

    #[test]
    fn the_ring_reports_revisions_older_than_its_contents() {
        let hub = Hub::new(5);
        assert_eq!(taken(&hub, 5), None);
        assert_eq!(taken(&hub, 6), Some(vec![]));
        hub.publish(vec![commit(6, 10), commit(7, 10)]);
        assert_eq!(taken(&hub, 6), Some(vec![6, 7]));
        assert_eq!(taken(&hub, 7), Some(vec![7]));
        assert_eq!(hub.revision(), 7);
        hub.publish(vec![commit(8, RING_BYTES - 500)]);
        assert_eq!(taken(&hub, 6), None);
        assert_eq!(taken(&hub, 8), Some(vec![8]));
        hub.reset(20);
        assert_eq!((taken(&hub, 20), taken(&hub, 21)), (None, Some(vec![])));
    }
}

//! Counts the bytes of live data and of history, as `index.rs` gains and drops records.
//!
//! Invariant: the counts depend only on the state, not on compression or on a member's files. No command's effect
//! depends on them.

use std::collections::VecDeque;

/// Bytes that a record takes besides its key and value.
const RECORD_OVERHEAD: usize = 32;
/// Bytes that a lease counts for.
pub(crate) const LEASE_BYTES: u64 = 64;
/// The precision of [`Usage::revision_keeping`].
const GROUP_BYTES: u64 = 64 << 10;

/// The bytes that a record counts for. A deletion counts for nothing, so that it never needs free space.
pub(crate) fn record_bytes(key: &[u8], value: &[u8]) -> u32 {
    u32::try_from(key.len() + value.len() + RECORD_OVERHEAD).unwrap_or(u32::MAX)
}

/// The sizes of an index's records.
#[derive(Default)]
pub(crate) struct Usage {
    /// The current values.
    pub(crate) live: u64,
    /// The values that were overwritten or deleted, and are not compacted yet.
    pub(crate) history: u64,
    /// The values that compactions have removed from this index.
    pub(crate) compacted: u64,
    /// The history in groups, oldest first.
    groups: VecDeque<Group>,
}

struct Group {
    /// A compaction at this revision removes the whole group.
    revision: i64,
    bytes: u64,
}

impl Usage {
    /// Counts a change of a key at `revision`, from a record of `old` bytes to one of `new` bytes.
    pub(crate) fn replace(&mut self, revision: i64, old: u32, new: u32) {
        let old = u64::from(old);
        self.live = self.live + u64::from(new) - old;
        self.history += old;
        match self.groups.back_mut() {
            _ if old == 0 => {}
            Some(last) if last.bytes < GROUP_BYTES => *last = Group { revision, bytes: last.bytes + old },
            _ => self.groups.push_back(Group { revision, bytes: old }),
        }
    }

    /// Counts a compaction at `revision` that has removed `bytes`.
    pub(crate) fn compact(&mut self, revision: i64, bytes: u64) {
        self.history -= bytes;
        self.compacted += bytes;
        let removed = self.groups.partition_point(|group| group.revision <= revision);
        self.groups.drain(..removed);
    }

    /// The oldest revision at which a compaction leaves at most `bytes` of history. `None` if none is needed.
    pub(crate) fn revision_keeping(&self, bytes: u64) -> Option<i64> {
        let mut kept = 0;
        let is_too_old = |group: &&Group| {
            kept += group.bytes;
            kept > bytes
        };
        self.groups.iter().rev().find(is_too_old).map(|group| group.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compaction_keeps_the_newest_history_that_fits() {
        const MIB: u32 = 1 << 20;
        let mut usage = Usage::default();
        usage.replace(2, 0, MIB);
        (3..=10).for_each(|revision| usage.replace(revision, MIB, MIB));
        assert_eq!((usage.live, usage.history), (1 << 20, 8 << 20));
        let keeping = |usage: &Usage| [0, 3, 8].map(|mib| usage.revision_keeping(mib << 20));
        assert_eq!(keeping(&usage), [Some(10), Some(7), None]);
        usage.compact(7, 5 << 20);
        assert_eq!((usage.history, usage.compacted), (3 << 20, 5 << 20));
        assert_eq!(keeping(&usage), [Some(10), None, None]);
    }
}

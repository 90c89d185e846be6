//! Decides whether a store continues the history in its archive folder. It may not if its data directory was set back.

use super::{
    folder::Listing,
    segment::{Reader, Record},
};
use crate::{mvcc::revision::Position, types::Entry};
use openraft::{EntryPayload, entry::RaftEntry};
use std::path::Path;

/// The newest thing in an archive folder.
pub(super) enum Tip {
    Base(Position),
    Entry(Box<Entry>),
}

#[derive(Debug, Eq, PartialEq)]
pub(super) enum Verdict {
    Continues,
    /// The store is behind the archive, as after a crash, and may still catch up.
    Undecided,
    Diverged,
}

impl Tip {
    /// `None` for an empty folder.
    pub(super) fn read(listing: &Listing) -> Option<Self> {
        let base = listing.bases.last().map(|base| Self::Base(base.at));
        let entry = listing.segments.last().and_then(|segment| last_entry(&segment.path));
        // At the same index the entry is chosen, which can be compared exactly.
        base.into_iter().chain(entry.map(Box::new).map(Self::Entry)).max_by_key(Self::index)
    }

    pub(super) fn index(&self) -> u64 {
        match self {
            Self::Base(at) => at.index,
            Self::Entry(entry) => entry.index(),
        }
    }

    /// `logged` is the Raft log's entry at the tip's index. `is_current` says that a quorum has confirmed `applied`.
    pub(super) fn verdict(&self, logged: Option<&Entry>, applied: u64, is_current: bool) -> Verdict {
        let is_applied = applied >= self.index();
        match logged {
            Some(entry) if is_applied && self.contradicts(entry) => Verdict::Diverged,
            // If the log is purged past the tip, a new base follows.
            _ if is_applied => Verdict::Continues,
            None if is_current => Verdict::Diverged,
            _ => Verdict::Undecided,
        }
    }

    /// Log IDs are not enough, because a store that was set back uses its terms again.
    fn contradicts(&self, logged: &Entry) -> bool {
        match self {
            Self::Base(at) => time(logged) > Some(at.time),
            Self::Entry(entry) => entry.log_id != logged.log_id || time(entry) != time(logged),
        }
    }
}

/// The time that an entry gives the state, unless that has a later one.
fn time(entry: &Entry) -> Option<i64> {
    match &entry.payload {
        EntryPayload::Normal(batch) if batch.commands.count > 0 => Some(batch.time),
        _ => None,
    }
}

/// The last readable entry of a segment.
fn last_entry(path: &Path) -> Option<Entry> {
    let mut reader = Reader::open(path).ok()?;
    let mut last = None;
    while let Ok(Some(record)) = reader.next() {
        if let Record::Entry(entry) = record {
            last = Some(entry);
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        mvcc::command::{Batch, Command, Put},
        types::TypeConfig,
    };

    fn entry(time: i64) -> Entry {
        let batch = Batch { time, commands: [Command::Put(Put::default())].into_iter().collect() };
        Entry::new(openraft::testing::log_id::<TypeConfig>(1, 1, 5), EntryPayload::Normal(batch))
    }

    #[test]
    fn a_store_that_only_lags_has_not_diverged() {
        for tip in
            [Tip::Entry(Box::new(entry(100))), Tip::Base(Position { index: 5, revision: 3, time: 100 })]
        {
            assert_eq!(tip.verdict(Some(&entry(100)), 5, false), Verdict::Continues);
            assert_eq!(tip.verdict(None, 9, true), Verdict::Continues);
            assert_eq!(tip.verdict(None, 4, false), Verdict::Undecided);
            assert_eq!(tip.verdict(Some(&entry(200)), 4, true), Verdict::Undecided);
            assert_eq!(tip.verdict(None, 4, true), Verdict::Diverged);
            assert_eq!(tip.verdict(Some(&entry(200)), 5, false), Verdict::Diverged);
        }
    }
}

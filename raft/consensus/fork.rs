//! Finds that a leader's log lacks entries that this member has committed.
//!
//! Raft rules that out, unless a disk loses what it has acknowledged: a member whose disk was set back can elect such a
//! leader while the others that know better are down. openraft would take the leader's entries for its own.

use super::local::Local;
use crate::{
    network::messages::{Refusal, Reply},
    types::{LogId, Vote},
};
use openraft::async_runtime::watch::WatchReceiver;

impl Local {
    /// The refusal of a leader's `entries`, in ascending order, if one cannot share a log with those that this member has
    /// committed. If the leader has committed that entry, this member's data differ from the cluster's, and it leaves.
    pub(crate) fn refuse_fork(
        &self,
        vote: Vote,
        entries: impl Iterator<Item = LogId>,
        leader_commit: Option<LogId>,
    ) -> Option<Reply> {
        let committed = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.local_committed.max(metrics.last_applied)?
        };
        let entry = entries.chain(leader_commit).find(|entry| !can_share_log(*entry, committed));
        // openraft tells a deposed leader of the later term.
        let entry = entry.filter(|_| vote >= self.vote())?;
        if leader_commit.is_some_and(|commit| entry.index <= commit.index) && !self.forked.is_cancelled() {
            tracing::error!(
                %entry,
                %committed,
                "the leader lacks writes that this member has confirmed, as after another member's disk was set back: \
                 they remain only in this member's data, which will be moved to member.lost-TIME"
            );
            self.forked.cancel();
        }
        Some(Reply::Refused(Refusal::Failed("this member has committed other entries".into())))
    }
}

/// In one log, the entries' IDs have the order of their indexes.
fn can_share_log(one: LogId, other: LogId) -> bool {
    one.index.cmp(&other.index) == one.cmp(&other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_has_no_later_term_before_an_earlier_one() {
        let id = |term, index| openraft::testing::log_id::<crate::types::TypeConfig>(term, 1, index);
        let table = [
            (1, 9, true),
            (3, 9, true),
            (4, 9, false),
            (2, 10, false),
            (3, 10, true),
            (4, 10, false),
            (2, 11, false),
            (3, 11, true),
            (4, 11, true),
        ];
        for (term, index, expect) in table {
            assert_eq!(can_share_log(id(term, index), id(3, 10)), expect, "{term}, {index}");
        }
    }
}

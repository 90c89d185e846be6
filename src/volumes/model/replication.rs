//! The rules by which a volume's node keeps its standby up to date. Both kubelets follow them without a master.
//!
//! Invariant: a standby names a snapshot only while that is complete and on its disk.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::mutant::Mutant;

/// The time during which a volume had the data of one snapshot, on the clock of the volume's node.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Span {
    /// The time of the snapshot, which also identifies it.
    pub from: Timestamp,
    /// The last time that the volume was found unchanged.
    pub to: Timestamp,
}

/// One kubelet's report on the replication of a folder.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Replication {
    /// The snapshots of a standby, the newest last.
    pub spans: Vec<Span>,
    /// The time since which the machine of the volume has not answered its standby.
    pub silent_since: Option<Timestamp>,
    /// Why the last cycle has failed. A standby reports only its own faults.
    pub error: Option<String>,
}

/// The facts with which a kubelet reaches the other ends of its volumes. It may not read other Nodes.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Peers {
    /// The CA bundle of the kubelets' serving certificates.
    pub authority: String,
    /// The kubelets' addresses by host.
    pub addresses: BTreeMap<String, SocketAddr>,
    /// For each host that is reached through a tunnel, this node's own address in that.
    pub sources: BTreeMap<String, IpAddr>,
}

/// A standby's work on a new snapshot.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Intake {
    /// Applies the stream, and verifies the result.
    Receive,
    /// Writes the image's changes to the disk.
    Sync,
    /// Stores the new spans.
    Record,
    /// Deletes the snapshots that have no span.
    Prune,
}

impl Intake {
    /// The order of the steps. A loss of power or a failure may end them at any point.
    #[must_use]
    pub fn order() -> [Self; 4] {
        if Mutant::AcknowledgesBeforeSync.is_on() {
            return [Self::Receive, Self::Record, Self::Sync, Self::Prune];
        }
        if Mutant::PromotesPartialCopy.is_on() {
            return [Self::Record, Self::Receive, Self::Sync, Self::Prune];
        }
        [Self::Receive, Self::Sync, Self::Record, Self::Prune]
    }
}

impl Span {
    /// Whether the snapshot has the data of a moment.
    #[must_use]
    pub fn contains(self, moment: Timestamp) -> bool {
        (self.from..=self.to).contains(&moment)
    }
}

/// The spans after a cycle. The one with the moment `keep` stays, because the pod's other standbys may have no later one.
#[must_use]
pub fn advance(spans: &[Span], new: Span, keep: Option<Timestamp>) -> Vec<Span> {
    let is_needed = |old: &&Span| old.to < new.from && keep.is_some_and(|moment| old.contains(moment));
    spans.iter().find(is_needed).copied().into_iter().chain([new]).collect()
}

/// The latest moment that all of these standbys have.
#[must_use]
pub fn common_moment(standbys: &[&[Span]]) -> Option<Timestamp> {
    let ends = standbys.iter().copied().flatten().map(|span| span.to);
    ends.filter(|end| standbys.iter().all(|spans| spans.iter().any(|span| span.contains(*end)))).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn span(from: i64, to: i64) -> Span {
        Span { from: at(from), to: at(to) }
    }

    #[test]
    fn two_standbys_have_a_common_moment_throughout_a_cycle() {
        let idle = [span(1, 10)];
        let busy = advance(&[span(5, 5), span(10, 10)], span(15, 15), Some(at(10)));
        assert_eq!(busy, [span(10, 10), span(15, 15)]);
        assert_eq!(common_moment(&[&idle, &busy]), Some(at(10)));
        let idle = advance(&idle, span(1, 15), Some(at(10)));
        assert_eq!(idle, [span(1, 15)]);
        assert_eq!(common_moment(&[&idle, &busy]), Some(at(15)));
        assert_eq!(common_moment(&[&[span(11, 14)], &busy]), None);
        assert_eq!(common_moment(&[&[], &busy]), None);
    }

    #[test]
    fn a_clock_that_was_set_back_leaves_no_span_in_the_future() {
        assert_eq!(advance(&[span(90, 95)], span(15, 15), Some(at(95))), [span(15, 15)]);
    }
}

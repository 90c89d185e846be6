//! Tracks which appends and heartbeats the peers have acknowledged, to confirm leadership for reads.
//!
//! Invariant: only a peer's reply counts, and only for the request that it answers. openraft cannot confirm reads,
//! because it does not see the extra heartbeats, and `network/peers.rs` answers some of its probes without the peer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU64, Ordering},
};
use tokio::sync::watch;

/// Requests are numbered in the order in which they are sent.
#[derive(Default)]
pub(crate) struct Acks {
    sent: AtomicU64,
    /// By member ID: the last request acknowledged, and its term.
    last: watch::Sender<BTreeMap<u64, (u64, u64)>>,
}

impl Acks {
    /// The number of a request that is about to be sent.
    pub(crate) fn next(&self) -> u64 {
        self.sent.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// The number of the last request sent.
    pub(crate) fn sent(&self) -> u64 {
        self.sent.load(Ordering::SeqCst)
    }

    pub(crate) fn acknowledged(&self, member: u64, request: u64, term: u64) {
        self.last.send_modify(|last| {
            let last = last.entry(member).or_default();
            *last = (*last).max((request, term));
        });
    }

    /// Marks a read as waiting for acknowledgements, until the result is dropped.
    pub(crate) fn await_them(&self) -> impl Sized + use<> {
        self.last.subscribe()
    }

    /// Whether a read waits for acknowledgements.
    pub(crate) fn is_awaited(&self) -> bool {
        self.last.receiver_count() > 0
    }

    /// Waits until a majority of each set of `voters` has acknowledged a request of `term` numbered above
    /// `after`. Member `this` counts itself.
    pub(crate) async fn confirmed(&self, this: u64, after: u64, term: u64, voters: &[BTreeSet<u64>]) {
        let confirmed = |last: &BTreeMap<u64, (u64, u64)>| {
            is_quorum(voters, |id| id == this || last.get(&id).is_some_and(|at| at.0 > after && at.1 == term))
        };
        // Cannot fail: `self` owns the sender.
        let _ = self.last.subscribe().wait_for(confirmed).await;
    }
}

/// Whether `counts` holds for a majority of each set of `voters`. A joint configuration has two sets.
pub(super) fn is_quorum(voters: &[BTreeSet<u64>], counts: impl Fn(u64) -> bool) -> bool {
    voters.iter().all(|set| set.iter().filter(|id| counts(**id)).count() > set.len() / 2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn a_majority_of_each_set_must_have_acknowledged_a_later_request() {
        let check = |acks: &[(u64, u64, u64)], voters: &[&[u64]], expect: bool| {
            let known = Acks::default();
            acks.iter().for_each(|(member, request, term)| known.acknowledged(*member, *request, *term));
            let voters: Vec<BTreeSet<u64>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            let confirmed = known.confirmed(1, 10, 5, &voters).now_or_never().is_some();
            assert_eq!(confirmed, expect, "{acks:?} {voters:?}");
        };
        check(&[], &[&[1]], true);
        check(&[], &[&[1, 2, 3]], false);
        check(&[(2, 10, 5), (3, 9, 5)], &[&[1, 2, 3]], false);
        check(&[(2, 11, 5)], &[&[1, 2, 3]], true);
        check(&[(2, 11, 4)], &[&[1, 2, 3]], false);
        check(&[(2, 11, 5), (2, 3, 5)], &[&[1, 2, 3]], true);
        check(&[(2, 11, 5)], &[&[1, 2, 3, 4]], false);
        check(&[(2, 11, 5)], &[&[1, 2, 3], &[1, 4, 5]], false);
        check(&[(2, 11, 5), (4, 12, 5)], &[&[1, 2, 3], &[1, 4, 5]], true);
    }
}

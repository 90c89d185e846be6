//! Checks a [`History`] against etcd's guarantees, whatever faults occurred.
//!
//! `revisions` replays the writes in revision order and compares the responses with the replay; `watches` does the same
//! for watches. Independently, `search` looks for any linearization, without relying on revisions. A commit log
//! takes the place of the search.
//!
//! Invariants: checkers are pure functions. The history of a correct store has no violations, even if responses are
//! missing. The caller must check that the history has enough activity to be meaningful.

mod matching;
mod model;
mod operations;
mod order;
mod revisions;
mod search;
mod search_state;
mod watches;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use crate::history::{History, Kv};
use order::Order;

/// A guarantee of etcd, as defined by its documentation and its robustness tests.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Rule {
    /// Each write has exactly one revision, and each revision exactly one write.
    OneRevision,
    /// Every observed value comes from a write that was not refused.
    Phantom,
    /// A write is applied at most once, even if its client got no response.
    Once,
    /// Every revision is some client's write, or the deletion of all keys of a lease.
    Gap,
    /// Inconclusive: several writes with unknown outcome could explain an unobserved revision.
    Ambiguous,
    /// A request sees every revision that was returned before it started: no lost writes and no stale reads.
    RealTime,
    /// A write is not observed before it was requested.
    Causality,
    /// A read returns the state at its revision.
    State,
    /// A transaction succeeds exactly if its conditions hold in the preceding state. Of two conflicting ones, one
    /// succeeds.
    Condition,
    /// The previous values in a response match the preceding state.
    PreviousValue,
    /// A member's revision never decreases within the lifetime of its process.
    Monotonic,
    /// Old revisions are readable until they are compacted, and not afterwards.
    Compaction,
    /// There is an order of all requests that explains all answers.
    Linearizable,
    /// Inconclusive: the linearizability search reached its step limit.
    Undecided,
    /// The members applied exactly the changes that the requests call for.
    Applied,
    /// All members have the same state at the same revision.
    Identical,
    /// Watch: events come in the order of revisions, and within a revision in the order of its writes.
    Ordered,
    /// Watch: no event comes twice.
    Unique,
    /// Watch: no event is left out.
    Reliable,
    /// Watch: the events of a revision come together.
    Atomic,
    /// Watch: a progress notification comes after all events up to its revision.
    Bookmarkable,
    /// Watch: events are within the requested keys and not before the start revision.
    Filtered,
    /// Watch: an event matches the write that caused it, and is not newer than its response's header.
    Content,
    /// Watch: an event's `prev_kv` matches the preceding state.
    PrevKv,
    /// Watch: a deletion at exactly the compact revision is still delivered.
    Tombstone,
    /// Watch: a watch is canceled only if it needs a compacted revision.
    Canceled,
}

/// A violation of a rule.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Violation {
    /// The violated rule.
    pub rule: Rule,
    /// The details.
    pub text: String,
}

impl Violation {
    /// Creates a violation.
    pub fn new(rule: Rule, text: impl Into<String>) -> Self {
        Self { rule, text: text.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.rule, self.text)
    }
}

/// A member's compact revision, and the hash of its state at some revision.
pub type MemberHash = (i64, u32);

/// Reports a violation if the members' digests at a revision differ.
pub fn check_hashes(revision: i64, members: &[MemberHash]) -> Option<Violation> {
    let same = members.windows(2).all(|two| two[0] == two[1]);
    (!same).then(|| Violation::new(Rule::Identical, format!("at revision {revision}: {members:?}")))
}

/// Runs all checkers on a history. It must not use leases, whose expiry only [`check_with_log`] accounts for.
pub fn check(history: &History) -> Vec<Violation> {
    let (_, mut found) = replay(history, &CommitLog::new());
    found.extend(search::check(history));
    found
}

/// The changes that a store applied, by revision: the keys after each write, and a tombstone for each deletion.
pub type CommitLog = BTreeMap<i64, Vec<Kv>>;

/// Checks a history, and that `log` is exactly the effect of its requests.
///
/// The log gives the order of all writes, including those that no client observed. So no search is needed, and the
/// verdict is never inconclusive.
pub fn check_with_log(history: &History, log: &CommitLog) -> Vec<Violation> {
    let (order, mut found) = replay(history, log);
    found.extend(order.compare(log));
    found
}

/// Orders the writes, and compares the responses and the watches with their replay.
fn replay(history: &History, log: &CommitLog) -> (Order, Vec<Violation>) {
    let (order, mut found) = Order::reconstruct(history, log);
    found.extend(revisions::check(history, &order));
    found.extend(watches::check(history, &order));
    (order, found)
}

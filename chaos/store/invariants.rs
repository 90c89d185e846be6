//! Checks a [`History`] against etcd's guarantees, whatever faults occurred.
//!
//! `revisions` replays the writes in revision order and compares the responses with the replay; `watches` does the same
//! for watches. Independently, `search` looks for any linearization, without relying on revisions.
//!
//! Invariants: checkers are pure functions. The history of a correct store has no violations, even if responses are
//! missing. The caller must check that the history has enough activity to be meaningful.

mod operations;
mod order;
mod revisions;
mod search;
mod search_state;
mod store;
mod watches;

#[cfg(test)]
mod tests;

use std::fmt;

use crate::store::history::History;

pub use order::{Commit, Order};
pub use store::Change;

/// A guarantee of etcd, as defined by its documentation and its robustness tests.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Rule {
    /// Each write has exactly one revision, and each revision exactly one write.
    OneRevision,
    /// Every observed value comes from a write that was not refused.
    Phantom,
    /// A write is applied at most once, even if its client got no response.
    Once,
    /// Every revision is some client's write.
    Gap,
    /// Inconclusive: several writes with unknown outcome could explain an unobserved revision.
    Unclear,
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
    Former,
    /// A member's revision never decreases within the lifetime of its process.
    Backwards,
    /// Old revisions are readable until they are compacted, and not afterwards.
    Compaction,
    /// There is an order of all requests that explains all answers.
    Linearizable,
    /// Inconclusive: the linearizability search reached its step limit.
    Undecided,
    /// All members have the same state at the same revision.
    Identical,
    /// Watch: events come in the order of revisions.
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
    /// Watch: an event matches the write that caused it.
    Content,
    /// Watch: an event's `prev_kv` matches the preceding state.
    PrevKv,
    /// Watch: a deletion at exactly the compact revision is still delivered.
    Tombstone,
    /// Watch: compaction cancels a watch only if it needs a compacted revision.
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
pub type Digest = (i64, u32);

/// Reports a violation if the members' digests at a revision differ.
pub fn identical(revision: i64, members: &[Digest]) -> Option<Violation> {
    let same = members.windows(2).all(|two| two[0] == two[1]);
    (!same).then(|| Violation::new(Rule::Identical, format!("at revision {revision}: {members:?}")))
}

/// Runs all checkers on a history.
pub fn check(history: &History) -> Vec<Violation> {
    let (order, mut found) = Order::reconstruct(history);
    found.extend(revisions::check(history, &order));
    found.extend(watches::check(history, &order));
    found.extend(search::check(history));
    found
}

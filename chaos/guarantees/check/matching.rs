//! Matches revisions with the unanswered calls that can have written them.
//!
//! Two calls can have the same effect at one revision and different ones at a later revision, such as the deletions of
//! a key and of a range. So a revision's choice is not final: it takes another call when a later revision needs this one.

use std::collections::{BTreeMap, BTreeSet};

/// A bipartite matching in which each added revision has a call of its own.
#[derive(Clone, Debug, Default)]
pub(super) struct Matching {
    /// The indexes of the calls that fit each revision.
    fitting: BTreeMap<i64, Vec<usize>>,
    /// The revision by call index.
    revision_of: BTreeMap<usize, i64>,
}

impl Matching {
    /// This matching with one more revision, which one of `calls` wrote. `None` if the other revisions need them all.
    pub(super) fn with(&self, revision: i64, calls: Vec<usize>) -> Option<Self> {
        let mut matching = self.clone();
        matching.fitting.insert(revision, calls);
        matching.augment(revision, &mut BTreeSet::new()).then_some(matching)
    }

    /// The index of the call that wrote a revision.
    pub(super) fn call_at(&self, revision: i64) -> Option<usize> {
        self.revision_of.iter().find(|(_, at)| **at == revision).map(|(call, _)| *call)
    }

    /// Gives a revision a call that is free, or whose revision can take another one.
    fn augment(&mut self, revision: i64, visited: &mut BTreeSet<usize>) -> bool {
        for call in self.fitting[&revision].clone() {
            let holder = self.revision_of.get(&call).copied();
            if visited.insert(call) && holder.is_none_or(|other| self.augment(other, visited)) {
                self.revision_of.insert(call, revision);
                return true;
            }
        }
        false
    }
}

//! Counts per node and topology domain.

use std::sync::Arc;

use platform::hash::HashMap;

pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";
pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";
const REGION: &str = "topology.kubernetes.io/region";

/// Topology keys with incrementally maintained counts. Counts for other keys are computed on demand.
pub(crate) const KEYS: [&str; 3] = [HOSTNAME, ZONE, REGION];

/// A node's name, and its value for each of [`KEYS`].
#[derive(Clone, Copy)]
pub(super) struct Location<'a> {
    pub(super) name: &'a Arc<str>,
    pub(super) domains: &'a [Option<Arc<str>>; KEYS.len()],
}

/// Counts by name: of a node, an image, or the value of a topology key.
pub(crate) type Counts = HashMap<Arc<str>, i64>;

pub(super) fn add(counts: &mut Counts, name: &Arc<str>, amount: i64) {
    let count = counts.entry(name.clone()).or_default();
    *count += amount;
    if *count == 0 {
        counts.remove(name);
    }
}

/// Counts per domain of each of [`KEYS`].
#[derive(Clone, Debug, Default)]
pub(super) struct Domains {
    pub(super) counts: [Counts; KEYS.len()],
    /// The sum over all domains of each key.
    totals: [i64; KEYS.len()],
}

impl Domains {
    pub(super) fn add(&mut self, node: Location<'_>, amount: i64) {
        for ((value, counts), total) in node.domains.iter().zip(&mut self.counts).zip(&mut self.totals) {
            if let Some(value) = value {
                add(counts, value, amount);
                *total += amount;
            }
        }
    }

    /// The counts for a key, and their sum.
    pub(super) fn of(&self, key: &str) -> Option<(&Counts, i64)> {
        KEYS.iter().position(|known| *known == key).map(|i| (&self.counts[i], self.totals[i]))
    }
}

/// The locations of pods that have the same labels or the same term.
#[derive(Clone, Debug, Default)]
pub(super) struct Class {
    /// Number of pods on each node.
    pub(super) nodes: Counts,
    pub(super) domains: Domains,
}

impl Class {
    pub(super) fn add(&mut self, node: Location<'_>, amount: i64) {
        add(&mut self.nodes, node.name, amount);
        self.domains.add(node, amount);
    }
}

#[derive(Clone, Copy)]
pub(super) enum Place<'a> {
    Class(&'a Class),
    /// A single pod on this node.
    Node(&'a str),
}

/// Pods to add to a [`Tally`], or exceptions to subtract from another part.
#[derive(Clone, Copy)]
pub(crate) struct Part<'a> {
    pub(super) place: Place<'a>,
    pub(super) sign: i64,
}

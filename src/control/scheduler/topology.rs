//! Counts of bound pods by equivalence class, per node and topology domain, and of nodes per domain and
//! image.
//!
//! The counts always equal a recount over all nodes and their pods. Inter-pod plug-ins use them so that the
//! time of a decision does not grow with the number of nodes or of a controller's pods.

mod classes;
mod counts;
mod terms;

use std::sync::Arc;

use platform::hash::HashMap;

use self::classes::{Classes, IndividualLabels, Represented};
pub(crate) use self::counts::{Counts, HOSTNAME, KEYS, Part, ZONE};
use self::counts::{Domains, Location, Place, add};
pub(crate) use self::terms::Kind;
use self::terms::Terms;
use crate::pod::{PodInfo, Term};
use crate::selector::Selector;
use crate::snapshot::{NodeInfo, Snapshot};

/// If a class has pods in more domains than this, [`Tally`] looks up its counts separately for each node. The
/// counts of smaller classes are summed in advance.
const MAX_EAGER_DOMAINS: usize = 100;

/// Returns the interned copy of `name`, if there is one.
fn shared(counts: &Counts, name: Arc<str>) -> Arc<str> {
    counts.get_key_value(&name).map_or(name, |(known, _)| known.clone())
}

fn location(node: &NodeInfo) -> Location<'_> {
    Location { name: &node.name, domains: &node.domains }
}

/// All pod and node counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topology {
    individual: IndividualLabels,
    classes: Classes,
    terms: Terms,
    nodes: i64,
    /// Nodes in each domain.
    domains: Domains,
    /// For each image, the number of nodes that have it.
    images: Counts,
}

impl Topology {
    /// Adds (`amount` 1) or subtracts (-1) a pod on `node`. A pod's old version must be subtracted before its
    /// new one is added.
    pub(crate) fn count_pod(&mut self, pod: &Arc<PodInfo>, node: &NodeInfo, amount: i64) {
        let individual = self.individual.count(pod, amount);
        self.terms.count(pod, &individual, location(node), amount);
        self.classes.count(pod, individual, location(node), amount);
    }

    /// Interns the domain and image names that many nodes share, which saves memory and time.
    pub(crate) fn intern_names(&self, node: &mut NodeInfo) {
        for (value, counts) in node.domains.iter_mut().zip(&self.domains.counts) {
            *value = value.take().map(|value| shared(counts, value));
        }
        let images = std::mem::take(&mut node.images).into_iter();
        node.images = images.map(|(name, size)| (shared(&self.images, name), size)).collect();
    }

    /// Adds (`amount` 1) or subtracts (-1) a node and its pods. If the Node was deleted, only its pods are
    /// counted.
    pub(crate) fn count_node(&mut self, node: &NodeInfo, amount: i64) {
        node.pods.values().for_each(|pod| self.count_pod(pod, node, amount));
        if node.object().is_none() {
            return;
        }
        self.nodes += amount;
        self.domains.add(location(node), amount);
        node.images.keys().for_each(|image| add(&mut self.images, image, amount));
    }

    /// How many nodes there are.
    pub(crate) fn nodes(&self) -> usize {
        usize::try_from(self.nodes).unwrap_or(0)
    }

    /// How many nodes have an image.
    pub(crate) fn nodes_with_image(&self, name: &str) -> i64 {
        self.images.get(name).copied().unwrap_or(0)
    }

    /// Node counts per domain; `None` unless `key` is in [`KEYS`] and every node has that label.
    pub(crate) fn domains(&self, key: &str) -> Option<&Counts> {
        let (counts, labelled) = self.domains.of(key)?;
        (labelled == self.nodes).then_some(counts)
    }

    /// The pods in the selected namespaces, in parts with a representative pod. The parts whose representatives
    /// meet a condition sum up to the pods that meet it. The condition may depend on a pod's namespace,
    /// controller and termination, and on which of `selectors` match it.
    pub(crate) fn classes<'a>(
        &'a self,
        namespaces: impl Fn(&str) -> bool,
        selectors: &[&Selector],
    ) -> Vec<Represented<'a>> {
        self.classes.parts(namespaces, selectors)
    }

    /// Whether an affinity or anti-affinity term of a bound pod may match any pod.
    pub(crate) fn has_terms(&self) -> bool {
        !self.terms.is_empty()
    }

    /// Terms that may match `pod`. The parts of those that do sum up to the pods with a matching term.
    pub(crate) fn terms_for<'a>(&'a self, pod: &PodInfo) -> Vec<(Kind, &'a Term, Part<'a>)> {
        self.terms.candidates(pod.labels())
    }
}

/// Weighted pod counts per domain, summed over several parts.
#[derive(Default)]
pub(crate) struct Tally<'a> {
    large: Vec<(&'a Counts, i64)>,
    sum: HashMap<&'a str, i64>,
    /// The number of pods in all domains, without weights.
    pods: i64,
}

impl<'a> Tally<'a> {
    /// Adds the pods of `part`, multiplied by `weight`, to the counts for the domains of the topology key
    /// `key`.
    pub(crate) fn add(&mut self, snapshot: &'a Snapshot, key: &str, part: Part<'a>, weight: i64) {
        let known = match part.place {
            Place::Class(class) => class.domains.of(key),
            Place::Node(_) => None,
        };
        match known {
            Some((counts, total)) if counts.len() > MAX_EAGER_DOMAINS => {
                self.large.push((counts, part.sign * weight));
                self.pods += part.sign * total;
            }
            Some((counts, _)) => {
                counts.iter().for_each(|(value, count)| self.add_pods(value, count * part.sign, weight));
            }
            None => self.add_nodes(snapshot, key, part, weight, |_| true),
        }
    }

    /// Adds the pods of a part that are on `wanted` nodes.
    pub(crate) fn add_nodes(
        &mut self,
        snapshot: &'a Snapshot,
        key: &str,
        part: Part<'a>,
        weight: i64,
        wanted: impl Fn(&NodeInfo) -> bool,
    ) {
        let mut add_node = |name: &str, count: i64| {
            let node = snapshot.node(name).filter(|node| wanted(node));
            if let Some(value) = node.and_then(|node| node.domain(key)) {
                self.add_pods(value, count * part.sign, weight);
            }
        };
        match part.place {
            Place::Class(class) => class.nodes.iter().for_each(|(name, count)| add_node(name, *count)),
            Place::Node(name) => add_node(name, 1),
        }
    }

    fn add_pods(&mut self, value: &'a str, pods: i64, weight: i64) {
        *self.sum.entry(value).or_default() += pods * weight;
        self.pods += pods;
    }

    /// The sum for a domain.
    pub(crate) fn at(&self, value: &str) -> i64 {
        let large =
            self.large.iter().map(|(counts, weight)| counts.get(value).copied().unwrap_or(0) * weight);
        large.sum::<i64>() + self.sum.get(value).copied().unwrap_or(0)
    }

    /// Whether there is no pod in any domain.
    pub(crate) fn is_empty(&self) -> bool {
        self.pods == 0
    }
}

#[cfg(test)]
mod tests;

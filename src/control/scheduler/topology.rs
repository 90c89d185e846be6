//! Counts of bound pods by equivalence class, per node and topology domain, and of nodes per domain and
//! image.
//!
//! The counts always equal a recount over all nodes and their pods. Inter-pod plug-ins use them so that the
//! time of a decision does not grow with the number of nodes.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use platform::hash::HashMap;

use crate::pod::PodInfo;
use crate::selector::Labels;
use crate::snapshot::{NodeInfo, Snapshot};

pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";
pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";
const REGION: &str = "topology.kubernetes.io/region";

/// Topology keys with incrementally maintained counts. Counts for other keys are computed on demand.
pub(crate) const KEYS: [&str; 3] = [HOSTNAME, ZONE, REGION];

/// If a class has pods in more domains than this, [`Tally`] looks up its counts separately for each node. The
/// counts of smaller classes are summed in advance.
const MAX_EAGER_DOMAINS: usize = 100;

/// Counts by name: of a node, an image, or the value of a topology key.
pub(crate) type Counts = HashMap<Arc<str>, i64>;

fn add(counts: &mut Counts, name: &Arc<str>, amount: i64) {
    let count = counts.entry(name.clone()).or_default();
    *count += amount;
    if *count == 0 {
        counts.remove(name);
    }
}

/// Returns the interned copy of `name`, if there is one.
fn shared(counts: &Counts, name: Arc<str>) -> Arc<str> {
    counts.get_key_value(&name).map_or(name, |(known, _)| known.clone())
}

/// Counts per domain of each of [`KEYS`].
#[derive(Clone, Debug, Default)]
struct Domains([Counts; KEYS.len()]);

impl Domains {
    fn add(&mut self, node: &NodeInfo, amount: i64) {
        for (value, counts) in node.domains.iter().zip(&mut self.0) {
            if let Some(value) = value {
                add(counts, value, amount);
            }
        }
    }

    fn of(&self, key: &str) -> Option<&Counts> {
        KEYS.iter().position(|known| *known == key).map(|i| &self.0[i])
    }
}

/// The key of an equivalence class: pods are equal if no inter-pod plug-in can distinguish them.
#[derive(Clone, Debug)]
struct ClassKey(Arc<PodInfo>);

impl ClassKey {
    fn identity(&self) -> (&Labels, Option<(&str, &str)>, bool) {
        (self.0.labels(), self.0.controller(), self.0.terminating())
    }
}

impl Hash for ClassKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

impl PartialEq for ClassKey {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity() && self.0.terms == other.0.terms
    }
}

impl Eq for ClassKey {}

/// The pods of an equivalence class.
#[derive(Clone, Debug, Default)]
pub(crate) struct Class {
    /// Number of pods on each node.
    pub(crate) nodes: Counts,
    domains: Domains,
}

/// Classes by namespace.
type Classes = BTreeMap<String, HashMap<ClassKey, Arc<Class>>>;

/// All pod and node counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topology {
    /// Pods with inter-pod affinity or anti-affinity terms.
    with_affinity: Classes,
    others: Classes,
    nodes: i64,
    /// Nodes in each domain.
    domains: Domains,
    /// For each of [`KEYS`], the number of nodes that have that label.
    labelled: [i64; KEYS.len()],
    /// For each image, the number of nodes that have it.
    images: Counts,
}

impl Topology {
    /// Adds (`amount` 1) or subtracts (-1) a pod on `node`.
    pub(crate) fn count_pod(&mut self, pod: &Arc<PodInfo>, node: &NodeInfo, amount: i64) {
        let all = if pod.terms.is_empty() { &mut self.others } else { &mut self.with_affinity };
        let classes = all.entry(pod.namespace().to_owned()).or_default();
        let key = ClassKey(pod.clone());
        let class = Arc::make_mut(classes.entry(key.clone()).or_default());
        add(&mut class.nodes, &node.name, amount);
        class.domains.add(node, amount);
        if class.nodes.is_empty() {
            classes.remove(&key);
        }
        if classes.is_empty() {
            all.remove(pod.namespace());
        }
    }

    /// Interns the domain and image names that many nodes share, which saves memory and time.
    pub(crate) fn intern_names(&self, node: &mut NodeInfo) {
        for (value, counts) in node.domains.iter_mut().zip(&self.domains.0) {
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
        let labelled = self.labelled.iter_mut().zip(&node.domains).filter(|(_, value)| value.is_some());
        labelled.for_each(|(count, _)| *count += amount);
        self.domains.add(node, amount);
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
        let i = KEYS.iter().position(|known| *known == key)?;
        (self.labelled[i] == self.nodes).then(|| &self.domains.0[i])
    }

    /// Each class in the selected namespaces, with a representative pod.
    pub(crate) fn classes(
        &self,
        namespaces: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = (&PodInfo, &Class)> {
        let all = self.with_affinity.iter().chain(&self.others).filter(move |(name, _)| namespaces(name));
        all.flat_map(|(_, classes)| classes).map(|(pod, class)| (&*pod.0, &**class))
    }

    /// Each class with inter-pod affinity or anti-affinity terms, with a representative pod.
    pub(crate) fn with_affinity(&self) -> impl Iterator<Item = (&PodInfo, &Class)> {
        self.with_affinity.values().flatten().map(|(pod, class)| (&*pod.0, &**class))
    }
}

/// Weighted pod counts per domain, summed over several classes.
#[derive(Default)]
pub(crate) struct Tally<'a> {
    large: Vec<(&'a Counts, i64)>,
    sum: HashMap<&'a str, i64>,
}

impl<'a> Tally<'a> {
    /// Adds the pods of `class`, multiplied by `weight`, to the counts for the domains of the topology key
    /// `key`.
    pub(crate) fn add(&mut self, snapshot: &'a Snapshot, key: &str, class: &'a Class, weight: i64) {
        match class.domains.of(key) {
            Some(counts) if counts.len() > MAX_EAGER_DOMAINS => self.large.push((counts, weight)),
            Some(counts) => counts.iter().for_each(|(value, count)| self.add_pods(value, count * weight)),
            None => self.add_nodes(snapshot, key, class, weight, |_| true),
        }
    }

    /// Adds the pods of a class that are on `wanted` nodes.
    pub(crate) fn add_nodes(
        &mut self,
        snapshot: &'a Snapshot,
        key: &str,
        class: &'a Class,
        weight: i64,
        wanted: impl Fn(&NodeInfo) -> bool,
    ) {
        for (name, count) in &class.nodes {
            let node = snapshot.node(name).filter(|node| wanted(node));
            if let Some(value) = node.and_then(|node| node.domain(key)) {
                self.add_pods(value, count * weight);
            }
        }
    }

    fn add_pods(&mut self, value: &'a str, amount: i64) {
        *self.sum.entry(value).or_default() += amount;
    }

    /// The sum for a domain.
    pub(crate) fn at(&self, value: &str) -> i64 {
        let large =
            self.large.iter().map(|(counts, weight)| counts.get(value).copied().unwrap_or(0) * weight);
        large.sum::<i64>() + self.sum.get(value).copied().unwrap_or(0)
    }

    /// Whether there is no pod in any domain.
    pub(crate) fn is_empty(&self) -> bool {
        self.large.is_empty() && self.sum.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::{prop_assert, prop_assert_eq, proptest};
    use serde_json::json;

    use super::{Class, HOSTNAME, Tally, ZONE};
    use crate::snapshot::Snapshot;
    use crate::testing::{MakePod, node, pod};

    const RACK: &str = "example.com/rack";

    fn some_pod(number: u8, app: u8) -> MakePod {
        let made = pod(&format!("p{number}")).label("app", &format!("app-{}", app % 3));
        if app < 3 {
            return made;
        }
        let term = json!([{"labelSelector": {"matchLabels": {"app": "app-0"}}, "topologyKey": ZONE}]);
        made.set("/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution", term)
    }

    /// Recounts the pods of all nodes, by application and domain.
    fn recounted(snapshot: &Snapshot, key: &str) -> BTreeMap<(String, String), i64> {
        let mut all = BTreeMap::new();
        for node in snapshot.nodes() {
            let Some(value) = node.labels().get(key) else { continue };
            for pod in node.pods.values() {
                *all.entry((pod.labels()["app"].clone(), value.clone())).or_default() += 1;
            }
        }
        all
    }

    proptest! {
        #[test]
        fn counts_equal_those_over_all_nodes(
            steps in proptest::collection::vec((0..6u8, 0..8u8, 0..6u8), 0..120),
        ) {
            let mut snapshot = Snapshot::default();
            for (action, number, other) in steps {
                let host = format!("w{}", other % 4);
                match action {
                    0 => {
                        let made = node(&host).label(RACK, &format!("r{}", number % 2));
                        let made = if number < 6 { made.label(ZONE, &format!("z{}", number % 3)) } else { made };
                        snapshot.set_node(made.build());
                    }
                    1 if number < 2 => snapshot.remove_node(&host),
                    1 | 2 => snapshot.set_pod(some_pod(number, other).on(&host).info()),
                    3 => snapshot.assume(&some_pod(number, other).info(), &host),
                    4 => drop(snapshot.forget(&format!("p{number}"))),
                    _ => drop(snapshot.remove_pod(&format!("p{number}"))),
                }
            }
            prop_assert_eq!(snapshot.topology().nodes(), snapshot.nodes().count());
            for key in [HOSTNAME, ZONE, RACK] {
                let values: BTreeSet<&str> = snapshot.nodes().filter_map(|node| node.domain(key)).collect();
                let mut counted = BTreeMap::new();
                for (pod, class) in snapshot.topology().classes(|namespace| namespace == "default") {
                    let mut tally = Tally::default();
                    tally.add(&snapshot, key, class, 1);
                    for value in &values {
                        let domain = (pod.labels()["app"].clone(), (*value).to_owned());
                        *counted.entry(domain).or_default() += tally.at(value);
                    }
                }
                counted.retain(|_, count| *count != 0);
                prop_assert_eq!(counted, recounted(&snapshot, key));
                let everywhere = snapshot.nodes().all(|node| node.domain(key).is_some());
                prop_assert!(snapshot.topology().domains(key).is_none_or(|_| everywhere));
            }
            let places = |class: &Class| class.nodes.keys().cloned().collect::<Vec<_>>();
            let with_affinity: BTreeSet<_> = snapshot.topology().with_affinity().flat_map(|(_, class)| places(class)).collect();
            for node in snapshot.nodes().filter(|node| node.pods.values().any(|pod| !pod.terms.is_empty())) {
                prop_assert!(with_affinity.contains(node.name()));
            }
        }
    }
}

//! Equivalence classes of bound pods.
//!
//! A class ignores the values of a pod's individual labels, such as the name and the index of a StatefulSet's pod.
//! A pod is looked at separately only for a selector that lists one of those values. The choice of the
//! individual labels affects the cost of a query, never its sum.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::Arc;

use platform::hash::HashMap;

use super::counts::{Class, Location, Part, Place};
use crate::pod::PodInfo;
use crate::selector::Selector;

/// A label's value that this many pods of a controller have is not individual for further pods.
const MAX_SHARERS: i64 = 8;

/// The keys of each counted pod's individual labels.
#[derive(Clone, Debug, Default)]
pub(super) struct IndividualLabels {
    /// Pods by the hash of their namespace, their controller and a label's key, with and without the value.
    counts: HashMap<u64, i64>,
    /// The keys by pod UID, for pods that have any.
    keys: HashMap<String, Vec<String>>,
}

impl IndividualLabels {
    /// Adds (`amount` 1) or subtracts (-1) a pod. Returns the same sorted keys both times.
    pub(super) fn count(&mut self, pod: &PodInfo, amount: i64) -> Vec<String> {
        let mut keys = Vec::new();
        for (key, value) in pod.labels() {
            let with_key = self.add(pod, key, None, amount);
            let with_value = self.add(pod, key, Some(value.as_str()), amount);
            if amount > 0 && with_value < with_key && with_value <= MAX_SHARERS {
                keys.push(key.clone());
            }
        }
        if amount < 0 {
            return self.keys.remove(pod.uid()).unwrap_or_default();
        }
        if !keys.is_empty() {
            self.keys.insert(pod.uid().to_owned(), keys.clone());
        }
        keys
    }

    fn add(&mut self, pod: &PodInfo, key: &str, value: Option<&str>, amount: i64) -> i64 {
        let hash = self.counts.hasher().hash_one((pod.namespace(), pod.controller(), key, value));
        let count = *self.counts.entry(hash).and_modify(|count| *count += amount).or_insert(amount);
        if count == 0 {
            self.counts.remove(&hash);
        }
        count
    }
}

/// The key of a class: a pod, and the keys of the labels whose values do not matter.
#[derive(Clone, Debug)]
struct ClassKey {
    pod: Arc<PodInfo>,
    individual: Vec<String>,
}

impl ClassKey {
    fn state(&self) -> (Option<(&str, &str)>, bool) {
        (self.pod.controller(), self.pod.terminating())
    }

    fn labels(&self) -> impl Iterator<Item = (&String, Option<&String>)> {
        self.pod
            .labels()
            .iter()
            .map(|(key, value)| (key, self.individual.binary_search(key).is_err().then_some(value)))
    }
}

impl Hash for ClassKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.state().hash(state);
        for label in self.labels() {
            label.hash(state);
        }
    }
}

impl PartialEq for ClassKey {
    fn eq(&self, other: &Self) -> bool {
        self.state() == other.state() && self.labels().eq(other.labels())
    }
}

impl Eq for ClassKey {}

/// The pods of a class. They are listed only if the class has individual labels.
#[derive(Clone, Debug, Default)]
struct Members {
    class: Class,
    /// Each pod and its node, by UID.
    pods: BTreeMap<String, (Arc<PodInfo>, Arc<str>)>,
    /// Key and value of each individual label, and its pod's UID.
    labels: BTreeSet<(String, String, String)>,
}

impl Members {
    fn count(&mut self, key: &ClassKey, node: Location<'_>, amount: i64) {
        self.class.add(node, amount);
        if key.individual.is_empty() {
            return;
        }
        let uid = key.pod.uid();
        let individual =
            key.pod.labels().iter().filter(|(name, _)| key.individual.binary_search(name).is_ok());
        let labels = individual.map(|(name, value)| (name.clone(), value.clone(), uid.to_owned()));
        if amount > 0 {
            self.pods.insert(uid.to_owned(), (key.pod.clone(), node.name.clone()));
            self.labels.extend(labels);
        } else {
            self.pods.remove(uid);
            for label in labels {
                self.labels.remove(&label);
            }
        }
    }

    /// The UIDs of the pods with an individual label whose value a selector lists.
    fn listed(&self, individual: &[String], selectors: &[&Selector]) -> BTreeSet<&str> {
        let mut uids = BTreeSet::new();
        let requirements = selectors.iter().flat_map(|selector| selector.requirements());
        for requirement in requirements.filter(|one| individual.binary_search(&one.key).is_ok()) {
            for value in &requirement.values {
                let from = self.labels.range((requirement.key.clone(), value.clone(), String::new())..);
                let found = from.take_while(|label| label.0 == requirement.key && label.1 == *value);
                uids.extend(found.map(|label| label.2.as_str()));
            }
        }
        uids
    }

    /// The selectors treat all unlisted pods alike. So one of them represents the class, and each listed pod
    /// is subtracted from that and added for itself.
    fn parts<'a>(&'a self, key: &'a ClassKey, selectors: &[&Selector], parts: &mut Vec<Represented<'a>>) {
        let whole = Part { place: Place::Class(&self.class), sign: 1 };
        if key.individual.is_empty() {
            parts.push((&*key.pod, whole));
            return;
        }
        let listed = self.listed(&key.individual, selectors);
        let unlisted = self.pods.values().map(|(pod, _)| &**pod).find(|pod| !listed.contains(pod.uid()));
        parts.extend(unlisted.map(|pod| (pod, whole)));
        for (pod, node) in listed.into_iter().filter_map(|uid| self.pods.get(uid)) {
            let place = Place::Node(node);
            parts.push((&**pod, Part { place, sign: 1 }));
            parts.extend(unlisted.map(|other| (other, Part { place, sign: -1 })));
        }
    }
}

/// A part, and the pod that decides whether it counts.
pub(crate) type Represented<'a> = (&'a PodInfo, Part<'a>);

/// Classes by namespace.
#[derive(Clone, Debug, Default)]
pub(super) struct Classes(BTreeMap<String, HashMap<ClassKey, Arc<Members>>>);

impl Classes {
    /// Adds (`amount` 1) or subtracts (-1) a pod on `node`.
    pub(super) fn count(
        &mut self,
        pod: &Arc<PodInfo>,
        individual: Vec<String>,
        node: Location<'_>,
        amount: i64,
    ) {
        let classes = self.0.entry(pod.namespace().to_owned()).or_default();
        let key = ClassKey { pod: pod.clone(), individual };
        let members = Arc::make_mut(classes.entry(key.clone()).or_default());
        members.count(&key, node, amount);
        if members.class.nodes.is_empty() {
            classes.remove(&key);
        }
        if classes.is_empty() {
            self.0.remove(pod.namespace());
        }
    }

    pub(super) fn parts<'a>(
        &'a self,
        namespaces: impl Fn(&str) -> bool,
        selectors: &[&Selector],
    ) -> Vec<Represented<'a>> {
        let mut parts = Vec::new();
        let selected = self.0.iter().filter(|(name, _)| namespaces(name.as_str()));
        for (key, members) in selected.flat_map(|(_, classes)| classes) {
            members.parts(key, selectors, &mut parts);
        }
        parts
    }
}

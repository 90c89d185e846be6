//! The scheduler's cache of nodes and their pods. Copies are cheap: nodes are copy-on-write.
//!
//! Invariants:
//! - A node's totals equal the sums over its pods.
//! - A pod is counted on at most one node.
//! - An assumed pod (scheduled, but not yet observed as bound) counts as bound until it is observed, deleted
//!   or forgotten.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use indexmap::IndexMap;
use k8s_openapi::api::core::v1::{Node, Service, Taint};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::devices::Devices;
use crate::pod::PodInfo;
use crate::resources::{Resources, units};
use crate::selector::{Labels, Selector};
use crate::storage::{Choice, ClaimKey, Storage};
use crate::topology::{KEYS, Topology};

/// A node and the pods on it.
#[derive(Clone, Debug, Default)]
pub struct NodeInfo {
    pub(crate) name: Arc<str>,
    node: Option<Arc<Node>>,
    labels: Labels,
    /// Cached values of the labels in [`KEYS`].
    pub(crate) domains: [Option<Arc<str>>; KEYS.len()],
    taints: Vec<Taint>,
    unschedulable: bool,
    /// Pods by UID.
    pub(crate) pods: BTreeMap<String, Arc<PodInfo>>,
    /// Sum of the pods' requests.
    pub(crate) requested: Resources,
    /// Sum of the requests for scoring, with defaults for containers that have none.
    pub(crate) scored: Resources,
    pub(crate) allocatable: Resources,
    /// Allocatable number of pods.
    pub(crate) max_pods: i64,
    /// Size in bytes of each image on the node, under each of the image's names.
    pub(crate) images: HashMap<Arc<str>, i64>,
}

impl NodeInfo {
    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The API object; `None` if only pods bound to the node are known.
    pub(crate) fn object(&self) -> Option<&Arc<Node>> {
        self.node.as_ref()
    }

    pub(crate) fn labels(&self) -> &Labels {
        &self.labels
    }

    /// The node's disk for local volumes.
    pub(crate) fn disk(&self) -> meta::rules::local_volume::Disk {
        self.node.as_deref().map(meta::rules::local_volume::Disk::of).unwrap_or_default()
    }

    /// The node's domain for a topology key.
    pub(crate) fn domain(&self, key: &str) -> Option<&str> {
        match KEYS.iter().position(|known| *known == key) {
            Some(i) => self.domains[i].as_deref(),
            None => self.labels.get(key).map(String::as_str),
        }
    }

    pub(crate) fn taints(&self) -> &[Taint] {
        &self.taints
    }

    /// Whether the node is cordoned.
    pub(crate) fn unschedulable(&self) -> bool {
        self.unschedulable
    }

    fn new(name: &str) -> Self {
        Self { name: name.into(), ..Self::default() }
    }

    /// Builds the entry for a node, without pods.
    pub(crate) fn from_node(node: Arc<Node>) -> Self {
        let mut info = Self::new(node.metadata.name.as_deref().unwrap_or_default());
        info.set_node(node);
        info
    }

    fn set_node(&mut self, node: Arc<Node>) {
        let none = BTreeMap::new();
        let status = node.status.as_ref();
        let list = status.and_then(|s| s.allocatable.as_ref().or(s.capacity.as_ref())).unwrap_or(&none);
        self.allocatable = Resources::from_list(list);
        self.max_pods = list.get("pods").map_or(0, |q| units(&q.0));
        let images = status.and_then(|s| s.images.as_deref()).unwrap_or(&[]);
        let named = images.iter().flat_map(|i| {
            let size = i.size_bytes.unwrap_or(0);
            i.names.iter().flatten().map(move |name| (name.as_str().into(), size))
        });
        self.images = named.collect();
        self.set_labels(node.metadata.labels.clone().unwrap_or_default());
        let spec = node.spec.as_ref();
        self.taints = spec.and_then(|s| s.taints.clone()).unwrap_or_default();
        self.unschedulable = spec.is_some_and(|s| s.unschedulable == Some(true));
        self.node = Some(node);
    }

    fn set_labels(&mut self, labels: Labels) {
        self.domains = KEYS.map(|key| Some(labels.get(key)?.as_str().into()));
        self.labels = labels;
    }

    /// Adds a pod, replacing and returning its previous version.
    pub(crate) fn add(&mut self, pod: Arc<PodInfo>) -> Option<Arc<PodInfo>> {
        let old = self.remove(pod.uid());
        self.requested.add(&pod.requests);
        self.scored.add(&pod.scored);
        self.pods.insert(pod.uid().to_owned(), pod);
        old
    }

    pub(crate) fn remove(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        let pod = self.pods.remove(uid)?;
        if self.requested.is_saturated() || self.scored.is_saturated() {
            self.requested = Resources::default();
            self.scored = Resources::default();
            for other in self.pods.values() {
                self.requested.add(&other.requests);
                self.scored.add(&other.scored);
            }
        } else {
            self.requested.subtract(&pod.requests);
            self.scored.subtract(&pod.scored);
        }
        Some(pod)
    }
}

/// A PodDisruptionBudget.
#[derive(Clone, Debug)]
pub(crate) struct Budget {
    pub(crate) namespace: String,
    pub(crate) selector: Selector,
    pub(crate) allowed: i32,
    /// `status.disruptedPods`: evictions that `allowed` already accounts for.
    pub(crate) disrupted: Vec<String>,
}

/// Everything that a decision depends on besides the pod.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    nodes: IndexMap<String, Arc<NodeInfo>>,
    topology: Topology,
    /// The node of every bound or assumed pod, by pod UID.
    places: HashMap<String, String>,
    /// Pods that are scheduled but not yet observed as bound.
    assumed: HashMap<String, Arc<PodInfo>>,
    /// Nominated pods with their nodes, by pod UID.
    nominated: BTreeMap<String, (String, Arc<PodInfo>)>,
    namespaces: BTreeMap<String, Labels>,
    services: BTreeMap<(String, String), Selector>,
    budgets: BTreeMap<(String, String), Budget>,
    storage: Arc<Storage>,
    devices: Arc<Devices>,
}

static NO_LABELS: Labels = Labels::new();

impl Snapshot {
    /// The nodes that exist, in the order of their names.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes_from(0)
    }

    /// Iterates once over all existing nodes, starting at index `start` and wrapping around.
    pub(crate) fn nodes_from(&self, start: usize) -> impl Iterator<Item = &NodeInfo> {
        let (before, after) = self.nodes.as_slice().split_at(start % self.nodes.len().max(1));
        after.values().chain(before.values()).filter(|n| n.node.is_some()).map(Arc::as_ref)
    }

    /// Pod and node counts per topology domain.
    pub(crate) fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Looks up an existing node by name.
    #[must_use]
    pub fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.nodes.get(name).filter(|n| n.node.is_some()).map(Arc::as_ref)
    }

    pub(crate) fn namespace_labels(&self, namespace: &str) -> &Labels {
        self.namespaces.get(namespace).unwrap_or(&NO_LABELS)
    }

    /// Selectors of the Services that select `pod`.
    pub(crate) fn services_of<'a>(&'a self, pod: &'a PodInfo) -> impl Iterator<Item = &'a Selector> {
        let first = (pod.namespace().to_owned(), String::new());
        let mine =
            self.services.range(first..).take_while(|((namespace, _), _)| namespace == pod.namespace());
        mine.map(|(_, selector)| selector).filter(|selector| selector.matches(pod.labels()))
    }

    pub(crate) fn budgets(&self) -> impl Iterator<Item = &Budget> {
        self.budgets.values()
    }

    /// The other pods nominated to `node` whose priority is at least that of `pod`.
    pub(crate) fn nominated_before(&self, pod: &PodInfo, node: &str) -> Vec<Arc<PodInfo>> {
        let others = self.nominated.iter().filter(|(uid, (name, other))| {
            name == node && uid.as_str() != pod.uid() && other.priority() >= pod.priority()
        });
        others.map(|(_, (_, other))| other.clone()).collect()
    }

    /// The nominated pods, each with its node.
    pub(crate) fn nominated(&self) -> impl Iterator<Item = (&str, &Arc<PodInfo>)> {
        self.nominated.values().map(|(node, pod)| (node.as_str(), pod))
    }

    /// Node for which `uid` is nominated.
    pub(crate) fn nomination(&self, uid: &str) -> Option<&str> {
        self.nominated.get(uid).map(|(node, _)| node.as_str())
    }

    pub(crate) fn nominate(&mut self, pod: &Arc<PodInfo>, node: &str) {
        self.nominated.insert(pod.uid().to_owned(), (node.to_owned(), pod.clone()));
    }

    /// Returns the pod if it was nominated.
    pub(crate) fn clear_nomination(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        self.nominated.remove(uid).map(|(_, pod)| pod)
    }

    /// Applies a change to a node's entry and to the topology counts.
    fn edit<T>(&mut self, name: &str, change: impl FnOnce(&mut NodeInfo, &mut Topology) -> T) -> T {
        if !self.nodes.contains_key(name) {
            self.nodes.insert_sorted(name.to_owned(), Arc::new(NodeInfo::new(name)));
        }
        let info = Arc::make_mut(&mut self.nodes[name]);
        let result = change(info, &mut self.topology);
        if info.node.is_none() && info.pods.is_empty() {
            self.nodes.shift_remove(name);
        }
        result
    }

    fn edit_node(&mut self, name: &str, change: impl FnOnce(&mut NodeInfo)) {
        self.edit(name, |info, topology| {
            topology.count_node(info, -1);
            change(info);
            topology.intern_names(info);
            topology.count_node(info, 1);
        });
    }

    /// Adds or updates a node.
    pub fn set_node(&mut self, node: Arc<Node>) {
        let name = node.metadata.name.clone().unwrap_or_default();
        self.edit_node(&name, |info| info.set_node(node));
    }

    /// Removes a node. Pods bound to it stay counted until they are deleted.
    pub fn remove_node(&mut self, name: &str) {
        self.edit_node(name, |info| {
            info.node = None;
            info.set_labels(Labels::new());
        });
    }

    /// Adds or updates a bound pod.
    pub fn set_pod(&mut self, pod: Arc<PodInfo>) {
        let Some(node) = pod.node_name().map(str::to_owned) else { return };
        self.assumed.remove(pod.uid());
        self.nominated.remove(pod.uid());
        if pod.finished() {
            self.remove_pod(pod.uid());
        } else {
            self.add_pod_to_node(pod, &node);
        }
    }

    fn add_pod_to_node(&mut self, pod: Arc<PodInfo>, node: &str) {
        if self.places.get(pod.uid()).is_some_and(|old| old != node) {
            self.take(pod.uid());
        }
        self.places.insert(pod.uid().to_owned(), node.to_owned());
        self.edit(node, |info, topology| {
            if let Some(old) = info.add(pod.clone()) {
                topology.count_pod(&old, info, -1);
            }
            topology.count_pod(&pod, info, 1);
        });
    }

    fn take(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        let node = self.places.remove(uid)?;
        self.edit(&node, |info, topology| {
            let pod = info.remove(uid)?;
            topology.count_pod(&pod, info, -1);
            Some(pod)
        })
    }

    /// Removes a pod.
    pub fn remove_pod(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        self.assumed.remove(uid);
        self.nominated.remove(uid);
        self.take(uid)
    }

    /// Counts `pod` on `node` before the API has confirmed it.
    pub fn assume(&mut self, pod: &PodInfo, node: &str) {
        let bound = Arc::new(pod.bound_to(node));
        self.nominated.remove(bound.uid());
        self.assumed.insert(bound.uid().to_owned(), bound.clone());
        self.add_pod_to_node(bound, node);
    }

    /// Reverts an assumed pod. A pod that has since been observed as bound stays.
    pub fn forget(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        self.assumed.remove(uid)?;
        self.take(uid)
    }

    /// Whether the pod is scheduled but not yet observed as bound.
    #[must_use]
    pub fn is_assumed(&self, uid: &str) -> bool {
        self.assumed.contains_key(uid)
    }

    /// Whether the pod is bound or assumed.
    pub(crate) fn has_node(&self, uid: &str) -> bool {
        self.places.contains_key(uid)
    }

    /// UIDs of all assumed pods.
    pub(crate) fn assumed(&self) -> Vec<String> {
        self.assumed.keys().cloned().collect()
    }

    /// Sets a namespace's labels; `None` removes the namespace.
    pub(crate) fn set_namespace(&mut self, name: &str, labels: Option<Labels>) {
        match labels {
            Some(labels) => self.namespaces.insert(name.to_owned(), labels),
            None => self.namespaces.remove(name),
        };
    }

    /// Adds or updates a Service.
    pub(crate) fn set_service(&mut self, service: &Service) {
        let selector = service.spec.as_ref().and_then(|s| s.selector.as_ref());
        let selector = selector.map(Selector::from_map).unwrap_or_default();
        self.services
            .insert(key(service.metadata.namespace.as_ref(), service.metadata.name.as_ref()), selector);
    }

    pub(crate) fn remove_service(&mut self, namespace: &str, name: &str) {
        self.services.remove(&(namespace.to_owned(), name.to_owned()));
    }

    /// Adds or updates a PodDisruptionBudget.
    pub(crate) fn set_budget(&mut self, budget: &PodDisruptionBudget) {
        let key = key(budget.metadata.namespace.as_ref(), budget.metadata.name.as_ref());
        let status = budget.status.as_ref();
        let disrupted = status.and_then(|s| s.disrupted_pods.as_ref());
        let value = Budget {
            namespace: key.0.clone(),
            selector: Selector::new(budget.spec.as_ref().and_then(|s| s.selector.as_ref())),
            allowed: status.map_or(0, |s| s.disruptions_allowed),
            disrupted: disrupted.map(|d| d.keys().cloned().collect()).unwrap_or_default(),
        };
        self.budgets.insert(key, value);
    }

    /// Claims and volumes.
    pub(crate) fn storage(&self) -> &Storage {
        &self.storage
    }

    pub(crate) fn storage_mut(&mut self) -> &mut Storage {
        Arc::make_mut(&mut self.storage)
    }

    pub(crate) fn devices(&self) -> &Devices {
        &self.devices
    }

    pub(crate) fn devices_mut(&mut self) -> &mut Devices {
        Arc::make_mut(&mut self.devices)
    }

    /// Selects and reserves volumes for the pod's claims on a feasible node. `None` if all claims already
    /// have volumes.
    pub(crate) fn choose_volumes(&mut self, pod: &PodInfo, node: &str) -> Option<Vec<(ClaimKey, Choice)>> {
        let needs = self.storage.needs(pod).ok().filter(|needs| !needs.is_met())?;
        let info = self.node(node)?;
        let chosen = needs.on(node, info.labels(), info.disk()).unwrap_or_default();
        self.storage_mut().reserve(&chosen);
        Some(chosen)
    }

    pub(crate) fn remove_budget(&mut self, namespace: &str, name: &str) {
        self.budgets.remove(&(namespace.to_owned(), name.to_owned()));
    }
}

fn key(namespace: Option<&String>, name: Option<&String>) -> (String, String) {
    (namespace.cloned().unwrap_or_default(), name.cloned().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::Snapshot;
    use crate::testing::{node, pod};

    #[test]
    fn assumed_pods_are_confirmed_forgotten_or_removed() {
        let mut snapshot = Snapshot::default();
        snapshot.set_node(node("w1").cpu("2").build());
        let one = pod("one").cpu("500m").info();
        snapshot.assume(&one, "w1");
        assert_eq!(snapshot.node("w1").unwrap().requested.milli_cpu, 500);
        assert!(snapshot.is_assumed("one"));
        snapshot.set_pod(pod("one").cpu("500m").on("w1").info());
        assert!(!snapshot.is_assumed("one"));
        assert!(snapshot.forget("one").is_none(), "a pod seen bound is not forgotten");
        assert_eq!(snapshot.node("w1").unwrap().requested.milli_cpu, 500);
        snapshot.remove_pod("one");
        assert_eq!(snapshot.node("w1").unwrap().requested.milli_cpu, 0);
        snapshot.assume(&one, "w1");
        assert!(snapshot.forget("one").is_some());
        assert!(snapshot.node("w1").unwrap().pods.is_empty());
    }

    #[test]
    fn pods_may_come_before_their_node_and_stay_after_it() {
        let mut snapshot = Snapshot::default();
        snapshot.set_pod(pod("one").cpu("1").on("w1").info());
        assert!(snapshot.node("w1").is_none());
        snapshot.set_node(node("w1").cpu("2").build());
        assert_eq!(snapshot.node("w1").unwrap().requested.milli_cpu, 1000);
        snapshot.remove_node("w1");
        assert_eq!(snapshot.nodes().count(), 0);
        snapshot.set_node(node("w1").cpu("2").build());
        assert_eq!(snapshot.node("w1").unwrap().pods.len(), 1);
        snapshot.set_pod(pod("one").cpu("1").on("w1").phase("Succeeded").info());
        assert!(snapshot.node("w1").unwrap().pods.is_empty());
    }

    #[test]
    fn a_pod_is_counted_once() {
        let mut snapshot = Snapshot::default();
        for name in ["w1", "w2"] {
            snapshot.set_node(node(name).cpu("2").build());
        }
        let one = pod("one").cpu("1");
        snapshot.assume(&one.clone().info(), "w1");
        snapshot.set_pod(one.on("w2").info());
        assert_eq!(snapshot.node("w1").unwrap().requested.milli_cpu, 0);
        assert_eq!(snapshot.node("w2").unwrap().requested.milli_cpu, 1000);
    }
}

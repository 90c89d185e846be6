//! The cached form of a pod: the values that plug-ins need, computed once.
//!
//! The values depend only on the pod, so they stay valid until the pod changes. The API object takes several
//! times their memory, and is needed only until the pod is bound. So a [`PodInfo`] may lack it, and only a
//! [`PendingPod`] has the methods that read it.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

use client::Decode;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Affinity, Pod, PodAffinityTerm, PodSpec, PodStatus, Toleration, WeightedPodAffinityTerm,
    WorkloadReference,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use meta::rules::device_claims;
use meta::rules::storage::{PodClaim, claims_of_pod};

use crate::disk::Disk;
use crate::resources::{self, Resources};
use crate::selector::{Labels, Selector};

/// The scheduler of pods without a `schedulerName`.
pub(crate) const DEFAULT_SCHEDULER: &str = "default-scheduler";
/// The type of the condition of a preempted pod.
pub(crate) const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// The reason of that condition.
pub(crate) const PREEMPTION: &str = "PreemptionByScheduler";

static NO_LABELS: LazyLock<Labels> = LazyLock::new(Labels::new);
static NO_SPEC: LazyLock<PodSpec> = LazyLock::new(PodSpec::default);

/// A host port of a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// Address, or `0.0.0.0` for every address.
    pub address: String,
    /// TCP, UDP or SCTP.
    pub protocol: String,
    /// Port number.
    pub port: i32,
}

impl HostPort {
    /// Whether the two ports conflict on one node.
    pub(crate) fn conflicts(&self, other: &Self) -> bool {
        let any = |a: &str| a == "0.0.0.0";
        self.port == other.port
            && self.protocol == other.protocol
            && (any(&self.address) || any(&other.address) || self.address == other.address)
    }
}

/// One pod affinity term, compiled.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Term {
    namespaces: BTreeSet<String>,
    namespace_selector: Selector,
    pub(crate) selector: Selector,
    /// The node label whose value is the topology domain.
    pub(crate) topology_key: String,
    /// Weight of a preferred term, 0 for a required one.
    pub(crate) weight: i64,
}

impl Term {
    fn new(term: &PodAffinityTerm, weight: i64, namespace: &str, labels: &Labels) -> Self {
        let mut selector = Selector::new(term.label_selector.as_ref());
        for (keys, equal) in [(&term.match_label_keys, true), (&term.mismatch_label_keys, false)] {
            for key in keys.iter().flatten() {
                if let Some(value) = labels.get(key) {
                    selector = selector.and(key, value, equal);
                }
            }
        }
        let mut namespaces: BTreeSet<String> = term.namespaces.iter().flatten().cloned().collect();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.insert(namespace.to_owned());
        }
        Self {
            namespaces,
            namespace_selector: Selector::new(term.namespace_selector.as_ref()),
            selector,
            topology_key: term.topology_key.clone(),
            weight,
        }
    }

    /// The same term for other pods.
    pub(crate) fn with_selector(&self, selector: Selector) -> Self {
        Self { selector, ..self.clone() }
    }

    /// Whether the term applies to a namespace with these labels.
    pub(crate) fn covers(&self, namespace: &str, labels: &Labels) -> bool {
        self.namespaces.contains(namespace) || self.namespace_selector.matches(labels)
    }

    /// Whether the term matches `pod`, whose namespace has these labels.
    pub(crate) fn matches(&self, pod: &PodInfo, namespace_labels: &Labels) -> bool {
        self.covers(pod.namespace(), namespace_labels) && self.selector.matches(pod.labels())
    }
}

/// A pod's affinity to other pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AffinityTerms {
    pub(crate) required: Vec<Term>,
    pub(crate) required_anti: Vec<Term>,
    pub(crate) preferred: Vec<Term>,
    pub(crate) preferred_anti: Vec<Term>,
}

impl AffinityTerms {
    fn new(affinity: Option<&Affinity>, namespace: &str, labels: &Labels) -> Self {
        let pods = affinity.and_then(|a| a.pod_affinity.as_ref());
        let anti = affinity.and_then(|a| a.pod_anti_affinity.as_ref());
        let required = |terms: Option<&Vec<PodAffinityTerm>>| -> Vec<Term> {
            terms.into_iter().flatten().map(|t| Term::new(t, 0, namespace, labels)).collect()
        };
        let preferred = |terms: Option<&Vec<WeightedPodAffinityTerm>>| -> Vec<Term> {
            let each = |w: &WeightedPodAffinityTerm| {
                Term::new(&w.pod_affinity_term, w.weight.into(), namespace, labels)
            };
            terms.into_iter().flatten().map(each).collect()
        };
        Self {
            required: required(
                pods.and_then(|p| p.required_during_scheduling_ignored_during_execution.as_ref()),
            ),
            required_anti: required(
                anti.and_then(|p| p.required_during_scheduling_ignored_during_execution.as_ref()),
            ),
            preferred: preferred(
                pods.and_then(|p| p.preferred_during_scheduling_ignored_during_execution.as_ref()),
            ),
            preferred_anti: preferred(
                anti.and_then(|p| p.preferred_during_scheduling_ignored_during_execution.as_ref()),
            ),
        }
    }

    /// Whether the pod has no inter-pod affinity or anti-affinity terms.
    pub(crate) fn is_empty(&self) -> bool {
        self.required.is_empty()
            && self.required_anti.is_empty()
            && self.preferred.is_empty()
            && self.preferred_anti.is_empty()
    }
}

/// A pod and the values derived from it.
#[derive(Clone, Debug)]
pub struct PodInfo {
    /// The API object, until [`PodInfo::trim`] drops it.
    pod: Option<Arc<Pod>>,
    /// The pod's identity, labels, owners and deletion time.
    metadata: ObjectMeta,
    node: Option<String>,
    priority: i32,
    finished: bool,
    /// Whether the pod has the `DisruptionTarget` condition of a preemption.
    is_victim: bool,
    /// `status.startTime`.
    pub(crate) started: Option<Timestamp>,
    /// `spec.workloadRef`.
    pub(crate) workload: Option<Box<WorkloadReference>>,
    /// Effective resource requests.
    pub(crate) requests: Resources,
    /// Requests for scoring, with defaults for containers that have none.
    pub(crate) scored: Resources,
    pub(crate) ports: Vec<HostPort>,
    pub(crate) disks: Box<[Disk]>,
    /// Inter-pod affinity and anti-affinity terms.
    pub(crate) terms: AffinityTerms,
    /// The PersistentVolumeClaims that the pod uses.
    pub(crate) claims: Vec<PodClaim>,
}

impl From<Pod> for PodInfo {
    fn from(mut pod: Pod) -> Self {
        // A decoded list has room for four items, and these items take kilobytes.
        if let Some(spec) = &mut pod.spec {
            spec.init_containers.iter_mut().chain([&mut spec.containers]).for_each(Vec::shrink_to_fit);
            spec.volumes.iter_mut().for_each(Vec::shrink_to_fit);
        }
        Self::new(Arc::new(pod))
    }
}

client::impl_pod_resource!(PodInfo);

impl Decode for PodInfo {
    fn decode(json: &str) -> serde_json::Result<Self> {
        Pod::decode(json).map(Self::from)
    }
}

impl PodInfo {
    /// Computes the derived values.
    #[must_use]
    pub fn new(pod: Arc<Pod>) -> Self {
        let (meta, spec, status) =
            (&pod.metadata, pod.spec.as_ref().unwrap_or(&NO_SPEC), pod.status.as_ref());
        let (requests, scored) = resources::of_pod(&pod);
        let namespace = meta.namespace.as_deref().unwrap_or_default();
        let labels = meta.labels.as_ref().unwrap_or(&NO_LABELS);
        Self {
            metadata: ObjectMeta {
                deletion_timestamp: meta.deletion_timestamp.clone(),
                generation: meta.generation,
                labels: meta.labels.clone(),
                name: meta.name.clone(),
                namespace: meta.namespace.clone(),
                owner_references: meta.owner_references.clone(),
                resource_version: meta.resource_version.clone(),
                uid: meta.uid.clone(),
                ..ObjectMeta::default()
            },
            node: spec.node_name.clone().filter(|name| !name.is_empty()),
            priority: spec.priority.unwrap_or(0),
            finished: matches!(status.and_then(|s| s.phase.as_deref()), Some("Succeeded" | "Failed")),
            is_victim: status.is_some_and(is_victim),
            started: status.and_then(|s| s.start_time.as_ref()).map(|time| time.0),
            workload: spec.workload_ref.clone().map(Box::new),
            requests,
            scored,
            ports: host_ports(spec),
            disks: spec.volumes.iter().flatten().flat_map(Disk::of).collect(),
            terms: AffinityTerms::new(spec.affinity.as_ref(), namespace, labels),
            claims: claims_of_pod(&pod),
            pod: Some(pod),
        }
    }

    /// Drops the API object if the pod is bound, or waits for a scheduler that `is_own` rejects.
    pub(crate) fn trim(&mut self, is_own: impl Fn(&str) -> bool) {
        self.pod.take_if(|pod| self.node.is_some() || !is_own(scheduler_name(pod)));
    }

    /// The API object, unless [`PodInfo::trim`] has dropped it.
    pub(crate) fn object(&self) -> Option<&Pod> {
        self.pod.as_deref()
    }

    /// The pod as a pending one; `None` if it is bound or trimmed.
    pub(crate) fn pending(self: &Arc<Self>) -> Option<PendingPod> {
        let pod = self.pod.clone().filter(|_| self.node.is_none())?;
        Some(PendingPod { info: self.clone(), pod })
    }

    /// The pod's UID.
    #[must_use]
    pub fn uid(&self) -> &str {
        self.metadata.uid.as_deref().unwrap_or_default()
    }

    /// The pod's namespace.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }

    /// Namespace and name of one of the pod's claims.
    pub(crate) fn claim_key(&self, claim: &PodClaim) -> (String, String) {
        (self.namespace().to_owned(), claim.name.clone())
    }

    /// The pod's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    pub(crate) fn labels(&self) -> &Labels {
        self.metadata.labels.as_ref().unwrap_or(&NO_LABELS)
    }

    /// Kind and UID of the pod's controller.
    pub(crate) fn controller(&self) -> Option<(&str, &str)> {
        let mut owners = self.metadata.owner_references.iter().flatten();
        owners.find(|o| o.controller == Some(true)).map(|o| (o.kind.as_str(), o.uid.as_str()))
    }

    /// The node that the pod is bound to.
    #[must_use]
    pub fn node_name(&self) -> Option<&str> {
        self.node.as_deref()
    }

    /// The pod's priority; higher is scheduled first.
    #[must_use]
    pub fn priority(&self) -> i32 {
        self.priority
    }

    /// Whether the pod is being deleted.
    pub(crate) fn terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// Whether the pod is terminating because it was preempted.
    pub(crate) fn is_preempted(&self) -> bool {
        self.is_victim && self.terminating()
    }

    pub(crate) fn generation(&self) -> Option<i64> {
        self.metadata.generation
    }

    /// Whether the pod is in a terminal phase, and so uses no node resources.
    pub(crate) fn finished(&self) -> bool {
        self.finished
    }

    /// A copy bound to `node`.
    pub(crate) fn bound_to(&self, node: &str) -> Self {
        Self { node: Some(node.to_owned()), ..self.clone() }
    }
}

/// A pod that is to be scheduled, with its API object.
#[derive(Clone, Debug)]
pub struct PendingPod {
    info: Arc<PodInfo>,
    pod: Arc<Pod>,
}

impl Deref for PendingPod {
    type Target = PodInfo;

    fn deref(&self) -> &PodInfo {
        &self.info
    }
}

impl PendingPod {
    /// Computes the derived values.
    #[must_use]
    pub fn new(pod: Arc<Pod>) -> Self {
        Self { info: Arc::new(PodInfo::new(pod.clone())), pod }
    }

    /// The form in which the snapshot holds pods.
    #[must_use]
    pub fn info(&self) -> &Arc<PodInfo> {
        &self.info
    }

    /// The API object.
    pub(crate) fn pod(&self) -> &Pod {
        &self.pod
    }

    pub(crate) fn spec(&self) -> &PodSpec {
        self.pod.spec.as_ref().unwrap_or(&NO_SPEC)
    }

    /// `status.nominatedNodeName`, as last seen in the API.
    pub(crate) fn nominated(&self) -> Option<&str> {
        self.pod().status.as_ref()?.nominated_node_name.as_deref().filter(|n| !n.is_empty())
    }

    /// `spec.schedulerName`, or the default scheduler.
    pub(crate) fn scheduler_name(&self) -> &str {
        scheduler_name(&self.pod)
    }

    pub(crate) fn tolerations(&self) -> &[Toleration] {
        self.spec().tolerations.as_deref().unwrap_or(&[])
    }

    pub(crate) fn has_device_claims(&self) -> bool {
        device_claims::of_pod(&self.pod).next().is_some()
    }

    /// Whether the pod has scheduling gates.
    pub(crate) fn gated(&self) -> bool {
        self.spec().scheduling_gates.as_ref().is_some_and(|g| !g.is_empty())
    }

    /// Whether `newer` differs from this version in a way that affects scheduling.
    pub(crate) fn schedules_differently(&self, newer: &Self) -> bool {
        self.spec() != newer.spec()
            || self.labels() != newer.labels()
            || self.terminating() != newer.terminating()
            || self.requests != newer.requests
            || !device_claims::of_pod(&self.pod).eq(device_claims::of_pod(&newer.pod))
    }
}

fn is_victim(status: &PodStatus) -> bool {
    let mut conditions = status.conditions.iter().flatten();
    conditions.any(|c| {
        c.type_ == DISRUPTION_TARGET && c.status == "True" && c.reason.as_deref() == Some(PREEMPTION)
    })
}

fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let sidecars =
        spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|c| c.ports.iter().flatten());
    ports
        .filter_map(|p| {
            let port = p.host_port.filter(|port| *port > 0)?;
            let address = p.host_ip.as_deref().filter(|a| !a.is_empty()).unwrap_or("0.0.0.0");
            let protocol = p.protocol.as_deref().filter(|p| !p.is_empty()).unwrap_or("TCP");
            Some(HostPort { address: address.to_owned(), protocol: protocol.to_owned(), port })
        })
        .collect()
}

fn scheduler_name(pod: &Pod) -> &str {
    let name = pod.spec.as_ref().and_then(|spec| spec.scheduler_name.as_deref());
    name.filter(|name| !name.is_empty()).unwrap_or(DEFAULT_SCHEDULER)
}

#[cfg(test)]
mod tests {
    use super::{DEFAULT_SCHEDULER, PodInfo};
    use crate::testing::pod;

    #[test]
    fn a_pod_that_waits_for_another_scheduler_has_no_object() {
        for (scheduler, is_kept) in [("", true), (DEFAULT_SCHEDULER, true), ("batch", false)] {
            let mut info = PodInfo::new(pod("p").set("/spec/schedulerName", scheduler).build());
            info.trim(|name| name == DEFAULT_SCHEDULER);
            assert_eq!(info.object().is_some(), is_kept, "{scheduler}");
        }
    }

    #[test]
    fn a_bound_pod_has_no_object_and_cannot_pass_for_a_pending_one() {
        let unbound = pod("p").set("/spec/schedulerName", "other").priority(7);
        let pending = unbound.clone().info().pending().unwrap();
        assert_eq!((pending.scheduler_name(), pending.pod().metadata.name.as_deref()), ("other", Some("p")));
        let bound = unbound.on("w1").info();
        assert!(bound.object().is_none() && bound.pending().is_none());
        assert_eq!((bound.name(), bound.priority()), ("p", 7));
        assert!(std::sync::Arc::new(pending.bound_to("w1")).pending().is_none(), "an assumed pod");
    }
}

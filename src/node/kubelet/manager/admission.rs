//! Pod admission: whether this node accepts a pod that is bound to it. Pure.
//!
//! The scheduler has already checked more than this, but the kubelet has the final say. Reasons (`OutOfcpu`,
//! `NodeAffinity`, …) and messages are upstream's.

pub(super) mod room;

use std::{collections::BTreeSet, sync::Arc};

use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, Taint};
use meta::rules::placement::{
    CRITICAL_PRIORITY, is_tolerated, matches_node_affinity, on_node, tolerates_all,
};

use crate::{
    cluster::mirrors::is_static,
    config::thresholds::Pressure,
    pod::machine::Failure,
    podspec::{
        init_containers,
        resources::{List, Qos, is_sidecar, qos},
        spec,
    },
};

/// The wildcard address of a host port.
const WILDCARD_ADDRESS: &str = "0.0.0.0";

/// Whether a pod is critical: static, or of a system priority. Critical pods are never evicted, are admitted under
/// any node pressure, and preempt other pods.
#[must_use]
pub(crate) fn is_critical(pod: &Pod) -> bool {
    is_static(pod) || spec(pod).priority.is_some_and(|priority| priority >= CRITICAL_PRIORITY)
}

/// The rejection of a pod during a node shutdown.
pub(crate) fn shutting_down() -> Failure {
    Failure::new("NodeShutdown", "Pod was rejected as the node is shutting down.")
}

/// The rejection of a pod under these pressure conditions, if any. MemoryPressure rejects only BestEffort pods.
#[must_use]
pub(crate) fn under_pressure(pod: &Pod, pressures: &BTreeSet<Pressure>) -> Option<Failure> {
    if pressures.is_empty() || is_critical(pod) {
        return None;
    }
    let spec = spec(pod);
    let taint = Taint {
        key: "node.kubernetes.io/memory-pressure".into(),
        effect: "NoSchedule".into(),
        ..Taint::default()
    };
    let modest = || {
        qos(&spec) != Qos::BestEffort || is_tolerated(spec.tolerations.as_deref().unwrap_or_default(), &taint)
    };
    if pressures.iter().all(|one| *one == Pressure::Memory) && modest() {
        return None;
    }
    let names: Vec<&str> = pressures.iter().map(|one| one.name()).collect();
    let message = format!("The node had condition: [{}]. ", names.join(" "));
    Some(Failure::new("Evicted", message))
}

/// Decides whether the pod may run beside `others`. Returns the pods that must be preempted for it.
pub(super) fn decide(
    pod: &Pod,
    others: &[Arc<Pod>],
    allocatable: &List,
    node: &Node,
) -> Result<Vec<Arc<Pod>>, Failure> {
    let shortages = room::shortages(pod, others, allocatable, node);
    let shortage = shortages.first().filter(|_| !is_critical(pod)).map(room::Shortage::failure);
    if let Some(failure) = other_system(pod).or(shortage).or_else(|| failed_predicate(pod, others, node)) {
        return Err(failure);
    }
    let candidates: Vec<_> =
        others.iter().filter(|other| !shortages.is_empty() && may_preempt(pod, other)).collect();
    room::victims(&candidates, &shortages).map_err(|missing| {
        let list: String = missing.iter().map(|(name, amount)| format!("(res: {name}, q: {amount}), ")).collect();
        let message = format!(
            "Unexpected error while attempting to recover from admission failure: preemption: error finding a set of \
             pods to preempt: no set of running pods found to reclaim resources: [{list}]"
        );
        Failure::new("UnexpectedAdmissionError", message)
    })
}

/// Whether a newer Node object could end this rejection.
pub(super) fn depends_on_node(failure: &Failure) -> bool {
    ["NodeAffinity", "TaintToleration"].contains(&failure.reason.as_str())
}

/// Whether a critical pod may take the place of another pod. Nothing would start a static pod again.
fn may_preempt(pod: &Pod, other: &Pod) -> bool {
    let priorities = spec(pod).priority.zip(spec(other).priority);
    !is_critical(other) || (!is_static(other) && priorities.is_some_and(|(own, other)| own > other))
}

fn other_system(pod: &Pod) -> Option<Failure> {
    let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/os"));
    if label.is_some_and(|system| system != "linux") {
        let message = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return Some(Failure::new("PodOSSelectorNodeLabelDoesNotMatch", message));
    }
    let is_other = spec(pod).os.as_ref().is_some_and(|system| system.name != "linux");
    is_other.then(|| {
        Failure::new("PodOSNotSupported", "Failed to admit pod as the OS field doesn't match node OS")
    })
}

/// The first reason against the pod that preemption cannot remove.
fn failed_predicate(pod: &Pod, others: &[Arc<Pod>], node: &Node) -> Option<Failure> {
    let wanted = spec(pod);
    let matches = node.metadata.name.is_none()
        || on_node(node, |name, labels| matches_node_affinity(&wanted, name, labels));
    let ports = host_ports(&wanted);
    let is_taken = |port: &HostPort| ports.iter().any(|own| own.collides(port));
    let has_ports =
        ports.is_empty() || !others.iter().any(|other| host_ports(&spec(other)).iter().any(is_taken));
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerates = tolerates_all(taints, &["NoExecute"], wanted.tolerations.as_deref().unwrap_or_default());
    let predicates = [
        (matches, "NodeAffinity", "node(s) didn't match Pod's node affinity/selector"),
        (has_ports, "NodePorts", "node(s) didn't have free ports for the requested pod ports"),
        (tolerates, "TaintToleration", "node(s) had taints that the pod didn't tolerate"),
    ];
    let (_, reason, text) = predicates.into_iter().find(|(holds, ..)| !holds)?;
    Some(Failure::new(reason, format!("Predicate {reason} failed: {text}")))
}

/// A host port that a container requests.
struct HostPort {
    protocol: String,
    port: i32,
    /// `0.0.0.0` for all addresses of the node.
    address: String,
}

impl HostPort {
    fn collides(&self, other: &Self) -> bool {
        let all = |port: &Self| port.address == WILDCARD_ADDRESS;
        let same = self.address == other.address || all(self) || all(other);
        same && self.port == other.port && self.protocol == other.protocol
    }
}

/// The host ports of a pod's regular containers and sidecars.
fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let sidecars = init_containers(spec).iter().filter(|one| is_sidecar(one));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
    let used = ports.filter_map(|port| {
        let address = port.host_ip.clone().filter(|address| !address.is_empty());
        Some(HostPort {
            protocol: port.protocol.clone().unwrap_or("TCP".into()),
            port: port.host_port.filter(|port| *port > 0)?,
            address: address.unwrap_or(WILDCARD_ADDRESS.into()),
        })
    });
    used.collect()
}

#[cfg(test)]
mod tests;

//! Node controllers: health monitoring, taint eviction, self-fencing, pod CIDR allocation and pod garbage collection.

pub(crate) mod eviction;
pub(crate) mod fencing;
pub(crate) mod ipam;
pub(crate) mod lifecycle;
pub(crate) mod podgc;

use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};

/// The namespace of the nodes' Leases.
const LEASE_NAMESPACE: &str = "kube-node-lease";
pub(crate) const NOT_READY: &str = "node.kubernetes.io/not-ready";
pub(crate) const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// The taint by which an operator confirms that a node is shut down, so that its pods and volumes can be
/// released.
pub(crate) const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
pub(crate) const NO_EXECUTE: &str = "NoExecute";
pub(crate) const NO_SCHEDULE: &str = "NoSchedule";
const ZONE: &str = "topology.kubernetes.io/zone";
const REGION: &str = "topology.kubernetes.io/region";
const EXCLUDE_DISRUPTION_LABEL: &str = "node.kubernetes.io/exclude-disruption";

/// A node's condition of this type.
pub(crate) fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    node.status.as_ref()?.conditions.iter().flatten().find(|c| c.type_ == kind)
}

/// A node's Ready status: True, False or Unknown.
pub(crate) fn ready(node: &Node) -> &str {
    condition(node, "Ready").map_or("Unknown", |c| c.status.as_str())
}

/// A node's taints.
pub(crate) fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default()
}

/// A node's region and zone.
pub(crate) fn zone(node: &Node) -> String {
    format!("{}:{}", label(node, REGION).unwrap_or_default(), label(node, ZONE).unwrap_or_default())
}

/// Whether a node counts towards the health of its zone and of the cluster.
pub(crate) fn is_counted(node: &Node) -> bool {
    label(node, EXCLUDE_DISRUPTION_LABEL).is_none()
}

fn label<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    node.metadata.labels.as_ref()?.get(key).map(String::as_str)
}

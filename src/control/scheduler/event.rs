//! Cluster events that may make an unschedulable pod schedulable.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;

use crate::pod::PodInfo;
use crate::snapshot::NodeInfo;
use crate::storage::ClaimKey;

/// A change in the cluster.
#[derive(Clone, Debug)]
pub enum Event {
    /// A node was added.
    NodeAdded(Arc<NodeInfo>),
    /// A node's labels, taints, capacity or cordon changed.
    NodeChanged(Arc<NodeInfo>, Arc<NodeInfo>),
    /// A pod was assigned to a node.
    PodAssigned(Arc<PodInfo>),
    /// The labels or requests of an assigned pod changed, or it began to terminate.
    PodChanged(Arc<PodInfo>, Arc<PodInfo>),
    /// A pod was removed from its node, or is no longer assumed or nominated there.
    PodRemoved(Arc<PodInfo>),
    /// This claim was added, updated or deleted.
    Claim(ClaimKey),
    /// A volume or a StorageClass was added, updated or deleted.
    Volumes,
    /// This ResourceClaim was added, updated or deleted.
    ResourceClaim(ClaimKey),
    /// Devices were freed, or a ResourceSlice, DeviceClass or DeviceTaintRule was added, updated or deleted.
    Devices,
    /// A namespace's labels, a Service or a PodDisruptionBudget changed.
    Other,
}

impl Event {
    /// The event for a node update; `None` if no field that affects scheduling changed.
    pub(crate) fn of_node(old: Option<&Arc<Node>>, new: &Arc<Node>) -> Option<Self> {
        let info = |node: &Arc<Node>| Arc::new(NodeInfo::from_node(node.clone()));
        let Some(old) = old else { return Some(Self::NodeAdded(info(new))) };
        let resources = |n: &Node| n.status.as_ref().and_then(|s| s.allocatable.clone());
        let same = old.spec == new.spec
            && old.metadata.labels == new.metadata.labels
            && resources(old) == resources(new);
        (!same).then(|| Self::NodeChanged(info(old), info(new)))
    }

    /// The current state of the added or changed node.
    pub(crate) fn node(&self) -> Option<&NodeInfo> {
        match self {
            Self::NodeAdded(node) | Self::NodeChanged(_, node) => Some(node),
            _ => None,
        }
    }
}

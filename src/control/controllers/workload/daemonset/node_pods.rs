//! A node and a DaemonSet's pods on it.

use std::sync::Arc;

use super::node::Eligibility;
use crate::common::slim_pod::Pod;

/// A pod of the DaemonSet, with precomputed state.
pub(super) struct DaemonPod {
    pub(super) pod: Arc<Pod>,
    /// Whether the pod has the newest revision.
    pub(super) updated: bool,
    /// Whether the pod has been ready for `minReadySeconds`.
    pub(super) available: bool,
    /// Whether the pod is terminating.
    pub(super) going: bool,
}

/// A node and the set's pods on it, the oldest first.
pub(super) struct NodePods {
    pub(super) name: String,
    pub(super) place: Eligibility,
    pub(super) pods: Vec<DaemonPod>,
}

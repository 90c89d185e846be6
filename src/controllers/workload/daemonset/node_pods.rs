//! A node and a DaemonSet's pods on it.

use std::sync::Arc;

use super::node::Place;
use crate::common::slim_pod::Pod;

/// A pod of the set, and what is asked of it often.
pub(super) struct DaemonPod {
    pub(super) pod: Arc<Pod>,
    /// Of the newest revision.
    pub(super) updated: bool,
    /// Ready for minReadySeconds.
    pub(super) available: bool,
    /// Being deleted.
    pub(super) going: bool,
}

/// A node and the set's pods on it, the oldest first.
pub(super) struct NodePods {
    pub(super) name: String,
    pub(super) place: Place,
    pub(super) pods: Vec<DaemonPod>,
}

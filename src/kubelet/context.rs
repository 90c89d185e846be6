//! What all parts of one kubelet share: configuration, seams, and what is known of the node.

use std::sync::Arc;

use client::{EventType, Recorder};
use k8s_openapi::api::core::v1::Node;
use parking_lot::RwLock;

use crate::{
    cgroup::Cgroups,
    cluster::Cluster,
    config::Config,
    csi::Csi,
    node::health::Health,
    pod::{resources::List, status::Host},
    pulls::Pulls,
    runtime::Runtime,
    samples::Samples,
};

/// The kubelet's shared parts; use it in an `Arc`.
pub struct Context {
    /// What it was told.
    pub config: Config,
    /// The container runtime.
    pub runtime: Arc<dyn Runtime>,
    /// The API server.
    pub cluster: Arc<dyn Cluster>,
    /// Drivers of volumes.
    pub csi: Arc<Csi>,
    /// Events.
    pub recorder: Recorder,
    /// Control groups.
    pub cgroups: Cgroups,
    /// `containerd://1.6.20`, as the node's status has it.
    pub runtime_version: String,
    /// How the runtime and the kubelet's own loop are.
    pub health: Health,
    /// The node's addresses and runtime.
    pub host: Host,
    /// What the machine has.
    pub capacity: List,
    /// What pods may have of it.
    pub allocatable: List,
    /// What containers and the machine used a moment ago.
    pub samples: Samples,
    /// Limits and records of image pulls.
    pub pulls: Pulls,
    /// The node object as it was last seen.
    pub node: RwLock<Option<Arc<Node>>>,
}

impl Context {
    /// The node object as it was last seen.
    #[must_use]
    pub fn node(&self) -> Option<Arc<Node>> {
        self.node.read().clone()
    }

    /// Remembers the node object, unless a newer one is known: a watch may lag behind the answers to patches.
    pub fn set_node(&self, node: Arc<Node>) {
        let version = |node: &Node| {
            node.metadata
                .resource_version
                .as_ref()
                .and_then(|text| text.parse::<u64>().ok())
                .unwrap_or_default()
        };
        let is_newer =
            |known: &Arc<Node>| known.metadata.uid == node.metadata.uid && version(known) > version(&node);
        let mut known = self.node.write();
        if !known.as_ref().is_some_and(is_newer) {
            *known = Some(node);
        }
    }

    /// Records an event about the node, once its object is known.
    pub(crate) fn node_event(&self, kind: EventType, reason: &str, message: String) {
        if let Some(node) = self.node() {
            self.recorder.event(&client::reference(node.as_ref()), kind, reason, message);
        }
    }

    /// The node's memory in bytes.
    #[must_use]
    pub fn memory(&self) -> i64 {
        crate::pod::resources::units(Some(&self.capacity), "memory")
    }
}

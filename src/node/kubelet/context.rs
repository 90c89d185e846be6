//! The state that all parts of a kubelet share: configuration, clients, and the latest Node object.

use std::sync::Arc;

use client::{Change, EventType, Recorder, version};
use k8s_openapi::api::core::v1::Node;
use parking_lot::RwLock;

use crate::{
    cluster::Cluster,
    config::Config,
    csi::Csi,
    devices::Devices,
    fence::Fence,
    node::health::Health,
    os::cgroup::Cgroups,
    pod_keys::Certificates,
    podspec::resources::List,
    pulls::Pulls,
    runtime::{Runtime, samples::Samples},
};

/// The facts about the node that pod statuses and the downward API include.
#[derive(Debug, Clone, Default)]
pub struct Host {
    /// The node's addresses.
    pub ips: Vec<String>,
    /// The runtime's name, the prefix of container IDs.
    pub runtime: String,
}

impl Host {
    /// A sandbox's addresses with that of the node's primary family first. Runtimes put IPv4 first.
    pub(crate) fn ordered(&self, mut ips: Vec<String>) -> Vec<String> {
        let is_ipv6 = self.ips.first().is_some_and(|ip| ip.contains(':'));
        ips.sort_by_key(|ip| ip.contains(':') != is_ipv6);
        ips
    }
}

/// Shared state of a kubelet; used in an `Arc`.
pub struct Context {
    /// The validated configuration.
    pub config: Config,
    /// The container runtime.
    pub runtime: Arc<dyn Runtime>,
    /// The API server.
    pub cluster: Arc<dyn Cluster>,
    /// The registered CSI drivers and their volumes.
    pub csi: Arc<Csi>,
    /// The device plugins and DRA drivers, and the devices of pods.
    pub devices: Devices,
    /// The keys and certificates of pods.
    pub certificates: Certificates,
    /// Sends events to the API server.
    pub recorder: Recorder,
    /// The machine's cgroup hierarchies.
    pub cgroups: Cgroups,
    /// Name and version of the runtime for the node status, such as `containerd://1.6.20`.
    pub runtime_version: String,
    /// Health of the runtime, the node and the sync loop.
    pub health: Health,
    /// The node's addresses and runtime name.
    pub host: Host,
    /// The node's capacity.
    pub capacity: List,
    /// The node's allocatable resources.
    pub allocatable: List,
    /// The latest resource usage of the containers and the machine.
    pub samples: Samples,
    /// Limits and records of image pulls.
    pub pulls: Pulls,
    /// Self-fencing, unless it is off.
    pub fence: Option<Arc<Fence>>,
    /// The latest known Node object.
    pub node: RwLock<Option<Arc<Node>>>,
}

impl Context {
    /// The latest known Node object; `None` before registration.
    #[must_use]
    pub fn node(&self) -> Option<Arc<Node>> {
        self.node.read().clone()
    }

    /// Stores the Node object unless a newer one is known: the watch may lag behind the responses to patches.
    pub fn set_node(&self, node: Arc<Node>) {
        self.store_node(node, 0);
    }

    /// Stores the Node of a watch event.
    pub fn follow_node(&self, Change { old, new }: Change<Node>) {
        let Some(new) = new else { return };
        self.store_node(new, old.map_or(0, |old| version(&old.metadata)));
    }

    /// `before` is the resourceVersion of the previous watch event, or 0.
    fn store_node(&self, node: Arc<Node>, before: u64) {
        let is_newer = |known: &Arc<Node>| {
            known.metadata.uid == node.metadata.uid
                && is_outdated(version(&node.metadata), before, version(&known.metadata))
        };
        let mut known = self.node.write();
        if !known.as_ref().is_some_and(is_newer) {
            *known = Some(node);
        }
    }

    /// Records an event about the node; does nothing before registration.
    pub(crate) fn node_event(&self, kind: EventType, reason: &str, message: String) {
        if let Some(node) = self.node() {
            self.recorder.event(&client::reference(node.as_ref()), kind, reason, message);
        }
    }

    /// The node's memory in bytes.
    #[must_use]
    pub fn memory(&self) -> i64 {
        crate::podspec::resources::units(Some(&self.capacity), "memory")
    }
}

/// Whether an object from the watch is outdated and must be ignored. The arguments are resourceVersions:
/// `watched_version` of this watch event, `before` of the previous one, and `known` of the kubelet's copy, which may
/// come from the response to a status patch. A watch moves backwards only after the store was restored from a
/// backup, and then the older object is the current one.
pub(crate) fn is_outdated(watched_version: u64, before: u64, known: u64) -> bool {
    (before..known).contains(&watched_version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_object_is_ignored_unless_the_store_was_restored() {
        assert!(is_outdated(11, 10, 12), "the answer to a patch has overtaken the watch");
        assert!(!is_outdated(12, 11, 12) && !is_outdated(13, 12, 12));
        assert!(!is_outdated(7, 12, 12), "the object of a backup");
    }
}

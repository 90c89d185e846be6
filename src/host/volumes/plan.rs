//! Decides where a volume is restored, and when its node counts as lost. Pure.
//!
//! Invariant: a restore gives the volume a new folder, so the former one is neither overwritten nor used again.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube::ResourceExt;
use meta::rules::{
    local_volume::{self, Disk, FILL, Kind, Location, PROVISIONED_FOR, hostname, image_bytes},
    storage::{LOCAL_PROVISIONER, PROVISIONED_BY, capacity, claim_of, digest, has_foreign_kubelet},
};
use serde_json::{Value, json};

use super::notes::{self, Fill, LAST_ERROR, RESTORE_IF_LOST};
use crate::cluster::conflicts::is_ready;

/// The nodes and volumes of the cluster.
pub(crate) struct Places {
    pub(crate) nodes: Vec<Node>,
    pub(crate) volumes: Vec<Arc<PersistentVolume>>,
}

impl Places {
    pub(crate) fn node(&self, host: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| hostname(node) == Some(host))
    }

    /// The hosts that can take a new folder of `volume` now. `keeps_former` means that its present one stays.
    pub(crate) fn candidates(&self, volume: &PersistentVolume, keeps_former: bool) -> Vec<&str> {
        let others = || {
            self.volumes
                .iter()
                .map(Arc::as_ref)
                .filter(|other| keeps_former || other.metadata.name != volume.metadata.name)
        };
        let has_space = |node: &Node, host: &str| {
            let needed = local_volume::reserved(others(), host).saturating_add(image_bytes(capacity(volume)));
            Disk::of(node).space.is_none_or(|space| needed <= space)
        };
        let usable = self.nodes.iter().filter(|node| is_ready(node) && !has_foreign_kubelet(node));
        usable.filter_map(|node| hostname(node).filter(|host| has_space(node, host))).collect()
    }

    /// The merge patch that puts a volume with work left into a new folder on one of `hosts`. Its node is chosen if
    /// `fill` says so, and the kind of folder with it.
    pub(crate) fn moved(&self, volume: &PersistentVolume, fill: &Fill, hosts: &[&str]) -> Value {
        let disk = hosts.first().and_then(|host| self.node(host)).map(Disk::of).unwrap_or_default();
        let kind = if fill.unplaced_since.is_some() { Kind::Directory } else { disk.best_kind() };
        let folder =
            kind.folder(&unique_name(volume, "restored", &volume.resource_version().unwrap_or_default()));
        let annotations =
            json!({FILL: notes::text(fill), PROVISIONED_FOR: "", LAST_ERROR: null, RESTORE_IF_LOST: null});
        let mut patch = notes::annotations(&annotations);
        patch["spec"] = json!({"local": {"path": local_volume::path(&folder)}, "nodeAffinity": local_volume::affinity(hosts)});
        patch
    }
}

/// The name of a volume with a word and a digest.
fn unique_name(volume: &PersistentVolume, word: &str, seed: &str) -> String {
    format!("{}-{word}-{}", volume.name_any(), &digest(seed)[..8])
}

/// The volume that keeps the former folder of a restored one. It is Released, because its claim never exists.
pub(super) fn former_volume(volume: &PersistentVolume, former: &Location) -> Value {
    let (name, spec) = (unique_name(volume, "former", &former.to_string()), json!(volume.spec));
    let claim = claim_of(volume).cloned().unwrap_or_default();
    let claim = json!({"namespace": claim.namespace, "name": format!("{}-former", claim.name.unwrap_or_default()), "uid": name});
    json!({
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER, PROVISIONED_FOR: ""}},
        "spec": {
            "capacity": spec["capacity"],
            "accessModes": spec["accessModes"],
            "storageClassName": spec["storageClassName"],
            "persistentVolumeReclaimPolicy": "Retain",
            "claimRef": claim,
            "local": {"path": local_volume::path(&former.folder)},
            "nodeAffinity": local_volume::affinity(&[&former.host]),
        },
    })
}

/// Since when a node's condition Ready has had this status; `None` if it has another.
pub(super) fn since(node: &Node, status: &str) -> Option<Timestamp> {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let ready = conditions.find(|condition| condition.type_ == "Ready" && condition.status == status)?;
    ready.last_transition_time.as_ref().map(|time| time.0)
}

pub(super) fn has_lasted(since: Option<Timestamp>, limit: Duration, now: Timestamp) -> bool {
    since.is_some_and(|since| since.checked_add(limit).is_ok_and(|end| end <= now))
}

/// Whether a node has been ready throughout `limit`. Otherwise the masters were cut off, and all nodes may return.
pub(super) fn has_witness(nodes: &[Node], limit: Duration, now: Timestamp) -> bool {
    nodes.iter().any(|node| has_lasted(since(node, "True"), limit, now))
}

/// The next step for a volume that has a backup, by the state of its node.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum NodeStep {
    Wait,
    /// The node is asked whether it still has the folder.
    Ask,
    /// The backup is restored on another node. `keeps_former` means that the old node may still have the folder.
    Restore {
        keeps_former: bool,
    },
}

/// `is_in_doubt` means that the cluster was restored, and `has_failed` that the claim's time for failover is over.
pub(super) fn node_step(node: Option<&Node>, is_in_doubt: bool, has_failed: bool) -> NodeStep {
    match node {
        None if is_in_doubt => NodeStep::Restore { keeps_former: false },
        _ if has_failed => NodeStep::Restore { keeps_former: true },
        Some(node) if is_in_doubt && is_ready(node) => NodeStep::Ask,
        _ => NodeStep::Wait,
    }
}

/// The node that the scheduler has chosen for one of a volume's pods, among those that the volume offers.
pub(super) fn chosen_host<'a>(pods: &'a [Pod], volume: &PersistentVolume) -> Option<&'a String> {
    let live = pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
    live.filter_map(|pod| pod.spec.as_ref()?.node_name.as_ref())
        .find(|host| local_volume::hosts(volume).contains(host))
}

/// Whether a pod uses a claim of its namespace, or will.
pub(crate) fn uses(pod: &Pod, claim: &str) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    !matches!(phase, Some("Succeeded" | "Failed"))
        && meta::rules::storage::claims_of_pod(pod).iter().any(|used| used.name == claim)
}

#[cfg(test)]
mod tests {
    use meta::rules::{local_volume::SPACE, storage::HOSTNAME};
    use serde_json::from_value;

    use super::*;

    fn node(host: &str, ready: &str, space: Option<&str>) -> Node {
        let annotations = space.map(|space| json!({SPACE: space}));
        let condition =
            json!({"type": "Ready", "status": ready, "lastTransitionTime": "1970-01-01T00:01:00Z"});
        let metadata = json!({"labels": {HOSTNAME: host}, "annotations": annotations});
        from_value(json!({"metadata": metadata, "status": {"conditions": [condition]}})).unwrap()
    }

    fn volume(version: &str) -> PersistentVolume {
        let spec = json!({"capacity": {"storage": "1Gi"}, "claimRef": {"namespace": "shop", "name": "db", "uid": "u"},
            "local": {"path": local_volume::path("v.image")}, "nodeAffinity": local_volume::affinity(&["own"])});
        let metadata = json!({"name": "v", "resourceVersion": version, "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER}});
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn a_volume_is_restored_into_a_new_folder_on_a_ready_node_with_space() {
        let nodes = [
            ("own", "True", Some("2Gi")),
            ("small", "True", Some("1Gi")),
            ("dead", "Unknown", Some("9Gi")),
            ("plain", "True", None),
        ];
        let (nodes, first) = (nodes.map(|(host, ready, space)| node(host, ready, space)), volume("1"));
        let places = Places { nodes: nodes.into(), volumes: vec![first.clone().into()] };
        assert_eq!(places.candidates(&first, false), ["own", "plain"]);
        assert_eq!(places.candidates(&first, true), ["plain"]);
        let path = |volume: &PersistentVolume, host| {
            places.moved(volume, &Fill::default(), &[host])["spec"]["local"]["path"].take()
        };
        assert_eq!(path(&first, "own"), local_volume::path("v-restored-6b86b273.image"));
        assert_eq!(path(&volume("2"), "plain"), local_volume::path("v-restored-d4735e3a"));
    }

    #[test]
    fn the_former_folder_is_retained_and_never_bound() {
        let former = Location::of(&volume("1")).unwrap();
        let kept: PersistentVolume = from_value(former_volume(&volume("2"), &former)).unwrap();
        assert_eq!(Location::of(&kept), Some(former));
        let spec = json!(kept.spec);
        assert_eq!(
            (&spec["persistentVolumeReclaimPolicy"], &spec["claimRef"]["name"]),
            (&json!("Retain"), &json!("db-former"))
        );
    }

    #[test]
    fn a_failover_keeps_the_former_folder_unless_a_restored_cluster_lacks_its_node() {
        let (ready, silent) = (node("w1", "True", None), node("w1", "Unknown", None));
        let cases = [
            (Some(&silent), true, true, NodeStep::Restore { keeps_former: true }),
            (Some(&silent), false, true, NodeStep::Restore { keeps_former: true }),
            (None, false, true, NodeStep::Restore { keeps_former: true }),
            (None, true, false, NodeStep::Restore { keeps_former: false }),
            (Some(&ready), true, false, NodeStep::Ask),
            (Some(&silent), true, false, NodeStep::Wait),
            (None, false, false, NodeStep::Wait),
        ];
        for (index, (node, is_in_doubt, has_failed, step)) in cases.into_iter().enumerate() {
            assert_eq!(node_step(node, is_in_doubt, has_failed), step, "case {index}");
        }
    }

    #[test]
    fn a_node_is_lost_only_if_it_was_silent_while_another_was_ready() {
        let (limit, at) = (Duration::from_secs(30), |second| Timestamp::from_second(second).unwrap());
        let is_silent =
            |ready, second| has_lasted(since(&node("w1", ready, None), "Unknown"), limit, at(second));
        assert_eq!(
            [is_silent("Unknown", 89), is_silent("Unknown", 90), is_silent("False", 999)],
            [false, true, false]
        );
        let is_seen = |ready, second| has_witness(&[node("w2", ready, None)], limit, at(second));
        assert_eq!([is_seen("True", 89), is_seen("True", 90), is_seen("Unknown", 999)], [false, true, false]);
    }
}

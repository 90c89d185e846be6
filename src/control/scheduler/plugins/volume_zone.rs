//! VolumeZone: a volume with a zone or region label restricts the pod to nodes in that zone or region.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;

use super::interface::{Context, Plugin, Reject};
use crate::event::Event;
use crate::pod::PendingPod;
use crate::snapshot::NodeInfo;

/// The zone and region labels, each with its deprecated name.
const LABELS: [[&str; 2]; 2] = [
    ["topology.kubernetes.io/zone", "failure-domain.beta.kubernetes.io/zone"],
    ["topology.kubernetes.io/region", "failure-domain.beta.kubernetes.io/region"],
];
/// Separates the zones in the label of a multi-zone volume.
const SEPARATOR: &str = "__";

struct Zones<'a>(Vec<&'a Arc<PersistentVolume>>);

pub(super) fn prepare<'a>(context: &Context<'a>) -> Option<Box<dyn Plugin + 'a>> {
    if context.pod.claims.is_empty() {
        return None;
    }
    let mut volumes = context.snapshot.storage().needs(context.pod).ok()?.has;
    volumes.retain(|volume| {
        let labels = volume.metadata.labels.as_ref();
        LABELS.as_flattened().iter().any(|key| labels.is_some_and(|l| l.contains_key(*key)))
    });
    (!volumes.is_empty()).then(|| Box::new(Zones(volumes)) as Box<dyn Plugin>)
}

pub(super) fn hint(event: &Event, pod: &PendingPod) -> bool {
    super::volume_binding::hint(event, pod)
}

/// A node without any zone or region label is taken for a part of a cluster with one zone.
fn is_in_zone(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    if !LABELS.as_flattened().iter().any(|key| node.labels().contains_key(*key)) {
        return true;
    }
    let value = |key: &&str| volume.metadata.labels.as_ref()?.get(*key);
    LABELS.iter().all(|names| match names.iter().find_map(value) {
        Some(wanted) => {
            let here = names.iter().find_map(|key| node.labels().get(*key));
            here.is_some_and(|here| wanted.split(SEPARATOR).any(|one| one == here))
        }
        None => true,
    })
}

impl Plugin for Zones<'_> {
    fn filter(&self, node: &NodeInfo) -> Result<(), Reject> {
        if self.0.iter().all(|volume| is_in_zone(volume, node)) {
            return Ok(());
        }
        Reject::unresolvable("node(s) had no available volume zone")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::node;

    #[test]
    fn volumes_in_zones() {
        let check = |labels: serde_json::Value, zone: &str, expect: bool| {
            let volume = serde_json::from_value(json!({"metadata": {"labels": labels}})).unwrap();
            let node = NodeInfo::from_node(node("n").label("topology.kubernetes.io/zone", zone).build());
            assert_eq!(is_in_zone(&volume, &node), expect, "{labels} {zone}");
        };
        check(json!({}), "a", true);
        check(json!({"topology.kubernetes.io/zone": "a"}), "a", true);
        check(json!({"topology.kubernetes.io/zone": "a__b"}), "b", true);
        check(json!({"topology.kubernetes.io/zone": "a"}), "b", false);
        check(json!({"failure-domain.beta.kubernetes.io/zone": "a"}), "a", true);
        check(json!({"topology.kubernetes.io/region": "r"}), "a", false);
        let volume = serde_json::from_value(json!({"metadata": {"labels": {LABELS[0][0]: "a"}}})).unwrap();
        assert!(is_in_zone(&volume, &NodeInfo::from_node(node("n").build())), "a node without zone labels");
    }
}

//! Expansion of local volumes. The kubelet enlarges an image, and a directory has no size. CSI volumes are expanded by
//! external-resizer.
//!
//! Invariants:
//! - The image grows before the volume's capacity, and that before the claim's status.
//! - A volume is never expanded beyond the size of its node's disk.

use std::time::Duration;

use http::Method;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use meta::rules::{
    local_volume::{self, Disk, Kind, hostname, hosts, image_bytes},
    storage::{LOCAL_PROVISIONER, PROVISIONED_BY, annotation, capacity, requested},
};

use super::{plan_of, reclaim::is_silent};
use crate::framework::{
    controller::{Action, Key, Plan, Severity, event, reference, update},
    store::{Index, Stores},
};

const FAILED: &str = "VolumeResizeFailed";
/// Retry delay for a request that the node cannot meet now.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The next step for a bound claim.
pub(super) fn reconcile(stores: &Stores, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Plan {
    if annotation(&volume.metadata, PROVISIONED_BY) != Some(LOCAL_PROVISIONER) {
        let text = "waiting for an external controller to expand this PVC";
        let report = || event(claim, Severity::Normal, "ExternalExpanding", text.to_owned());
        return plan_of((requested(claim) > capacity(volume)).then(report));
    }
    if requested(claim) > capacity(volume) {
        return grow(stores, claim, volume);
    }
    let mut new = claim.clone();
    let shown = new.status.as_mut().and_then(|status| status.capacity.as_mut()?.get_mut("storage"));
    let size = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage"));
    match (shown, size) {
        (Some(shown), Some(size)) if shown.0.parse().is_ok_and(|shown| capacity(volume) > shown) => {
            shown.clone_from(size);
            let text = format!("volume {} has grown to {}", name(volume), size.0);
            Plan::of(vec![
                update(&new, "status"),
                event(claim, Severity::Normal, "VolumeResizeSuccessful", text),
            ])
        }
        _ => Plan::none(),
    }
}

fn name(volume: &PersistentVolume) -> &str {
    volume.metadata.name.as_deref().unwrap_or_default()
}

fn grow(stores: &Stores, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Plan {
    let host = hosts(volume).first().map_or("", String::as_str);
    let nodes = stores.nodes.all();
    let volumes = stores.pvs.by(Index::Node, host);
    let node = nodes.iter().find(|node| hostname(node) == Some(host));
    let folder = local_volume::folder(volume).unwrap_or_default();
    let refuse = |why: String| {
        let refusal =
            event(claim, Severity::Warning, FAILED, format!("cannot expand volume {}: {why}", name(volume)));
        Plan { requeue: Some(RETRY_DELAY), ..Plan::of(vec![refusal]) }
    };
    let others = volumes.iter().map(AsRef::as_ref).filter(|other| name(other) != name(volume));
    let disk = node.map(|node| Disk::of(node)).unwrap_or_default();
    let reserved = disk.reserved(others, host, |namespace, name| stores.pvcs.named(namespace, name));
    if let Err(size) = disk.fit(Kind::of(folder), claim, reserved) {
        let wanted = requested(claim);
        return refuse(format!(
            "{wanted} requested, the disk of node {host} has {size}; request less, or enlarge the disk"
        ));
    }
    let mut plan = Plan::none();
    if Kind::of(folder) == Kind::Image {
        let Some(node) = node.filter(|node| !is_silent(node)) else {
            return refuse(format!("node {host} does not answer"));
        };
        plan.act(Action::AtNode {
            method: Method::PATCH,
            node: Key::of_meta(&node.metadata).name,
            path: format!("local-volumes/{folder}?bytes={}", image_bytes(requested(claim))),
            about: reference(claim),
            failed: FAILED,
        });
    }
    let wanted = claim.spec.as_ref().and_then(|s| s.resources.as_ref()?.requests.as_ref()?.get("storage"));
    let mut new = volume.clone();
    let sizes = new.spec.get_or_insert_default().capacity.get_or_insert_default();
    sizes.extend(wanted.map(|size| ("storage".to_owned(), size.clone())));
    plan.act(update(&new, ""));
    plan
}

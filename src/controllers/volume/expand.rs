//! Expansion of local volumes. A directory has no size, so nothing changes on the node. CSI volumes are expanded by
//! external-resizer.
//!
//! Invariants:
//! - The volume's capacity is updated before the claim's status.
//! - A volume is never expanded beyond the size of its node's disk.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use meta::rules::storage::{
    LOCAL_PROVISIONER, PROVISIONED_BY, annotation, capacity, fits_disk, local_disk, requested,
};

use super::{
    plan_of,
    provision::{host_of, hostname},
};
use crate::framework::{
    controller::{Plan, Severity, event, update},
    store::Stores,
};

/// Retry delay for a request that is larger than the disk: the disk may be enlarged.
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
    let (nodes, host) = (stores.nodes.all(), host_of(volume).unwrap_or_default());
    let disk = nodes.iter().find(|node| hostname(node) == Some(host)).and_then(|node| local_disk(node));
    if let Some(size) = disk.filter(|size| !fits_disk(claim, *size)) {
        let (name, wanted) = (name(volume), requested(claim));
        let text = format!(
            "cannot expand volume {name}: {wanted} requested, the disk of node {host} has {size}; request less, or \
             enlarge the disk"
        );
        let refusal = event(claim, Severity::Warning, "VolumeResizeFailed", text);
        return Plan { requeue: Some(RETRY_DELAY), ..Plan::of(vec![refusal]) };
    }
    let wanted = claim.spec.as_ref().and_then(|s| s.resources.as_ref()?.requests.as_ref()?.get("storage"));
    let mut new = volume.clone();
    let sizes = new.spec.get_or_insert_default().capacity.get_or_insert_default();
    sizes.extend(wanted.map(|size| ("storage".to_owned(), size.clone())));
    Plan::of(vec![update(&new, "")])
}

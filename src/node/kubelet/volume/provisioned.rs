//! Sets up a volume of the `trireme.io/local` provisioner, and decides whether its folder may be created.
//!
//! A folder is created once. That is recorded in the claim's status, because the node's own disks may be the thing
//! that is missing. A volume that is bound to another claim than its first one counts as used.

use std::{
    path::{Path, PathBuf},
    sync::atomic::AtomicBool,
};

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use meta::rules::{
    local_volume::{CREATED, FILL, PROVISIONED_FOR, image_bytes, is_created, is_unchecked},
    storage::{annotation, capacity},
};
use serde_json::{Value, json};
use volume_model::disk::{Label, Role};
use volume_node::{Request, links, os::mountpoints::is_mounted};

use super::{claim_name, setup::Setup, sharing, users};
use crate::{Error, error::Result, os::blocking};

/// The directory of the volume in the folder `name`, which is created on its first use. `target` is the pod's mount of it.
pub(super) async fn set_up(
    setup: &Setup<'_>,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    name: &str,
    target: &Path,
) -> Result<PathBuf> {
    let space = setup.context.config.volume_space();
    let folder = volume_node::folder(&setup.context.config.root, name);
    let is_filling = annotation(&volume.metadata, FILL).is_some();
    let is_new = !is_filling && is_new(setup.pod, &setup.volume.name, claim, volume);
    let request = Request {
        name: name.to_owned(),
        link: setup.link(),
        claim_links: claim_links(setup),
        label: first_label(claim, volume),
        bytes: image_bytes(capacity(volume)),
        is_new,
        is_filling,
        // A pod's link outlasts a reboot, and its mount does not.
        is_unchecked: is_unchecked(volume, client::history_start()) && !is_mounted(target),
    };
    let take = move |_: &Path, abandoned: &AtomicBool| {
        let directory = request.acquire(&space, abandoned)?;
        space.prepare(&request.name, request.bytes);
        Ok(directory)
    };
    let turn = sharing::volume_lock(&folder).lock_owned().await;
    let taken = setup.run_blocking(&folder, blocking::TIMEOUT, take).await;
    drop(turn);
    if is_filling || taken.as_ref().is_err_and(Error::is_volume_busy) {
        return taken;
    }
    // A missing folder is recorded too: the pod's status, which may be the only evidence of its use, changes.
    if !is_created(claim) && (taken.is_ok() || !is_new) {
        let recorded = setup.context.cluster.patch_claim_status(claim, &record(claim)).await;
        match recorded {
            Err(error) if is_new => return Err(error),
            Err(error) => tracing::warn!(error = error.chain(), "cannot record that a local volume was used"),
            Ok(()) => {}
        }
    }
    taken
}

/// The links of all the pod's volumes that name this volume's claim.
fn claim_links(setup: &Setup<'_>) -> Vec<PathBuf> {
    let claim = claim_name(setup.pod, setup.volume);
    let same = users::volumes(setup.pod).filter(|other| claim_name(setup.pod, other) == claim);
    same.map(|other| links::path(&setup.pod_dir(), &other.name)).collect()
}

/// The label of a folder that has none.
fn first_label(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Label {
    let is_ephemeral = claim.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "Pod");
    let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    Label {
        volume: volume.metadata.name.clone().unwrap_or_default(),
        claim: if is_ephemeral { None } else { Some(format!("{namespace}/{name}")) },
        capacity: capacity(volume).value().unsigned_abs(),
        generation: 0,
        role: Role::Current,
        standby: None,
    }
}

/// Whether no container can have written to the volume yet. `name` is its name in the pod.
fn is_new(pod: &Pod, name: &str, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let claim_uid = claim.metadata.uid.as_deref().unwrap_or_default();
    let is_first_use = match annotation(&volume.metadata, PROVISIONED_FOR) {
        Some(first) => first == claim_uid,
        // Without the annotation, only the pod that it was provisioned for can tell.
        None => {
            volume.metadata.name == Some(meta::rules::local_volume::volume_name(claim))
                && pod.metadata.creation_timestamp <= volume.metadata.creation_timestamp
        }
    };
    is_first_use && !is_created(claim) && !has_ever_run(pod, name)
}

fn has_ever_run(pod: &Pod, volume: &str) -> bool {
    let mut states = users::statuses(pod, volume).flat_map(|one| &one.last_state);
    users::has_run(pod, volume) || states.any(|state| state.terminated.is_some())
}

/// The merge patch that adds the condition to the claim's status.
fn record(claim: &PersistentVolumeClaim) -> Value {
    let known = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let own = json!({"type": CREATED, "status": "True", "lastTransitionTime": now, "reason": "FirstMount",
        "message": "The directory is not created again if it is missing."});
    let conditions: Vec<Value> = known.map(|one| json!(one)).chain([own]).collect();
    json!({"metadata": {"uid": claim.metadata.uid}, "status": {"conditions": conditions}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_label_names_the_claim_unless_a_pod_owns_it() {
        let volume = json!({"metadata": {"name": "pv"}, "spec": {"capacity": {"storage": "1Ki"}}});
        let volume = serde_json::from_value(volume).unwrap();
        for (owner, expect) in [("StatefulSet", Some("shop/db")), ("Pod", None)] {
            let metadata = json!({"namespace": "shop", "name": "db", "ownerReferences": [{"kind": owner}]});
            let label = first_label(&serde_json::from_value(json!({"metadata": metadata})).unwrap(), &volume);
            assert_eq!((&*label.volume, label.claim.as_deref(), label.capacity), ("pv", expect, 1024));
        }
    }

    #[test]
    fn a_directory_is_created_only_for_the_first_use() {
        let at = |minute: u8| format!("2026-01-01T00:0{minute}:00Z");
        let pod = |minute: u8, container: Value| -> Pod {
            let status = json!({"containerStatuses": [container]});
            serde_json::from_value(json!({"metadata": {"creationTimestamp": at(minute)}, "status": status}))
                .unwrap()
        };
        let claim = |uid: &str, status: &Value| -> PersistentVolumeClaim {
            serde_json::from_value(json!({"metadata": {"uid": uid}, "status": status})).unwrap()
        };
        let [current, earlier] = [json!({PROVISIONED_FOR: "c1"}), json!({})].map(|annotations| {
            let metadata = json!({"name": "pvc-c1", "creationTimestamp": at(5), "annotations": annotations});
            serde_json::from_value::<PersistentVolume>(json!({"metadata": metadata})).unwrap()
        });
        let check = |pod: &Pod, claim: &PersistentVolumeClaim| {
            [&current, &earlier].map(|one| is_new(pod, "data", claim, one))
        };
        let (first, unused) = (pod(5, json!({})), claim("c1", &json!({})));
        assert_eq!(check(&first, &unused), [true, true]);
        assert_eq!(check(&pod(6, json!({})), &unused), [true, false], "a later pod");
        assert_eq!(check(&first, &claim("c1", &record(&unused)["status"])), [false, false]);
        assert_eq!(check(&first, &claim("c2", &json!({}))), [false, false], "a claim that was created again");
        for ran in
            [json!({"containerID": "containerd://1"}), json!({"lastState": {"terminated": {"exitCode": 1}}})]
        {
            assert_eq!(check(&pod(5, ran), &unused), [false, false]);
        }
    }
}

//! Reconciles a volume: updates its phase, and applies its reclaim policy after its claim is deleted.
//!
//! Invariants:
//! - A volume is released only after a live read confirms that its claim no longer exists.
//! - A local volume is deleted after its folder, unless its node was removed.

use std::time::Duration;

use http::Method;
use k8s_openapi::api::core::v1::{Node, ObjectReference, PersistentVolume, PersistentVolumeClaim};
use meta::rules::local_volume::{self, hostname, hosts};
use meta::rules::storage::{
    BOUND_BY_CONTROLLER, LOCAL_PROVISIONER, PROVISIONED_BY, annotation, claim_of, volume_name,
};

use super::{DELETION_FINALIZER, phase, plan_of, set_phase};
use crate::common::finalizers::{has_finalizer, set_finalizer};
use crate::{
    framework::controller::{
        Action, Answer, Context, Key, Plan, Question, Resource, Severity, Target, delete, event, reference,
        update,
    },
    node::ready,
};

/// Retry delay when the live read of a claim failed, or the claim is not cached yet.
const RETRY_DELAY: Duration = Duration::from_secs(1);

const FAILED: &str = "VolumeFailedDelete";

/// Plans the next step for a volume. Its node keeps the data of a deleted local volume for `retention`.
pub(super) fn reconcile(context: &Context<'_>, volume: &PersistentVolume, retention: Duration) -> Plan {
    if let Some(action) = sync_deletion_finalizer(volume) {
        return Plan::of(vec![action]);
    }
    let Some(claim) = claim_of(volume) else { return sync_unclaimed(context, volume, retention) };
    let Some(uid) = claim.uid.as_deref().filter(|uid| !uid.is_empty()) else {
        return plan_of(set_phase(volume, "Available", None));
    };
    let key =
        Key::new(claim.namespace.as_deref().unwrap_or_default(), claim.name.as_deref().unwrap_or_default());
    let known = context.stores.pvcs.get(&key).filter(|c| c.metadata.uid.as_deref() == Some(uid));
    match known {
        Some(claim) => sync_claimed(context, volume, &claim, retention),
        None => sync_missing_claim(context, volume, key, uid, retention),
    }
}

/// Whether this controller deletes the volume's storage: a local volume with the reclaim policy Delete.
fn is_ours_to_delete(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PROVISIONED_BY) == Some(LOCAL_PROVISIONER) && policy(volume) == "Delete"
}

fn policy(volume: &PersistentVolume) -> &str {
    let policy = volume.spec.as_ref().and_then(|s| s.persistent_volume_reclaim_policy.as_deref());
    policy.unwrap_or("Retain")
}

/// Keeps the finalizer in line with the reclaim policy, which users may change.
fn sync_deletion_finalizer(volume: &PersistentVolume) -> Option<Action> {
    let has = has_finalizer(volume, DELETION_FINALIZER);
    let wanted = is_ours_to_delete(volume);
    let may_get = volume.metadata.deletion_timestamp.is_none() && phase(volume) == "Bound";
    let changes = if has { !wanted } else { wanted && may_get };
    changes.then(|| set_finalizer(volume, DELETION_FINALIZER, wanted))
}

fn sync_unclaimed(context: &Context<'_>, volume: &PersistentVolume, retention: Duration) -> Plan {
    if volume.metadata.deletion_timestamp.is_some() && has_finalizer(volume, DELETION_FINALIZER) {
        return delete_local(context, volume, retention);
    }
    plan_of(set_phase(volume, "Available", None))
}

/// Handles a volume whose claim exists: the claim is bound to this volume, not yet bound, or bound to another
/// one.
fn sync_claimed(
    context: &Context<'_>,
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
    retention: Duration,
) -> Plan {
    match volume_name(claim) {
        Some(name) if Some(name) == volume.metadata.name.as_deref() => {
            plan_of(set_phase(volume, "Bound", None))
        }
        // Reconciling the claim completes the binding.
        None => Plan::of(mode_mismatch(volume, claim)),
        Some(_) if annotation(&volume.metadata, PROVISIONED_BY).is_some() && policy(volume) == "Delete" => {
            sync_released(context, volume, retention)
        }
        Some(_) => Plan::of(vec![unbind(volume)]),
    }
}

/// The events for a volume that was made for a claim but has another `volumeMode`; none if the modes are equal.
fn mode_mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Vec<Action> {
    let is_block = |mode: Option<&str>| mode == Some("Block");
    let has = is_block(volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref()));
    if has == is_block(claim.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref())) {
        return Vec::new();
    }
    let [own, other] =
        [&volume.metadata, &claim.metadata].map(|meta| format!(" {:?}", Key::of_meta(meta).name));
    let text = |volume: &str, claim: &str| {
        format!(
            "Cannot bind PersistentVolume{volume} to requested PersistentVolumeClaim{claim} due to incompatible volumeMode."
        )
    };
    vec![
        event(volume, Severity::Warning, "VolumeMismatch", text("", &other)),
        event(claim, Severity::Warning, "VolumeMismatch", text(&own, "")),
    ]
}

/// Unbinds a volume. If a user pre-bound it, the claim's name stays in `claimRef` and only the UID is
/// cleared.
fn unbind(volume: &PersistentVolume) -> Action {
    let mut new = volume.clone();
    let by_us = new.metadata.annotations.as_mut().and_then(|a| a.remove(BOUND_BY_CONTROLLER)).is_some();
    let spec = new.spec.get_or_insert_default();
    spec.claim_ref = spec.claim_ref.take().filter(|_| !by_us).map(|claim| ObjectReference {
        uid: None,
        resource_version: None,
        ..claim
    });
    update(&new, "")
}

/// Handles a volume whose claim is not in the cache. It is released only if a live read confirms the claim's
/// deletion.
fn sync_missing_claim(
    context: &Context<'_>,
    volume: &PersistentVolume,
    key: Key,
    uid: &str,
    retention: Duration,
) -> Plan {
    let question = Question::Get(Target { resource: Resource::of::<PersistentVolumeClaim>(), key });
    match context.answers.get(&question) {
        None => Plan::ask(vec![question]),
        Some(Answer::Absent) => sync_released(context, volume, retention),
        Some(Answer::Meta(live)) if live.uid.as_deref() != Some(uid) => {
            sync_released(context, volume, retention)
        }
        Some(_) => Plan { requeue: Some(RETRY_DELAY), ..Plan::none() },
    }
}

fn sync_released(context: &Context<'_>, volume: &PersistentVolume, retention: Duration) -> Plan {
    if !matches!(phase(volume), "Released" | "Failed") {
        return plan_of(set_phase(volume, "Released", None));
    }
    let made_by = annotation(&volume.metadata, PROVISIONED_BY);
    let is_csi = volume.spec.as_ref().is_some_and(|s| s.csi.is_some());
    match (policy(volume), made_by) {
        ("Recycle", _) => {
            mark_failed(volume, "VolumeFailedRecycle", "No recycler plugin found for the volume!")
        }
        ("Delete", Some(LOCAL_PROVISIONER)) => delete_local(context, volume, retention),
        ("Delete", None) if !is_csi => mark_failed(volume, FAILED, &why_undeletable(volume)),
        // The volume is retained, or its external provisioner deletes it.
        _ => Plan::none(),
    }
}

fn why_undeletable(volume: &PersistentVolume) -> String {
    let path = volume.spec.as_ref().and_then(|spec| spec.host_path.as_ref()).map(|source| &source.path);
    if let Some(path) = path.filter(|path| !path.starts_with("/tmp/")) {
        return format!("host_path deleter only supports /tmp/.+ but received provided {path}");
    }
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    format!("error getting deleter volume plugin for volume {name:?}: no deletable volume plugin matched")
}

/// Marks the volume as Failed, with one event, because its reclaim policy cannot be carried out.
fn mark_failed(volume: &PersistentVolume, reason: &'static str, text: &str) -> Plan {
    let Some(action) = set_phase(volume, "Failed", Some(text)) else { return Plan::none() };
    Plan::of(vec![action, event(volume, Severity::Warning, reason, text.into())])
}

/// Whether a node's kubelet has stopped posting its status.
pub(super) fn is_silent(node: &Node) -> bool {
    ready(node) == "Unknown"
}

/// Deletes the folder through the node's kubelet, then the volume.
fn delete_local(context: &Context<'_>, volume: &PersistentVolume, retention: Duration) -> Plan {
    let mut plan = Plan::none();
    let host = hosts(volume).first().map(String::as_str);
    let nodes = context.stores.nodes.all();
    if let Some(node) = nodes.iter().find(|n| host.is_some() && hostname(n) == host) {
        let name = node.metadata.name.clone().unwrap_or_default();
        if is_silent(node) {
            // The volume is requeued when the node returns. Waiting for a response would block a worker.
            let text = format!("node {name} does not answer; the volume's data is deleted when it is back");
            return Plan::of(vec![event(volume, Severity::Warning, FAILED, text)]);
        }
        let own = Key::of_meta(&volume.metadata).name;
        let folder = local_volume::folder(volume).unwrap_or(&own);
        plan.act(Action::AtNode {
            method: Method::DELETE,
            node: name,
            path: format!("local-volumes/{folder}?keep={}", retention.as_secs()),
            about: reference(volume),
            failed: FAILED,
        });
    }
    if has_finalizer(volume, DELETION_FINALIZER) {
        plan.act(set_finalizer(volume, DELETION_FINALIZER, false));
    }
    if volume.metadata.deletion_timestamp.is_none() {
        plan.act(delete(volume));
    }
    plan
}

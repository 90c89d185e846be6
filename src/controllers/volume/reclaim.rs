//! Reconciles a volume: updates its phase, and applies its reclaim policy after its claim is deleted.
//!
//! Invariants:
//! - A volume is released only after a live read confirms that its claim no longer exists.
//! - A local volume is deleted after its directory, unless its node was removed.

use std::time::Duration;

use api::rules::storage::{
    BOUND_BY_CONTROLLER, LOCAL_PROVISIONER, PROVISIONED_BY, annotation, claim_of, volume_name,
};
use k8s_openapi::api::core::v1::{Node, ObjectReference, PersistentVolume, PersistentVolumeClaim};

use super::{
    DELETER, has_finalizer, in_phase, maybe, phase,
    provision::{host_of, hostname},
    set_finalizer,
};
use crate::{
    framework::controller::{
        Action, Answer, Context, Key, Plan, Question, Resource, Severity, Target, delete, event, reference,
        update,
    },
    node::ready,
};

/// How soon to ask again for a claim that could not be asked for, or that this process has not seen yet.
const AGAIN: Duration = Duration::from_secs(1);

const FAILED: &str = "VolumeFailedDelete";

/// Decides what a volume needs.
pub(super) fn reconcile(context: &Context<'_>, volume: &PersistentVolume) -> Plan {
    if let Some(action) = deleter(volume) {
        return Plan::of(vec![action]);
    }
    let Some(claim) = claim_of(volume) else { return unclaimed(context, volume) };
    let Some(uid) = claim.uid.as_deref().filter(|uid| !uid.is_empty()) else {
        return maybe(in_phase(volume, "Available", None));
    };
    let key =
        Key::new(claim.namespace.as_deref().unwrap_or_default(), claim.name.as_deref().unwrap_or_default());
    let known = context.stores.pvcs.get(&key).filter(|c| c.metadata.uid.as_deref() == Some(uid));
    match known {
        Some(claim) => claimed(context, volume, &claim),
        None => gone(context, volume, key, uid),
    }
}

/// Whether what the volume stands for is deleted with it.
fn is_ours_to_delete(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PROVISIONED_BY) == Some(LOCAL_PROVISIONER) && policy(volume) == "Delete"
}

fn policy(volume: &PersistentVolume) -> &str {
    let policy = volume.spec.as_ref().and_then(|s| s.persistent_volume_reclaim_policy.as_deref());
    policy.unwrap_or("Retain")
}

/// The finalizer follows the policy, which people may change.
fn deleter(volume: &PersistentVolume) -> Option<Action> {
    let has = has_finalizer(volume, DELETER);
    let wanted = is_ours_to_delete(volume);
    let may_get = volume.metadata.deletion_timestamp.is_none() && phase(volume) == "Bound";
    let changes = if has { !wanted } else { wanted && may_get };
    changes.then(|| set_finalizer(volume, DELETER, wanted))
}

fn unclaimed(context: &Context<'_>, volume: &PersistentVolume) -> Plan {
    if volume.metadata.deletion_timestamp.is_some() && has_finalizer(volume, DELETER) {
        return delete_local(context, volume);
    }
    maybe(in_phase(volume, "Available", None))
}

/// The claim exists: it has this volume, will have it, or has another one.
fn claimed(context: &Context<'_>, volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Plan {
    match volume_name(claim) {
        Some(name) if Some(name) == volume.metadata.name.as_deref() => maybe(in_phase(volume, "Bound", None)),
        // The claim's own pass binds both.
        None => Plan::none(),
        Some(_) if annotation(&volume.metadata, PROVISIONED_BY).is_some() && policy(volume) == "Delete" => {
            released(context, volume)
        }
        Some(_) => Plan::of(vec![freed(volume)]),
    }
}

/// Takes back that a volume is for a claim; who asked for it by name keeps the name.
fn freed(volume: &PersistentVolume) -> Action {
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

/// This process does not know the claim: data is only given up if the API server does not either.
fn gone(context: &Context<'_>, volume: &PersistentVolume, key: Key, uid: &str) -> Plan {
    let question = Question::Get(Target { resource: Resource::of::<PersistentVolumeClaim>(), key });
    match context.answers.get(&question) {
        None => Plan::ask(vec![question]),
        Some(Answer::Absent) => released(context, volume),
        Some(Answer::Meta(live)) if live.uid.as_deref() != Some(uid) => released(context, volume),
        Some(_) => Plan { requeue: Some(AGAIN), ..Plan::none() },
    }
}

fn released(context: &Context<'_>, volume: &PersistentVolume) -> Plan {
    if !matches!(phase(volume), "Released" | "Failed") {
        return maybe(in_phase(volume, "Released", None));
    }
    let made_by = annotation(&volume.metadata, PROVISIONED_BY);
    let is_csi = volume.spec.as_ref().is_some_and(|s| s.csi.is_some());
    match (policy(volume), made_by) {
        ("Recycle", _) => unable(volume, "VolumeFailedRecycle", "No recycler plugin found for the volume!"),
        ("Delete", Some(LOCAL_PROVISIONER)) => delete_local(context, volume),
        ("Delete", None) if !is_csi => {
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            let text = format!(
                "error getting deleter volume plugin for volume {name:?}: no deletable volume plugin matched"
            );
            unable(volume, FAILED, &text)
        }
        // It is kept, or whoever made it deletes it.
        _ => Plan::none(),
    }
}

/// Nobody can do what the policy says; told once.
fn unable(volume: &PersistentVolume, reason: &'static str, text: &str) -> Plan {
    let Some(action) = in_phase(volume, "Failed", Some(text)) else { return Plan::none() };
    Plan::of(vec![action, event(volume, Severity::Warning, reason, text.into())])
}

/// Whether a node's kubelet has not been heard of lately.
pub(super) fn is_silent(node: &Node) -> bool {
    ready(node) == "Unknown"
}

/// First the folder, by the kubelet of its node; then the volume.
fn delete_local(context: &Context<'_>, volume: &PersistentVolume) -> Plan {
    let mut plan = Plan::none();
    let host = host_of(volume);
    let nodes = context.stores.nodes.all();
    if let Some(node) = nodes.iter().find(|n| host.is_some() && hostname(n) == host) {
        let name = node.metadata.name.clone().unwrap_or_default();
        if is_silent(node) {
            // The node's return wakes the volume. Waiting for an answer would hold up others.
            let text = format!("node {name} does not answer; the volume's data is deleted when it is back");
            return Plan::of(vec![event(volume, Severity::Warning, FAILED, text)]);
        }
        plan.act(Action::DeleteAtNode {
            node: name,
            path: format!("local-volumes/{}", volume.metadata.name.as_deref().unwrap_or_default()),
            about: reference(volume),
            failed: FAILED,
        });
    }
    if has_finalizer(volume, DELETER) {
        plan.act(set_finalizer(volume, DELETER, false));
    }
    if volume.metadata.deletion_timestamp.is_none() {
        plan.act(delete(volume));
    }
    plan
}

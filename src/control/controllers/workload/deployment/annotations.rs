//! The annotations that record revisions and replica counts on a Deployment and its ReplicaSets.

use k8s_openapi::{
    api::apps::v1::{Deployment, ReplicaSet},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde_json::json;

use crate::framework::controller::{Action, Target};

pub(super) const REVISION: &str = "deployment.kubernetes.io/revision";
const HISTORY: &str = "deployment.kubernetes.io/revision-history";
const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
const MAX: &str = "deployment.kubernetes.io/max-replicas";
const ROLLBACK: &str = "deprecated.deployment.rollback.to";
/// Never copied from a Deployment to its ReplicaSets.
const NOT_INHERITED: &[&str] =
    &["kubectl.kubernetes.io/last-applied-configuration", REVISION, HISTORY, DESIRED, MAX, ROLLBACK];
/// Maximum length of the revision history annotation, in bytes.
const HISTORY_LIMIT: usize = 2000;

fn number(meta: &ObjectMeta, name: &str) -> Option<i64> {
    meta.annotations.as_ref()?.get(name)?.parse().ok()
}

/// An object's revision, 0 if it has none.
pub(super) fn revision(meta: &ObjectMeta) -> i64 {
    number(meta, REVISION).unwrap_or(0)
}

/// The Deployment's `spec.replicas` when the ReplicaSet was last scaled.
pub(super) fn desired(meta: &ObjectMeta) -> Option<i32> {
    number(meta, DESIRED).and_then(|n| n.try_into().ok())
}

/// The Deployment's `spec.replicas` plus `maxSurge` when the ReplicaSet was last scaled.
pub(super) fn max(meta: &ObjectMeta) -> Option<i32> {
    number(meta, MAX).and_then(|n| n.try_into().ok())
}

/// The revision to which a Deployment is to be rolled back.
pub(super) fn rollback(meta: &ObjectMeta) -> Option<i64> {
    number(meta, ROLLBACK)
}

pub(super) fn remove_rollback(meta: &mut ObjectMeta) {
    meta.annotations.get_or_insert_default().remove(ROLLBACK);
}

/// Replaces a Deployment's annotations by those that a ReplicaSet inherited.
pub(super) fn restore(deployment: &mut ObjectMeta, set: &ObjectMeta) {
    let is_inherited = |name: &str| !NOT_INHERITED.contains(&name);
    let own = deployment.annotations.get_or_insert_default();
    own.retain(|name, _| !is_inherited(name));
    own.extend(set.annotations.clone().into_iter().flatten().filter(|(name, _)| is_inherited(name)));
}

fn put(meta: &mut ObjectMeta, name: &str, value: String) -> bool {
    let annotations = meta.annotations.get_or_insert_default();
    annotations.insert(name.into(), value.clone()) != Some(value)
}

/// Sets the desired-replicas and max-replicas annotations. Returns whether they changed.
pub(super) fn set_sizes(meta: &mut ObjectMeta, (desired, most): (i32, i32)) -> bool {
    let first = put(meta, DESIRED, desired.to_string());
    put(meta, MAX, most.to_string()) || first
}

/// Publishes the current revision on the Deployment itself, through `status`, which keeps the generation.
pub(super) fn set_revision(deployment: &Deployment, revision: i64) -> Action {
    let uid = deployment.metadata.uid.clone();
    let patch = json!({"metadata": {"uid": uid, "annotations": {(REVISION): revision.to_string()}}});
    Action::Patch { target: Target::of(deployment), subresource: "status", patch }
}

/// Copies the Deployment's annotations to a ReplicaSet and sets its revision, and on creation its size
/// annotations. Returns whether anything changed.
pub(super) fn inherit(
    deployment: &Deployment,
    set: &mut ReplicaSet,
    wanted: i64,
    sizes: (i32, i32),
    making: bool,
) -> bool {
    let mut changed = false;
    for (name, value) in deployment.metadata.annotations.iter().flatten() {
        if !NOT_INHERITED.contains(&name.as_str()) {
            changed |= put(&mut set.metadata, name, value.clone());
        }
    }
    let old = number(&set.metadata, REVISION);
    if old.unwrap_or(0) < wanted {
        put(&mut set.metadata, REVISION, wanted.to_string());
        changed = true;
        if let Some(old) = old {
            append_revision_history(&mut set.metadata, old);
        }
    }
    if making {
        changed |= set_sizes(&mut set.metadata, sizes);
    }
    changed
}

/// Adds a ReplicaSet's previous revision to its history annotation.
fn append_revision_history(meta: &mut ObjectMeta, old: i64) {
    let history = meta.annotations.as_ref().and_then(|a| a.get(HISTORY)).cloned().unwrap_or_default();
    let mut parts: Vec<String> = history.split(',').filter(|p| !p.is_empty()).map(Into::into).collect();
    parts.push(old.to_string());
    while parts.iter().map(|p| p.len() + 1).sum::<usize>() > HISTORY_LIMIT {
        parts.remove(0);
    }
    put(meta, HISTORY, parts.join(","));
}

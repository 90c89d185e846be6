//! The PersistentVolumeClaims of a StatefulSet's pods.
//!
//! Invariants:
//! - A claim is created before its pod, and a new pod never gets a terminating claim.
//! - Owner references implement `persistentVolumeClaimRetentionPolicy`. The garbage collector deletes the claims.

use std::sync::Arc;

use k8s_openapi::{
    api::{apps::v1::StatefulSet, core::v1::PersistentVolumeClaim},
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};
use serde_json::json;

use super::{
    identity::{self, claim_names, claim_templates},
    kind::{outcome_events, spec},
};
use crate::{
    common::{ownership, slim_pod::Pod},
    framework::{
        controller::{Action, Context, Key, Resource, Severity, controller_of, event, json, owned_by},
        store::{Index, Stores},
    },
};

/// The state of a new pod's claims.
pub(super) enum Claims {
    /// These claims must be created before the pod.
    Create(Vec<Action>),
    /// This claim is terminating, so the pod must wait.
    Terminating(String),
    /// The garbage collector is about to delete a claim, so the pod must wait.
    Orphaned,
}

/// Whether a claim is one of the set's, by its name.
pub(super) fn is_of(set: &StatefulSet, claim: &str) -> bool {
    ordinal(set, claim).is_some()
}

fn ordinal(set: &StatefulSet, claim: &str) -> Option<i32> {
    let ordinal = claim.rsplit_once('-')?.1.parse().ok()?;
    claim_names(set, ordinal).any(|(_, name)| name == claim).then_some(ordinal)
}

fn found(stores: &Stores, set: &StatefulSet, name: &str) -> Option<Arc<PersistentVolumeClaim>> {
    stores.pvcs.named(set.metadata.namespace.as_deref().unwrap_or_default(), name)
}

/// Checks the claims of an ordinal before its pod is created. `pod` is the ordinal's existing pod, if any.
pub(super) fn prepare(stores: &Stores, set: &StatefulSet, ordinal: i32, pod: Option<&Pod>) -> Claims {
    let mut create = Vec::new();
    for (template, (_, name)) in claim_templates(set).iter().zip(claim_names(set, ordinal)) {
        match found(stores, set, &name) {
            None => create.push(creation(set, template, &name, ordinal)),
            Some(claim) if claim.metadata.deletion_timestamp.is_some() => return Claims::Terminating(name),
            Some(claim) if is_orphaned(&claim, set, ordinal, pod) => return Claims::Orphaned,
            Some(_) => {}
        }
    }
    Claims::Create(create)
}

/// Whether a claim's owner is a deleted pod of this ordinal or a deleted set of this name.
fn is_orphaned(claim: &PersistentVolumeClaim, set: &StatefulSet, ordinal: i32, pod: Option<&Pod>) -> bool {
    let name = identity::pod_name(set, ordinal);
    let uid = pod.and_then(|p| p.metadata.uid.as_deref());
    let mut owners = claim.metadata.owner_references.iter().flatten();
    let is_deleted = |o: &OwnerReference| match (o.api_version.as_str(), o.kind.as_str()) {
        ("v1", "Pod") => o.name == name && Some(o.uid.as_str()) != uid,
        ("apps/v1", "StatefulSet") => Some(&o.name) == set.metadata.name.as_ref() && !is_set(set, o),
        _ => false,
    };
    owners.any(is_deleted)
}

fn is_set(set: &StatefulSet, owner: &OwnerReference) -> bool {
    Some(&owner.uid) == set.metadata.uid.as_ref()
}

fn creation(set: &StatefulSet, template: &PersistentVolumeClaim, name: &str, ordinal: i32) -> Action {
    let mut claim = template.clone();
    let labels = claim.metadata.labels.get_or_insert_default();
    labels.extend(spec(set).selector.match_labels.clone().unwrap_or_default());
    claim.metadata.name = Some(name.into());
    claim.metadata.namespace = set.metadata.namespace.clone();
    // Operators name their own objects as owners in the template.
    if let Some(owner) = owner(set, None).filter(|_| controller_of(&claim.metadata).is_none()) {
        claim.metadata.owner_references.get_or_insert_default().push(owner);
    }
    claim.status = None;
    let pod = identity::pod_name(set, ordinal);
    let owner = set.metadata.name.as_deref().unwrap_or_default();
    Action::Create {
        resource: Resource::of::<PersistentVolumeClaim>(),
        object: json(&claim),
        outcome_events: Some(outcome_events(
            set,
            ("SuccessfulCreate", format!("create Claim {{}} Pod {pod} in StatefulSet {owner} success")),
            (
                "FailedCreate",
                format!("create Claim {name} for Pod {pod} in StatefulSet {owner} failed error: {{}}"),
            ),
        )),
        exists_ok: false,
    }
}

/// Returns the owner that a pod's claims should have; `None` if they are to be retained. The caller passes
/// the pod as `condemned` if a scale-down is removing it.
fn owner(set: &StatefulSet, condemned: Option<&Pod>) -> Option<OwnerReference> {
    let policy = spec(set).persistent_volume_claim_retention_policy.as_ref();
    let deletes = |when: Option<&String>| when.is_some_and(|w| w == "Delete");
    match condemned {
        Some(pod) if deletes(policy.and_then(|p| p.when_scaled.as_ref())) => Some(owned_by(pod)),
        _ => deletes(policy.and_then(|p| p.when_deleted.as_ref())).then(|| owned_by(set)),
    }
}

/// Sets the owner of a pod's claims according to the retention policy, which does not apply to claims with another
/// controller.
pub(super) fn set_claim_owners(
    context: &Context<'_>,
    set: &StatefulSet,
    ordinal: i32,
    pod: &Pod,
    condemned: bool,
) -> Vec<Action> {
    let wanted = owner(set, condemned.then_some(pod));
    let ours = |o: &OwnerReference| {
        is_set(set, o) || (o.kind == "Pod" && o.name == identity::pod_name(set, ordinal))
    };
    let mut actions = Vec::new();
    for claim in claim_names(set, ordinal).filter_map(|(_, name)| found(context.stores, set, &name)) {
        let have = claim.metadata.owner_references.as_deref().unwrap_or_default();
        let (own, others): (Vec<_>, Vec<_>) = have.iter().partition(|o| ours(o));
        let foreign = controller_of(&claim.metadata).is_some_and(|o| !ours(o));
        let wanted = wanted.as_ref().filter(|_| !foreign);
        let same = own.iter().map(|o| &o.uid).eq(wanted.map(|o| &o.uid));
        if same {
            continue;
        }
        if foreign {
            let name = claim.metadata.name.as_deref().unwrap_or_default();
            let text = format!(
                "PersistentVolumeClaim {name} has another controller, so the retention policy is ignored for it"
            );
            actions.push(event(set, Severity::Warning, "ConflictingController", text));
        }
        let all: Vec<&OwnerReference> = others.into_iter().chain(wanted).collect();
        actions.push(ownership::references(&*claim, json!(all)));
    }
    actions
}

/// With `whenDeleted: Retain`, removes the set from the owners of its claims, including those of scaled-down pods.
/// Returns each patch with its claim's ordinal.
pub(super) fn release(stores: &Stores, set: &StatefulSet) -> Vec<(i32, Action)> {
    if owner(set, None).is_some() || claim_templates(set).is_empty() {
        return Vec::new();
    }
    let owned = stores.pvcs.by(Index::Owner, set.metadata.uid.as_deref().unwrap_or_default());
    let release = |claim: &Arc<PersistentVolumeClaim>| {
        Some((ordinal(set, claim.metadata.name.as_deref()?)?, ownership::release(set, &**claim)))
    };
    owned.iter().filter_map(release).collect()
}

/// The sets that this claim belongs to, by its name.
pub(super) fn sets(stores: &Stores, claim: &Key) -> Vec<Key> {
    let sets = stores.stateful_sets.within(&claim.namespace);
    sets.iter().filter(|set| is_of(set, &claim.name)).map(|set| Key::of_meta(&set.metadata)).collect()
}

//! Reconciles a claim: binds the best matching volume, or has one provisioned.
//!
//! Invariants:
//! - The volume's `claimRef` is written before the claim's `volumeName`, so two claims never get the same volume.
//! - Each pass takes one step, whose write triggers the next pass.
//! - A claim is never rebound to another volume.

use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};
use meta::rules::local_volume::{FILL, FILL_FROM_DATA_SOURCE};
use meta::rules::storage::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, CLASS, DEFAULT_CLASS, SELECTED_NODE, annotation, best_match,
    check_match, claim_of, class_of_claim, has_claim_ref_to, named_class, volume_name, waits_for_consumer,
};
use std::{collections::BTreeSet, sync::Arc};

use super::{expand, plan_of, provision, set_phase};
use crate::common::{pods, slim_pod::Pod};
use crate::framework::{
    controller::{
        Answer, Context, Key, Plan, Question, Resource, Severity, Target, event, reference, update,
    },
    store::{Index, Stores},
};

/// Plans the next step for a claim.
pub(super) fn reconcile(context: &Context<'_>, claim: &PersistentVolumeClaim, provisions: bool) -> Plan {
    if annotation(&claim.metadata, BIND_COMPLETED).is_some() {
        return sync_bound(context, claim);
    }
    if claim.metadata.deletion_timestamp.is_some() {
        return Plan::none();
    }
    if let Some(name) = volume_name(claim) {
        return sync_prebound(context.stores, claim, name);
    }
    match find(context.stores, claim) {
        // A user may delete the data source as soon as the claim is bound.
        Some(volume) if annotation(&volume.metadata, FILL) == Some(FILL_FROM_DATA_SOURCE) => claim_event(
            claim,
            Severity::Normal,
            "Provisioning",
            "waiting for a master to copy the data source",
        ),
        Some(volume) => bind(claim, &volume),
        None if provisions => sync_unmatched(context, claim),
        None => Plan::none(),
    }
}

fn claim_event(
    claim: &PersistentVolumeClaim,
    severity: Severity,
    reason: &'static str,
    text: impl Into<String>,
) -> Plan {
    Plan::of(vec![event(claim, severity, reason, text.into())])
}

/// Reconciles a claim whose binding has completed.
fn sync_bound(context: &Context<'_>, claim: &PersistentVolumeClaim) -> Plan {
    let Some(name) = volume_name(claim) else {
        let text = "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!";
        return lost(claim, "ClaimLost", text);
    };
    let Some(volume) = context.stores.pvs.named("", name) else {
        let target = Target { resource: Resource::of::<PersistentVolume>(), key: Key::new("", name) };
        let question = Question::Get(target);
        return match context.answers.get(&question) {
            None => Plan::ask(vec![question]),
            Some(Answer::Absent) => {
                let text = "Bound claim has lost its PersistentVolume. Data on the volume is lost!";
                lost(claim, "ClaimLost", text)
            }
            // The volume may exist but not be cached yet; its watch event will requeue the claim.
            Some(_) => Plan::none(),
        };
    };
    if claim_of(&volume).is_some() && !has_claim_ref_to(&volume, claim) {
        let text = "Two claims are bound to the same volume, this one is bound incorrectly";
        return lost(claim, "ClaimMisbound", text);
    }
    let plan = bind(claim, &volume);
    if plan.actions.is_empty() { expand::reconcile(context.stores, claim, &volume) } else { plan }
}

fn lost(claim: &PersistentVolumeClaim, reason: &'static str, text: &str) -> Plan {
    if claim.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Lost") {
        return Plan::none();
    }
    let mut new = claim.clone();
    let status = new.status.get_or_insert_default();
    (status.phase, status.access_modes, status.capacity) = (Some("Lost".into()), None, None);
    Plan::of(vec![update(&new, "status"), event(claim, Severity::Warning, reason, text.into())])
}

/// Reconciles an unbound claim that names a volume.
fn sync_prebound(stores: &Stores, claim: &PersistentVolumeClaim, name: &str) -> Plan {
    let Some(volume) = stores.pvs.named("", name) else { return Plan::none() };
    match claim_of(&volume) {
        Some(_) if has_claim_ref_to(&volume, claim) => bind(claim, &volume),
        Some(_) => {
            let text = format!("volume {name:?} already bound to a different claim.");
            claim_event(claim, Severity::Warning, "FailedBinding", text)
        }
        None => match mismatch(&volume, claim) {
            None => bind(claim, &volume),
            Some(mismatch) => {
                let text = format!("Cannot bind to requested volume {name:?}: {mismatch}");
                claim_event(claim, Severity::Warning, "VolumeMismatch", text)
            }
        },
    }
}

/// The reason why a volume cannot be bound to a claim.
fn mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<String> {
    if volume.metadata.deletion_timestamp.is_some() {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        return Some(format!("the volume is marked for deletion {name:?}"));
    }
    check_match(volume, claim).err().map(|mismatch| mismatch.to_string())
}

/// Whether a volume is pre-bound to the claim and satisfies it. Its class does not matter.
fn is_reserved_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let mut reclassified = volume.clone();
    reclassified.metadata.annotations = Some([(CLASS.to_owned(), class_of_claim(claim).to_owned())].into());
    has_claim_ref_to(volume, claim) && mismatch(&reclassified, claim).is_none()
}

fn class(stores: &Stores, claim: &PersistentVolumeClaim) -> Option<Arc<StorageClass>> {
    stores.storage_classes.named("", class_of_claim(claim))
}

/// The volume that is pre-bound to the claim, or else the smallest of the matching ones with the fewest access modes. With `WaitForFirstConsumer`,
/// only the scheduler selects a volume, by pre-binding it.
fn find(stores: &Stores, claim: &PersistentVolumeClaim) -> Option<Arc<PersistentVolume>> {
    let promised = stores.pvs.by(Index::Claim, &Key::of_meta(&claim.metadata).to_string());
    if let Some(volume) = promised.iter().find(|volume| is_reserved_for(volume, claim)) {
        return Some(volume.clone());
    }
    if class(stores, claim).is_some_and(|class| waits_for_consumer(&class)) {
        return None;
    }
    // Among equal volumes the first by name is the best.
    let has_selector = claim.spec.as_ref().is_some_and(|spec| spec.selector.is_some());
    let free =
        if has_selector { stores.pvs.by(Index::Claim, "") } else { stores.pvs.first_of_each(Index::Offer) };
    let modes =
        |volume: &PersistentVolume| volume.spec.iter().flat_map(|s| s.access_modes.iter().flatten()).count();
    let counts: BTreeSet<usize> = free.iter().map(|volume| modes(volume)).collect();
    counts.into_iter().find_map(|count| best_match(free.iter().filter(|v| modes(v) == count), claim)).cloned()
}

/// The next step in binding the claim and the volume to each other.
fn bind(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Plan {
    let known = claim_of(volume).and_then(|r| r.uid.as_deref()).is_some_and(|uid| !uid.is_empty());
    if !known {
        let mut new = volume.clone();
        if claim_of(volume).is_none() {
            mark(&mut new.metadata, BOUND_BY_CONTROLLER, "yes");
        }
        new.spec.get_or_insert_default().claim_ref = Some(reference(claim));
        return Plan::of(vec![update(&new, "")]);
    }
    if let Some(action) = set_phase(volume, "Bound", None) {
        return Plan::of(vec![action]);
    }
    let mut new = claim.clone();
    if volume_name(claim).is_none() {
        new.spec.get_or_insert_default().volume_name = volume.metadata.name.clone();
        mark(&mut new.metadata, BOUND_BY_CONTROLLER, "yes");
    }
    mark(&mut new.metadata, BIND_COMPLETED, "yes");
    if new != *claim {
        return Plan::of(vec![update(&new, "")]);
    }
    plan_of(with_bound_status(claim, volume).map(|new| update(&new, "status")))
}

fn mark(meta: &mut k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta, key: &str, value: &str) {
    // An existing value is kept: its writer set it deliberately.
    meta.annotations.get_or_insert_default().entry(key.into()).or_insert_with(|| value.into());
}

/// Returns the claim with its status set to Bound and filled in from `volume`; `None` if it is up to date.
/// A bound claim's capacity is not reset, because resizers change it.
fn with_bound_status(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Option<PersistentVolumeClaim> {
    let mut new = claim.clone();
    let (status, has) = (new.status.get_or_insert_default(), volume.spec.as_ref()?);
    status.access_modes.clone_from(&has.access_modes);
    if status.phase.as_deref() != Some("Bound") || status.capacity.is_none() {
        status.phase = Some("Bound".into());
        status.capacity.clone_from(&has.capacity);
        status.current_volume_attributes_class_name.clone_from(&has.volume_attributes_class_name);
    }
    (new != *claim).then_some(new)
}

/// Handles a claim without a matching volume, according to its StorageClass.
fn sync_unmatched(context: &Context<'_>, claim: &PersistentVolumeClaim) -> Plan {
    let name = class_of_claim(claim);
    if name.is_empty() {
        return assign_default_class(context.stores, claim);
    }
    let Some(class) = class(context.stores, claim) else {
        let text = format!("storageclass.storage.k8s.io {name:?} not found");
        return claim_event(claim, Severity::Warning, "ProvisioningFailed", text);
    };
    if waits_for_consumer(&class) && annotation(&claim.metadata, SELECTED_NODE).is_none() {
        let (reason, text) = waiting_for(context.stores, claim);
        let note = provision::note_on_nodes(context.stores, &class).unwrap_or_default();
        return claim_event(claim, Severity::Normal, reason, text + &note);
    }
    provision::provision(context, claim, &class)
}

/// The reason and the message of the event for a claim that is bound only once a pod has a node.
fn waiting_for(stores: &Stores, claim: &PersistentVolumeClaim) -> (&'static str, String) {
    let users = stores.pods.by(Index::Claim, &Key::of_meta(&claim.metadata).to_string());
    let is_pending = |pod: &&Arc<Pod>| pods::node(pod).is_none() && !pods::is_finished(pod);
    let names: Vec<&str> =
        users.iter().filter(is_pending).filter_map(|pod| pod.metadata.name.as_deref()).collect();
    let noun = match names.len() {
        0 => {
            return (
                "WaitForFirstConsumer",
                "waiting for first consumer to be created before binding".into(),
            );
        }
        1 => "pod",
        _ => "pods",
    };
    ("WaitForPodScheduled", format!("waiting for {noun} {} to be scheduled", names.join(",")))
}

/// A claim without `storageClassName` gets the default class as soon as there is one.
fn assign_default_class(stores: &Stores, claim: &PersistentVolumeClaim) -> Plan {
    if let (None, Some(class)) = (named_class(claim), default_class(stores)) {
        let mut new = claim.clone();
        new.spec.get_or_insert_default().storage_class_name.clone_from(&class.metadata.name);
        return Plan::of(vec![update(&new, "")]);
    }
    let text = "no persistent volumes available for this claim and no storage class is set";
    claim_event(claim, Severity::Normal, "FailedBinding", text)
}

/// The newest StorageClass that is marked as the default.
fn default_class(stores: &Stores) -> Option<Arc<StorageClass>> {
    let all = stores.storage_classes.all().into_iter();
    let default = all.filter(|class| annotation(&class.metadata, DEFAULT_CLASS) == Some("true"));
    default.max_by_key(|c| {
        (c.metadata.creation_timestamp.as_ref().map(|t| t.0), std::cmp::Reverse(c.metadata.name.clone()))
    })
}

//! Controller references: finding, adopting and releasing an owner's dependents.
//!
//! Invariants:
//! - An owner adopts only after a live read shows that it exists with the same UID and is not being deleted.
//! - A dependent has at most one controller.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use crate::{
    common::slim_pod::Pod,
    framework::{
        controller::{
            Action, Answer, Context, Key, OutcomeEvents, Plan, Question, Resource, Target, controller_of,
            delete_with_events, owned_by, reference,
        },
        store::{Delta, Watched},
    },
};

/// Returns the name of the object's controller, if the controller is of the given `kind`.
#[must_use]
pub(crate) fn owner_name(meta: &ObjectMeta, kind: &str) -> Option<String> {
    controller_of(meta).filter(|r| r.kind == kind).map(|r| r.name.clone())
}

/// The keys of the changed object's current and previous controller, if they are of this kind.
pub(crate) fn owners<C: Watched>(delta: &Delta<C>, kind: &str) -> Vec<Key> {
    let namespace = delta.key().namespace;
    let names = delta.both().filter_map(|child| owner_name(child.metadata(), kind));
    let mut keys: Vec<Key> = names.map(|name| Key::new(namespace.clone(), name)).collect();
    keys.dedup();
    keys
}

/// Returns the objects in `owned` and `orphans` that are dependents of `owner`. `Err` is a plan that must run
/// first: it reads the owner from the API server, or adopts or releases objects.
pub(crate) fn claim<O: Watched, C: Watched>(
    context: &Context<'_>,
    owner: &O,
    fits: impl Fn(&C) -> bool,
    owned: Vec<Arc<C>>,
    orphans: Vec<Arc<C>>,
) -> Result<Vec<Arc<C>>, Plan> {
    claim_with_finalizer(context, owner, fits, owned, orphans, None)
}

/// Like [`claim`], and each adoption also adds `finalizer` to the dependent.
pub(crate) fn claim_with_finalizer<O: Watched, C: Watched>(
    context: &Context<'_>,
    owner: &O,
    fits: impl Fn(&C) -> bool,
    owned: Vec<Arc<C>>,
    orphans: Vec<Arc<C>>,
    finalizer: Option<&str>,
) -> Result<Vec<Arc<C>>, Plan> {
    let going = owner.metadata().deletion_timestamp.is_some();
    let (keep, lost): (Vec<_>, Vec<_>) = owned.into_iter().partition(|c| fits(c));
    if going {
        return Ok(keep);
    }
    let found = |c: &Arc<C>| c.metadata().deletion_timestamp.is_none() && fits(c);
    let adoptable: Vec<Arc<C>> = orphans.into_iter().filter(found).collect();
    if adoptable.is_empty() && lost.is_empty() {
        return Ok(keep);
    }
    let mut plan = Plan::of(lost.iter().map(|c| release(owner, &**c)).collect());
    if !adoptable.is_empty() {
        let question = Question::Get(Target::of(owner));
        match context.answers.get(&question) {
            None => return Err(Plan::ask(vec![question])),
            Some(Answer::Meta(live))
                if live.uid == owner.metadata().uid && live.deletion_timestamp.is_none() =>
            {
                plan.actions.extend(adoptable.iter().map(|c| adopt(owner, &**c, finalizer)));
            }
            Some(_) if plan.actions.is_empty() => return Ok(keep),
            Some(_) => {}
        }
    }
    Err(plan)
}

/// Sets the owner references of a child.
pub(crate) fn references<C: Watched>(child: &C, references: serde_json::Value) -> Action {
    patch_metadata(child, json!({"ownerReferences": references}))
}

/// Patches the metadata of an object, unless it has changed since it was cached.
pub(crate) fn patch_metadata<C: Watched>(child: &C, mut fields: serde_json::Value) -> Action {
    fields["uid"] = json!(child.metadata().uid);
    fields["resourceVersion"] = json!(child.metadata().resource_version);
    Action::Patch { target: Target::of(child), subresource: "", patch: json!({"metadata": fields}) }
}

fn adopt<O: Watched, C: Watched>(owner: &O, child: &C, finalizer: Option<&str>) -> Action {
    let mut list = child.metadata().owner_references.clone().unwrap_or_default();
    list.push(owned_by(owner));
    let mut fields = json!({"ownerReferences": list});
    if let Some(finalizer) = finalizer {
        let all = child.metadata().finalizers.iter().flatten().map(String::as_str);
        let all: Vec<&str> = all.filter(|name| *name != finalizer).chain([finalizer]).collect();
        fields["finalizers"] = json!(all);
    }
    patch_metadata(child, fields)
}

/// Removes `owner` from the owners of `child`.
pub(crate) fn release<O: Watched, C: Watched>(owner: &O, child: &C) -> Action {
    let uid = owner.metadata().uid.as_deref().unwrap_or_default();
    let others: Vec<_> =
        child.metadata().owner_references.iter().flatten().filter(|r| r.uid != uid).collect();
    references(child, json!(others))
}

/// Creates a pod with a generated name, and records the outcome as an event on the owner.
pub(crate) fn create<O: Watched>(owner: &O, object: serde_json::Value) -> Action {
    let outcome_events = OutcomeEvents {
        about: reference(owner),
        done: ("SuccessfulCreate", "Created pod: {}".into()),
        failed: ("FailedCreate", "Error creating: {}".into()),
    };
    Action::Create {
        resource: Resource::of::<Pod>(),
        object,
        outcome_events: Some(outcome_events),
        exists_ok: false,
    }
}

/// Deletes a pod, and records the outcome as an event on the owner.
pub(crate) fn delete<O: Watched>(owner: &O, pod: &Pod) -> Action {
    let outcome_events = OutcomeEvents {
        about: reference(owner),
        done: ("SuccessfulDelete", "Deleted pod: {}".into()),
        failed: ("FailedDelete", "Error deleting: {}".into()),
    };
    delete_with_events(pod, Some(outcome_events))
}

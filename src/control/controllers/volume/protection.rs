//! In-use protection: finalizers delay the deletion of claims that pods use, of bound volumes, and of
//! VolumeAttributesClasses that claims or volumes name.
//!
//! A claim's finalizer is removed only if no scheduled pod uses it, according to an up-to-date view of the pods.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use super::{phase, plan_of};
use crate::{
    common::{finalizers::sync_finalizer, pods, slim_pod::Pod},
    framework::{
        controller::{Answer, Context, Controller, Key, Plan, Question, Resource, controller_of},
        store::{Change, Index, Stores, version},
    },
};

const CLAIM_FINALIZER: &str = "kubernetes.io/pvc-protection";
const VOLUME_FINALIZER: &str = "kubernetes.io/pv-protection";
const ATTRIBUTES_CLASS_FINALIZER: &str = "kubernetes.io/vac-protection";
/// Retry delay when the pod cache is behind the API server.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Protects volumes.
pub(crate) struct Volumes;

impl Controller for Volumes {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.pvs.keys()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::PersistentVolume(d) if d.new.is_some() => vec![d.key()],
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(volume) = context.stores.pvs.get(key) else { return Plan::none() };
        plan_of(sync_finalizer::<PersistentVolume>(&volume, VOLUME_FINALIZER, || phase(&volume) != "Bound"))
    }
}

/// Protects VolumeAttributesClasses.
pub(crate) struct AttributesClasses;

impl Controller for AttributesClasses {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.volume_attributes_classes.keys()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        let key = |name: &String| Key::new("", name);
        match change {
            Change::VolumeAttributesClass(d) if d.new.is_some() => vec![d.key()],
            Change::PersistentVolume(d) => d.old.iter().filter_map(|old| class_of(old)).map(key).collect(),
            Change::PersistentVolumeClaim(d) => {
                d.old.iter().flat_map(|old| classes_of(old)).map(key).collect()
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let stores = context.stores;
        let Some(class) = stores.volume_attributes_classes.get(key) else { return Plan::none() };
        let name = class.metadata.name.as_ref();
        let is_free = || {
            stores.pvs.all().iter().all(|volume| class_of(volume) != name)
                && stores.pvcs.all().iter().all(|claim| classes_of(claim).all(|used| Some(used) != name))
        };
        plan_of(sync_finalizer(&*class, ATTRIBUTES_CLASS_FINALIZER, is_free))
    }
}

fn class_of(volume: &PersistentVolume) -> Option<&String> {
    volume.spec.as_ref()?.volume_attributes_class_name.as_ref()
}

/// The attributes classes that a claim requests, has, and is changing to.
fn classes_of(claim: &PersistentVolumeClaim) -> impl Iterator<Item = &String> {
    let status = claim.status.as_ref();
    let wanted = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_ref());
    let current = status.and_then(|status| status.current_volume_attributes_class_name.as_ref());
    let target =
        status.and_then(|s| s.modify_volume_status.as_ref()?.target_volume_attributes_class_name.as_ref());
    [wanted, current, target].into_iter().flatten()
}

/// Protects claims.
pub(crate) struct Claims;

impl Controller for Claims {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.pvcs.keys()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::PersistentVolumeClaim(d) if d.new.is_some() => vec![d.key()],
            Change::Pod(d) if d.new.as_deref().is_none_or(is_shut_down) => {
                terminating_claims(stores, d.latest())
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(claim) = context.stores.pvcs.get(key) else { return Plan::none() };
        let is_free = || !is_used(context.stores, &claim);
        let action = sync_finalizer::<PersistentVolumeClaim>(&claim, CLAIM_FINALIZER, is_free);
        if action.is_none() || claim.metadata.deletion_timestamp.is_none() {
            return plan_of(action);
        }
        match knows_all_pods(context, &key.namespace) {
            Ok(true) => plan_of(action),
            Ok(false) => Plan { requeue: Some(RETRY_DELAY), ..Plan::none() },
            Err(first) => first,
        }
    }
}

/// The pod's claims that are terminating.
fn terminating_claims(stores: &Stores, pod: &Pod) -> Vec<Key> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let keys = pod.claimed().into_iter().map(|claim| Key::new(namespace, claim.name));
    let goes = |key: &Key| stores.pvcs.get(key).is_some_and(|c| c.metadata.deletion_timestamp.is_some());
    keys.filter(goes).collect()
}

/// Only scheduled pods count: a pending pod is not scheduled while its claim is being deleted.
fn is_used(stores: &Stores, claim: &PersistentVolumeClaim) -> bool {
    let key = Key::of_meta(&claim.metadata);
    let holds = |pod: &Pod| {
        // In a foreground deletion the pod waits for the claims that it owns, so they cannot wait for its removal.
        if controller_of(&claim.metadata).is_some_and(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref()) {
            return !is_shut_down(pod);
        }
        // An ephemeral volume never uses a claim of another owner.
        pod.claimed().iter().any(|claimed| claimed.name == key.name && !claimed.ephemeral)
    };
    stores.pods.by(Index::Claim, &key.to_string()).iter().any(|pod| pods::node(pod).is_some() && holds(pod))
}

/// Whether only finalizers keep a pod: its kubelet has finished with it, or its deletion was forced.
fn is_shut_down(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some() && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// Whether the cache has the current version of every pod that a live list of the namespace returns.
fn knows_all_pods(context: &Context<'_>, namespace: &str) -> Result<bool, Plan> {
    let question = Question::List { resource: Resource::of::<Pod>(), namespace: namespace.into() };
    match context.answers.get(&question) {
        None => Err(Plan::ask(vec![question])),
        Some(Answer::Metas(live)) => {
            Ok(live.iter().all(|meta| context.stores.pods.has_seen(&Key::of_meta(meta), version(meta))))
        }
        Some(_) => Ok(false),
    }
}

//! In-use protection: finalizers delay the deletion of claims that pods use, of bound volumes, and of
//! VolumeAttributesClasses that claims or volumes name.
//!
//! A claim's finalizer is removed only if no scheduled pod uses it, according to an up-to-date view of the pods.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use parking_lot::Mutex;

use super::{phase, plan_of};
use crate::{
    common::{current::catch_up, finalizers::sync_finalizer, pods, slim_pod::Pod},
    framework::{
        controller::{Context, Controller, Key, Plan, controller_of},
        store::{Change, Index, Stores, Watched, version},
    },
};

const CLAIM_FINALIZER: &str = "kubernetes.io/pvc-protection";
const VOLUME_FINALIZER: &str = "kubernetes.io/pv-protection";
const ATTRIBUTES_CLASS_FINALIZER: &str = "kubernetes.io/vac-protection";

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
        match change {
            Change::VolumeAttributesClass(d) if d.new.is_some() => vec![d.key()],
            Change::PersistentVolume(d) => classes_of(d.old.as_deref()),
            Change::PersistentVolumeClaim(d) => classes_of(d.old.as_deref()),
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let stores = context.stores;
        let Some(class) = stores.volume_attributes_classes.get(key) else { return Plan::none() };
        let is_free = || {
            stores.pvs.count_by(Index::AttributesClass, &key.name) == 0
                && stores.pvcs.count_by(Index::AttributesClass, &key.name) == 0
        };
        plan_of(sync_finalizer(&*class, ATTRIBUTES_CLASS_FINALIZER, is_free))
    }
}

fn classes_of(user: Option<&impl Watched>) -> Vec<Key> {
    let entries = user.into_iter().flat_map(Watched::indexes);
    entries
        .filter(|(index, _)| *index == Index::AttributesClass)
        .map(|(_, name)| Key::new("", name))
        .collect()
}

/// Protects claims.
#[derive(Default)]
pub(crate) struct Claims {
    /// The namespace and the resourceVersion of the last list of pods. It serves all claims that were deleted before it.
    checked: Mutex<(String, u64)>,
}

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
        let mut checked = self.checked.lock();
        if checked.0 != key.namespace || checked.1 < version(&claim.metadata) {
            match catch_up::<Pod>(context, &key.namespace) {
                Ok(list) => *checked = (key.namespace.clone(), list),
                Err(first) => return first,
            }
        }
        plan_of(action)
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

//! The persistent volume binder: binds claims and reclaims released volumes.
//!
//! Any change that could let a pending claim bind enqueues that claim. Namespaced keys are claims; others are volumes.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use meta::rules::local_volume::{hostname, hosts};
use meta::rules::storage::{
    SELECTED_NODE, annotation, claim_of, class_of_claim, class_of_volume, is_bound, volume_name,
};

use super::{claim, reclaim, reclaim::is_silent};
use crate::common::slim_pod::Pod;
use crate::framework::{
    controller::{Context, Controller, Key, Plan},
    store::{Change, Delta, Index, Stores},
};

pub(crate) struct Binder {
    /// `--enable-dynamic-provisioning`.
    pub(crate) provisions: bool,
    /// `--deleted-local-volume-retention`.
    pub(crate) retention: Duration,
}

impl Controller for Binder {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.pvcs.keys().into_iter().chain(stores.pvs.keys()).collect()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::PersistentVolumeClaim(delta) => of_claim(stores, delta),
            Change::PersistentVolume(delta) => of_volume(stores, delta),
            Change::StorageClass(delta) => {
                let name = delta.key().name;
                waiting(stores, |claim| class_of_claim(claim).is_empty() || class_of_claim(claim) == name)
            }
            Change::Node(delta) if delta.differs(is_silent) => on_node(stores, delta),
            Change::Pod(delta) if delta.differs(is_unschedulable) && is_unschedulable(delta.latest()) => {
                let namespace = delta.key().namespace;
                delta
                    .latest()
                    .claimed()
                    .into_iter()
                    .map(|claim| Key::new(namespace.as_str(), claim.name))
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        if key.namespace.is_empty() {
            let volume = context.stores.pvs.get(key);
            return volume
                .map_or_else(Plan::none, |volume| reclaim::reconcile(context, &volume, self.retention));
        }
        let claim = context.stores.pvcs.get(key);
        claim.map_or_else(Plan::none, |claim| claim::reconcile(context, &claim, self.provisions))
    }
}

/// Whether the scheduler has found no node for the pod. The events of its unbound claims then name it.
fn is_unschedulable(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|c| c.type_ == "PodScheduled" && c.status == "False")
}

/// Returns the keys to reconcile when a claim changes: the claim itself, the volume in its `volumeName`, and
/// the volumes whose `claimRef` points to the claim.
fn of_claim(stores: &Stores, delta: &Delta<PersistentVolumeClaim>) -> Vec<Key> {
    let key = delta.key();
    let named = delta.both().filter_map(|claim| volume_name(claim)).map(|name| Key::new("", name));
    let promised = stores.pvs.by(Index::Claim, &key.to_string());
    let promised = promised.iter().map(|volume| Key::of_meta(&volume.metadata));
    let mut keys: Vec<Key> = named.chain(promised).collect();
    keys.push(key);
    keys
}

/// Returns the keys to reconcile when a volume changes: the volume itself and the claims in its old and new
/// `claimRef`. If the volume is new or unclaimed, also returns the claims that name it, which may be Lost. If it is
/// unclaimed, also returns the pending claims of its StorageClass.
fn of_volume(stores: &Stores, delta: &Delta<PersistentVolume>) -> Vec<Key> {
    let mut keys = vec![delta.key()];
    for claim in delta.both().filter_map(|volume| claim_of(volume)) {
        keys.push(Key::new(
            claim.namespace.as_deref().unwrap_or_default(),
            claim.name.as_deref().unwrap_or_default(),
        ));
    }
    let Some(volume) = delta.new.as_deref().filter(|new| delta.old.is_none() || claim_of(new).is_none())
    else {
        return keys;
    };
    let mut claims = stores.pvcs.by(Index::Volume, &delta.key().name);
    if claim_of(volume).is_none() {
        let pending = stores.pvcs.by(Index::Volume, "").into_iter();
        claims.extend(pending.filter(|claim| class_of_claim(claim) == class_of_volume(volume)));
    }
    let mut concerned: Vec<Key> = claims.iter().map(|claim| Key::of_meta(&claim.metadata)).collect();
    concerned.sort();
    keys.extend(concerned);
    keys
}

/// The unbound claims for which `wanted` is true.
fn waiting(stores: &Stores, wanted: impl Fn(&PersistentVolumeClaim) -> bool) -> Vec<Key> {
    let all = stores.pvcs.all();
    let waits = all.iter().filter(|claim| !is_bound(claim) && wanted(claim));
    waits.map(|claim| Key::of_meta(&claim.metadata)).collect()
}

/// Returns the keys to reconcile when a node changes: the released volumes whose data is on the node, and the
/// pending claims for which the scheduler has selected the node.
fn on_node(stores: &Stores, delta: &Delta<Node>) -> Vec<Key> {
    let node = delta.latest();
    let host = hostname(node).unwrap_or_default();
    let all = stores.pvs.by(Index::Node, host);
    let here = all.iter().filter(|v| super::phase(v) == "Released" && hosts(v) == [host]);
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let mut keys = waiting(stores, |claim| annotation(&claim.metadata, SELECTED_NODE) == Some(name));
    keys.extend(here.map(|volume| Key::of_meta(&volume.metadata)));
    keys
}

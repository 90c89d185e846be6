//! Cache of claims, volumes and StorageClasses, with the volume choices that informers do not show yet. The
//! driver writes the choices to the API server.
//!
//! Invariants:
//! - A volume is reserved for at most one claim.
//! - A `WaitForFirstConsumer` claim is reserved for one node, even while the write is in flight.

mod csi;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, TopologySelectorTerm};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use meta::rules::local_volume::{self, Disk, Kind};
use meta::rules::storage::{
    HOSTNAME, LOCAL_PROVISIONER, NO_PROVISIONER, SELECTED_NODE, annotation, best_match, class_of_claim,
    class_of_volume, has_claim_ref_to, is_bound, requested, volume_name, waits_for_consumer,
};
use smallvec::SmallVec;

use crate::pod::PodInfo;
use crate::selector::Labels;

/// Namespace and name of a claim.
pub(crate) type ClaimKey = (String, String);

/// The node does not match the node affinity of a bound volume.
const AFFINITY_CONFLICT: &str = "node(s) didn't match PersistentVolume's node affinity";
/// No volume can be bound or provisioned on the node for a `WaitForFirstConsumer` claim.
const NO_VOLUME: &str = "node(s) didn't find available persistent volumes to bind";
/// The CSI driver's capacity for the node, or the node's disk, is too small for a new volume.
const NO_CAPACITY: &str = "node(s) did not have enough free storage";
const MISSING_VOLUME: &str = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";

/// The volume selected for a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// An existing volume, by name.
    Volume(String),
    /// A volume to be provisioned on this node.
    MadeOn(String),
}

/// A volume choice that is reserved for a claim, and the resourceVersion of the write that stored the choice,
/// once it has been written.
#[derive(Clone, Debug)]
struct Reservation {
    choice: Choice,
    written: Option<u64>,
}

/// The cache of storage objects.
#[derive(Clone, Debug, Default)]
pub(crate) struct Storage {
    claims: BTreeMap<ClaimKey, Arc<PersistentVolumeClaim>>,
    volumes: volumes::Volumes,
    classes: BTreeMap<String, Arc<StorageClass>>,
    promises: BTreeMap<ClaimKey, Reservation>,
    /// The drivers' limits and capacities.
    pub(crate) csi: csi::Csi,
}

/// The binding progress of an assumed pod's claims.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// All claims are bound.
    Bound,
    /// Some claims are not yet bound.
    Waiting,
    /// Binding cannot succeed on this node.
    Failed(String),
}

/// An object's resourceVersion as a number.
pub(crate) fn version(meta: &ObjectMeta) -> u64 {
    meta.resource_version.as_deref().and_then(|v| v.parse().ok()).unwrap_or(0)
}

/// An object's namespace and name.
pub(crate) fn key(meta: &ObjectMeta) -> ClaimKey {
    (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default())
}

impl Storage {
    /// Adds, updates or removes (`None`) a claim.
    pub(crate) fn set_claim(&mut self, key: &ClaimKey, claim: Option<&Arc<PersistentVolumeClaim>>) {
        if claim.is_none_or(|claim| is_bound(claim)) {
            self.promises.remove(key);
        }
        match claim {
            Some(claim) => self.claims.insert(key.clone(), claim.clone()),
            None => self.claims.remove(key),
        };
    }

    /// Adds, updates or removes (`None`) a volume.
    pub(crate) fn set_volume(&mut self, name: &str, volume: Option<&Arc<PersistentVolume>>) {
        self.volumes.set(name, volume);
    }

    /// Adds, updates or removes (`None`) a StorageClass.
    pub(crate) fn set_class(&mut self, name: &str, class: Option<&Arc<StorageClass>>) {
        match class {
            Some(class) => self.classes.insert(name.to_owned(), class.clone()),
            None => self.classes.remove(name),
        };
    }

    pub(crate) fn claim(&self, key: &ClaimKey) -> Option<&Arc<PersistentVolumeClaim>> {
        self.claims.get(key)
    }

    pub(crate) fn volume(&self, name: &str) -> Option<&Arc<PersistentVolume>> {
        self.volumes.get(name)
    }

    /// Reserves the choices.
    pub(crate) fn reserve(&mut self, chosen: &[(ClaimKey, Choice)]) {
        let promises = chosen
            .iter()
            .map(|(key, choice)| (key.clone(), Reservation { choice: choice.clone(), written: None }));
        self.promises.extend(promises);
    }

    /// Records the resourceVersion at which a choice was written.
    pub(crate) fn written(&mut self, key: &ClaimKey, version: u64) {
        if let Some(promise) = self.promises.get_mut(key) {
            promise.written = Some(version);
        }
    }

    /// Releases the reservations of a pod's claims.
    pub(crate) fn forget(&mut self, pod: &PodInfo) {
        pod.claims.iter().for_each(|claim| drop(self.promises.remove(&pod.claim_key(claim))));
    }

    /// Releases all reservations.
    pub(crate) fn forget_all(&mut self) {
        self.promises.clear();
    }

    /// The constraints that a pod's claims put on its node. `Err` if the claims rule out every node at
    /// present.
    pub(crate) fn needs(&self, pod: &PodInfo) -> Result<VolumeConstraints<'_>, String> {
        let mut needs = VolumeConstraints {
            storage: self,
            has: Vec::new(),
            node: None,
            open: Vec::new(),
            is_missing: false,
        };
        for claimed in &pod.claims {
            let (key, name) = (pod.claim_key(claimed), &claimed.name);
            let Some(claim) = self.claims.get(&key) else {
                return Err(if claimed.ephemeral {
                    format!(
                        "waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}"
                    )
                } else {
                    format!("persistentvolumeclaim {name:?} not found")
                });
            };
            if claim.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Lost") {
                let volume = volume_name(claim).unwrap_or_default();
                return Err(format!(
                    "persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"
                ));
            }
            if claim.metadata.deletion_timestamp.is_some() {
                return Err(format!("persistentvolumeclaim {name:?} is being deleted"));
            }
            let owners = claim.metadata.owner_references.iter().flatten();
            if claimed.ephemeral && !owners.into_iter().any(|owner| owner.uid == pod.uid()) {
                let (namespace, pod) = (pod.namespace(), pod.name());
                return Err(format!(
                    "PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)"
                ));
            }
            needs.add(&key, claim)?;
        }
        needs.open.sort_by_key(|claim| requested(claim));
        Ok(needs)
    }

    /// The binding progress of the claims of a pod that is assumed on `node`.
    pub(crate) fn progress(&self, pod: &PodInfo, node: &str, labels: &Labels) -> Progress {
        let needs = match self.needs(pod) {
            Ok(needs) => needs,
            Err(why) => return Progress::Failed(why),
        };
        // The volume of a claim that was just bound may not be in the cache yet.
        if !needs.is_missing
            && let Err(why) = needs.on(node, labels, Disk::default())
        {
            return Progress::Failed(why.join(", "));
        }
        if let Some(claim) = needs.open.first().and_then(|claim| claim.metadata.name.as_ref()) {
            return Progress::Failed(format!(
                "persistentvolumeclaim {claim:?} changed during volume binding"
            ));
        }
        let keys = || pod.claims.iter().map(|claim| pod.claim_key(claim));
        if let Some(name) = keys().find(|key| self.is_withdrawn(key)).map(|key| key.1) {
            return Progress::Failed(format!("provisioning failed for PVC {name:?}"));
        }
        let bound = |key: ClaimKey| self.claims.get(&key).is_some_and(|claim| is_bound(claim));
        if !needs.is_missing && keys().all(bound) { Progress::Bound } else { Progress::Waiting }
    }

    /// Whether a written choice was undone, for example by a provisioner that removed the selected node.
    fn is_withdrawn(&self, key: &ClaimKey) -> bool {
        let (Some(claim), Some(promise)) = (self.claims.get(key), self.promises.get(key)) else {
            return false;
        };
        let Some(written) = promise.written else { return false };
        match &promise.choice {
            Choice::MadeOn(node) => {
                version(&claim.metadata) >= written
                    && annotation(&claim.metadata, SELECTED_NODE) != Some(node.as_str())
            }
            Choice::Volume(name) => self.volumes.get(name).is_none_or(|volume| {
                version(&volume.metadata) >= written && !has_claim_ref_to(volume, claim)
            }),
        }
    }

    /// The kind of local volume that a claim would get on a disk; `None` if it has another provisioner.
    fn local_kind(&self, claim: &PersistentVolumeClaim, disk: Disk) -> Option<Kind> {
        let class = self.classes.get(class_of_claim(claim))?;
        (class.provisioner == LOCAL_PROVISIONER).then(|| Kind::for_new(class, disk))
    }

    /// The space for the local volumes' images on a node: those that exist, those that are reserved, and those of `chosen`.
    fn reserved(&self, node: &str, labels: &Labels, disk: Disk, chosen: &[(ClaimKey, Choice)]) -> u64 {
        let promised = self.promises.iter().map(|(key, promise)| (key, &promise.choice));
        let coming =
            promised.chain(chosen.iter().map(|(key, choice)| (key, choice))).filter_map(|(key, choice)| {
                let claim =
                    self.claims.get(key).filter(|_| matches!(choice, Choice::MadeOn(on) if on == node))?;
                let is_coming = self.volumes.get(&local_volume::volume_name(claim)).is_none();
                (is_coming && self.local_kind(claim, disk)? == Kind::Image).then(|| disk.planned(claim))
            });
        let host = labels.get(HOSTNAME).map_or(node, String::as_str);
        let find = |namespace: &str, name: &str| self.claims.get(&(namespace.into(), name.into())).cloned();
        coming.fold(disk.reserved(self.volumes.on(host), host, find), u64::saturating_add)
    }

    /// The volumes for a node that are not bound, pre-bound or reserved.
    fn free(&self, node: &str, labels: &Labels) -> Vec<&Arc<PersistentVolume>> {
        let reserved: BTreeSet<&str> = self
            .promises
            .values()
            .filter_map(|promise| match &promise.choice {
                Choice::Volume(name) => Some(name.as_str()),
                Choice::MadeOn(_) => None,
            })
            .collect();
        let is_reserved = |volume: &PersistentVolume| {
            volume.metadata.name.as_deref().is_some_and(|name| reserved.contains(name))
        };
        let unclaimed = self.volumes.unclaimed(labels.get(HOSTNAME));
        unclaimed
            .filter(|volume| !is_reserved(volume) && matches_node_affinity(volume, node, labels))
            .collect()
    }
}

/// The constraints that a pod's claims put on its node.
pub(crate) struct VolumeConstraints<'a> {
    storage: &'a Storage,
    /// Volumes that are bound to the claims or reserved for them.
    pub(crate) has: Vec<&'a Arc<PersistentVolume>>,
    /// The node on which volumes are already being provisioned for the pod.
    node: Option<&'a str>,
    /// Unbound `WaitForFirstConsumer` claims.
    open: Vec<&'a Arc<PersistentVolumeClaim>>,
    /// Whether a claim is bound to a volume that does not exist.
    is_missing: bool,
}

impl<'a> VolumeConstraints<'a> {
    fn add(&mut self, key: &ClaimKey, claim: &'a Arc<PersistentVolumeClaim>) -> Result<(), String> {
        let reserved = self.storage.promises.get(key).map(|promise| &promise.choice);
        let name = match (is_bound(claim), reserved) {
            (true, _) => volume_name(claim),
            (false, Some(Choice::Volume(name))) => Some(name.as_str()),
            (false, Some(Choice::MadeOn(node))) => {
                self.node = Some(node);
                return Ok(());
            }
            (false, None) => None,
        };
        if let Some(name) = name {
            match self.storage.volumes.get(name) {
                Some(volume) => self.has.push(volume),
                None => self.is_missing = true,
            }
            return Ok(());
        }
        let class = self.storage.classes.get(class_of_claim(claim));
        if volume_name(claim).is_some() || !class.is_some_and(|class| waits_for_consumer(class)) {
            return Err("pod has unbound immediate PersistentVolumeClaims".to_owned());
        }
        self.open.push(claim);
        Ok(())
    }

    /// Whether every claim has its volume; also true without claims.
    pub(crate) fn is_met(&self) -> bool {
        self.open.is_empty() && self.node.is_none() && !self.is_missing
    }

    /// Selects volumes for the unbound claims on a node. `Err` has the reasons to reject the node.
    pub(crate) fn on(
        &self,
        node: &str,
        labels: &Labels,
        disk: Disk,
    ) -> Result<Vec<(ClaimKey, Choice)>, SmallVec<&'static str, 2>> {
        let is_elsewhere = || !self.has.iter().all(|volume| matches_node_affinity(volume, node, labels));
        let conflict =
            self.is_missing.then_some(MISSING_VOLUME).or_else(|| is_elsewhere().then_some(AFFINITY_CONFLICT));
        match (conflict, self.choose_all(node, labels, disk)) {
            (None, Ok(chosen)) => Ok(chosen),
            (conflict, chosen) => Err(conflict.into_iter().chain(chosen.err()).collect()),
        }
    }

    fn choose_all(
        &self,
        node: &str,
        labels: &Labels,
        disk: Disk,
    ) -> Result<Vec<(ClaimKey, Choice)>, &'static str> {
        if self.node.is_some_and(|other| other != node) {
            return Err(NO_VOLUME);
        }
        if self.open.is_empty() {
            return Ok(Vec::new());
        }
        let mut free = self.storage.free(node, labels);
        let mut chosen = Vec::new();
        for claim in &self.open {
            let choice = self.choose(claim, node, labels, &free)?;
            let is_new =
                annotation(&claim.metadata, SELECTED_NODE).is_none() && matches!(choice, Choice::MadeOn(_));
            if let Some(kind) = self.storage.local_kind(claim, disk).filter(|_| is_new) {
                let reserved = self.storage.reserved(node, labels, disk, &chosen);
                disk.fit(kind, claim, reserved).map_err(|_| NO_CAPACITY)?;
            }
            if let Choice::Volume(name) = &choice {
                free.retain(|volume| volume.metadata.name.as_ref() != Some(name));
            }
            chosen.push((key(&claim.metadata), choice));
        }
        Ok(chosen)
    }

    /// Selects an existing volume, or else provisioning on the node.
    fn choose(
        &self,
        claim: &PersistentVolumeClaim,
        node: &str,
        labels: &Labels,
        free: &[&Arc<PersistentVolume>],
    ) -> Result<Choice, &'static str> {
        let made = || Choice::MadeOn(node.to_owned());
        if let Some(selected) = annotation(&claim.metadata, SELECTED_NODE) {
            return if selected == node { Ok(made()) } else { Err(NO_VOLUME) };
        }
        let class = class_of_claim(claim);
        let same_class = free.iter().copied().filter(|volume| class_of_volume(volume) == class);
        if let Some(volume) = best_match(same_class, claim) {
            return volume.metadata.name.clone().map(Choice::Volume).ok_or(NO_VOLUME);
        }
        let class = self.storage.classes.get(class).ok_or(NO_VOLUME)?;
        let terms = class.allowed_topologies.as_deref().unwrap_or_default();
        let allowed = terms.is_empty() || terms.iter().any(|term| is_within(term, labels));
        if class.provisioner == NO_PROVISIONER || !allowed {
            return Err(NO_VOLUME);
        }
        if self.storage.csi.has_capacity(class, claim, labels) { Ok(made()) } else { Err(NO_CAPACITY) }
    }
}

/// Whether the node matches the volume's node affinity.
fn matches_node_affinity(volume: &PersistentVolume, node: &str, labels: &Labels) -> bool {
    let affinity = volume.spec.as_ref().and_then(|s| s.node_affinity.as_ref()?.required.as_ref());
    affinity.is_none_or(|required| meta::rules::placement::matches_selector(required, node, labels))
}

fn is_within(term: &TopologySelectorTerm, labels: &Labels) -> bool {
    let mut expressions = term.match_label_expressions.iter().flatten();
    expressions.all(|e| labels.get(&e.key).is_some_and(|value| e.values.contains(value)))
}

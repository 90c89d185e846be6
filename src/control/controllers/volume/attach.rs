//! The attach/detach controller for CSI volumes: manages the VolumeAttachments that external-attacher acts on.
//!
//! Invariants:
//! - A single-node volume is attached to at most one node.
//! - A volume that may be mounted is not detached, unless its node is known or presumed to be down.
//! - A node uses a volume only if one version of its status lists it in both `volumesAttached` and `volumesInUse`. This
//!   controller removes it from the former only if it is absent from the latter.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::{
    core::v1::{CSIPersistentVolumeSource, Node, PersistentVolume},
    storage::v1::VolumeAttachment,
};
use meta::rules::storage::{annotation, attachment_name, claim_of, csi_volume, requires_attach, volume_name};
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;

use crate::{
    common::{
        pods,
        slim_pod::{ContainerStatus, Pod},
    },
    framework::{
        controller::{Action, Context, Controller, Key, Plan, Resource, Severity, Target, delete, event},
        store::{Change, Index, Stores},
    },
    node::{OUT_OF_SERVICE, ready, taints},
};

/// After this time, a volume is force-detached from a node that is not ready.
const FORCE_DETACH_TIMEOUT: Duration = Duration::from_secs(6 * 60);
/// The annotation by which a kubelet leaves attaching to this controller.
const MANAGED: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
const FAILED: &str = "FailedAttachVolume";

/// The controller. Keys are volumes, so that one reconcile decides all attachments of a volume.
pub(crate) struct Attacher {
    /// Whether volumes are force-detached from unready nodes after the timeout.
    forces: bool,
    /// The uptime at which each attachment became unneeded, by the attachment's name.
    unwanted: Mutex<HashMap<String, Duration>>,
    /// The pods (by UID) that have received a Multi-Attach event, each with the volume that it was about.
    told: Mutex<HashMap<String, Key>>,
}

/// A volume that requires attachment.
struct AttachableVolume<'a> {
    name: &'a str,
    source: &'a CSIPersistentVolumeSource,
    is_shared: bool,
    /// The pods that need the volume, by node.
    pods: BTreeMap<String, Vec<Arc<Pod>>>,
}

impl Controller for Attacher {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        let attached = stores.volume_attachments.all();
        let attached = attached.iter().filter_map(|one| volume_of(one));
        stores.pvs.keys().into_iter().chain(attached).collect()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::Pod(d) if d.differs(needed_on_node) => {
                d.both().flat_map(|pod| volumes(stores, pod)).collect()
            }
            Change::PersistentVolume(d) => vec![d.key()],
            Change::VolumeAttachment(d) => volume_of(d.latest()).into_iter().collect(),
            Change::Node(d) if d.differs(detach_inputs) || d.differs(is_managed) => {
                let here = stores.volume_attachments.by(Index::Node, &d.key().name);
                let pods = if d.differs(is_managed) {
                    stores.pods.by(Index::Node, &d.key().name)
                } else {
                    Vec::new()
                };
                here.iter()
                    .filter_map(|one| volume_of(one))
                    .chain(pods.iter().flat_map(|pod| volumes(stores, pod)))
                    .collect()
            }
            Change::CSIDriver(d) => {
                let (all, name) = (stores.pvs.all(), d.key().name);
                let own = all.iter().filter(|v| source(v).is_some_and(|source| source.driver == name));
                own.map(|volume| Key::of_meta(&volume.metadata)).collect()
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let volume = context.stores.pvs.get(key);
        let known = context.stores.volume_attachments.by(Index::Volume, &key.name);
        let disk = volume.as_deref().and_then(|volume| disk(context.stores, volume));
        let mut plan = Plan::none();
        for attachment in &known {
            let node = &attachment.spec.node_name;
            let users = disk.as_ref().and_then(|disk| Some((disk, disk.pods.get(node)?)));
            match users {
                Some((disk, pods)) => {
                    self.unwanted().remove(name_of(attachment));
                    plan.actions.extend(attached(context.stores, disk, attachment, pods));
                }
                None if is_needed(context.stores, key, node) => {
                    self.unwanted().remove(name_of(attachment));
                }
                None => self.detach(context, volume.as_deref(), attachment, &mut plan),
            }
        }
        if let Some(disk) = &disk {
            self.attach(context.stores, key, disk, &known, &mut plan);
        }
        plan
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

fn name_of(attachment: &VolumeAttachment) -> &str {
    attachment.metadata.name.as_deref().unwrap_or_default()
}

fn volume_of(attachment: &VolumeAttachment) -> Option<Key> {
    attachment.spec.source.persistent_volume_name.as_ref().map(|name| Key::new("", name))
}

fn source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref()
}

/// The volumes of a pod's claims: those that a claim names, and those that name a claim.
fn volumes(stores: &Stores, pod: &Pod) -> Vec<Key> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let mut keys = Vec::new();
    for claim in pod.claimed().into_iter().map(|claim| Key::new(namespace, claim.name)) {
        keys.extend(stores.pvcs.get(&claim).as_deref().and_then(volume_name).map(|name| Key::new("", name)));
        keys.extend(
            stores.pvs.by(Index::Claim, &claim.to_string()).iter().map(|v| Key::of_meta(&v.metadata)),
        );
    }
    keys
}

/// Whether a pod on the node uses the volume. This holds also after an edit of the volume's `claimRef`.
fn is_needed(stores: &Stores, volume: &Key, node: &str) -> bool {
    let pods = stores.pods.by(Index::Node, node);
    pods.iter().any(|pod| needed_on_node(pod).is_some() && volumes(stores, pod).contains(volume))
}

/// Returns the pod's node, if the pod needs its volumes attached there.
fn needed_on_node(pod: &Pod) -> Option<&str> {
    let has_ended = |one: &ContainerStatus| one.state.as_ref().is_none_or(|state| state.running.is_none());
    let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let is_over =
        pods::is_finished(pod) || (pod.metadata.deletion_timestamp.is_some() && containers.all(has_ended));
    pods::node(pod).filter(|_| !is_over)
}

/// The facts that decide whether volumes may be detached from a node.
fn detach_inputs(node: &Node) -> (Option<&[String]>, usize, bool, bool) {
    let status = node.status.as_ref();
    let attached = status.and_then(|status| status.volumes_attached.as_ref()).map_or(0, Vec::len);
    (
        status.and_then(|s| s.volumes_in_use.as_deref()),
        attached,
        ready(node) == "True",
        is_out_of_service(node),
    )
}

fn is_managed(node: &Node) -> bool {
    annotation(&node.metadata, MANAGED).is_some()
}

fn is_out_of_service(node: &Node) -> bool {
    taints(node).iter().any(|taint| taint.key == OUT_OF_SERVICE)
}

/// The volume, if its CSI driver requires attachment.
fn disk<'a>(stores: &Stores, volume: &'a PersistentVolume) -> Option<AttachableVolume<'a>> {
    let source = source(volume)?;
    if !requires_attach(stores.csi_drivers.named("", &source.driver).as_deref()) {
        return None;
    }
    let mut pods: BTreeMap<String, Vec<Arc<Pod>>> = BTreeMap::new();
    if let Some(claim) = claim_of(volume).filter(|claim| claim.uid.is_some()) {
        let part = |text: &Option<String>| text.clone().unwrap_or_default();
        let claim = format!("{}/{}", part(&claim.namespace), part(&claim.name));
        for pod in stores.pods.by(Index::Claim, &claim) {
            if let Some(node) = needed_on_node(&pod).map(str::to_owned) {
                pods.entry(node).or_default().push(pod);
            }
        }
    }
    let mut modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    let is_shared = modes.any(|mode| matches!(mode.as_str(), "ReadWriteMany" | "ReadOnlyMany"));
    Some(AttachableVolume { name: volume.metadata.name.as_deref()?, source, is_shared, pods })
}

/// Adds the volume to the node's `status.volumesAttached` or removes it, with the node's resourceVersion as a
/// precondition.
fn report_attached(node: &Node, volume: &str, has: bool) -> Option<Action> {
    let known = node.status.iter().flat_map(|status| status.volumes_attached.iter().flatten());
    let mut all: Vec<_> = known.filter(|one| one.name != volume).map(|one| json!(one)).collect();
    let had =
        node.status.as_ref().is_some_and(|s| s.volumes_attached.as_ref().map_or(0, Vec::len) > all.len());
    if had == has {
        return None;
    }
    if has {
        all.push(json!({"name": volume, "devicePath": ""}));
    }
    let version = &node.metadata.resource_version;
    let patch = json!({"metadata": {"resourceVersion": version}, "status": {"volumesAttached": all}});
    Some(Action::Patch { target: Target::of(node), subresource: "status", patch })
}

fn record_for_pods(pods: &[Arc<Pod>], severity: Severity, reason: &'static str, text: &str) -> Vec<Action> {
    pods.iter().map(|pod| event(&**pod, severity, reason, text.to_owned())).collect()
}

/// Lists the volume in the node's status once it is attached, and records success or failure as events on the
/// pods.
fn attached(
    stores: &Stores,
    disk: &AttachableVolume<'_>,
    attachment: &VolumeAttachment,
    pods: &[Arc<Pod>],
) -> Vec<Action> {
    let Some(status) =
        attachment.status.as_ref().filter(|_| attachment.metadata.deletion_timestamp.is_none())
    else {
        return Vec::new();
    };
    if let (false, Some(error)) = (status.attached, &status.attach_error) {
        let why = error.message.as_deref().unwrap_or_default();
        let text = format!("AttachVolume.Attach failed for volume {:?} : {why}", disk.name);
        return record_for_pods(pods, Severity::Warning, FAILED, &text);
    }
    let node = stores.nodes.named("", &attachment.spec.node_name).filter(|_| status.attached);
    let volume = csi_volume(&disk.source.driver, &disk.source.volume_handle);
    let Some(told) = node.and_then(|node| report_attached(&node, &volume, true)) else { return Vec::new() };
    let text = format!("AttachVolume.Attach succeeded for volume {:?} ", disk.name);
    let events = record_for_pods(pods, Severity::Normal, "SuccessfulAttachVolume", &text);
    [told].into_iter().chain(events).collect()
}

impl Attacher {
    pub(crate) fn new(forces: bool) -> Self {
        Self { forces, unwanted: Mutex::default(), told: Mutex::default() }
    }

    fn unwanted(&self) -> MutexGuard<'_, HashMap<String, Duration>> {
        lock(&self.unwanted)
    }

    /// Creates the missing VolumeAttachments, unless a single-node volume is attached elsewhere.
    fn attach(
        &self,
        stores: &Stores,
        key: &Key,
        disk: &AttachableVolume<'_>,
        known: &[Arc<VolumeAttachment>],
        plan: &mut Plan,
    ) {
        let mut taken: Vec<&str> = known.iter().map(|one| one.spec.node_name.as_str()).collect();
        let mut told = lock(&self.told);
        let is_there =
            |uid: &String| disk.pods.values().flatten().any(|pod| pod.metadata.uid.as_ref() == Some(uid));
        told.retain(|uid, volume| volume != key || is_there(uid));
        for (node, pods) in &disk.pods {
            if taken.contains(&node.as_str())
                || !stores.nodes.named("", node).is_some_and(|node| is_managed(&node))
            {
                continue;
            }
            if let Some(other) = taken.first().filter(|_| !disk.is_shared) {
                let new = pods.iter().filter(|pod| {
                    told.insert(pod.metadata.uid.clone().unwrap_or_default(), key.clone()).is_none()
                });
                let text = conflict(disk, other);
                plan.actions.extend(record_for_pods(
                    &new.cloned().collect::<Vec<_>>(),
                    Severity::Warning,
                    FAILED,
                    &text,
                ));
                continue;
            }
            taken.push(node);
            told.retain(|_, volume| volume != key);
            let CSIPersistentVolumeSource { driver, volume_handle, .. } = disk.source;
            let spec =
                json!({"attacher": driver, "nodeName": node, "source": {"persistentVolumeName": disk.name}});
            let object = json!({
                "apiVersion": "storage.k8s.io/v1",
                "kind": "VolumeAttachment",
                "metadata": {"name": attachment_name(driver, volume_handle, node)},
                "spec": spec,
            });
            let resource = Resource::of::<VolumeAttachment>();
            plan.act(Action::Create { resource, object, outcome_events: None, exists_ok: true });
        }
    }

    /// Deletes a VolumeAttachment once the node no longer uses the volume.
    fn detach(
        &self,
        context: &Context<'_>,
        volume: Option<&PersistentVolume>,
        attachment: &VolumeAttachment,
        plan: &mut Plan,
    ) {
        let (name, node) = (name_of(attachment), &attachment.spec.node_name);
        let unique = volume.and_then(source).map(|source| {
            let ours = attachment_name(&source.driver, &source.volume_handle, node);
            (csi_volume(&source.driver, &source.volume_handle), ours)
        });
        // A VolumeAttachment with another name was not created by this controller.
        let is_ours = unique.as_ref().map_or(name.starts_with("csi-"), |(_, ours)| ours == name);
        if !is_ours || attachment.metadata.deletion_timestamp.is_some() {
            self.unwanted().remove(name);
            return;
        }
        let since = *self.unwanted().entry(name.to_owned()).or_insert(context.uptime);
        let left = FORCE_DETACH_TIMEOUT.saturating_sub(context.uptime.saturating_sub(since));
        let node = context.stores.nodes.named("", node);
        if node.is_none() && !left.is_zero() {
            // A machine whose Node was deleted may still be running with the volume mounted.
            return plan.requeue_in(left);
        }
        if let Some((node, (unique, _))) = node.as_deref().zip(unique.as_ref()) {
            let in_use = node.status.iter().flat_map(|status| status.volumes_in_use.iter().flatten());
            let is_dead = self.forces && ready(node) != "True" && left.is_zero();
            if in_use.into_iter().any(|one| one == unique) && !is_dead && !is_out_of_service(node) {
                if !left.is_zero() {
                    plan.requeue_in(left);
                }
                return;
            }
            plan.actions.extend(report_attached(node, unique, false));
        }
        plan.act(delete(attachment));
    }
}

/// Why a volume cannot be attached to a second node.
fn conflict(disk: &AttachableVolume<'_>, other: &str) -> String {
    let users = disk.pods.get(other).map(Vec::as_slice).unwrap_or_default();
    let names: Vec<&str> = users.iter().filter_map(|pod| pod.metadata.name.as_deref()).collect();
    let why = if names.is_empty() {
        "Volume is already exclusively attached to one node and can't be attached to another".into()
    } else {
        format!("Volume is already used by pod(s) {}", names.join(", "))
    };
    format!("Multi-Attach error for volume {:?} {why}", disk.name)
}

#[cfg(test)]
mod tests;

//! Dynamic provisioning: creates local volumes and delegates other classes to external provisioners.
//!
//! A local volume is placed on the node that the scheduler selected for the claim's first pod. It is named after the
//! claim's UID, so it is created only once. The kubelet creates its folder at the first mount, unless the claim has a
//! data source: a master then has the folder filled, and the volume is bound after that.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim, TypedObjectReference},
    storage::v1::StorageClass,
};
use meta::quantity::Quantity;
use meta::rules::{
    local_volume::{
        self, DIRECTORY_PARAMETER, Disk, FILL, FILL_FROM_DATA_SOURCE, Kind, PROVISIONED_FOR, SNAPSHOT_GROUP,
        UNSIZED, hostname,
    },
    storage::{
        HOSTNAME, LOCAL_PROVISIONER, NO_PROVISIONER, PROVISIONED_BY, SELECTED_NODE, annotation, claim_of,
        class_of_claim, has_claim_ref_to, has_foreign_kubelet, requested,
    },
};
use serde_json::json;

use super::DELETION_FINALIZER;
use crate::framework::controller::{
    Action, Answer, Context, Key, OutcomeEvents, Plan, Question, Resource, Severity, Target, event,
    reference, update,
};
use crate::framework::store::{Index, Stores};

/// The claim annotations that name the responsible external provisioner.
const PROVISIONER: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];
/// Retry delay for a claim that is larger than every disk: a node with a larger one may join.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Provisions a volume for a claim.
pub(super) fn provision(context: &Context<'_>, claim: &PersistentVolumeClaim, class: &StorageClass) -> Plan {
    match class.provisioner.as_str() {
        LOCAL_PROVISIONER => local(context, claim, class),
        name if name == NO_PROVISIONER || name.starts_with("kubernetes.io/") => {
            failed(claim, format!("no volume plugin matched name: {name}"))
        }
        name => external(claim, name),
    }
}

fn failed(claim: &PersistentVolumeClaim, text: String) -> Plan {
    Plan::of(vec![event(claim, Severity::Warning, "ProvisioningFailed", text)])
}

/// Hands a claim to an external provisioner by annotating it.
fn external(claim: &PersistentVolumeClaim, provisioner: &str) -> Plan {
    let mut new = claim.clone();
    let annotations = new.metadata.annotations.get_or_insert_default();
    for key in PROVISIONER {
        annotations.insert(key.into(), provisioner.into());
    }
    let text = format!(
        "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the system \
         administrator. If volume creation is delayed, please verify that the provisioner is running and correctly \
         registered."
    );
    let mut plan = Plan::none();
    if new != *claim {
        plan.act(update(&new, ""));
    }
    plan.act(event(claim, Severity::Normal, "ExternalProvisioning", text));
    plan
}

/// Returns the reason why a local volume cannot satisfy `claim`, if any.
fn unsupported_reason(claim: &PersistentVolumeClaim, class: &StorageClass) -> Option<String> {
    let spec = claim.spec.as_ref()?;
    let modes = spec.access_modes.as_deref().unwrap_or_default();
    let shared = modes.iter().find(|mode| !matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod"));
    if let Some(mode) = shared {
        return Some(format!("access mode {mode}: only ReadWriteOnce and ReadWriteOncePod are supported"));
    }
    let name = class.metadata.name.as_deref().unwrap_or_default();
    let checks = [
        (
            spec.volume_mode.as_deref() == Some("Block"),
            "volumeMode Block: only Filesystem is supported".into(),
        ),
        (spec.selector.is_some(), "the claim has a selector, which only existing volumes can satisfy".into()),
        (
            spec.data_source_ref
                .as_ref()
                .is_some_and(|source| is_copyable(source) && source.namespace.is_some()),
            "its dataSource is in another namespace".into(),
        ),
        (
            class.parameters.iter().flatten().any(|(key, value)| (&**key, &**value) != DIRECTORY_PARAMETER),
            format!("StorageClass {name:?} has parameters, of which only \"type: directory\" is supported"),
        ),
        (
            class.mount_options.as_ref().is_some_and(|o| !o.is_empty()),
            format!("StorageClass {name:?} has mountOptions, which are not supported"),
        ),
    ];
    checks.into_iter().find(|(applies, _)| *applies).map(|(_, text)| text)
}

/// Whether `trireme volume adopt` has reserved a volume for a claim. It would be deleted if the claim got another.
fn is_adopted_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    annotation(&volume.metadata, PROVISIONED_FOR) == Some("")
        && has_claim_ref_to(volume, claim)
        && claim_of(volume).is_some_and(|owner| owner.uid.is_none())
}

fn is_copyable(source: &TypedObjectReference) -> bool {
    let kind = (source.api_group.as_deref().unwrap_or_default(), source.kind.as_str());
    matches!(kind, ("", "PersistentVolumeClaim") | (SNAPSHOT_GROUP, "VolumeSnapshot"))
}

/// Checks that a node has space for the claim's volume. The error is the space that it has.
fn fit(
    stores: &Stores,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
) -> Result<(), Quantity> {
    let disk = Disk::of(node);
    let host = hostname(node).unwrap_or_default();
    let volumes = stores.pvs.by(Index::Node, host);
    let find = |namespace: &str, name: &str| stores.pvcs.named(namespace, name);
    let reserved = disk.reserved(volumes.iter().map(Arc::as_ref), host, find);
    disk.fit(Kind::for_new(class, disk), claim, reserved)
}

fn local(context: &Context<'_>, claim: &PersistentVolumeClaim, class: &StorageClass) -> Plan {
    let refused =
        |text: String| failed(claim, format!("{LOCAL_PROVISIONER} cannot make this volume: {text}"));
    if let Some(text) = unsupported_reason(claim, class) {
        return refused(text);
    }
    let promised = context.stores.pvs.by(Index::Claim, &Key::of_meta(&claim.metadata).to_string());
    if let Some(adopted) = promised.iter().find(|volume| is_adopted_for(volume, claim)) {
        let name = adopted.metadata.name.as_deref().unwrap_or_default();
        return refused(format!(
            "the volume {name} has its data, but does not fit: give both the same size and access modes"
        ));
    }
    let source = claim.spec.as_ref().and_then(|spec| spec.data_source_ref.as_ref());
    if let Some(source) = source.filter(|source| !is_copyable(source)) {
        let text = format!("Waiting for the volume populator of the kind {}", source.kind);
        return Plan::of(vec![event(claim, Severity::Normal, "Provisioning", text)]);
    }
    let Some(name) = annotation(&claim.metadata, SELECTED_NODE) else {
        return refused(
            "no node is selected; its StorageClass needs volumeBindingMode WaitForFirstConsumer".into(),
        );
    };
    let Some(node) = context.stores.nodes.named("", name) else {
        return without_node(context, claim, name);
    };
    let Some(host) = hostname(&node) else {
        return refused(format!("node {name} has no label {HOSTNAME}"));
    };
    if let Err(size) = fit(context.stores, claim, class, &node) {
        let (class_name, wanted) = (class_of_claim(claim), requested(claim));
        let text = if has_foreign_kubelet(&node) {
            foreign(&format!("node {name}"))
        } else {
            format!(
                "failed to provision volume with StorageClass {class_name:?}: {wanted} requested, the disk of node {name} has {size}"
            )
        };
        return handle_too_small_node(context, claim, class, text);
    }
    let outcome_events = OutcomeEvents {
        about: reference(claim),
        done: ("ProvisioningSucceeded", "Successfully provisioned volume {}".into()),
        failed: ("ProvisioningFailed", "Error creating provisioned PV object: {}".into()),
    };
    let object = volume(claim, class, host, Kind::for_new(class, Disk::of(&node)));
    let resource = Resource::of::<PersistentVolume>();
    let mut plan = Plan::of(vec![Action::Create {
        resource,
        object,
        outcome_events: Some(outcome_events),
        exists_ok: true,
    }]);
    if let Some(why) = annotation(&node.metadata, UNSIZED).filter(|_| class.parameters.is_none()) {
        let text = format!(
            "the volume is a directory without a size limit or snapshots, because on node {name} {why}"
        );
        plan.act(event(claim, Severity::Warning, "SizeNotEnforced", text));
    }
    plan
}

fn foreign(nodes: &str) -> String {
    format!("{nodes} cannot hold volumes of {LOCAL_PROVISIONER}, which need Trireme's kubelet")
}

/// The end of the message for a claim that waits for its first pod. It names the nodes on which that pod cannot run.
pub(super) fn note_on_nodes(stores: &Stores, class: &StorageClass) -> Option<String> {
    let nodes = if class.provisioner == LOCAL_PROVISIONER { stores.nodes.all() } else { Vec::new() };
    let mut names =
        nodes.iter().filter(|node| has_foreign_kubelet(node)).filter_map(|node| node.metadata.name.as_ref());
    let nodes = match (names.next(), names.count()) {
        (None, _) => return None,
        (Some(first), 0) => format!("node {first}"),
        (Some(first), more) => format!("node {first} and {more} more"),
    };
    Some(format!("; {}: run the pod on another node, or use another StorageClass", foreign(&nodes)))
}

/// Handles a claim that its node cannot hold. The selected node is kept unless another node can; otherwise scheduler
/// and binder would pass the claim back and forth forever.
fn handle_too_small_node(
    context: &Context<'_>,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    text: String,
) -> Plan {
    let nodes = context.stores.nodes.all();
    if nodes
        .iter()
        .any(|other| Disk::of(other).size.is_some() && fit(context.stores, claim, class, other).is_ok())
    {
        return reschedule(claim, text);
    }
    Plan {
        requeue: Some(RETRY_DELAY),
        ..failed(claim, format!("{text}, and no other node has room for the claim"))
    }
}

/// Reports a failure and removes the selected node, so that the scheduler selects again after its back-off.
fn reschedule(claim: &PersistentVolumeClaim, text: String) -> Plan {
    let mut new = claim.clone();
    new.metadata.annotations.get_or_insert_default().remove(SELECTED_NODE);
    let mut plan = failed(claim, text);
    plan.act(update(&new, ""));
    plan
}

/// The selected node has been removed: the scheduler selects another one.
fn without_node(context: &Context<'_>, claim: &PersistentVolumeClaim, name: &str) -> Plan {
    let question = Question::Get(Target { resource: Resource::of::<Node>(), key: Key::new("", name) });
    match context.answers.get(&question) {
        None => Plan::ask(vec![question]),
        Some(Answer::Absent) => {
            reschedule(claim, format!("node {name:?} not found, another one will be selected"))
        }
        Some(_) => Plan { requeue: Some(Duration::from_secs(1)), ..Plan::none() },
    }
}

fn volume(claim: &PersistentVolumeClaim, class: &StorageClass, host: &str, kind: Kind) -> serde_json::Value {
    let name = local_volume::volume_name(claim);
    let spec = claim.spec.as_ref();
    let storage = spec.and_then(|s| s.resources.as_ref()?.requests.as_ref()?.get("storage"));
    let policy = class.reclaim_policy.as_deref().unwrap_or("Delete");
    let finalizers: &[&str] = if policy == "Delete" { &[DELETION_FINALIZER] } else { &[] };
    let annotations = match spec.and_then(|spec| spec.data_source_ref.as_ref()) {
        None => json!({(PROVISIONED_BY): LOCAL_PROVISIONER, (PROVISIONED_FOR): claim.metadata.uid}),
        Some(_) => {
            json!({(PROVISIONED_BY): LOCAL_PROVISIONER, (PROVISIONED_FOR): "", (FILL): FILL_FROM_DATA_SOURCE})
        }
    };
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name, "annotations": annotations, "finalizers": finalizers},
        "spec": {
            "capacity": {"storage": storage},
            "accessModes": spec.and_then(|s| s.access_modes.as_ref()),
            "volumeMode": "Filesystem",
            "persistentVolumeReclaimPolicy": policy,
            "storageClassName": class.metadata.name,
            "claimRef": reference(claim),
            "local": {"path": local_volume::path(&kind.folder(&name))},
            "nodeAffinity": local_volume::affinity(&[host]),
        },
    })
}

//! Pure rules for the built-in kinds: which objects and fields controllers manage, and in which order objects
//! are restored.

use meta::phrase::Phrase;
use serde_json::{Value, json};

use super::object::{CLAIM, Id, SNAPSHOT, SNAPSHOT_CONTENT, VOLUME, items, owners, set, text};

/// The field manager of undo's writes.
pub(super) const FIELD_MANAGER: &str = "trireme-undo";

/// Kinds whose objects a controller recreates, each with the kind of the controlling owner (empty for any).
const REGENERATED_KINDS: [(&str, &str); 8] = [
    ("Pod", ""),
    ("ControllerRevision", ""),
    ("ReplicaSet", "Deployment"),
    ("Job", "CronJob"),
    ("EndpointSlice", "Service"),
    ("EndpointSlice", "Endpoints"),
    (CLAIM, "Pod"),
    ("ResourceClaim", "Pod"),
];

/// The restore order. The empty string stands for all other built-in kinds. Objects that pods use or that
/// restrict pods come before workloads. Custom resources follow, so that their operators find the dependents.
/// ResourceQuotas are last, because a quota rejects everything until its usage is computed.
const RESTORE_ORDER: [&str; 15] = [
    "Namespace",
    CLAIM,
    SNAPSHOT_CONTENT,
    "",
    "ReplicationController",
    "ReplicaSet",
    "Pod",
    "Deployment",
    "StatefulSet",
    "DaemonSet",
    "Job",
    "CronJob",
    "HorizontalPodAutoscaler",
    CUSTOM,
    "ResourceQuota",
];
const CUSTOM: &str = "custom resources";

/// Fields that the cluster itself sets in those objects of `kind` for which `when` returns true.
struct Fields {
    kind: &'static str,
    when: fn(&Value) -> bool,
    pointers: &'static [&'static str],
}

/// Fields that the cluster regenerates for a recreated object. An existing object keeps its current values.
const GENERATED_FIELDS: [Fields; 8] = [
    Fields {
        kind: "CronJob",
        when: |_| true,
        pointers: &["/metadata/annotations/trireme.io~1schedule-changed-at"],
    },
    Fields {
        kind: "Deployment",
        when: |_| true,
        pointers: &["/metadata/annotations/deployment.kubernetes.io~1revision"],
    },
    Fields {
        kind: "DaemonSet",
        when: |_| true,
        pointers: &["/metadata/annotations/deprecated.daemonset.template.generation"],
    },
    Fields {
        kind: "Job",
        when: |job| job["spec"]["manualSelector"] != true,
        pointers: &[
            "/spec/selector",
            "/metadata/labels/controller-uid",
            "/metadata/labels/batch.kubernetes.io~1controller-uid",
            "/spec/template/metadata/labels/controller-uid",
            "/spec/template/metadata/labels/batch.kubernetes.io~1controller-uid",
        ],
    },
    Fields { kind: "Pod", when: |_| true, pointers: &["/spec/ephemeralContainers"] },
    Fields { kind: "Pod", when: |pod| !has_explicit_node(pod), pointers: &["/spec/nodeName"] },
    Fields {
        kind: CLAIM,
        when: |_| true,
        pointers: &[
            "/metadata/annotations/pv.kubernetes.io~1bind-completed",
            "/metadata/annotations/pv.kubernetes.io~1bound-by-controller",
            "/metadata/annotations/volume.kubernetes.io~1selected-node",
            "/metadata/annotations/volume.kubernetes.io~1storage-provisioner",
            "/metadata/annotations/volume.beta.kubernetes.io~1storage-provisioner",
        ],
    },
    Fields {
        kind: "Secret",
        when: |secret| secret["type"] == "kubernetes.io/service-account-token",
        pointers: &["/data", "/metadata/annotations/kubernetes.io~1service-account.uid"],
    },
];

/// Fields that are restored in a recreated object, but are immutable in an existing one.
const IMMUTABLE_FIELDS: [Fields; 3] = [
    Fields {
        kind: "Service",
        when: |service| !matches!(text(service, "/spec/clusterIP"), "" | "None"),
        pointers: &["/spec/clusterIP", "/spec/clusterIPs", "/spec/healthCheckNodePort"],
    },
    Fields { kind: CLAIM, when: |_| true, pointers: &["/spec"] },
    Fields { kind: SNAPSHOT, when: |_| true, pointers: &["/spec"] },
];

fn pointers(table: &'static [Fields], object: &Value) -> Vec<&'static str> {
    let id = Id::of(object);
    let rows = table.iter().filter(|row| row.kind == id.builtin() && (row.when)(object));
    rows.flat_map(|row| row.pointers).copied().collect()
}

/// Whether a pod's author chose its node. The scheduler's binding leaves no entry in `managedFields`.
fn has_explicit_node(pod: &Value) -> bool {
    items(pod, "/metadata/managedFields")
        .iter()
        .any(|entry| entry.pointer("/fieldsV1/f:spec/f:nodeName").is_some())
}

/// Whether the cluster manages an object, so that undo skips it. `service` is the past Service of the same
/// name, if any.
pub(super) fn is_regenerated(object: &Value, service: Option<&Value>) -> bool {
    let id = Id::of(object);
    let controller = owners(object).iter().find(|owner| owner["controller"] == true);
    let is_listed = |owner: &Value| {
        REGENERATED_KINDS
            .iter()
            .any(|(kind, by)| *kind == id.builtin() && (by.is_empty() || owner["kind"] == *by))
    };
    let is_api = id.name == "kubernetes" && text(object, "/metadata/namespace") == "default";
    match id.builtin() {
        "Event" | "Lease" | "PodCertificateRequest" | "CSIStorageCapacity" => true,
        "ConfigMap" => id.name == "kube-root-ca.crt",
        "Endpoints" | "EndpointSlice" if is_api => true,
        "Endpoints" => service.is_some_and(|service| service["spec"]["selector"].is_object()),
        _ => controller.is_some_and(is_listed),
    }
}

/// An object's index in [`RESTORE_ORDER`].
pub(super) fn rank(id: &Id) -> usize {
    let place = |kind: &str| RESTORE_ORDER.iter().position(|listed| *listed == kind);
    let kind = if id.builtin().is_empty() { CUSTOM } else { id.builtin() };
    place(kind).or(place("")).unwrap_or_default()
}

/// Whether writing an object may make a controller remove pods.
pub(super) fn may_remove_pods(id: &Id) -> bool {
    rank(id) >= rank(&Id::core("ReplicationController", "")) && id.builtin() != "ResourceQuota"
}

/// Whether an object is created again with its status, in which an operator keeps what it has decided, such as a
/// database's primary. A snapshot gets a new content, and so a new status.
pub(super) fn keeps_status(id: &Id) -> bool {
    id.is_custom() && !matches!(id.builtin(), SNAPSHOT | SNAPSHOT_CONTENT)
}

/// Prepares the object `past` to be created again. Its owner references are left out and are restored later.
pub(super) fn recreated(past: &Value) -> Value {
    let mut object = past.clone();
    object["metadata"] = json!({});
    for field in ["/metadata/name", "/metadata/namespace", "/metadata/labels", "/metadata/annotations"] {
        set(&mut object, field, past.pointer(field));
    }
    pointers(&GENERATED_FIELDS, past).into_iter().for_each(|pointer| set(&mut object, pointer, None));
    // Generations begin anew, and no controller has seen the first one.
    let conditions =
        (0..items(past, "/status/conditions").len()).map(|index| format!("/status/conditions/{index}"));
    for parent in conditions.chain(["/status".into()]) {
        match object.pointer_mut(&format!("{parent}/observedGeneration")) {
            Some(observed @ Value::Number(_)) => *observed = 0.into(),
            // Some operators keep a hash there.
            Some(Value::String(text)) if text.parse::<u64>().is_ok() => *text = "0".into(),
            _ => {}
        }
    }
    object
}

/// Returns the `live` object with its content changed back to that of `past`.
pub(super) fn reverted(past: &Value, live: &Value) -> Value {
    let mut object = past.clone();
    object["metadata"] = live["metadata"].clone();
    for field in ["/metadata/labels", "/metadata/annotations"] {
        set(&mut object, field, past.pointer(field));
    }
    let assigned = pointers(&IMMUTABLE_FIELDS, live);
    let kept = pointers(&IMMUTABLE_FIELDS, past).into_iter().filter(|pointer| assigned.contains(pointer));
    let kept = kept.filter(|pointer| past.pointer(pointer).and(live.pointer(pointer)).is_some());
    for pointer in kept.chain(pointers(&GENERATED_FIELDS, past)).chain(["/status"]) {
        set(&mut object, pointer, live.pointer(pointer));
    }
    object
}

/// Whether an interrupted undo has written `live`, but has not given its fields back to the managers of `past`.
pub(super) fn lacks_managers(past: &Value, live: &Value) -> bool {
    let is_ours = |entry: &Value| {
        let mut fields = entry["fieldsV1"].clone();
        set(&mut fields, "/f:metadata/f:ownerReferences", None);
        entry["manager"] == FIELD_MANAGER && fields != json!({"f:metadata": {}})
    };
    let [past, live] = [past, live].map(|object| items(object, "/metadata/managedFields"));
    !past.is_empty() && !past.iter().any(is_ours) && live.iter().any(is_ours)
}

/// If `refusal` is about an immutable field, returns the way to replace the object without losing data.
///
/// Only the message says so: the cause is `FieldValueInvalid` or `FieldValueForbidden`, as for any other invalid
/// value.
pub(super) fn replacement_advice(id: &Id, refusal: &str) -> Option<&'static str> {
    let words = ["immutable", "cannot change", "may not change", "for fields other than"];
    words.iter().any(|words| refusal.contains(words)).then(|| match id.builtin() {
        kind if id.is_custom() || matches!(kind, "Namespace" | CLAIM | VOLUME) => {
            "Deleting the object may delete its data: change its other fields back by hand"
        }
        "Service" => "Delete the object, then run undo again",
        "Pod" | "Job" | "Deployment" | "DaemonSet" | "ReplicaSet" | "ReplicationController" => {
            "Delete the object, if you can do without its pods' emptyDir and ephemeral volumes, then run undo again"
        }
        _ => {
            "Delete the object with kubectl delete --cascade=orphan, which keeps its claims and other dependents, \
             then run undo again"
        }
    })
}

/// If the API server's error `refusal` says that a cluster IP or node port is already allocated, returns the
/// Service `past` without its cluster IP or node ports. Returns `None` for any other error.
///
/// Only the message says so: a value that is out of range has the same reason and field in `details.causes`.
pub(super) fn without_allocated(past: &Value, refusal: &str) -> Option<Value> {
    let mut service = past.clone();
    if Phrase::IpAllocated.is_in(refusal) {
        ["/spec/clusterIP", "/spec/clusterIPs"].into_iter().for_each(|field| set(&mut service, field, None));
    }
    if Phrase::PortAllocated.is_in(refusal) {
        let ports =
            (0..items(past, "/spec/ports").len()).map(|index| format!("/spec/ports/{index}/nodePort"));
        ports.chain(["/spec/healthCheckNodePort".into()]).for_each(|field| set(&mut service, &field, None));
    }
    (Id::of(past).builtin() == "Service" && service != *past).then_some(service)
}

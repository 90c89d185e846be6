//! The versions in which earlier releases of Kubernetes stored built-in kinds. An object stays in such a version
//! until it is written again, however often its cluster is upgraded.

use api::{Object, schema::defaults::visit};
use serde_json::{Map, Value, json};

type Fields = Map<String, Value>;

/// Former versions of some kinds, their successor, and the changes to the fields. The protobuf messages of a
/// version that has no schema here must have the tags of the successor's.
struct Conversion {
    versions: &'static [&'static str],
    successor: &'static str,
    kinds: &'static [&'static str],
    upgrade: fn(&mut Object),
}

const fn unchanged(
    versions: &'static [&'static str],
    successor: &'static str,
    kinds: &'static [&'static str],
) -> Conversion {
    Conversion { versions, successor, kinds, upgrade: |_| () }
}

const CONVERSIONS: &[Conversion] = &[
    unchanged(
        &["admissionregistration.k8s.io/v1beta1"],
        "admissionregistration.k8s.io/v1",
        &[
            "MutatingWebhookConfiguration",
            "ValidatingWebhookConfiguration",
            "ValidatingAdmissionPolicy",
            "ValidatingAdmissionPolicyBinding",
        ],
    ),
    unchanged(&["apiregistration.k8s.io/v1beta1"], "apiregistration.k8s.io/v1", &["APIService"]),
    unchanged(&["batch/v1beta1"], "batch/v1", &["CronJob"]),
    unchanged(&["coordination.k8s.io/v1beta1"], "coordination.k8s.io/v1", &["Lease"]),
    unchanged(&["networking.k8s.io/v1beta1"], "networking.k8s.io/v1", &["IngressClass"]),
    unchanged(&["node.k8s.io/v1beta1"], "node.k8s.io/v1", &["RuntimeClass"]),
    unchanged(
        &["rbac.authorization.k8s.io/v1beta1"],
        "rbac.authorization.k8s.io/v1",
        &["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"],
    ),
    unchanged(&["scheduling.k8s.io/v1beta1"], "scheduling.k8s.io/v1", &["PriorityClass"]),
    unchanged(
        &["storage.k8s.io/v1beta1"],
        "storage.k8s.io/v1",
        &["CSIDriver", "CSINode", "CSIStorageCapacity", "StorageClass", "VolumeAttachment"],
    ),
    // Kubernetes still stores this version, always as JSON.
    Conversion {
        versions: &["apiextensions.k8s.io/v1beta1"],
        successor: "apiextensions.k8s.io/v1",
        kinds: &["CustomResourceDefinition"],
        upgrade: |object| visit(object, "spec", &mut definition),
    },
    Conversion {
        versions: &["discovery.k8s.io/v1beta1"],
        successor: "discovery.k8s.io/v1",
        kinds: &["EndpointSlice"],
        upgrade: |object| visit(object, "endpoints[]", &mut endpoint),
    },
    Conversion {
        versions: &[
            "flowcontrol.apiserver.k8s.io/v1beta1",
            "flowcontrol.apiserver.k8s.io/v1beta2",
            "flowcontrol.apiserver.k8s.io/v1beta3",
        ],
        successor: "flowcontrol.apiserver.k8s.io/v1",
        kinds: &["FlowSchema", "PriorityLevelConfiguration"],
        upgrade: priority_level,
    },
    Conversion {
        versions: &["policy/v1beta1"],
        successor: "policy/v1",
        kinds: &["PodDisruptionBudget"],
        upgrade: |object| visit(object, "spec.selector", &mut budget_selector),
    },
    Conversion {
        versions: &["resource.k8s.io/v1beta1"],
        successor: "resource.k8s.io/v1",
        kinds: &["DeviceClass", "ResourceClaim", "ResourceClaimTemplate", "ResourceSlice"],
        upgrade: devices,
    },
];

fn conversion(api_version: &str, kind: &str) -> Option<&'static Conversion> {
    CONVERSIONS.iter().find(|row| row.versions.contains(&api_version) && row.kinds.contains(&kind))
}

/// The version that has replaced a former version of a kind.
pub(super) fn successor(api_version: &str, kind: &str) -> Option<&'static str> {
    conversion(api_version, kind).map(|row| row.successor)
}

/// Converts an object of a former version to that version's successor. Other objects stay as they are.
pub(super) fn upgrade(object: &mut Object) {
    if let Some(row) = conversion(object.api_version(), object.kind()) {
        (row.upgrade)(object);
        object.set("apiVersion", row.successor);
    }
}

fn rename(fields: &mut Fields, from: &str, to: &str) {
    if let Some(value) = fields.remove(from) {
        fields.insert(to.into(), value);
    }
}

/// Removes some fields, and returns them under new names.
fn take(fields: &mut Fields, names: &[(&str, &str)]) -> Fields {
    names.iter().filter_map(|(from, to)| Some(((*to).to_owned(), fields.remove(*from)?))).collect()
}

fn items<'a>(fields: &'a mut Fields, name: &str) -> impl Iterator<Item = &'a mut Fields> + use<'a> {
    fields.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut)
}

/// In v1beta1, the parts that all versions of a CustomResourceDefinition share are directly in its spec.
fn definition(spec: &mut Fields) {
    let parts = ["subresources", "additionalPrinterColumns", "selectableFields"].map(|name| (name, name));
    let shared = take(spec, &[&parts[..], &[("validation", "schema")]].concat());
    for version in items(spec, "versions") {
        version.extend(shared.clone());
        items(version, "additionalPrinterColumns").for_each(|column| rename(column, "JSONPath", "jsonPath"));
    }
    if let Some(conversion) = spec.get_mut("conversion").and_then(Value::as_object_mut) {
        let versions = "conversionReviewVersions";
        let webhook = take(conversion, &[("webhookClientConfig", "clientConfig"), (versions, versions)]);
        if !webhook.is_empty() {
            conversion.insert("webhook".into(), webhook.into());
        }
    }
}

/// In v1beta1, an endpoint's zone is an entry of its topology.
fn endpoint(endpoint: &mut Fields) {
    // The protobuf tag of `zone` was that of the hints, which the controller computes again.
    endpoint.remove("zone");
    rename(endpoint, "topology", "deprecatedTopology");
    let node = endpoint.get("nodeName").cloned();
    let Some(topology) = endpoint.get_mut("deprecatedTopology").and_then(Value::as_object_mut) else {
        return;
    };
    topology.retain(|key, value| key != "kubernetes.io/hostname" || Some(&*value) != node.as_ref());
    let zone = take(topology, &[("topology.kubernetes.io/zone", "zone")]);
    endpoint.extend(zone);
}

fn priority_level(object: &mut Object) {
    visit(object, "spec.limited", &mut |limited| {
        rename(limited, "assuredConcurrencyShares", "nominalConcurrencyShares");
    });
    visit(object, "metadata.annotations", &mut |annotations| {
        annotations.remove("flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares");
    });
}

/// An empty selector selects no pods in v1beta1, and all pods in v1. It becomes one that no pod matches.
fn budget_selector(selector: &mut Fields) {
    if selector.is_empty() {
        let label = "pdb.kubernetes.io/deprecated-v1beta1-empty-selector-match";
        selector.insert("matchExpressions".into(), json!([{"key": label, "operator": "Exists"}]));
    }
}

/// In v1beta1, a device's fields are below `basic`, and a request's fields are not below `exactly`.
fn devices(object: &mut Object) {
    visit(object, "spec.devices[]", &mut |device| {
        if let Some(Value::Object(basic)) = device.remove("basic") {
            device.extend(basic);
        }
    });
    for requests in ["spec.devices.requests[]", "spec.spec.devices.requests[]"] {
        visit(object, requests, &mut |request| {
            if request.get("deviceClassName").is_some_and(|name| name != "") {
                let name = take(request, &[("name", "name")]);
                let exactly = std::mem::replace(request, name);
                request.insert("exactly".into(), exactly.into());
            }
        });
    }
}

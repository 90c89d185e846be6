//! ResourceQuota usage and scopes. The API server charges usage on writes, and the quota controller
//! recalculates it; both use these functions.
//!
//! Resources are named as in `count/…`: `pods`, `deployments.apps`.

use crate::{
    object::Object,
    quantity::Quantity,
    rules::{
        resources::{self, Amounts, Total, amounts},
        storage::CLASS,
    },
    selector::LabelSelector,
    time,
};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Map, Value, json};

const PODS: &str = "pods";
const CLAIMS: &str = "persistentvolumeclaims";
const SERVICES: &str = "services";
const DEVICE_CLAIMS: &str = "resourceclaims.resource.k8s.io";
/// Resources that quotas also limit by their plain name.
const PLAIN: [&str; 4] = ["configmaps", "replicationcontrollers", "resourcequotas", "secrets"];
/// Separates the StorageClass name from the resource name in a per-class quota.
const STORAGE_CLASS_INFIX: &str = ".storageclass.storage.k8s.io/";
/// Appended to a DeviceClass name to form the quota key for the number of devices of that class.
const DEVICES: &str = ".deviceclass.resource.k8s.io/devices";
/// The maximum number of devices in one allocation, which is charged for `allocationMode: All`.
const ALL_DEVICES: i64 = 32;
/// The fields in which a claim names VolumeAttributesClasses.
const ATTRIBUTE_CLASSES: [&str; 3] = [
    "spec.volumeAttributesClassName",
    "status.currentVolumeAttributesClassName",
    "status.modifyVolumeStatus.targetVolumeAttributesClassName",
];

/// Returns the resource whose objects are charged against `name`, a key of `spec.hard`: `pods` for
/// `requests.cpu`.
#[must_use]
pub fn resource_of(name: &str) -> &str {
    match name.strip_prefix("count/") {
        Some(resource) => resource,
        None if PLAIN.contains(&name) => name,
        None if name == CLAIMS || name == "requests.storage" || name.contains(STORAGE_CLASS_INFIX) => CLAIMS,
        None if name.ends_with(DEVICES) => DEVICE_CLAIMS,
        // Checked after the classes, because a class name may start with `services.`.
        None if name == SERVICES || name.starts_with("services.") => SERVICES,
        None => PODS,
    }
}

/// Whether the usage of an object depends on its fields, not only on its existence.
#[must_use]
pub fn has_variable_usage(resource: &str) -> bool {
    matches!(resource, PODS | SERVICES | CLAIMS | DEVICE_CLAIMS)
}

/// The usage of an object, by the names of `spec.hard`.
#[must_use]
pub fn usage(resource: &str, object: &Object, now: Timestamp) -> Amounts {
    let one = Quantity::new(1);
    let mut used = Amounts::from([(format!("count/{resource}"), one)]);
    match resource {
        PODS if has_ended(object, now) => {}
        PODS => {
            used.insert(PODS.into(), one);
            pod(object, &mut used);
        }
        SERVICES => service(object, &mut used),
        CLAIMS => claim(object, &mut used),
        DEVICE_CLAIMS => {
            for request in object.list_at("spec.devices.requests") {
                resources::add(&mut used, devices(request));
            }
        }
        plain if PLAIN.contains(&plain) => drop(used.insert(plain.into(), one)),
        _ => {}
    }
    used
}

/// Whether a pod is terminal, or past its deletion grace period: its node may be lost.
fn has_ended(pod: &Object, now: Timestamp) -> bool {
    let deadline = pod.deletion_timestamp().and_then(time::parse).zip(pod.deletion_grace_period_seconds());
    let overdue = deadline.and_then(|(end, grace)| released_at(end, grace)).is_some_and(|at| now > at);
    matches!(pod.str_at("status.phase"), "Succeeded" | "Failed") || overdue
}

/// The time after which a terminating pod no longer counts, from its `deletionTimestamp` and grace period.
#[must_use]
pub fn released_at(deletion: Timestamp, grace_seconds: i64) -> Option<Timestamp> {
    deletion.checked_add(SignedDuration::from_secs(grace_seconds.max(0))).ok()
}

fn pod(pod: &Object, used: &mut Amounts) {
    let lists =
        [("containers", "status.containerStatuses"), ("initContainers", "status.initContainerStatuses")];
    let infeasible = is_infeasible(pod);
    for field in ["requests", "limits"] {
        let mut spec = Map::new();
        for own in ["overhead", "resources"] {
            spec.extend(pod.get(&format!("spec.{own}")).map(|value| (own.to_owned(), value.clone())));
        }
        for (list, statuses) in lists {
            let charged = |container: &Value| {
                let status = pod.list_at(statuses).iter().find(|status| status["name"] == container["name"]);
                let held = charged_amounts(container, status, field, infeasible).into_iter();
                let held: Value = held.map(|(name, amount)| (name, amount.to_string())).collect();
                json!({"restartPolicy": container["restartPolicy"], "resources": {field: held}})
            };
            spec.insert(list.into(), pod.list_at(&format!("spec.{list}")).iter().map(charged).collect());
        }
        compute(field, resources::of_pod(&spec, field), used);
    }
}

/// The `requests` or `limits` that a container is charged for. During a resize it holds the larger of its old and new
/// amounts, and only the old ones if its node can never provide the new.
fn charged_amounts(container: &Value, status: Option<&Value>, field: &str, infeasible: bool) -> Amounts {
    let wanted = amounts(container["resources"][field].as_object());
    let Some(status) = status.filter(|status| status["resources"].is_object()) else { return wanted };
    let mut held = amounts(status["resources"][field].as_object());
    if field == "requests" {
        held.raise_to(&amounts(status["allocatedResources"].as_object()));
    }
    if !infeasible {
        held.raise_to(&wanted);
    }
    held
}

/// Whether the kubelet has found the current spec infeasible. Its verdict on an earlier spec does not count, or the
/// next resize would be free.
fn is_infeasible(pod: &Object) -> bool {
    let generation = pod.i64_at("metadata.generation");
    pod.list_at("status.conditions").iter().any(|condition| {
        let is_current = condition["observedGeneration"].as_i64() == generation;
        condition["type"] == "PodResizePending" && condition["reason"] == "Infeasible" && is_current
    })
}

/// Adds a pod's requests or limits to `used`, under every `spec.hard` key that can refer to them.
fn compute(field: &str, amounts: Amounts, used: &mut Amounts) {
    for (name, amount) in amounts {
        let basic = matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage");
        if field == "requests" && (basic || name.starts_with("hugepages-")) {
            used.insert(name.clone(), amount);
        }
        if field == "requests" || basic {
            used.insert(format!("{field}.{name}"), amount);
        }
    }
}

/// Finds the CPU and memory keys in `limited` for which some containers set no value. Each result names the
/// key and those containers: `cpu for: a,b`. As in Kubernetes, a pod with pod-level resources is exempt.
#[must_use]
pub fn unspecified<'a>(pod: &Object, limited: impl Iterator<Item = &'a str>) -> Vec<String> {
    const MUST_BE_SPECIFIED: [&str; 6] =
        ["cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory"];
    let is_exempt = |spec| ["requests", "limits"].iter().any(|field| !resources::of(spec, field).is_empty());
    let Some(spec) = pod.map_at("spec").filter(|spec| !is_exempt(spec)) else { return Vec::new() };
    let says = |owner, limited: &str| {
        let (field, name) = limited.split_once('.').unwrap_or(("requests", limited));
        resources::of(owner, field).contains_key(name)
    };
    let silent = |limited: &str| {
        let containers = ["containers", "initContainers"].into_iter();
        let containers = containers.flat_map(|list| resources::containers(spec, list));
        let names = containers.filter(|container| !says(container, limited));
        let mut names: Vec<_> =
            names.map(|c| c.get("name").and_then(Value::as_str).unwrap_or_default()).collect();
        names.sort_unstable();
        names
    };
    limited
        .filter(|limited| MUST_BE_SPECIFIED.contains(limited))
        .map(|limited| (limited, silent(limited)))
        .filter(|(_, containers)| !containers.is_empty())
        .map(|(limited, containers)| format!("{limited} for: {}", containers.join(",")))
        .collect()
}

fn service(service: &Object, used: &mut Amounts) {
    let ports = service.list_at("spec.ports");
    let count = |ports: usize| Quantity::new(i64::try_from(ports).unwrap_or(i64::MAX));
    let given = ports.iter().filter(|port| port.get("nodePort").and_then(Value::as_i64).unwrap_or(0) != 0);
    let without = service.get("spec.allocateLoadBalancerNodePorts") == Some(&Value::Bool(false));
    let (balancers, node_ports) = match service.str_at("spec.type") {
        "NodePort" => (0, count(ports.len())),
        "LoadBalancer" if without => (1, count(given.count())),
        "LoadBalancer" => (1, count(ports.len())),
        _ => (0, Quantity::new(0)),
    };
    used.insert(SERVICES.into(), Quantity::new(1));
    used.insert("services.loadbalancers".into(), Quantity::new(balancers));
    used.insert("services.nodeports".into(), node_ports);
}

fn claim(claim: &Object, used: &mut Amounts) {
    let size = |path: &str| claim.get(path).and_then(Quantity::read).unwrap_or_default();
    // The larger of request and allocation: after a failed expansion the volume may keep the allocated size.
    let size = size("spec.resources.requests.storage").max(size("status.allocatedResources.storage"));
    let class = claim.annotation(CLASS).unwrap_or_else(|| claim.str_at("spec.storageClassName"));
    let prefixes = [String::new(), format!("{class}{STORAGE_CLASS_INFIX}")];
    for prefix in prefixes.iter().take(if class.is_empty() { 1 } else { 2 }) {
        used.insert(format!("{prefix}{CLAIMS}"), Quantity::new(1));
        used.insert(format!("{prefix}requests.storage"), size);
    }
}

/// The maximum number of devices per class that one request of a ResourceClaim may get. Only one alternative
/// is allocated, but which one is not known yet.
fn devices(request: &Value) -> Amounts {
    let alternatives = request["firstAvailable"].as_array().into_iter().flatten();
    let mut most = Amounts::new();
    for one in alternatives.chain([&request["exactly"]]) {
        let count = match one["allocationMode"].as_str() {
            Some("ExactCount") => one["count"].as_i64().unwrap_or_default(),
            Some("All") => ALL_DEVICES,
            _ => continue,
        };
        let class = one["deviceClassName"].as_str().unwrap_or_default();
        let known = most.entry(format!("{class}{DEVICES}")).or_default();
        *known = Quantity::new(count).max(*known);
    }
    most
}

/// Whether an object matches all scopes of a quota.
#[must_use]
pub fn matches_scopes(quota: &Object, resource: &str, object: &Object) -> bool {
    let scopes = quota.list_at("spec.scopes").iter().map(|scope| json!({"key": scope, "operator": "Exists"}));
    let terms = quota.list_at("spec.scopeSelector.matchExpressions").iter().map(|term| {
        json!({"key": term.get("scopeName"), "operator": term.get("operator"), "values": term.get("values")})
    });
    scopes.chain(terms).all(|term| matches_scope(&term, resource, object))
}

fn matches_scope(term: &Value, resource: &str, object: &Object) -> bool {
    let scope = term.get("key").and_then(Value::as_str).unwrap_or_default();
    let by_value = |value: &str| {
        let labels = json!({(scope): value});
        let labels = labels.as_object().filter(|_| !value.is_empty());
        let selector = LabelSelector::from_value(Some(&json!({"matchExpressions": [term]})));
        selector.is_ok_and(|selector| selector.matches(labels))
    };
    let terminating = || object.i64_at("spec.activeDeadlineSeconds").is_some_and(|seconds| seconds >= 0);
    let best_effort = || object.str_at("status.qosClass") == "BestEffort";
    match (resource, scope) {
        (PODS, "Terminating") => terminating(),
        (PODS, "NotTerminating") => !terminating(),
        (PODS, "BestEffort") => best_effort(),
        (PODS, "NotBestEffort") => !best_effort(),
        (PODS, "PriorityClass") => by_value(object.str_at("spec.priorityClassName")),
        (PODS, "CrossNamespacePodAffinity") => has_cross_namespace_affinity(object),
        (CLAIMS, "VolumeAttributesClass") => {
            // While a volume is being modified, its claim counts in the old class and in the new one.
            let named = ATTRIBUTE_CLASSES.map(|path| object.str_at(path));
            if named.iter().all(|name| name.is_empty()) {
                by_value("")
            } else {
                named.iter().any(|name| !name.is_empty() && by_value(name))
            }
        }
        _ => false,
    }
}

/// Whether a pod has affinity or anti-affinity terms across namespaces.
fn has_cross_namespace_affinity(pod: &Object) -> bool {
    let mut terms = ["podAffinity", "podAntiAffinity"].into_iter().flat_map(|kind| {
        let at = |when: &str| {
            pod.list_at(&format!("spec.affinity.{kind}.{when}DuringSchedulingIgnoredDuringExecution"))
        };
        let preferred = at("preferred").iter().filter_map(|weighted| weighted.get("podAffinityTerm"));
        at("required").iter().chain(preferred)
    });
    terms.any(|term| {
        let named = term.get("namespaces").and_then(Value::as_array).is_some_and(|names| !names.is_empty());
        named || term.get("namespaceSelector").is_some_and(|selector| !selector.is_null())
    })
}

/// The limits of a quota, `spec.hard`.
#[must_use]
pub fn hard(quota: &Object) -> Amounts {
    amounts(quota.map_at("spec.hard"))
}

#[cfg(test)]
mod tests;

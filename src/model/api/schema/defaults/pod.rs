//! Defaults of a pod spec, for Pods (including static pods) and for pod templates.

mod image;

pub use image::pull_policy;

use meta::{
    Object,
    rules::resources::{is_pod_level, of_containers},
};

use super::{Row, fill, fill_map, visit, visit_map};
use serde_json::{Map, Value, json};

type Json = Map<String, Value>;

/// The container lists, in the order in which Kubernetes visits them.
pub const CONTAINERS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Defaults of a pod's spec, relative to it.
const SPEC: &[Row] = &[
    ("dnsPolicy", "\"ClusterFirst\""),
    ("restartPolicy", "\"Always\""),
    ("schedulerName", "\"default-scheduler\""),
    ("securityContext", "{}"),
    ("terminationGracePeriodSeconds", "30"),
    ("volumes[].configMap.defaultMode", "420"),
    ("volumes[].secret.defaultMode", "420"),
    ("volumes[].downwardAPI.defaultMode", "420"),
    ("volumes[].downwardAPI.items[].fieldRef.apiVersion", "\"v1\""),
    ("volumes[].ephemeral.volumeClaimTemplate.spec!.volumeMode", "\"Filesystem\""),
    ("volumes[].hostPath.type", "\"\""),
    ("volumes[].projected.defaultMode", "420"),
    ("volumes[].projected.sources[].serviceAccountToken.expirationSeconds", "3600"),
    ("volumes[].projected.sources[].podCertificate.maxExpirationSeconds", "86400"),
    ("volumes[].projected.sources[].downwardAPI.items[].fieldRef.apiVersion", "\"v1\""),
];

/// Defaults of a container, relative to it.
const CONTAINER: &[Row] = &[
    ("resources", "{}"),
    ("terminationMessagePath", "\"/dev/termination-log\""),
    ("terminationMessagePolicy", "\"File\""),
    ("ports[].protocol", "\"TCP\""),
    ("env[].valueFrom.fieldRef.apiVersion", "\"v1\""),
    ("lifecycle.postStart.httpGet.path", "\"/\""),
    ("lifecycle.postStart.httpGet.scheme", "\"HTTP\""),
    ("lifecycle.preStop.httpGet.path", "\"/\""),
    ("lifecycle.preStop.httpGet.scheme", "\"HTTP\""),
];

const PROBE: &[Row] = &[
    ("timeoutSeconds", "1"),
    ("periodSeconds", "10"),
    ("successThreshold", "1"),
    ("failureThreshold", "3"),
    ("httpGet.path", "\"/\""),
    ("httpGet.scheme", "\"HTTP\""),
    ("grpc.service", "\"\""),
];

const PROBES: [&str; 3] = ["livenessProbe", "readinessProbe", "startupProbe"];

/// Fills in a pod spec at `at` (`spec.template.spec`, …).
pub fn default_template(object: &mut Object, at: &str) {
    visit(object, at, &mut default_spec);
}

fn default_spec(spec: &mut Json) {
    fill_map(spec, SPEC);
    default_accounts(spec);
    visit_map(spec, "volumes[]", &mut |volume| {
        if volume.iter().all(|(field, value)| field == "name" || value.is_null()) {
            volume.insert("emptyDir".into(), json!({}));
        }
    });
    visit_map(spec, "volumes[].image", &mut |image| default_policy(image, "reference", "pullPolicy"));
    for list in CONTAINERS {
        let containers = spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        containers.filter_map(Value::as_object_mut).for_each(default_container);
    }
}

fn default_container(container: &mut Json) {
    fill_map(container, CONTAINER);
    for probe in PROBES {
        if let Some(Value::Object(probe)) = container.get_mut(probe) {
            fill_map(probe, PROBE);
        }
    }
    default_policy(container, "image", "imagePullPolicy");
}

/// Defaults a Pod: the template defaults, plus those that apply only to Pods so that templates stay as
/// written.
pub fn default_pod(pod: &mut Object) {
    default_template(pod, "spec");
    fill(pod, "spec", &[("enableServiceLinks", "true")]);
    if pod.i64_at("spec.terminationGracePeriodSeconds").is_some_and(|seconds| seconds < 0) {
        pod.set("spec.terminationGracePeriodSeconds", 1);
    }
    let host_network = pod.bool_at("spec.hostNetwork");
    for list in ["spec.containers[]", "spec.initContainers[]"] {
        visit(pod, list, &mut |container| {
            visit_map(container, "resources", &mut |resources| default_requests(resources, |_| true));
            if host_network {
                visit_map(container, "ports[]", &mut default_host_port);
            }
        });
    }
    visit(pod, "spec", &mut default_pod_resources);
}

/// Completes pod-level resources that are not empty. The limits of huge pages default to the containers' sum.
/// If there are limits, requests default to the containers' sum, or else to the limit.
fn default_pod_resources(spec: &mut Json) {
    let is_set = |resources: &Json, field: &str| {
        resources.get(field).and_then(Value::as_object).is_some_and(|amounts| !amounts.is_empty())
    };
    let own = spec.get("resources").and_then(Value::as_object);
    if !own.is_some_and(|own| is_set(own, "requests") || is_set(own, "limits")) {
        return;
    }
    let (requests, limits) = (of_containers(spec, "requests"), of_containers(spec, "limits"));
    visit_map(spec, "resources", &mut |resources| {
        for (name, sum) in limits.iter().filter(|(name, _)| name.starts_with("hugepages-")) {
            if resources.get("requests").and_then(|requests| requests.get(name)).is_none() {
                default_amount(resources, "limits!", name, &sum.to_string().into());
            }
        }
        if is_set(resources, "limits") {
            for (name, sum) in requests.iter().filter(|(name, _)| matches!(name.as_str(), "cpu" | "memory")) {
                default_amount(resources, "requests!", name, &sum.to_string().into());
            }
            default_requests(resources, is_pod_level);
        }
    });
}

fn default_amount(resources: &mut Json, list: &str, name: &str, amount: &Value) {
    visit_map(resources, list, &mut |amounts| {
        amounts.entry(name).or_insert_with(|| amount.clone());
    });
}

/// With `hostNetwork`, `hostPort` defaults to `containerPort`.
fn default_host_port(port: &mut Json) {
    let unset = port.get("hostPort").is_none_or(|port| port.is_null() || *port == 0);
    if let Some(number) = port.get("containerPort").cloned().filter(|_| unset) {
        port.insert("hostPort".into(), number);
    }
}

/// Keeps `serviceAccountName` and its deprecated alias `serviceAccount` equal.
fn default_accounts(spec: &mut Json) {
    let get =
        |name: &str| spec.get(name).and_then(Value::as_str).filter(|v| !v.is_empty()).map(str::to_owned);
    if let Some(account) = get("serviceAccountName").or_else(|| get("serviceAccount")) {
        spec.insert("serviceAccountName".into(), account.clone().into());
        spec.insert("serviceAccount".into(), account.into());
    }
}

fn default_policy(map: &mut Json, image: &str, policy: &str) {
    let text = |field: &str| map.get(field).and_then(Value::as_str).unwrap_or_default();
    if text(policy).is_empty() {
        map.insert(policy.into(), pull_policy(text(image)).into());
    }
}

/// A missing request defaults to the limit, for the resources to which it `applies`.
fn default_requests(resources: &mut Json, applies: fn(&str) -> bool) {
    let Some(Value::Object(limits)) = resources.get("limits").cloned() else { return };
    for (name, limit) in limits.iter().filter(|(name, _)| applies(name)) {
        default_amount(resources, "requests!", name, limit);
    }
}

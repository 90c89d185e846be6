//! Defaults of a pod spec, for Pods (including static pods) and for pod templates.

use super::{Row, fill, fill_map, visit, visit_map};
use crate::{Object, rules::resources::of_containers};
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
    ("volumes[].hostPath.type", "\"\""),
    ("volumes[].projected.defaultMode", "420"),
    ("volumes[].projected.sources[].serviceAccountToken.expirationSeconds", "3600"),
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
        if volume.len() <= 1 {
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
    let host_network = pod.bool_at("spec.hostNetwork");
    for list in ["spec.containers[]", "spec.initContainers[]"] {
        visit(pod, list, &mut |container| {
            visit_map(container, "resources", &mut default_requests);
            if host_network {
                visit_map(container, "ports[]", &mut default_host_port);
            }
        });
    }
    if pod.map_at("spec.resources").is_none() {
        return;
    }
    let total = pod.map_at("spec").map(|spec| of_containers(spec, "requests")).unwrap_or_default();
    visit(pod, "spec.resources", &mut |resources| {
        let limited =
            resources.get("limits").and_then(Value::as_object).is_some_and(|limits| !limits.is_empty());
        if limited {
            let requests = resources.entry("requests").or_insert_with(|| json!({}));
            let whole = total.iter().filter(|(name, _)| matches!(name.as_str(), "cpu" | "memory"));
            for (name, amount) in whole {
                requests
                    .as_object_mut()
                    .map(|map| map.entry(name).or_insert_with(|| amount.to_string().into()));
            }
            default_requests(resources);
        }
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

/// The default `imagePullPolicy`: `Always` if the image has the tag `latest`, or neither tag nor digest,
/// because such a name may later refer to a different image.
pub fn pull_policy(image: &str) -> &'static str {
    let last = image.rsplit('/').next().unwrap_or_default();
    let (name, digest) = last.split_once('@').map_or((last, false), |(name, _)| (name, true));
    let may_change = name.split_once(':').map_or(!digest, |(_, tag)| tag == "latest");
    if may_change { "Always" } else { "IfNotPresent" }
}

/// A missing request defaults to the limit.
fn default_requests(resources: &mut Json) {
    let Some(Value::Object(limits)) = resources.get("limits").cloned() else { return };
    let requests = resources.entry("requests").or_insert_with(|| json!({}));
    if let Some(requests) = requests.as_object_mut() {
        for (name, limit) in limits {
            requests.entry(name).or_insert(limit);
        }
    }
}

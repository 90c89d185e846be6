//! The objects that the benchmarks create.

use std::net::Ipv4Addr;

use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

/// The number of nodes to which [`pod`] binds.
pub(crate) const NODES: usize = 1_000;

/// A typical pod spec: a port, six environment variables, resources and two probes.
fn pod_spec(app: &str) -> Value {
    let setting =
        |number: u8| json!({"name": format!("SETTING_{number}"), "value": format!("{app}-{number}")});
    let probe = |path: &str| json!({"httpGet": {"path": path, "port": "http"}});
    json!({"containers": [{
        "name": "web",
        "image": format!("demo.local/{app}:1"),
        "ports": [{"name": "http", "containerPort": 8080}],
        "env": Value::from_iter((0..6).map(setting)),
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
        "readinessProbe": probe("/ready"),
        "livenessProbe": probe("/live"),
    }]})
}

/// A bound pod of an application with three replicas. Each application has its own image, labels and settings.
pub(crate) fn pod(number: usize) -> Value {
    let app = format!("app-{}", number / 3);
    let mut spec = pod_spec(&app);
    spec["nodeName"] = node_name(number % NODES).into();
    json!({"metadata": {"name": format!("web-{number}"), "labels": {"app": app}}, "spec": spec})
}

/// A pod for a real node, as `kubectl run` creates it. With `has_probe`, it is Ready only when it serves.
pub(crate) fn running_pod(app: &str, number: usize, has_probe: bool) -> Value {
    let probe = has_probe.then(|| json!({"httpGet": {"port": 8080}, "periodSeconds": 1}));
    let container = json!({"name": "web", "image": "demo.local/web:1", "readinessProbe": probe});
    let spec = json!({"containers": [container], "terminationGracePeriodSeconds": 1});
    json!({"metadata": {"name": format!("{app}-{number}"), "labels": {"app": app}}, "spec": spec})
}

pub(crate) fn deployment(name: &str, replicas: usize) -> Value {
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod_spec(name)});
    let spec =
        json!({"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template});
    json!({"metadata": {"name": name}, "spec": spec})
}

pub(crate) fn config_map(number: usize) -> Value {
    json!({"metadata": {"name": format!("map-{number}")}, "data": {"text": "x".repeat(256)}})
}

pub(crate) fn node_name(number: usize) -> String {
    format!("node-{number}")
}

pub(crate) fn node(number: usize) -> Value {
    let name = node_name(number);
    json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}, "status": node_status()})
}

/// The status of a ready node with 32 CPUs.
pub(crate) fn node_status() -> Value {
    let resources = json!({"cpu": "32", "memory": "128Gi", "pods": "110"});
    let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": now()});
    json!({"capacity": resources, "allocatable": resources, "conditions": [ready]})
}

/// A pod status of the same size as a real kubelet's.
pub(crate) fn running(address: Ipv4Addr) -> Value {
    let now = now();
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": now}));
    let container = json!({
        "name": "web", "ready": true, "started": true, "restartCount": 0, "state": {"running": {"startedAt": now}},
        "image": "demo.local/web:1", "imageID": format!("sha256:{:064x}", 1),
        "containerID": format!("containerd://{:064x}", address.to_bits()),
    });
    json!({
        "phase": "Running", "startTime": now, "conditions": conditions, "containerStatuses": [container],
        "podIP": address, "podIPs": [{"ip": address}],
    })
}

fn now() -> String {
    format!("{:.0}", Timestamp::now())
}

//! `metrics.k8s.io` with kubelets that work, hang, return garbage, or report the pods of another node.

use crate::common::{
    Api, call,
    kubelet::{Pki, in_a_namespace, point_node},
};
use apiserver::store::memory::Memory;
use axum::{Router, extract::Request};
use serde_json::{Value, json};
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

const METRICS: &str = "/apis/metrics.k8s.io/v1beta1";
const JSON: &str = "application/json";

#[test]
#[ignore = "needs root"]
fn metrics_come_from_kubelets() {
    in_a_namespace("resource_metrics::inside");
}

/// The summary of a kubelet that runs `web` and `new`, and also reports the pod `elsewhere` of another node.
fn summary() -> Value {
    let time = "2026-01-01T00:00:05Z";
    let pod = |name: &str, cpu: Value| {
        // The metrics for `again` are those of a deleted pod with the same name.
        let uid = if name == "again" { "00000000-0000-0000-0000-000000000000" } else { "a1b2c3" };
        json!({"podRef": {"namespace": "default", "name": name, "uid": uid},
            "containers": [{"name": "c", "cpu": {"time": time, "usageNanoCores": cpu}, "memory": {"workingSetBytes": 4096}}]})
    };
    json!({
        "node": {"cpu": {"time": time, "usageNanoCores": 1_500_000_001}, "memory": {"workingSetBytes": 1 << 30}},
        "pods": [pod("web", 500_000_001.into()), pod("new", Value::Null), pod("elsewhere", 7.into()), pod("again", 7.into())],
    })
}

#[tokio::test]
#[ignore = "run by metrics_come_from_kubelets in a network namespace"]
async fn inside() {
    let (pki, stop, asked) = (Pki::new(), CancellationToken::new(), Arc::new(AtomicUsize::new(0)));
    let flags = pki.flags();
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let api = Api::start(Arc::new(Memory::new()), &flags).await;
    let count = asked.clone();
    let works = Router::new().fallback(async move |request: Request| {
        assert_eq!(request.uri(), "/stats/summary?only_cpu_and_memory=true");
        count.fetch_add(1, Ordering::Relaxed);
        summary().to_string()
    });
    let hangs = Router::new().fallback(std::future::pending::<()>);
    let garbage = Router::new().fallback(async || "<html>");
    for (node, answers) in [("works", works), ("hangs", hangs), ("garbage", garbage)] {
        make(
            &api,
            "/api/v1/nodes",
            json!({"kind": "Node", "metadata": {"name": node, "labels": {"n": node}}}),
        )
        .await;
        let port = pki.kubelet(&format!("system:node:{node}"), answers, &stop).await;
        point_node(&api, node, port).await;
    }
    make(&api, "/api/v1/nodes", json!({"kind": "Node", "metadata": {"name": "unknown"}})).await;
    make_pods(&api).await;

    let begun = Instant::now();
    let path = format!("{METRICS}/nodes");
    let clients = (0..100).map(|_| items(&api, &path));
    for nodes in futures::future::join_all(clients).await {
        assert_eq!(nodes, ["works"]);
    }
    assert!(begun.elapsed() < Duration::from_secs(20), "{:?}", begun.elapsed());
    assert_eq!(asked.load(Ordering::Relaxed), 1);

    selections(&api).await;
    objects(&api).await;
    a_metrics_server_that_is_not_available_changes_nothing(&api).await;
    stop.cancel();
    api.stop().await;
}

async fn make(api: &Api, path: &str, mut object: Value) {
    object["apiVersion"] = "v1".into();
    let (code, text) = api.call("POST", path, JSON, &object.to_string()).await;
    assert_eq!(code, 201, "{text}");
}

async fn make_pods(api: &Api) {
    let account = json!({"kind": "ServiceAccount", "metadata": {"name": "default"}});
    make(api, "/api/v1/namespaces/default/serviceaccounts", account).await;
    let path = "/api/v1/namespaces/default/pods";
    for (name, node, phase) in [
        ("web", "works", "Running"),
        ("new", "works", "Running"),
        ("elsewhere", "hangs", "Running"),
        ("over", "works", "Succeeded"),
        ("again", "works", "Running"),
    ] {
        let metadata = json!({"name": name, "labels": {"app": name}});
        let pod = json!({"kind": "Pod", "metadata": metadata,
            "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]}});
        make(api, path, pod).await;
        let (status, merge) =
            (json!({"status": {"phase": phase}}).to_string(), "application/merge-patch+json");
        assert_eq!(api.call("PATCH", &format!("{path}/{name}/status"), merge, &status).await.0, 200);
    }
}

/// The names of the objects in a list.
async fn items(api: &Api, path: &str) -> Vec<String> {
    let (code, text) = api.call("GET", path, JSON, "").await;
    assert_eq!(code, 200, "{path}: {text}");
    let list: Value = serde_json::from_str(&text).unwrap();
    list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item["metadata"]["name"].as_str().unwrap().into())
        .collect()
}

async fn selections(api: &Api) {
    for (path, expect) in [
        ("/nodes?labelSelector=n%3Dworks", &["works"][..]),
        ("/nodes?labelSelector=n%3Dgarbage", &[]),
        ("/nodes?fieldSelector=metadata.name%3Dworks", &["works"]),
        ("/pods", &["web"]),
        ("/namespaces/default/pods", &["web"]),
        ("/namespaces/other/pods", &[]),
        ("/namespaces/default/pods?labelSelector=app%21%3Dweb", &[]),
        ("/pods?fieldSelector=metadata.namespace%3Ddefault,metadata.name%3Dweb", &["web"]),
    ] {
        assert_eq!(items(api, &format!("{METRICS}{path}")).await, expect, "{path}");
    }
}

async fn objects(api: &Api) {
    let check = async |path: &str, code: u16, part: &str| {
        let (got, text) = api.call("GET", &format!("{METRICS}{path}"), JSON, "").await;
        assert!(got == code && text.contains(part), "{path}: {got} {text}");
    };
    let usage = r#""usage":{"cpu":"1500000001n","memory":"1Gi"}"#;
    check("/nodes/works", 200, usage).await;
    check("/nodes", 200, usage).await;
    let usage = r#""containers":[{"name":"c","usage":{"cpu":"500000001n","memory":"4Ki"}}]"#;
    check("/namespaces/default/pods/web", 200, usage).await;
    check("/nodes/hangs", 404, r#"nodemetrics.metrics.k8s.io \"hangs\" not found"#).await;
    check("/namespaces/default/pods/new", 404, r#"podmetrics.metrics.k8s.io \"default/new\" not found"#)
        .await;
    check("/pods?fieldSelector=status.phase%3DRunning", 400, "not a known field selector").await;
    check("/pods?watch=1", 405, "").await;
    assert_eq!(api.call("DELETE", &format!("{METRICS}/nodes/works"), JSON, "").await.0, 405);

    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let (_, text) = call(&api.admin, "GET", &format!("{METRICS}/pods"), &table, "").await;
    let table: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(table["rows"][0]["cells"], json!(["web", "500000001n", "4Ki", "10s"]), "{text}");
}

/// Until an installed metrics-server is available, the API server serves metrics.k8s.io itself.
async fn a_metrics_server_that_is_not_available_changes_nothing(api: &Api) {
    let service = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": {"name": "v1beta1.metrics.k8s.io"},
        "spec": {"group": "metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 100, "versionPriority": 100,
            "insecureSkipTLSVerify": true, "service": {"name": "metrics-server", "namespace": "kube-system"}}});
    let path = "/apis/apiregistration.k8s.io/v1/apiservices";
    let (code, text) = api.call("POST", path, JSON, &service.to_string()).await;
    assert_eq!(code, 201, "{text}");
    assert_eq!(items(api, &format!("{METRICS}/nodes?labelSelector=n%3Dworks")).await, ["works"]);
}

//! The `proxy` subresources give a user none of the API server's own permissions.

use crate::common::{
    Api, call,
    custom::done,
    grants::let_jane,
    kubelet::{ADDRESS, Pki, in_a_namespace, point_node},
};
use apiserver::store::memory::Memory;
use axum::Router;
use serde_json::json;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

const DEFAULT: &str = "/api/v1/namespaces/default";
const UPGRADE: &[(&str, &str)] = &[("connection", "keep-alive, Upgrade"), ("upgrade", "websocket")];
const READS: [&str; 5] =
    ["metrics", "stats/summary", "pods/", "containerLogs/default/p/exec", "local-volumes/a"];
const STREAMS: [&str; 12] = [
    "exec/default/p/c",
    "attach/default/p/c",
    "portForward/default/p",
    "run/default/p/c",
    "checkpoint/default/p/c",
    "cri/exec/token",
    "/exec/default/p/c",
    "./exec/default/p/c",
    "%65xec/default/p/c",
    "EXEC/default/p/c",
    "metrics/../exec/default/p/c",
    "metrics%2f%2e%2e%2fexec/default/p/c",
];
const WRITES: [(&str, &str); 6] = [
    ("POST", "local-volumes/a/export"),
    ("POST", "local-volumes/a/transfer/send"),
    ("PUT", "local-volumes/a/label"),
    ("PATCH", "local-volumes/a"),
    ("DELETE", "local-volumes/a"),
    ("OPTIONS", "exec/default/p/c"),
];

#[test]
#[ignore = "needs root"]
fn proxies_do_not_lend_the_servers_identity() {
    in_a_namespace("proxies::inside");
}

#[tokio::test]
#[ignore = "run by proxies_do_not_lend_the_servers_identity in a network namespace"]
async fn inside() {
    let pki = Pki::new();
    let api = Api::start(Arc::new(Memory::new()), &pki.flags().each_ref().map(String::as_str)).await;
    let stop = CancellationToken::new();
    // These servers answer every request that has the API server's certificate, and no other.
    let serve = || pki.kubelet("system:node:w1", Router::new().fallback(async || "served"), &stop);
    let port = serve().await;
    done(&api, "POST", "/api/v1/nodes", &json!({"metadata": {"name": "w1"}})).await;
    point_node(&api, "w1", port).await;
    make_backends(&api, port).await;
    let resources =
        ["nodes/proxy", "pods/proxy", "services/proxy", "pods/exec", "pods/attach", "pods/portforward"];
    let rules = |verb: &str| json!([{"apiGroups": [""], "resources": resources, "verbs": [verb]}]);
    let_jane(&api, "get", rules("get")).await;
    let jane = api.client("jane");
    let check = async |method: &str, path: String, headers: &[(&str, &str)], expect: u16| {
        let (code, text) = call(&jane, method, &path, headers, "").await;
        assert_eq!(code, expect, "{method} {path}: {text}");
    };
    for node in ["w1".to_owned(), "https:w1:".into(), format!("http:w1:0{port}"), format!("w1%3A+{port}")] {
        let at = |path: &str| format!("/api/v1/nodes/{node}/proxy/{path}");
        for path in READS {
            check("GET", at(path), &[], 200).await;
            check("GET", at(path), UPGRADE, 403).await;
        }
        for (method, path) in STREAMS.iter().flat_map(|path| [("GET", *path), ("HEAD", *path)]).chain(WRITES)
        {
            check(method, at(path), &[], 403).await;
        }
    }
    for stream in ["exec", "attach", "portforward"] {
        check("GET", format!("{DEFAULT}/pods/p/{stream}?stdout=1&command=ls"), UPGRADE, 403).await;
    }
    for target in [
        format!("/api/v1/nodes/https:w1:{}", serve().await),
        format!("{DEFAULT}/pods/https:p:{port}"),
        format!("{DEFAULT}/services/https:s:"),
    ] {
        let (code, text) = call(&jane, "GET", &format!("{target}/proxy/pods"), &[], "").await;
        assert!(code == 500 && text.contains("error trying to reach service"), "{target}: {code} {text}");
    }
    let_jane(&api, "create", rules("create")).await;
    check("GET", format!("/api/v1/nodes/w1/proxy/{}", STREAMS[0]), UPGRADE, 200).await;
    stop.cancel();
    api.stop().await;
}

/// Creates the pod `p` and the Service `s`, both with the kubelet's address.
async fn make_backends(api: &Api, port: u16) {
    let pod = json!({"nodeName": "w1", "containers": [{"name": "c", "image": "i"}]});
    for (plural, object) in [
        ("serviceaccounts", json!({"metadata": {"name": "default"}})),
        ("pods", json!({"metadata": {"name": "p"}, "spec": pod})),
        ("services", json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 443}]}})),
    ] {
        done(api, "POST", &format!("{DEFAULT}/{plural}"), &object).await;
    }
    let status = json!({"status": {"podIP": ADDRESS, "podIPs": [{"ip": ADDRESS}]}});
    done(api, "PATCH", &format!("{DEFAULT}/pods/p/status"), &status).await;
    let slice = json!({"metadata": {"name": "s", "labels": {"kubernetes.io/service-name": "s"}},
        "addressType": "IPv4", "ports": [{"name": "", "port": port}], "endpoints": [{"addresses": [ADDRESS]}]});
    done(api, "POST", "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", &slice).await;
}

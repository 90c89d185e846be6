//! The permissions for external IPs and for the addresses of pods.

use crate::common::{Api, call, custom::done, grants::let_jane};
use apiserver::store::memory::Memory;
use serde_json::{Value, json};
use std::sync::Arc;

const BASE: &str = "/api/v1/namespaces/default";
const VIEW: &str = "/apis/networking.trireme.io/v1";

/// Binds a ClusterRole to jane. `bindings` is the path of RoleBindings or ClusterRoleBindings.
async fn bind(api: &Api, bindings: &str, role: &str) {
    let binding = json!({"metadata": {"name": "jane"}, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"kind": "ClusterRole", "name": role}});
    done(api, "POST", &format!("/apis/rbac.authorization.k8s.io/v1/{bindings}"), &binding).await;
    api.cached().await;
}

#[tokio::test]
async fn a_new_external_ip_needs_a_permission_for_the_whole_cluster() {
    let api =
        Api::start(Arc::new(Memory::new()), &["--enable-admission-plugins=RestrictServiceExternalIPs"]).await;
    let jane = api.client("jane");
    let service = |name: &str, addresses: &[&str]| {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"externalIPs": addresses, "ports": [{"port": 80}]}})
    };
    let apply = async |name: &str, addresses: &[&str]| {
        let path = format!("{BASE}/services/{name}?fieldManager=jane&force=true");
        let headers = [("content-type", "application/apply-patch+yaml")];
        let (code, text) = call(&jane, "PATCH", &path, &headers, &service(name, addresses).to_string()).await;
        assert_eq!(code == 403, text.contains("trireme:external-ips"), "{text}");
        code
    };
    done(&api, "POST", &format!("{BASE}/services"), &service("old", &["192.0.2.1", "192.0.2.2"])).await;
    bind(&api, "namespaces/default/rolebindings", "cluster-admin").await;
    assert_eq!(apply("new", &["192.0.2.1"]).await, 403);
    assert_eq!(apply("new", &[]).await, 201);
    assert_eq!(apply("old", &["192.0.2.1"]).await, 200);
    assert_eq!(apply("old", &["192.0.2.1", "192.0.2.2"]).await, 403);
    let rule = json!({"apiGroups": ["networking.trireme.io"], "resources": ["externalips"], "verbs": ["use"],
        "resourceNames": ["192.0.2.3"]});
    let_jane(&api, "one-address", json!([rule])).await;
    assert_eq!(apply("new", &["192.0.2.3", "192.0.2.4"]).await, 403);
    assert_eq!(apply("new", &["192.0.2.3"]).await, 200);
    bind(&api, "clusterrolebindings", "trireme:external-ips").await;
    assert_eq!(apply("new", &["192.0.2.4"]).await, 200);
}

#[tokio::test]
async fn the_role_for_network_policies_shows_only_labels_addresses_and_ports() {
    let api = Api::start(Arc::new(Memory::new()), &["--disable-admission-plugins=ServiceAccount"]).await;
    let jane = api.client("jane");
    let ports = json!([{"name": "http", "containerPort": 80, "protocol": "TCP"}]);
    let container =
        json!({"name": "c", "image": "marker", "env": [{"name": "A", "value": "marker"}], "ports": ports});
    let pod = json!({"metadata": {"name": "a", "annotations": {"a": "marker"}}, "spec": {"containers": [container]}});
    let made = done(&api, "POST", &format!("{BASE}/pods"), &pod).await;
    bind(&api, "clusterrolebindings", "trireme:network-policy").await;
    let get = async |path: &str, accept: &str| {
        let (code, text) = call(&jane, "GET", path, &[("accept", accept)], "").await;
        assert!(!text.contains("marker"), "{path}: {text}");
        (code, text)
    };
    for path in ["/api/v1/pods", "/api/v1/pods?watch=1"] {
        assert_eq!(get(path, "").await.0, 403, "{path}");
    }
    let shaped = |shape: &str| format!("application/json;as={shape};g=meta.k8s.io;v=v1");
    let formats = ["", "application/yaml", "application/vnd.kubernetes.protobuf"];
    for accept in formats.into_iter().chain([&*shaped("Table"), &*shaped("PartialObjectMetadataList")]) {
        let (_, text) = get(&format!("{VIEW}/podaddresses?includeObject=Object"), accept).await;
        let list: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(list["items"][0]["spec"]["containers"], json!([{"ports": ports}]), "{accept}: {text}");
        assert_eq!(list["items"][0]["metadata"]["resourceVersion"], made["metadata"]["resourceVersion"]);
    }
    for (method, rest) in [("GET", "/a"), ("GET", "/a/log"), ("DELETE", ""), ("POST", "")] {
        let path = format!("{VIEW}/namespaces/default/podaddresses{rest}");
        assert_eq!(api.call(method, &path, "application/json", "").await.0, 404, "{method} {path}");
    }

    let path = format!("{BASE}/pods/a");
    done(&api, "PATCH", &path, &json!({"metadata": {"annotations": {"b": "marker"}}})).await;
    done(&api, "PATCH", &path, &json!({"metadata": {"labels": {"app": "web"}}})).await;
    done(&api, "PATCH", &format!("{path}/status"), &json!({"status": {"podIP": "10.244.1.2"}})).await;
    done(&api, "DELETE", &path, &json!({})).await;
    api.cached().await;
    let since = made["metadata"]["resourceVersion"].as_str().unwrap();
    let (_, text) =
        get(&format!("{VIEW}/podaddresses?watch=1&timeoutSeconds=1&resourceVersion={since}"), "").await;
    let events: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(events[0]["object"]["metadata"]["labels"]["app"], "web", "the annotation is no event: {text}");
    assert_eq!(events[1]["object"]["status"]["podIP"], "10.244.1.2");
    assert_eq!(events.last().unwrap()["type"], "DELETED");
}

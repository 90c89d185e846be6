//! Events in a store of their own, with `--etcd-servers-overrides`.

use super::{Api, call, wait::until};
use apiserver::store::{self, Kv, memory::Memory};
use serde_json::{Value, json};
use std::sync::Arc;

const EVENTS: &str = "/api/v1/namespaces/default/events";
const JSON: &str = "application/json";

fn event(name: &str) -> String {
    json!({"metadata": {"name": name}, "involvedObject": {"namespace": "default"}}).to_string()
}

async fn read(api: &Api, path: &str) -> Value {
    let (code, text) = api.call("GET", path, "", "").await;
    assert_eq!(code, 200, "{path}: {text}");
    serde_json::from_str(&text).unwrap()
}

/// Runs an API server whose `flags` put Events into the store `second`, and returns it.
pub async fn live_in(second: &dyn Kv, flags: &[&str]) -> Api {
    let main = Arc::new(Memory::new());
    let api = Api::start(main.clone(), flags).await;
    until(async || api.call("GET", EVENTS, "", "").await.0 == 200).await;
    let before = read(&api, EVENTS).await["metadata"]["resourceVersion"].as_str().unwrap().to_owned();
    for name in ["a", "b"] {
        assert_eq!(api.call("POST", EVENTS, JSON, &event(name)).await.0, 201);
    }
    assert_eq!(api.call("POST", EVENTS, JSON, &event("a")).await.0, 409);
    let key = "/registry/events/default/a";
    assert_ne!(store::get(second, key).await.unwrap().0.unwrap().lease, 0, "it expires");
    assert_eq!(store::get(&*main, key).await.unwrap().0, None);
    assert_eq!(store::get(second, "/registry/namespaces/default").await.unwrap().0, None);

    let first = read(&api, &format!("{EVENTS}?limit=1")).await;
    let rest =
        read(&api, &format!("{EVENTS}?continue={}", first["metadata"]["continue"].as_str().unwrap())).await;
    assert_eq!(rest["items"][0]["metadata"]["name"], "b");
    let path = format!("{EVENTS}/a");
    assert_eq!(api.call("PATCH", &path, "application/merge-patch+json", r#"{"message": "m"}"#).await.0, 200);
    assert_eq!(read(&api, "/apis/events.k8s.io/v1/namespaces/default/events/a").await["note"], "m");
    assert_eq!(api.call("DELETE", &path, "", "").await.0, 200);
    assert_eq!(api.call("GET", &path, "", "").await.0, 404);
    let watch = format!("{EVENTS}?watch=true&timeoutSeconds=1&resourceVersion={before}");
    let (_, text) = api.call("GET", &watch, "", "").await;
    let kinds: Vec<Value> =
        text.lines().map(|l| serde_json::from_str::<Value>(l).unwrap()["type"].take()).collect();
    assert_eq!(kinds, ["ADDED", "ADDED", "MODIFIED", "DELETED"]);

    // A custom resource of the same kind neither moves nor expires.
    let definition = json!({"metadata": {"name": "events.example.com"}, "spec": {
        "group": "example.com", "scope": "Cluster", "names": {"kind": "Event", "plural": "events"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}],
    }});
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    assert_eq!(api.call("POST", definitions, JSON, &definition.to_string()).await.0, 201);
    let custom = r#"{"apiVersion": "example.com/v1", "kind": "Event", "metadata": {"name": "e"}}"#;
    until(async || api.call("POST", "/apis/example.com/v1/events", JSON, custom).await.0 == 201).await;
    assert_eq!(store::get(&*main, "/registry/example.com/events/e").await.unwrap().0.unwrap().lease, 0);

    let deposed = [("content-type", JSON), ("trireme-epoch", "kube-system/kube-scheduler=7")];
    let (code, text) = call(&api.admin, "POST", EVENTS, &deposed, &event("c")).await;
    assert!(code == 409 && text.contains("epoch 7 is over"), "{text}");
    api
}

//! Stored objects that today's rules refuse: they can be read, updated, given a status
//! and deleted, and `/trireme/invalid` names them.

use crate::common::{Api, call, wait::until};
use api::{Catalog, GroupVersionKind};
use apiserver::store::{Kv, Op, Txn, memory::Memory};
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc};

const FIXTURE: &str = include_str!("testdata/stored.tsv");
const MERGE: &str = "application/merge-patch+json";
const DAMAGED: &str = "/registry/configmaps/default/damaged";

/// A line of the fixture.
struct Stored {
    key: &'static str,
    /// Whether the mistake is outside the status, so that the report must name the object.
    is_listed: bool,
    /// A valid status, or null.
    status: Value,
    value: &'static str,
}

fn fixture() -> Vec<Stored> {
    let lines = FIXTURE.lines().filter(|line| !line.starts_with('#'));
    let read = |line: &'static str| {
        let [key, mistake, status, value] = line.split('\t').collect::<Vec<_>>()[..] else {
            panic!("{line}")
        };
        Stored { key, is_listed: !mistake.starts_with("status"), status: status.parse().unwrap(), value }
    };
    lines.map(read).collect()
}

async fn seeded(values: impl Iterator<Item = (&'static str, &'static str)>) -> Api {
    let kv = Arc::new(Memory::new());
    let then =
        values.map(|(key, value)| Op::Put { key: key.into(), value: value.into(), lease: 0 }).collect();
    kv.txn(Txn { then, ..Txn::default() }).await.unwrap();
    Api::start(kv, &[]).await
}

fn path(object: &Value) -> String {
    let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let kind = GroupVersionKind::from_api_version(text("/apiVersion"), text("/kind"));
    let resource = Catalog::builtin().by_kind(&kind).unwrap().clone();
    let root = if resource.group.is_empty() { "api" } else { "apis" };
    let within = if resource.namespaced {
        format!("/namespaces/{}", text("/metadata/namespace"))
    } else {
        String::new()
    };
    format!("/{root}/{}{within}/{}/{}", text("/apiVersion"), resource.plural, text("/metadata/name"))
}

async fn send(api: &Api, method: &str, path: &str, body: Value) -> Result<Value, String> {
    let content = if method == "PATCH" { MERGE } else { "application/json" };
    let body = if body.is_null() { String::new() } else { body.to_string() };
    match api.call(method, path, content, &body).await {
        (200 | 202, text) => Ok(text.parse().unwrap()),
        (code, text) => Err(format!("{method} {path}: {code} {text}")),
    }
}

/// Reads an object, and writes it back to `path` with an annotation. The server's own controllers may write in
/// between.
async fn annotate(api: &Api, path: &str) -> Result<Value, String> {
    loop {
        let mut object = send(api, "GET", path, Value::Null).await?;
        object["metadata"]["annotations"]["example.com/edited"] = path.into();
        match send(api, "PUT", path, object).await {
            Err(text) if text.contains("the object has been modified") => {}
            answer => return answer,
        }
    }
}

async fn live_and_end(api: &Api, stored: &Stored) -> Result<(), String> {
    let object: Value = stored.value.parse().unwrap();
    let path = path(&object);
    annotate(api, &path).await?;
    if !stored.status.is_null() {
        annotate(api, &format!("{path}/status")).await?;
        send(api, "PATCH", &format!("{path}/status"), json!({"status": stored.status})).await?;
    }
    let finalizers = |names: Value| json!({"metadata": {"finalizers": names}});
    send(api, "PATCH", &path, finalizers(json!(["example.com/hold"]))).await?;
    send(api, "DELETE", &path, json!({"gracePeriodSeconds": 0, "propagationPolicy": "Background"})).await?;
    let mut released = send(api, "PATCH", &path, finalizers(Value::Null)).await?;
    if object["kind"] == "Namespace" {
        released["spec"] = json!({});
        send(api, "PUT", &format!("{path}/finalize"), released).await?;
    }
    until(async || api.call("GET", &path, "", "").await.0 == 404).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stricter_validation_does_not_block_writes_to_stored_objects() {
    let all = fixture();
    let api = seeded(all.iter().map(|stored| (stored.key, stored.value))).await;
    let mut trapped = Vec::new();
    for stored in &all {
        trapped.extend(live_and_end(&api, stored).await.err());
    }
    assert!(trapped.is_empty(), "{}", trapped.join("\n"));
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_report_names_invalid_and_unreadable_objects() {
    let all = fixture();
    let api =
        seeded(all.iter().map(|stored| (stored.key, stored.value)).chain([(DAMAGED, "{not JSON")])).await;
    api.cached().await;
    let report = send(&api, "GET", "/trireme/invalid", Value::Null).await.unwrap();
    let invalid = report["invalid"].as_array().unwrap();
    let found: BTreeSet<&str> = invalid.iter().map(|one| one["name"].as_str().unwrap()).collect();
    let name = |stored: &Stored| stored.key.rsplit('/').next().unwrap();
    let missing: Vec<&str> =
        all.iter().filter(|one| one.is_listed).map(name).filter(|n| !found.contains(n)).collect();
    assert_eq!(missing, [""; 0]);
    assert!(
        found.is_subset(&all.iter().map(name).collect()),
        "the server's own objects are valid: {found:?}"
    );
    assert!(invalid.iter().all(|one| one["errors"][0].is_string()), "{report}");
    assert_eq!(report["unreadable"], json!([DAMAGED]));

    // Access to the path alone is not enough.
    let roles = "/apis/rbac.authorization.k8s.io/v1";
    let role =
        json!({"metadata": {"name": "paths"}, "rules": [{"verbs": ["get"], "nonResourceURLs": ["*"]}]});
    let binding = json!({"metadata": {"name": "paths"}, "roleRef": {"kind": "ClusterRole", "name": "paths"},
        "subjects": [{"kind": "User", "name": "jane"}]});
    for (plural, object) in [("clusterroles", role), ("clusterrolebindings", binding)] {
        assert_eq!(
            api.call("POST", &format!("{roles}/{plural}"), "application/json", &object.to_string()).await.0,
            201
        );
    }
    let jane = api.client("jane");
    until(async || {
        call(&jane, "GET", "/trireme/invalid", &[], "").await.1.contains("may not list all resources")
    })
    .await;
    api.stop().await;
}

//! An API server that has not read the store yet, whose watch of the store is behind, or whose history is outdated.

use crate::common::{
    Api, call,
    custom::{DEFINITIONS, define, definition},
    nobody, send,
    slow::Slow,
    wait::eventually,
};
use apiserver::store::{Kv, Op, Range, Txn, memory::Memory};
use futures::future::join_all;
use kube::Client;
use serde_json::{Value, json};
use std::sync::Arc;

const JSON: &str = "application/json";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

async fn create(api: &Api, path: &str, object: Value) -> Value {
    let (code, text) = api.call("POST", path, JSON, &object.to_string()).await;
    assert_eq!(code, 201, "{text}");
    serde_json::from_str(&text).unwrap()
}

/// Sends a request and returns the status code and whether the response has `Retry-After`. A POST tries to
/// create an object named `new`.
async fn refusal(client: &Client, method: &str, path: &str) -> (u16, bool) {
    let body = if method == "POST" { br#"{"metadata": {"name": "new"}}"#.to_vec() } else { Vec::new() };
    let request = http::Request::builder().method(method).uri(path).header("content-type", JSON);
    let answer = send(client, request.body(body.into()).unwrap()).await;
    (answer.status().as_u16(), answer.headers().contains_key("retry-after"))
}

/// Lets jane read ConfigMaps, and refuses new Secrets by a webhook whose Service does not exist.
async fn add_rules(api: &Api) {
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rules = json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list"]}]);
    create(api, &format!("{rbac}/clusterroles"), json!({"metadata": {"name": "maps"}, "rules": rules})).await;
    let binding = json!({"metadata": {"name": "maps"}, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "maps"}});
    create(api, &format!("{rbac}/clusterrolebindings"), binding).await;
    let webhooks = json!({"metadata": {"name": "secrets"}, "webhooks": [{
        "name": "secrets.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "default", "name": "missing"}},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"], "operations": ["CREATE"]}]}]});
    create(api, "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", webhooks).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_answered_before_the_store_is_read() {
    let store = Arc::new(Memory::new());
    let first = Api::start(store.clone(), &[]).await;
    let things = define(&first, &definition("example.com", json!({}))).await;
    add_rules(&first).await;
    create(&first, MAPS, json!({"metadata": {"name": "kept"}})).await;
    let gone = create(&first, MAPS, json!({"metadata": {"name": "gone"}})).await;
    assert_eq!(first.call("DELETE", &format!("{MAPS}/gone"), JSON, "").await.0, 200);
    let since = gone["metadata"]["resourceVersion"].as_str().unwrap();

    let slow = Slow::new(store);
    slow.hold(true);
    let api = Api::spawn(slow.clone(), &[]);
    eventually(async || {
        Some(api.call("GET", "/livez", "", "").await).filter(|a| a.0 == 200).ok_or("not live".into())
    })
    .await;
    assert_eq!(api.call("GET", "/readyz", "", "").await.0, 500);
    let (admin, jane, anonymous) = (&api.admin, &api.client("jane"), &nobody(&api));
    // Each request with its expected response once the cache is filled.
    let requests = [
        (admin, "GET", format!("{MAPS}?resourceVersion=0"), 200, "kept"),
        (admin, "GET", format!("{MAPS}/kept?resourceVersion=0"), 200, "kept"),
        (admin, "GET", format!("{MAPS}?watch=1&timeoutSeconds=1&resourceVersion={since}"), 200, "Expired"),
        (admin, "GET", format!("{MAPS}?watch=1&timeoutSeconds=1&resourceVersion=0"), 200, "kept"),
        (admin, "GET", things, 200, "ThingList"),
        (admin, "GET", "/apis".into(), 200, "example.com/v1"),
        (admin, "GET", "/openapi/v3/apis/example.com/v1".into(), 200, "Thing"),
        (admin, "POST", SECRETS.into(), 500, "secrets.example.com"),
        (jane, "GET", MAPS.into(), 200, "kept"),
        (anonymous, "GET", "/livez".into(), 200, "ok"),
    ];
    let early =
        join_all(requests.iter().map(|(client, method, path, ..)| refusal(client, method, path))).await;
    assert_eq!(early, vec![(429, true); requests.len()]);

    slow.hold(false);
    api.ready().await;
    for (client, method, path, code, part) in &requests {
        let body = if *method == "POST" { r#"{"metadata": {"name": "new"}}"# } else { "" };
        let answer = call(client, method, path, &[("content-type", JSON)], body).await;
        assert!(answer.0 == *code && answer.1.contains(part), "{path}: {answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_server_does_not_report_a_new_kind_as_not_found() {
    let store = Arc::new(Memory::new());
    let slow = Slow::new(store.clone());
    let (first, api) = tokio::join!(Api::start(store, &[]), Api::start(slow.clone(), &[]));
    slow.hold(true);
    create(&first, DEFINITIONS, definition("example.com", json!({}))).await;
    let things = "/apis/example.com/v1/namespaces/default/things";
    crate::common::custom::until(&first, things, |code, _| code == 200).await;
    let streamed =
        format!("{MAPS}?watch=1&timeoutSeconds=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan");
    let paths =
        [things, "/apis/example.com/v1", "/apis/example.com", "/openapi/v3/apis/example.com/v1", &streamed];
    let early = join_all(paths.map(|path| refusal(&api.admin, "GET", path))).await;
    assert_eq!(early, [(429, true); 5]);
    assert_eq!(api.call("GET", "/apis/apps/v1", "", "").await.0, 200);

    slow.hold(false);
    assert_eq!(api.call("GET", things, "", "").await.0, 200);
    assert_eq!(api.call("GET", "/apis/example.com/v1/others", "", "").await.0, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_server_creates_nothing_in_a_deleted_namespace_or_definition() {
    let store = Arc::new(Memory::new());
    let slow = Slow::new(store.clone());
    let (first, api) = tokio::join!(Api::start(store, &[]), Api::start(slow.clone(), &[]));
    let things = define(&first, &definition("example.com", json!({}))).await;
    let (namespace, maps) = ("/api/v1/namespaces/doomed", "/api/v1/namespaces/doomed/configmaps");
    create(&api, "/api/v1/namespaces", json!({"metadata": {"name": "doomed"}})).await;
    for path in [namespace, things.as_str()] {
        crate::common::custom::until(&api, path, |code, _| code == 200).await;
    }
    slow.hold(true);

    let label = json!({"metadata": {"labels": {"a": "b"}}}).to_string();
    assert_eq!(first.call("PATCH", namespace, "application/merge-patch+json", &label).await.0, 200);
    create(&api, maps, json!({"metadata": {"name": "after-an-edit"}})).await;

    assert_eq!(first.call("DELETE", namespace, JSON, "").await.0, 200);
    let (code, text) = api.call("POST", maps, JSON, r#"{"metadata": {"name": "late"}}"#).await;
    assert!(code == 403 && text.contains("NamespaceTerminating"), "{text}");

    let path = format!("{DEFINITIONS}/things.example.com");
    assert_eq!(first.call("DELETE", &path, JSON, "").await.0, 200);
    crate::common::custom::until(&first, &path, |code, _| code == 404).await;
    let thing = json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "late"}});
    let (code, text) = api.call("POST", &things, JSON, &thing.to_string()).await;
    assert_eq!(code, 404, "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_api_service_is_in_discovery_at_once() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let service = json!({"metadata": {"name": "v1.tea.example.com"}, "spec": {"group": "tea.example.com",
        "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 100, "insecureSkipTLSVerify": true,
        "service": {"namespace": "default", "name": "missing"}}});
    create(&api, "/apis/apiregistration.k8s.io/v1/apiservices", service).await;
    let accept = [("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList")];
    let groups: Value = serde_json::from_str(&call(&api.admin, "GET", "/apis", &accept, "").await.1).unwrap();
    let tea = groups["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(|group| group["metadata"]["name"] == "tea.example.com");
    assert_eq!(tea.unwrap()["versions"][0]["freshness"], "Stale");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_from_another_history_is_expired() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let (_, text) =
        api.call("GET", &format!("{MAPS}?watch=1&timeoutSeconds=1&resourceVersion=900000"), "", "").await;
    let event: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((&event["type"], &event["object"]["code"]), (&json!("ERROR"), &json!(410)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_server_answers_a_dry_run_from_the_latest_state() {
    let slow = Slow::new(Arc::new(Memory::new()));
    let (api, path) = (Api::start(slow.clone(), &[]).await, format!("{MAPS}/a"));
    create(&api, MAPS, json!({"metadata": {"name": "a"}})).await;
    crate::common::custom::until(&api, &path, |code, _| code == 200).await;
    slow.hold(true);
    let merge = "application/merge-patch+json";
    assert_eq!(api.call("PATCH", &path, merge, r#"{"immutable": true}"#).await.0, 200);
    assert_eq!(
        api.call("PATCH", &format!("{path}?dryRun=All"), merge, r#"{"data": {"a": "b"}}"#).await.0,
        422
    );
    slow.hold(false);
}

#[tokio::test]
async fn a_client_that_has_seen_a_newer_history_reads_and_writes_nothing() {
    let store = Arc::new(Memory::new());
    let then = vec![Op::Put { key: "/trireme/history-start".into(), value: "7".into(), lease: 0 }];
    store.txn(Txn { then, ..Txn::default() }).await.unwrap();
    let api = Api::start(store.clone(), &[]).await;
    let ask = async |method: &str, seen: &str| {
        let body = if method == "POST" { br#"{"metadata": {"name": "new"}}"#.to_vec() } else { Vec::new() };
        let request = http::Request::builder().method(method).uri(MAPS).header("content-type", JSON);
        let request = request.header("trireme-history", seen).body(body.into()).unwrap();
        let answer = send(&api.admin, request).await;
        assert_eq!(answer.headers()["trireme-history"], "7");
        (answer.status().as_u16(), answer.headers().contains_key("connection"))
    };
    assert_eq!([ask("GET", "8").await, ask("POST", "8").await], [(503, true); 2]);
    let note = store.range(Range { key: "/trireme/history-refused".into(), ..Range::default() }).await;
    assert_eq!(note.unwrap().count, 0, "only a node's history is noted");
    assert_eq!(ask("POST", "7").await, (201, false));
    for seen in ["6", "-1", "soon"] {
        assert_eq!(ask("GET", seen).await, (200, false));
    }
}

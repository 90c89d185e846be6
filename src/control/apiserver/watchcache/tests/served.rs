//! The watch cache as clients see it through the verbs, on a server without a listener.

use super::MAX_EVENT_AGE;
use crate::{
    flags::{Config, tests::flags},
    protocol::request_info,
    server::Server,
    store::memory::Memory,
    user::{MASTERS, UserInfo},
    verbs,
};
use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use futures::StreamExt;
use serde_json::{Value, json};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

const MAPS: &str = "/api/v1/namespaces/a/configmaps";
const JSON: &str = "application/json";

struct Api {
    server: Arc<Server>,
    _feed: AbortOnDropHandle<()>,
}

impl Api {
    async fn start() -> Self {
        let (config, stop) = (Config::try_from(flags(&[])).unwrap(), CancellationToken::new());
        let server = Server::new(config, Arc::new(Memory::new()), None, stop.clone()).unwrap();
        let api =
            Api { _feed: AbortOnDropHandle::new(tokio::spawn(server.cache().clone().feed(stop))), server };
        api.create("/api/v1/namespaces", "a").await;
        api
    }

    async fn open(&self, method: &str, path: &str, accept: &str, body: &Value) -> Body {
        self.server.cache().wait_until_fresh().await.unwrap();
        let kind = if method == "PATCH" { "application/merge-patch+json" } else { JSON };
        let request = http::Request::builder().method(method).uri(path).header("Content-Type", kind);
        let request = request.header("Accept", accept).body(Body::from(body.to_string())).unwrap();
        let info = Arc::new(request_info::parse(request.method(), request.uri()));
        let user = Arc::new(UserInfo::authenticated("admin", vec![MASTERS.into()]));
        let resource = self.server.resource("", &info.resource);
        let answer = Box::pin(verbs::serve(self.server.clone(), user, info, resource, request)).await;
        answer.unwrap().into_body()
    }

    async fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        let bytes = axum::body::to_bytes(self.open(method, path, JSON, body).await, usize::MAX).await;
        let answer = parse(&bytes.unwrap());
        assert_ne!(answer["kind"], "Status", "{method} {path}: {answer}");
        answer
    }

    async fn create(&self, path: &str, name: &str) -> Value {
        self.call("POST", path, &json!({"metadata": {"name": name}})).await
    }

    async fn list(&self, query: &str) -> Value {
        self.call("GET", &format!("{MAPS}?{query}"), &Value::Null).await
    }

    /// A watch from the resourceVersion of an object.
    async fn watch(&self, from: &Value, query: &str, accept: &str) -> BodyDataStream {
        let path = format!("{MAPS}?watch=true&resourceVersion={}&{query}", meta(from, "resourceVersion"));
        self.open("GET", &path, accept, &Value::Null).await.into_data_stream()
    }
}

fn parse(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).unwrap()
}

fn meta<'o>(object: &'o Value, field: &str) -> &'o str {
    object["metadata"][field].as_str().unwrap()
}

async fn next(watch: &mut BodyDataStream) -> Option<Bytes> {
    tokio::time::timeout(Duration::from_secs(60), watch.next()).await.unwrap().map(Result::unwrap)
}

#[tokio::test]
async fn only_watches_that_missed_an_evicted_event_are_expired() {
    let api = Api::start().await;
    let (first, last) = (api.create(MAPS, "first").await, api.create(MAPS, "last").await);
    let mut running = api.watch(&first, "", JSON).await;
    next(&mut running).await.unwrap();
    api.create("/api/v1/namespaces", "other").await;
    let mut short = api.watch(&last, "allowWatchBookmarks=true&timeoutSeconds=1", JSON).await;
    let bookmark = parse(&next(&mut short).await.unwrap());
    assert_eq!((&bookmark["type"], next(&mut short).await), (&json!("BOOKMARK"), None));
    let list = api.list("").await;

    api.server.cache().sweep(Instant::now() + MAX_EVENT_AGE, 0);
    let refusal = parse(&next(&mut api.watch(&first, "", JSON).await).await.unwrap());
    assert_eq!(refusal["object"]["code"], 410, "{refusal}");
    let mut watches = vec![running];
    for from in [&last, &bookmark["object"], &list] {
        watches.push(api.watch(from, "", JSON).await);
    }
    let new = api.create(MAPS, "new").await;
    for watch in &mut watches {
        assert_eq!(parse(&next(watch).await.unwrap()), json!({"type": "ADDED", "object": new}));
    }
    api.server.draining().cancel();
    assert_eq!(next(&mut watches[0]).await, None);
}

#[tokio::test]
async fn lists_at_old_revisions_work_after_their_events_are_evicted() {
    let api = Api::start().await;
    let (first, _) = (api.create(MAPS, "a").await, api.create(MAPS, "c").await);
    let page = api.list("limit=1").await;
    api.create(MAPS, "b").await;
    api.server.cache().wait_until_fresh().await.unwrap();
    api.server.cache().sweep(Instant::now() + MAX_EVENT_AGE, 0);
    for (query, expect) in [
        (format!("continue={}", meta(&page, "continue")), "c"),
        (format!("resourceVersionMatch=Exact&resourceVersion={}", meta(&first, "resourceVersion")), "a"),
        (format!("resourceVersion={}", meta(&first, "resourceVersion")), "abc"),
    ] {
        let list = api.list(&query).await;
        let names: String = list["items"].as_array().unwrap().iter().map(|item| meta(item, "name")).collect();
        assert_eq!(names, expect, "{query}");
    }
}

#[tokio::test]
async fn a_first_page_finds_its_objects_wherever_they_are() {
    let api = Api::start().await;
    for number in 10..50 {
        let is_rare = [30, 47].contains(&number);
        let labels = json!({"rare": is_rare.to_string()});
        api.call("POST", MAPS, &json!({"metadata": {"name": format!("m{number}"), "labels": labels}})).await;
    }
    for (query, expect, has_next, remaining) in [
        ("limit=2", "m10m11", true, Some(38)),
        ("limit=1&labelSelector=rare%3Dfalse", "m10", true, None),
        ("limit=1&labelSelector=rare%3Dtrue", "m30", true, None),
        ("limit=2&labelSelector=rare%3Dtrue", "m30m47", false, None),
        ("limit=1&labelSelector=absent", "", false, None),
    ] {
        let list = api.list(query).await;
        let names: String = list["items"].as_array().unwrap().iter().map(|item| meta(item, "name")).collect();
        assert_eq!(names, expect, "{query}");
        assert_eq!(list["metadata"]["continue"].is_string(), has_next, "{query}");
        assert_eq!(list["metadata"]["remainingItemCount"].as_u64(), remaining, "{query}");
    }
}

#[tokio::test]
async fn objects_of_any_size_make_one_list() {
    let api = Api::start().await;
    let sizes = [70_000, 0, 40_000, 40_000, 200_000];
    for (number, size) in sizes.iter().enumerate() {
        let map = json!({"metadata": {"name": format!("m{number}")}, "data": {"x": "x".repeat(*size)}});
        api.call("POST", MAPS, &map).await;
    }
    let list = api.list("").await;
    let found = list["items"].as_array().unwrap().iter().map(|map| map["data"]["x"].as_str().unwrap().len());
    assert!(found.eq(sizes));
}

#[tokio::test]
async fn watchers_of_one_change_get_their_own_kind_and_form() {
    const PARTIAL: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
    let api = Api::start().await;
    let map = api.create(MAPS, "m").await;
    api.call("PATCH", &format!("{MAPS}/m"), &json!({"metadata": {"labels": {"a": "b"}}})).await;
    let line =
        async |query: &str, accept: &str| next(&mut api.watch(&map, query, accept).await).await.unwrap();
    for (query, kind) in [("", "MODIFIED"), ("labelSelector=a", "ADDED"), ("labelSelector=!a", "DELETED")] {
        let (partial, binary) = (line(query, PARTIAL).await, line(query, api::codec::protobuf::TYPE).await);
        assert_eq!(parse(&partial)["type"], kind);
        let metadata = &parse(&line(query, "application/json").await)["object"]["metadata"];
        let expect =
            json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": metadata});
        assert_eq!(parse(&partial)["object"], expect);
        assert!(binary[6..].starts_with(kind.as_bytes()), "{binary:?}");
        assert_eq!(
            (line(query, PARTIAL).await, line(query, api::codec::protobuf::TYPE).await),
            (partial, binary)
        );
    }
}

#[tokio::test]
async fn pods_of_one_template_share_much_of_their_json() {
    const PODS: &str = "/api/v1/namespaces/a/pods";
    let api = Api::start().await;
    api.create("/api/v1/namespaces/a/serviceaccounts", "default").await;
    let container = json!({"name": "web", "image": "web:1", "ports": [{"containerPort": 8080}],
        "env": [{"name": "GREETING", "value": "hello"}], "readinessProbe": {"httpGet": {"port": 8080}},
        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}}});
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}));
    let mut pod = Value::Null;
    for (name, ip) in [("p", "10.244.0.1"), ("q", "10.244.0.2")] {
        let metadata = json!({"name": name, "labels": {"app": "web"}});
        let new = json!({"metadata": metadata, "spec": {"containers": [container]}});
        api.call("POST", &format!("{PODS}?fieldManager=controller"), &new).await;
        let status =
            json!({"phase": "Running", "conditions": conditions, "podIP": ip, "podIPs": [{"ip": ip}]});
        let path = format!("{PODS}/{name}/status?fieldManager=kubelet");
        pod = api.call("PATCH", &path, &json!({"status": status})).await;
    }
    assert_eq!(api.call("GET", &format!("{PODS}/q"), &Value::Null).await, pod);
    let entry = api.server.cache().get(&api.server.resource("", "pods"), "a", "q").unwrap();
    let (own, whole) = (entry.unshared_len(), pod.to_string().len());
    println!("{own} of {whole} bytes are its own");
    assert!(own < whole * 3 / 4, "{own} of {whole} bytes are its own");
    assert!(size_of_val(&*entry) <= 240, "every object has one: {}", size_of_val(&*entry));
}

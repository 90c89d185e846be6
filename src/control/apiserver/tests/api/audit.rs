//! The audit log: its configuration and its events.

use crate::common::{Api, call, nobody, socket::Socket};
use apiserver::store::memory::Memory;
use serde_json::{Value, json};
use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

const JSON: &str = "application/json";
const LOG: [&str; 2] = ["--audit-policy-file={folder}/policy.yaml", "--audit-log-path={folder}/audit.log"];

const RULES: &str = "omitStages: [RequestReceived]\nrules:\n\
    - {level: None, users: [system:anonymous], nonResourceURLs: ['/readyz*']}\n\
    - {level: Metadata, resources: [{resources: [secrets]}]}\n\
    - {level: RequestResponse, omitManagedFields: true, resources: [{resources: [configmaps]}]}\n\
    - {level: Request, resources: [{group: apps}]}\n\
    - {level: Metadata, nonResourceURLs: [/version]}\n";

/// Starts a server with an audit policy. Its files are in `folder`.
async fn audited(folder: &Path, rules: &str, extra: &[&str]) -> Api {
    let policy = format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{rules}");
    std::fs::write(folder.join("policy.yaml"), policy).unwrap();
    let own = |flag: &&str| flag.replace("{folder}", &folder.display().to_string());
    let flags: Vec<String> = LOG.iter().chain(extra).map(own).collect();
    Api::start(Arc::new(Memory::new()), &flags.iter().map(String::as_str).collect::<Vec<_>>()).await
}

fn events(folder: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(folder.join("audit.log")).unwrap();
    // The last line may be half written: the end of a list or watch is recorded after its response.
    text.split_inclusive('\n')
        .filter(|line| line.ends_with('\n'))
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Waits for `count` audit events of requests to a URI, and returns them.
async fn about(folder: &Path, uri: &str, count: usize) -> Vec<Value> {
    let begun = Instant::now();
    loop {
        let found: Vec<Value> = events(folder).into_iter().filter(|e| e["requestURI"] == uri).collect();
        if found.len() >= count || begun.elapsed() > Duration::from_secs(10) {
            assert_eq!(found.len(), count, "{uri}: {found:#?}");
            return found;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_over_websocket_is_complete_when_it_ends() {
    let folder = tempfile::tempdir().unwrap();
    let api = audited(folder.path(), RULES, &[]).await;
    let uri = "/api/v1/configmaps?watch=1";
    let mut socket = Socket::open(&api, Some("admin"), uri, &[]).await.unwrap();
    socket.next().await.unwrap();
    let started = about(folder.path(), uri, 1).await.remove(0);
    assert_eq!([&started["stage"], &started["verb"]], ["ResponseStarted", "watch"]);
    drop(socket);
    let complete = about(folder.path(), uri, 2).await.remove(1);
    assert_eq!(
        (&complete["stage"], &complete["responseStatus"]["code"]),
        (&json!("ResponseComplete"), &json!(101))
    );
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_recorded_as_the_policy_says() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let api = audited(folder, RULES, &[]).await;

    // The object's content stays out of the log at level Metadata.
    let secrets = "/api/v1/namespaces/default/secrets";
    let secret = json!({"metadata": {"name": "s"}, "stringData": {"password": "hunter2"}}).to_string();
    let headers = [
        ("content-type", JSON),
        ("audit-id", "my-id"),
        ("user-agent", "test/1"),
        ("x-forwarded-for", "10.1.1.1"),
    ];
    assert_eq!(call(&api.admin, "POST", secrets, &headers, &secret).await.0, 201);
    let event = about(folder, secrets, 1).await.remove(0);
    let received = event["requestReceivedTimestamp"].as_str().unwrap();
    let stage = event["stageTimestamp"].as_str().unwrap();
    assert!(received < stage && received.len() == "2026-01-01T00:00:00.000000Z".len(), "{event}");
    let extra = event["user"]["extra"].clone();
    assert!(
        extra["authentication.kubernetes.io/credential-id"][0].as_str().unwrap().starts_with("X509SHA256=")
    );
    assert_eq!(
        event,
        json!({
            "kind": "Event",
            "apiVersion": "audit.k8s.io/v1",
            "level": "Metadata",
            "auditID": "my-id",
            "stage": "ResponseComplete",
            "requestURI": secrets,
            "verb": "create",
            "user": {
                "username": "kubernetes-admin",
                "groups": ["system:masters", "system:authenticated"],
                "extra": extra,
            },
            "sourceIPs": ["10.1.1.1", "127.0.0.1"],
            "userAgent": "test/1",
            "objectRef": {"resource": "secrets", "namespace": "default", "name": "s", "apiVersion": "v1"},
            "responseStatus": {"metadata": {}, "code": 201},
            "requestReceivedTimestamp": received,
            "stageTimestamp": stage,
            "annotations": {"authorization.k8s.io/decision": "allow", "authorization.k8s.io/reason": ""},
        })
    );
    assert!(!std::fs::read_to_string(folder.join("audit.log")).unwrap().contains("hunter2"));

    // A deletion returns a Status, which is small enough to be logged at every level.
    assert_eq!(api.call("DELETE", &format!("{secrets}/s"), "", "").await.0, 200);
    let event = about(folder, &format!("{secrets}/s"), 1).await.remove(0);
    assert_eq!(event["responseStatus"]["status"], "Success", "{event}");
    assert_eq!(event["responseStatus"]["details"]["name"], "s");
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_are_recorded_where_the_policy_wants_them() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let api = audited(folder, RULES, &[]).await;
    let maps = "/api/v1/namespaces/default/configmaps";
    let map = json!({"metadata": {"name": "m"}, "data": {"a": "1"}}).to_string();
    assert_eq!(api.call("POST", maps, JSON, &map).await.0, 201);
    let event = about(folder, maps, 1).await.remove(0);
    let sent =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"a": "1"}});
    assert_eq!(event["requestObject"], sent);
    let (answer, metadata) = (&event["responseObject"], &event["responseObject"]["metadata"]);
    assert_eq!((&answer["data"], &metadata["name"]), (&json!({"a": "1"}), &json!("m")));
    assert!(metadata["uid"].is_string() && metadata.get("managedFields").is_none(), "{event}");
    let patched = format!("{maps}/m");
    let patch = r#"{"data":{"a":null}}"#;
    assert_eq!(api.call("PATCH", &patched, "application/merge-patch+json", patch).await.0, 200);
    assert_eq!(about(folder, &patched, 1).await[0]["requestObject"], json!({"data": {"a": null}}));
    assert_eq!(api.call("GET", &format!("{maps}?limit=500"), "", "").await.0, 200);
    let event = about(folder, &format!("{maps}?limit=500"), 1).await.remove(0);
    assert_eq!(event["responseObject"]["kind"], "ConfigMapList", "{event}");

    // A watch has an event when it begins and one when it ends.
    let watch = format!("{maps}?watch=true&timeoutSeconds=1");
    assert_eq!(api.call("GET", &watch, "", "").await.0, 200);
    let stages: Vec<Value> =
        about(folder, &watch, 2).await.iter().map(|event| event["stage"].clone()).collect();
    assert_eq!(stages, ["ResponseStarted", "ResponseComplete"]);

    assert_eq!(api.call("GET", "/version", "", "").await.0, 200);
    let event = about(folder, "/version", 1).await.remove(0);
    assert!(event.get("objectRef").is_none() && event["verb"] == "get", "{event}");
    // A request that matches no rule is not logged.
    assert_eq!(api.call("GET", "/api/v1/nodes", "", "").await.0, 200);
    about(folder, "/api/v1/nodes", 0).await;

    let (_, metrics) = api.call("GET", "/metrics", "", "").await;
    let value = |name: &str| {
        let line =
            metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("{name}"));
        line.trim().parse::<usize>().unwrap()
    };
    assert_eq!(value("apiserver_audit_event_total"), events(folder).len());
    assert!(!metrics.contains("apiserver_audit_error_total{"), "nothing is lost");
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_requests_are_recorded() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let api = audited(folder, "rules: [{level: Metadata}]", &[]).await;
    let path = "/api/v1/namespaces/default/secrets/x";
    assert_eq!(call(&nobody(&api), "GET", path, &[("authorization", "Bearer a.b.c")], "").await.0, 401);
    let event = about(folder, path, 1).await.remove(0);
    assert_eq!(event["stage"], "ResponseStarted");
    assert_eq!(event["user"], json!({}));
    assert_eq!(event["responseStatus"]["code"], 401);
    assert_eq!(event["responseStatus"]["message"], "Authentication failed, attempted: bearer");
    assert!(!event.to_string().contains("a.b.c"), "{event}");

    let path = "/api/v1/namespaces/default/secrets/y";
    assert_eq!(call(&api.client("jane"), "GET", path, &[], "").await.0, 403);
    let events = about(folder, path, 2).await;
    assert_eq!(
        (&events[0]["stage"], &events[1]["stage"]),
        (&json!("RequestReceived"), &json!("ResponseComplete"))
    );
    assert_eq!(events[0]["auditID"], events[1]["auditID"]);
    assert_eq!(events[1]["annotations"]["authorization.k8s.io/decision"], "forbid");
    assert_eq!(events[1]["responseStatus"]["reason"], "Forbidden", "{}", events[1]);
    assert_eq!(events[1]["user"]["username"], "jane");

    let path = "/api/v1/namespaces/default/secrets/z";
    let headers = [("impersonate-user", "bob"), ("impersonate-group", "ops")];
    assert_eq!(call(&api.admin, "GET", path, &headers, "").await.0, 403);
    let events = about(folder, path, 2).await;
    assert_eq!(events[1]["user"]["username"], "kubernetes-admin");
    let bob = json!({"username": "bob", "groups": ["ops", "system:authenticated"]});
    assert_eq!(events[1]["impersonatedUser"], bob);
    assert!(events[0].get("impersonatedUser").is_none());
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admission_leaves_annotations() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let rules = "omitStages: [RequestReceived]\nrules: [{level: Metadata, verbs: [create], resources: [{resources: [pods, configmaps]}]}]";
    let api = audited(folder, rules, &[]).await;
    let post = async |path: &str, body: Value| {
        let (code, text) = api.call("POST", path, JSON, &body.to_string()).await;
        assert_eq!(code, 201, "{text}");
    };
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline", "pod-security.kubernetes.io/audit": "restricted"});
    post("/api/v1/namespaces", json!({"metadata": {"name": "a", "labels": labels}})).await;
    let account = json!({"metadata": {"name": "default"}});
    post("/api/v1/namespaces/a/serviceaccounts", account).await;
    post(
        "/api/v1/namespaces/a/pods",
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}}),
    )
    .await;
    let event = about(folder, "/api/v1/namespaces/a/pods", 1).await.remove(0);
    assert_eq!(event["annotations"]["pod-security.kubernetes.io/enforce-policy"], "baseline:latest");
    let found = event["annotations"]["pod-security.kubernetes.io/audit-violations"].as_str().unwrap();
    assert!(
        found.starts_with(
            "would violate PodSecurity \"restricted:latest\": allowPrivilegeEscalation != false"
        ),
        "{found}"
    );

    let group = "/apis/admissionregistration.k8s.io/v1";
    let policy = json!({"metadata": {"name": "short"}, "spec": {
        "matchConstraints": {"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]}]},
        "validations": [{"expression": "size(object.metadata.name) < 3", "message": "too long"}],
        "auditAnnotations": [{"key": "name", "valueExpression": "string(object.metadata.name)"}],
    }});
    post(&format!("{group}/validatingadmissionpolicies"), policy).await;
    let binding =
        json!({"metadata": {"name": "all"}, "spec": {"policyName": "short", "validationActions": ["Audit"]}});
    post(&format!("{group}/validatingadmissionpolicybindings"), binding).await;
    let maps = "/api/v1/namespaces/a/configmaps";
    let begun = Instant::now();
    let annotations = loop {
        let name = format!("long-{}", begun.elapsed().as_nanos());
        post(maps, json!({"metadata": {"name": name}})).await;
        let events = events(folder);
        let annotations = events.last().unwrap()["annotations"].clone();
        if annotations.get("short/name").is_some() {
            assert_eq!(annotations["short/name"], name);
            break annotations;
        }
        assert!(begun.elapsed() < Duration::from_secs(10), "{annotations}");
    };
    let found = annotations["validation.policy.admission.k8s.io/validation_failure"].as_str().unwrap();
    let failure = json!([{"message": "too long", "policy": "short", "binding": "all", "expressionIndex": 0, "validationActions": ["Audit"]}]);
    assert_eq!(serde_json::from_str::<Value>(found).unwrap(), failure);
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_webhook_gets_batches() {
    let lists: Arc<Mutex<Vec<(String, Value)>>> = Arc::default();
    let seen = lists.clone();
    let take = move |uri: http::Uri, body: bytes::Bytes| async move {
        let mut seen = seen.lock();
        seen.push((uri.path().to_owned(), serde_json::from_slice(&body).unwrap()));
        // The first attempt fails, and is repeated.
        if seen.len() == 1 { http::StatusCode::SERVICE_UNAVAILABLE } else { http::StatusCode::OK }
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/audit", listener.local_addr().unwrap());
    let served = tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(take)).await });
    let folder = tempfile::tempdir().unwrap();
    let kubeconfig = format!(
        "{{apiVersion: v1, kind: Config, current-context: a, clusters: [{{name: a, cluster: {{server: '{url}'}}}}], users: [{{name: a, user: {{}}}}], contexts: [{{name: a, context: {{cluster: a, user: a}}}}]}}"
    );
    std::fs::write(folder.path().join("webhook.conf"), kubeconfig).unwrap();
    let rules = "omitStages: [RequestReceived]\nrules: [{level: Metadata, nonResourceURLs: [/version]}]";
    let flags = [
        "--audit-webhook-config-file={folder}/webhook.conf",
        "--audit-webhook-batch-max-size=3",
        "--audit-webhook-batch-max-wait=1h",
        "--audit-webhook-initial-backoff=100ms",
    ];
    let api = audited(folder.path(), rules, &flags).await;
    for _ in 0..3 {
        assert_eq!(api.call("GET", "/version", "", "").await.0, 200);
    }
    let begun = Instant::now();
    while lists.lock().len() < 2 {
        assert!(begun.elapsed() < Duration::from_secs(10));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let lists = lists.lock().clone();
    assert_eq!(lists[0], lists[1]);
    assert_eq!((lists[0].0.as_str(), &lists[0].1["kind"]), ("/audit", &json!("EventList")));
    assert_eq!(lists[0].1["items"], Value::from(events(folder.path())));
    api.stop().await;
    served.abort();
}

#[tokio::test]
async fn an_invalid_policy_fails_startup() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("policy.yaml");
    let text = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: None\n- level: Everything\n";
    std::fs::write(&path, text).unwrap();
    let path = path.display();
    let found = Api::refusal(Arc::new(Memory::new()), &[&format!("--audit-policy-file={path}")]).await;
    assert_eq!(
        found,
        format!(
            "cannot set up the audit log\n--audit-policy-file: {path} is not a valid Policy: rules[1].level: Unsupported value: \"Everything\": supported values: \"None\", \"Metadata\", \"Request\", \"RequestResponse\"\n"
        )
    );
    let found = Api::refusal(Arc::new(Memory::new()), &["--audit-policy-file=/absent.yaml"]).await;
    assert!(found.contains("--audit-policy-file: cannot read /absent.yaml\nNo such file"), "{found}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_pushes_no_change_out_of_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let limits = ["--audit-log-maxsize=1", "--audit-log-maxbackup=1", "--audit-log-min-retention=12h"];
    let api = audited(folder, "omitStages: [RequestReceived]\nrules: [{level: Metadata}]", &limits).await;
    let maps = "/api/v1/namespaces/default/configmaps";
    crate::common::grants::let_jane(
        &api,
        "maps",
        json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["create"]}]),
    )
    .await;
    let (jane, stranger) = (api.client("jane"), nobody(&api));
    let create = async |client, path: &str, name: &str| {
        call(
            client,
            "POST",
            path,
            &[("content-type", JSON)],
            &json!({"metadata": {"name": name}}).to_string(),
        )
        .await
    };
    assert_eq!(create(&jane, maps, "evidence").await.0, 201);
    assert_eq!(create(&jane, maps, &"X".repeat(1 << 20)).await.0, 422);

    // Each flood is larger than the log.
    let padding = "x".repeat(15_000);
    let long = format!("{maps}?padding={padding}");
    let mut created = Vec::new();
    for number in 0..150 {
        let name = format!("flood-{number}");
        let (code, text) = create(&jane, &long, &name).await;
        assert!(code == 201 || code == 429 && text.contains("share of the audit log"), "{code} {text}");
        created.extend((code == 201).then_some(name));
        assert_eq!(call(&stranger, "GET", &format!("/version?{padding}"), &[], "").await.0, 200);
    }
    assert!((10..20).contains(&created.len()), "{created:?}");
    let names: Vec<Value> = events(folder).iter().map(|event| event["objectRef"]["name"].clone()).collect();
    assert!(names.contains(&json!("evidence")) && created.iter().all(|name| names.contains(&json!(name))));

    for number in 0..20 {
        assert_eq!(create(&api.admin, &long, &format!("admin-{number}")).await.0, 201);
    }
    api.stop().await;
}

//! The reviews that webhooks receive for each verb and subresource, and the effect of their patches. The expected values
//! are those of kube-apiserver 1.34, from tests/differential/admission.

use crate::common::{Api, kubelet::https, send};
use apiserver::store::memory::Memory;
use axum::{
    Json, Router,
    extract::{Path, State},
    routing::post,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use parking_lot::Mutex;
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Requests, each followed by indented checks. A request is `METHOD PATH [BODY] [| ANSWERS]`, where `~` is the
/// namespace and ANSWERS maps a webhook to its `patch` and other fields of its response. A check is a JSON pointer
/// and a value: `null` is absent too, and `"*"` is anything else. With `"node": NAME` in ANSWERS a node with all
/// permissions sends the request. `$uid` is the UID in the last response, and `$request` a signing request.
const TABLE: &str = include_str!("reviews.txt");

#[derive(Default)]
struct Calls {
    answers: Value,
    order: Vec<String>,
    /// The last request to each webhook.
    requests: serde_json::Map<String, Value>,
}

type Shared = Arc<Mutex<Calls>>;

async fn answer(
    State(calls): State<Shared>,
    Path(hook): Path<String>,
    Json(review): Json<Value>,
) -> Json<Value> {
    let mut calls = calls.lock();
    let mut response = json!({"uid": review["request"]["uid"], "allowed": true});
    for (field, value) in calls.answers[&hook].as_object().into_iter().flatten() {
        response[field] = value.clone();
        if field == "patch" {
            response["patch"] = BASE64_STANDARD.encode(value.to_string()).into();
            response["patchType"] = "JSONPatch".into();
        }
    }
    calls.order.push(hook.clone());
    calls.requests.insert(hook, review["request"].clone());
    Json(json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response}))
}

async fn register(api: &Api, url: &str, pem: &str) {
    let hook = |name: &str, more: Value| {
        let mut hook = json!({
            "name": format!("{name}.example.com"), "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "timeoutSeconds": 30,
            "clientConfig": {"url": format!("{url}/{name}"), "caBundle": BASE64_STANDARD.encode(pem)},
            "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]}],
        });
        hook.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        hook
    };
    let labelled = |key: &str| json!({"matchExpressions": [{"key": key, "operator": "Exists"}]});
    let again = json!({"reinvocationPolicy": "IfNeeded", "objectSelector": labelled("again")});
    let broken = json!({"objectSelector": labelled("broken"),
        "matchConditions": [{"name": "a", "expression": "object.missing == 1"}]});
    let rule = json!({"operations": ["*"], "apiGroups": [""], "apiVersions": ["*"], "resources": ["namespaces/status"]});
    let selected = json!({"namespaceSelector": labelled("selected"), "rules": [rule]});
    for (kind, hooks) in [
        ("mutating", json!([hook("before", again.clone()), hook("mutate", json!({})), hook("after", again)])),
        (
            "validating",
            json!([hook("validate", json!({})), hook("broken", broken), hook("selected", selected)]),
        ),
    ] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations");
        let configuration = json!({"metadata": {"name": "c"}, "webhooks": hooks}).to_string();
        let (code, text) = api.call("POST", &path, "application/json", &configuration).await;
        assert_eq!(code, 201, "{text}");
    }
}

/// Sends the request of a line. Returns the tree that its checks point into.
async fn observe(api: &Api, calls: &Shared, line: &str) -> Value {
    let (request, answers) = line.split_once(" | ").unwrap_or((line, "null"));
    let mut words = request.splitn(3, ' ');
    let [method, path, body] = [(); 3].map(|()| words.next().unwrap_or_default());
    api.cached().await;
    *calls.lock() = Calls { answers: serde_json::from_str(answers).expect(line), ..Calls::default() };
    let path = path.replace('~', "namespaces/default");
    let path = if path.starts_with('/') { path } else { format!("/api/v1/{path}") };
    let media = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let mut request = http::Request::builder().method(method).uri(path).header("content-type", media);
    if let Some(node) = calls.lock().answers["node"].as_str() {
        request = request.header("impersonate-user", format!("system:node:{node}"));
        request =
            request.header("impersonate-group", "system:nodes").header("impersonate-group", "system:masters");
    }
    let response = send(&api.admin, request.body(body.as_bytes().to_vec().into()).unwrap()).await;
    let Calls { order, requests, .. } = std::mem::take(&mut *calls.lock());
    let mut seen = Value::Object(requests);
    seen["calls"] = order.join(" ").into();
    seen["code"] = response.status().as_u16().into();
    seen["warning"] = response.headers().get("warning").map(|text| text.to_str().unwrap()).into();
    seen["body"] = serde_json::from_slice(response.body()).unwrap_or_default();
    seen
}

#[tokio::test]
async fn webhooks_receive_what_kubernetes_sends() {
    let (calls, stop) = (Shared::default(), CancellationToken::new());
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let routes = Router::new().route("/{hook}", post(answer)).with_state(calls.clone());
    let (url, pem) = https("127.0.0.1", routes, &stop).await;
    register(&api, &url, &pem).await;
    let signing_request = CertificateParams::default()
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let signing_request = BASE64_STANDARD.encode(signing_request.unwrap().pem().unwrap());
    let (mut request, mut seen, mut wrong) = ("", Value::Null, Vec::new());
    for line in TABLE.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let Some(check) = line.strip_prefix("  ") else {
            let uid = seen["body"]["metadata"]["uid"].as_str().unwrap_or_default();
            let filled = line.replace("$uid", uid).replace("$request", &signing_request);
            (request, seen) = (line, observe(&api, &calls, &filled).await);
            continue;
        };
        let (pointer, expect) = check.split_once(' ').expect(line);
        let (found, expect) =
            (seen.pointer(pointer).unwrap_or(&Value::Null), expect.parse::<Value>().expect(line));
        if *found != expect && (expect != "*" || found.is_null()) {
            wrong.push(format!("{request}\n{line}, found {found}; {}", seen["body"]["message"]));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    api.stop().await;
    stop.cancel();
}

//! Admission webhooks against a server with correct and faulty responses.

use crate::common::{
    Api, call,
    kubelet::{in_a_namespace, webhook},
    wait::until,
};
use apiserver::store::memory::Memory;
use axum::{
    Json, Router,
    extract::{Path, State},
    response::Redirect,
    routing::post,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use futures::future::join_all;
use serde_json::{Value, json};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

const JSON: &str = "application/json";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Requests that webhooks got, each with the path of its webhook.
type Asked = Arc<Mutex<Vec<(String, Value)>>>;

#[test]
#[ignore = "needs root"]
fn webhooks_are_asked() {
    in_a_namespace("webhooks::inside");
}

async fn answer(
    State(asked): State<Asked>,
    Path(does): Path<String>,
    Json(review): Json<Value>,
) -> Json<Value> {
    let request = review["request"].clone();
    let data = |field: &str| request["object"]["data"].get(field).is_some();
    asked.lock().push((does.clone(), request.clone()));
    let add = |field: &str| {
        let patch = json!([{"op": "add", "path": format!("/data/{field}"), "value": "yes"}]);
        json!({"allowed": true, "patchType": "JSONPatch", "patch": BASE64_STANDARD.encode(patch.to_string())})
    };
    let mut response = match does.as_str() {
        "deny" => {
            json!({"allowed": false, "status": {"message": "never", "code": 403}, "warnings": ["think again"]})
        }
        "first" if data("start") => add("first"),
        "second" if data("first") => add("second"),
        "rename" => {
            let patch = json!([{"op": "replace", "path": "/metadata/namespace", "value": "kube-system"}]);
            json!({"allowed": true, "patchType": "JSONPatch", "patch": BASE64_STANDARD.encode(patch.to_string())})
        }
        "hang" => std::future::pending().await,
        "slow" => {
            tokio::time::sleep(Duration::from_secs(5)).await;
            json!({"allowed": true})
        }
        _ => json!({"allowed": true}),
    };
    response["uid"] = if does == "liar" { "other".into() } else { request["uid"].clone() };
    Json(json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}))
}

fn verdict(review: &Value, allowed: bool) -> String {
    let response = json!({"uid": review["request"]["uid"], "allowed": allowed});
    json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}).to_string()
}

/// A response that is valid but too large.
async fn huge(Json(review): Json<Value>) -> String {
    verdict(&review, true) + &" ".repeat(4 << 20)
}

/// A webhook that creates the ConfigMap `inner` while it reviews the ConfigMap `outer`. That create calls the
/// same webhook again.
async fn callback(State(client): State<kube::Client>, Json(review): Json<Value>) -> String {
    if review["request"]["name"] != "outer" {
        return verdict(&review, true);
    }
    let (code, _) = call(&client, "POST", MAPS, &[], r#"{"metadata": {"name": "inner"}}"#).await;
    verdict(&review, code == 201)
}

fn unusual(client: kube::Client) -> Router {
    Router::new()
        .route("/html", post(|_: String| async { "<html>" }))
        .route("/redirect", post(|_: String| async { Redirect::temporary("/allow") }))
        .route("/huge", post(huge))
        .route("/callback", post(callback))
        .with_state(client)
}

struct Hooks {
    api: Api,
    asked: Asked,
    url: String,
    bundle: String,
}

impl Hooks {
    /// Registers webhooks for ConfigMaps (`mutating` or `validating`), and waits until they are in the watch cache.
    async fn register(&self, kind: &str, hooks: &[(&str, Value)]) {
        let hook = |(does, more): &(&str, Value)| {
            let mut hook = json!({
                "name": format!("{does}.example.com"), "sideEffects": "None", "admissionReviewVersions": ["v1"],
                "clientConfig": {"url": format!("{}/{does}", self.url), "caBundle": self.bundle},
                "rules": [{"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}],
            });
            hook.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            hook
        };
        let webhooks: Vec<Value> = hooks.iter().map(hook).collect();
        let kind = if kind == "mutating" { "Mutating" } else { "Validating" };
        let configuration = json!({"apiVersion": "admissionregistration.k8s.io/v1",
            "kind": format!("{kind}WebhookConfiguration"), "metadata": {"name": "c"}, "webhooks": webhooks});
        let path = self.path(kind);
        let (code, text) = self.api.call("POST", &path, JSON, &configuration.to_string()).await;
        assert_eq!(code, 201, "{text}");
        self.api.cached().await;
        self.asked.lock().clear();
    }

    fn path(&self, kind: &str) -> String {
        format!("/apis/admissionregistration.k8s.io/v1/{}webhookconfigurations", kind.to_lowercase())
    }

    async fn forget(&self, kind: &str) {
        let (code, text) = self.api.call("DELETE", &format!("{}/c", self.path(kind)), JSON, "").await;
        assert_eq!(code, 200, "{text}");
        self.api.cached().await;
    }

    async fn create(&self, name: &str, data: Value) -> (u16, Value) {
        let map = json!({"metadata": {"name": name}, "data": data});
        let (code, text) = self.api.call("POST", MAPS, JSON, &map.to_string()).await;
        (code, serde_json::from_str(&text).unwrap())
    }

    async fn exists(&self, name: &str) -> bool {
        self.api.call("GET", &format!("{MAPS}/{name}"), JSON, "").await.0 == 200
    }

    fn calls(&self) -> Vec<String> {
        self.asked.lock().drain(..).map(|(does, _)| does).collect()
    }
}

#[tokio::test]
#[ignore = "run by webhooks_are_asked in a network namespace"]
async fn inside() {
    let (asked, stop) = (Asked::default(), CancellationToken::new());
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let routes = Router::new().route("/{does}", post(answer)).with_state(asked.clone());
    let (url, bundle) = webhook(routes.merge(unusual(api.admin.clone())), &stop).await;
    let hooks = Hooks { api, asked, url, bundle };
    denials(&hooks).await;
    hanging(&hooks).await;
    failures(&hooks).await;
    changes(&hooks).await;
    unreadable_answers(&hooks).await;
    redirects(&hooks).await;
    no_lockout(&hooks).await;
    dry_runs(&hooks).await;
    callbacks(&hooks).await;
    scales(&hooks).await;
    hooks.api.stop().await;
    stop.cancel();
}

async fn denials(hooks: &Hooks) {
    hooks
        .register(
            "validating",
            &[("deny", json!({"objectSelector": {"matchLabels": {"a": "b"}}})), ("watch", json!({}))],
        )
        .await;
    let (code, made) = hooks.create("free", json!({"x": "1"})).await;
    assert_eq!(code, 201, "{made}");
    let request = hooks.asked.lock()[0].1.clone();
    assert_eq!(request["kind"], json!({"group": "", "version": "v1", "kind": "ConfigMap"}));
    assert_eq!(request["resource"], json!({"group": "", "version": "v1", "resource": "configmaps"}));
    assert_eq!((&request["name"], &request["namespace"]), (&json!("free"), &json!("default")));
    assert_eq!((&request["operation"], &request["oldObject"]), (&json!("CREATE"), &Value::Null));
    assert_eq!(request["object"]["data"], json!({"x": "1"}));
    assert_eq!(request["userInfo"]["username"], "kubernetes-admin");
    assert_eq!(hooks.calls(), ["watch"]);
    let patch = json!({"metadata": {"labels": {"a": "b"}}});
    let one = format!("{MAPS}/free");
    let (code, text) =
        hooks.api.call("PATCH", &one, "application/merge-patch+json", &patch.to_string()).await;
    let why = "admission webhook \\\"deny.example.com\\\" denied the request: never";
    assert!(code == 403 && text.contains(why), "{code} {text}");
    let mut calls = hooks.calls();
    calls.sort();
    calls.dedup();
    assert_eq!(calls, ["deny", "watch"]);
    hooks.forget("validating").await;

    let when = |may: &str| {
        let expression = format!("{may}authorizer.requestResource.check('custom').allowed()");
        json!({"matchConditions": [{"name": "custom", "expression": expression}]})
    };
    hooks.register("validating", &[("deny", when("!")), ("watch", when(""))]).await;
    assert_eq!(
        (hooks.create("permitted", json!({})).await.0, hooks.calls()),
        (201, vec!["watch".to_owned()])
    );
    hooks.forget("validating").await;
}

/// More requests than the server has threads wait for a webhook, and other requests are answered meanwhile.
async fn hanging(hooks: &Hooks) {
    const HELD: usize = 20;
    hooks.register("validating", &[("hang", json!({"timeoutSeconds": 30}))]).await;
    let held = join_all((0..HELD).map(|_| hooks.create("held", json!({}))));
    let others = async {
        until(async || hooks.asked.lock().len() == HELD).await;
        let namespace = json!({"metadata": {"name": "beside"}}).to_string();
        let written = hooks.api.call("POST", "/api/v1/namespaces", "application/json", &namespace).await;
        (written.0, hooks.api.call("GET", MAPS, "application/json", "").await.0)
    };
    tokio::select! {
        answers = held => panic!("the webhook's timeout came first: {answers:?}"),
        codes = others => assert_eq!(codes, (201, 200)),
    }
    hooks.calls();
    hooks.forget("validating").await;
}

async fn failures(hooks: &Hooks) {
    hooks.register("validating", &[("slow", json!({"timeoutSeconds": 1}))]).await;
    let begun = Instant::now();
    let (code, answer) = hooks.create("late", json!({})).await;
    let message = answer["message"].as_str().unwrap();
    let beginning =
        "Internal error occurred: failed calling webhook \"slow.example.com\": failed to call webhook: Post ";
    assert!(code == 500 && message.starts_with(beginning), "{message}");
    assert!(message.ends_with("/slow?timeout=1s\": context deadline exceeded"), "{message}");
    // An update is planned twice, on the cached and on the stored state. A webhook that failed is not called
    // again.
    let (code, _) = hooks
        .api
        .call("PATCH", &format!("{MAPS}/free"), "application/merge-patch+json", "{\"data\":{\"a\":\"b\"}}")
        .await;
    assert_eq!((code, hooks.calls().len()), (500, 2));
    assert!(begun.elapsed() < Duration::from_secs(4), "the requests take no longer than the timeouts");
    hooks.forget("validating").await;
    let ignored = json!({"timeoutSeconds": 1, "failurePolicy": "Ignore"});
    hooks.register("validating", &[("slow", ignored.clone()), ("liar", ignored)]).await;
    assert_eq!(hooks.create("ignored", json!({})).await.0, 201);
    hooks.forget("validating").await;
    hooks.register("validating", &[("liar", json!({}))]).await;
    let (code, answer) = hooks.create("lied", json!({})).await;
    let message = answer["message"].as_str().unwrap();
    assert!(
        code == 500 && message.contains("received invalid webhook response: expected response.uid="),
        "{message}"
    );
    hooks.forget("validating").await;
    hooks.register("mutating", &[("rename", json!({}))]).await;
    let (code, answer) = hooks.create("moved", json!({})).await;
    assert!(
        code == 500 && answer["message"].as_str().unwrap().contains("namespace must not change"),
        "{answer}"
    );
    hooks.forget("mutating").await;
}

async fn changes(hooks: &Hooks) {
    let again = json!({"reinvocationPolicy": "IfNeeded"});
    hooks.register("mutating", &[("second", again), ("first", json!({}))]).await;
    let (_, made) = hooks.create("changed", json!({"start": "yes"})).await;
    assert_eq!(made["data"], json!({"start": "yes", "first": "yes", "second": "yes"}));
    assert_eq!(hooks.calls(), ["second", "first", "second"]);
    // Webhook configurations are not sent to webhooks.
    hooks.forget("mutating").await;
    assert!(hooks.calls().is_empty());
}

async fn unreadable_answers(hooks: &Hooks) {
    for (does, why) in [("html", "couldn't decode the answer"), ("huge", "length limit exceeded")] {
        hooks.register("validating", &[(does, json!({}))]).await;
        let (code, answer) = hooks.create(does, json!({})).await;
        assert!(code == 500 && answer["message"].as_str().unwrap().contains(why), "{answer}");
        hooks.forget("validating").await;
        hooks.register("mutating", &[(does, json!({"failurePolicy": "Ignore"}))]).await;
        assert_eq!(hooks.create(does, json!({})).await.0, 201, "{does}");
        hooks.forget("mutating").await;
    }
}

async fn redirects(hooks: &Hooks) {
    hooks.register("validating", &[("redirect", json!({}))]).await;
    assert_eq!((hooks.create("redirected", json!({})).await.0, hooks.calls()), (500, Vec::new()));
    hooks.forget("validating").await;
}

/// A webhook that denies everything can be deleted.
async fn no_lockout(hooks: &Hooks) {
    let all = json!({"rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]}]});
    hooks.register("validating", &[("deny", all)]).await;
    assert_eq!(hooks.create("denied", json!({})).await.0, 403);
    hooks.forget("validating").await;
}

async fn dry_runs(hooks: &Hooks) {
    hooks.register("mutating", &[("first", json!({"sideEffects": "NoneOnDryRun"}))]).await;
    let map = json!({"metadata": {"name": "dry"}, "data": {"start": "yes"}}).to_string();
    let (code, text) = hooks.api.call("POST", &format!("{MAPS}?dryRun=All"), JSON, &map).await;
    assert!(code == 201 && text.contains(r#""first":"yes""#), "{code} {text}");
    let request = hooks.asked.lock()[0].1.clone();
    assert_eq!((&request["dryRun"], &request["options"]["dryRun"]), (&json!(true), &json!(["All"])));
    assert!(!hooks.exists("dry").await);
    hooks.forget("mutating").await;
}

/// A write holds no lock while it waits for a webhook.
async fn callbacks(hooks: &Hooks) {
    hooks.register("validating", &[("callback", json!({}))]).await;
    let (code, answer) = hooks.create("outer", json!({})).await;
    assert_eq!(code, 201, "{answer}");
    assert!(hooks.exists("inner").await);
    hooks.forget("validating").await;
}

/// A write to `/scale` is reviewed as a Scale, and not again as the workload.
async fn scales(hooks: &Hooks) {
    let path = "/apis/apps/v1/namespaces/default/deployments";
    let template =
        json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let deployment = json!({"metadata": {"name": "web"},
        "spec": {"replicas": 1, "selector": {"matchLabels": {"a": "b"}}, "template": template}});
    assert_eq!(hooks.api.call("POST", path, JSON, &deployment.to_string()).await.0, 201);
    let on = |resource: &str| {
        json!({"rules": [{"operations": ["UPDATE"], "apiGroups": ["apps"], "apiVersions": ["v1"],
            "resources": [resource]}]})
    };
    hooks.register("validating", &[("watch", on("deployments/scale")), ("deny", on("deployments"))]).await;
    let (path, patch) = (format!("{path}/web/scale"), r#"{"spec": {"replicas": 3}}"#);
    let (code, text) = hooks.api.call("PATCH", &path, "application/merge-patch+json", patch).await;
    assert_eq!(code, 200, "{text}");
    let request = hooks.asked.lock()[0].1.clone();
    assert_eq!(request["kind"], json!({"group": "autoscaling", "version": "v1", "kind": "Scale"}));
    assert_eq!(request["subResource"], "scale");
    for (field, replicas) in [("oldObject", 1), ("object", 3)] {
        assert_eq!(request[field]["kind"], "Scale");
        assert_eq!(request[field]["spec"], json!({"replicas": replicas}));
    }
    hooks.forget("validating").await;
}

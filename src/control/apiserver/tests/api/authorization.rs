//! Webhook authorizers: one configured by flags, and several by a configuration file.

use crate::common::{Api, call, custom, wait};
use apiserver::store::memory::Memory;
use axum::{
    Json, Router,
    extract::State,
    response::{IntoResponse, Response},
    routing::post,
};
use http::StatusCode;
use kube::Client;
use serde_json::{Value, json};
use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

const JSON: &str = "application/json";

/// An authorization webhook that decides by resource. It denies configmaps and allows secrets, users and
/// roles. It returns garbage for endpoints and an error for nodes, hangs for events, and has no opinion on
/// the rest.
struct FakeWebhook {
    asked: Arc<Mutex<Vec<Value>>>,
    task: tokio::task::JoinHandle<()>,
}

async fn judge(State(asked): State<Arc<Mutex<Vec<Value>>>>, Json(review): Json<Value>) -> Response {
    asked.lock().push(review.clone());
    let status = match review["spec"]["resourceAttributes"]["resource"].as_str().unwrap_or_default() {
        "configmaps" => json!({"allowed": false, "denied": true, "reason": "not today"}),
        "secrets" | "users" | "roles" => json!({"allowed": true, "reason": "as you like"}),
        "endpoints" => return "<html>".into_response(),
        "nodes" => return StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        "events" => std::future::pending().await,
        _ => json!({"allowed": false}),
    };
    Json(json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "status": status}))
        .into_response()
}

impl FakeWebhook {
    /// Starts the service, and writes a kubeconfig for it.
    async fn start(kubeconfig: &Path) -> Self {
        let asked = Arc::default();
        let routes = Router::new().route("/authorize", post(judge)).with_state(Arc::clone(&asked));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/authorize", listener.local_addr().unwrap());
        let task = tokio::spawn(async move { axum::serve(listener, routes).await.unwrap() });
        let text = format!(
            "{{apiVersion: v1, kind: Config, current-context: a, clusters: [{{name: a, cluster: {{server: '{url}'}}}}], users: [{{name: a, user: {{}}}}], contexts: [{{name: a, context: {{cluster: a, user: a}}}}]}}"
        );
        std::fs::write(kubeconfig, text).unwrap();
        Self { asked, task }
    }

    fn asked(&self) -> Vec<Value> {
        std::mem::take(&mut self.asked.lock())
    }
}

async fn get(client: &Client, resource: &str) -> (u16, String) {
    call(client, "GET", &format!("/api/v1/{resource}"), &[], "").await
}

/// Lets jane read what the role `view` covers: configmaps and endpoints, neither secrets nor nodes.
async fn let_jane_view(api: &Api) {
    let binding = json!({"metadata": {"name": "jane"}, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"}});
    let path = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    assert_eq!(api.call("POST", path, JSON, &binding.to_string()).await.0, 201);
    let (jane, begun) = (api.client("jane"), Instant::now());
    while get(&jane, "services").await.0 != 200 {
        assert!(begun.elapsed() < Duration::from_secs(10), "the binding has no effect");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_webhook_by_flags() {
    let folder = tempfile::tempdir().unwrap();
    let judge = FakeWebhook::start(&folder.path().join("webhook.conf")).await;
    let file = format!("--authorization-webhook-config-file={}/webhook.conf", folder.path().display());
    let flags =
        ["--authorization-mode=Webhook,RBAC", &file, "--authorization-webhook-cache-unauthorized-ttl=0s"];
    let api = Api::start(Arc::new(Memory::new()), &flags).await;
    let jane = api.client("jane");
    let_jane_view(&api).await;
    judge.asked();

    // The webhook is not called for members of system:masters.
    assert_eq!(get(&api.admin, "configmaps").await.0, 200);
    assert_eq!(judge.asked(), Vec::<Value>::new());
    // A webhook that is listed before RBAC decides before it.
    let (code, text) = get(&jane, "configmaps?labelSelector=a%3Db").await;
    assert!(code == 403 && text.contains("at the cluster scope: not today"), "{text}");
    let attributes = json!({"verb": "list", "version": "v1", "resource": "configmaps",
        "labelSelector": {"requirements": [{"key": "a", "operator": "In", "values": ["b"]}]}});
    let asked = judge.asked().remove(0);
    assert_eq!(asked["apiVersion"], "authorization.k8s.io/v1beta1");
    assert_eq!(asked["spec"]["resourceAttributes"], attributes);
    assert_eq!(
        (&asked["spec"]["user"], &asked["spec"]["group"]),
        (&json!("jane"), &json!(["developers", "system:authenticated"]))
    );
    // With these flags, only "allowed" responses are cached.
    assert_eq!((get(&jane, "secrets").await.0, get(&jane, "secrets").await.0), (200, 200));
    assert_eq!(judge.asked().len(), 1);
    assert_eq!((get(&jane, "services").await.0, get(&jane, "services").await.0), (200, 200));
    assert_eq!(judge.asked().len(), 2);
    // If the webhook fails, RBAC decides. A request that RBAC does not allow gets an error, not a denial.
    assert_eq!(get(&jane, "endpoints").await.0, 200);
    let (code, text) = get(&jane, "nodes").await;
    assert!(
        code == 500 && text.contains("authorizer \\\"default\\\" failed: the webhook returned 500"),
        "{text}"
    );

    // Reviews, impersonation and the checks in admission use the same authorizers.
    let review =
        json!({"spec": {"user": "jane", "resourceAttributes": {"verb": "get", "resource": "configmaps"}}});
    let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    let (_, text) = api.call("POST", path, JSON, &review.to_string()).await;
    let status = &serde_json::from_str::<Value>(&text).unwrap()["status"];
    assert_eq!(*status, json!({"allowed": false, "denied": true, "reason": "not today"}));
    let (code, text) = call(&jane, "GET", "/api/v1/services", &[("impersonate-user", "bob")], "").await;
    assert!(code == 403 && text.contains("User \\\"bob\\\" cannot list"), "{text}");
    let role = json!({"metadata": {"name": "more"}, "rules": [{"verbs": ["*"], "apiGroups": [""], "resources": ["*"]}]});
    let path = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    let (code, text) = call(&jane, "POST", path, &[("content-type", JSON)], &role.to_string()).await;
    assert_eq!(code, 201, "{text}");
    let verbs: Vec<Value> =
        judge.asked().iter().map(|asked| asked["spec"]["resourceAttributes"]["verb"].clone()).collect();
    assert!(verbs.contains(&json!("impersonate")) && verbs.contains(&json!("escalate")), "{verbs:?}");

    let (_, metrics) = api.call("GET", "/metrics", "", "").await;
    for line in [
        "apiserver_authorization_decisions_total{type=\"Webhook\",name=\"default\",decision=\"denied\"} 2",
        "apiserver_authorization_webhook_evaluations_fail_open_total{name=\"default\",result=\"error\"} 2",
    ] {
        assert!(metrics.contains(line), "{line}: {metrics}");
    }
    api.stop().await;
    judge.task.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhooks_by_a_file() {
    let folder = tempfile::tempdir().unwrap();
    let judge = FakeWebhook::start(&folder.path().join("webhook.conf")).await;
    let file = folder.path().join("authorization.yaml");
    let configure = |conditions: &str| {
        let webhook = format!(
            "timeout: 1s, subjectAccessReviewVersion: v1, failurePolicy: Deny, connectionInfo: {{type: KubeConfigFile, \
             kubeConfigFile: {}/webhook.conf}}",
            folder.path().display()
        );
        let text = format!(
            "apiVersion: apiserver.config.k8s.io/v1
kind: AuthorizationConfiguration
authorizers:
- {{type: Webhook, name: guard, webhook: {{{webhook}, matchConditionSubjectAccessReviewVersion: v1,
    matchConditions: [{{expression: \"{conditions}\"}}]}}}}
- {{type: RBAC, name: rbac}}
"
        );
        std::fs::write(&file, text).unwrap();
    };
    configure(
        "has(request.resourceAttributes) && request.resourceAttributes.resource in ['events', 'configmaps']",
    );
    let flag = format!("--authorization-config={}", file.display());
    let both = Api::refusal(Arc::new(Memory::new()), &[&flag, "--authorization-mode=RBAC"]).await;
    let expect = "--authorization-config can not be specified when --authorization-mode or --authorization-webhook-* flags are defined";
    assert!(both.contains(expect), "{both}");

    let api = Api::start(Arc::new(Memory::new()), &[&flag]).await;
    let jane = api.client("jane");
    let_jane_view(&api).await;
    assert_eq!(judge.asked(), Vec::<Value>::new(), "the conditions do not hold");
    // A webhook that hangs delays only the requests that it is called for, and only briefly.
    let begun = Instant::now();
    let hanging = tokio::spawn({
        let jane = jane.clone();
        async move { get(&jane, "events").await }
    });
    while judge.asked().is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!((get(&jane, "services").await.0, get(&api.admin, "events").await.0), (200, 200));
    assert!(!hanging.is_finished(), "other requests are not delayed");
    let (code, text) = hanging.await.unwrap();
    assert!(code == 500 && text.contains("no response within 1s"), "{text}");
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());

    assert_eq!(get(&jane, "configmaps").await.0, 403);
    configure("false");
    let begun = Instant::now();
    while get(&jane, "configmaps").await.0 != 200 {
        assert!(begun.elapsed() < Duration::from_secs(30), "the file is not read again");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    api.stop().await;
    judge.task.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn creating_a_custom_resource_with_its_status_needs_a_verb_of_its_own() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let mut things = custom::definition("example.com", json!({}));
    things["spec"]["versions"][0]["subresources"] = json!({"status": {}});
    let things = custom::define(&api, &things).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rule = json!({"apiGroups": ["example.com"], "resources": ["things", "things/status"], "verbs": ["create", "update"]});
    custom::done(
        &api,
        "POST",
        &format!("{rbac}/roles"),
        &json!({"metadata": {"name": "r"}, "rules": [rule]}),
    )
    .await;
    let binding = json!({"metadata": {"name": "r"}, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"}});
    custom::done(&api, "POST", &format!("{rbac}/rolebindings"), &binding).await;
    let create = async |client: &Client, query: &str| {
        let thing = json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"generateName": "t"},
            "status": {"primary": "db-2"}});
        call(client, "POST", &format!("{things}{query}"), &[("content-type", JSON)], &thing.to_string()).await
    };
    let jane = api.client("jane");
    let plain = wait::eventually(async || match create(&jane, "").await {
        (201, text) => Ok(text),
        (_, text) => Err(text),
    });
    assert!(!plain.await.contains("db-2"));
    let (code, text) = create(&jane, "?triremeKeepStatus=true").await;
    assert!(code == 403 && text.contains(r#"the verb \"restore\" on things/status"#), "{text}");
    let (code, text) = create(&api.admin, "?triremeKeepStatus=true").await;
    assert!(code == 201 && text.contains(r#""status":{"primary":"db-2"}"#), "{text}");
    api.stop().await;
}

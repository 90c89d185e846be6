//! Leaders and nodes keep their Leases while a webhook or policy that matches everything is slow.

use crate::common::{
    Api, call,
    kubelet::https,
    wait::{eventually, until},
};
use apiserver::store::memory::Memory;
use axum::{Json, Router, routing::post};
use base64::{Engine, prelude::BASE64_STANDARD};
use futures::future::{join, join_all};
use serde_json::{Value, json};
use std::{future::pending, sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

const ELECTIONS: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
const NODE_LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1";
const ADMIN: [&str; 2] = ["admin", "system:masters"];
const NODE: [&str; 2] = ["system:node:w1", "system:nodes"];
const OPERATOR: [&str; 2] = ["system:serviceaccount:default:operator", "system:serviceaccounts"];
const SCHEDULER: [&str; 2] = ["system:kube-scheduler", "system:authenticated"];

struct Cluster {
    api: Api,
    url: String,
    bundle: String,
}

impl Cluster {
    async fn start(flags: &[&str], stop: &CancellationToken) -> Self {
        let deny = async |Json(review): Json<Value>| {
            let response = json!({"uid": review["request"]["uid"], "status": {"code": 403}});
            Json(json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response}))
        };
        let routes = Router::new().route("/hang", post(pending::<()>)).route("/deny", post(deny));
        let (url, pem) = https("127.0.0.1", routes, stop).await;
        let api = Api::start(Arc::new(Memory::new()), flags).await;
        let cluster = Self { api, url, bundle: BASE64_STANDARD.encode(pem) };
        let binding = json!({"metadata": {"name": "operators"}, "subjects": [{"kind": "Group", "name": OPERATOR[1]}],
            "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
        let named = json!({"metadata": {"name": "w1"}});
        for (path, object) in [
            ("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding),
            ("/api/v1/nodes", &named),
            (NODE_LEASES, &named),
        ] {
            assert_eq!(cluster.send(ADMIN, "POST", path, object).await, 201, "{path}");
        }
        cluster
    }

    async fn send(&self, [user, group]: [&str; 2], method: &str, path: &str, body: &Value) -> u16 {
        let media = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let headers = [("impersonate-user", user), ("impersonate-group", group), ("content-type", media)];
        call(&self.api.admin, method, path, &headers, &body.to_string()).await.0
    }

    /// Registers webhooks for everything, with the failurePolicy Fail.
    async fn register(&self, kind: &str, paths: &[&str], seconds: u32) {
        let hook = |(i, path): (usize, &&str)| {
            json!({"name": format!("{i}.example.com"), "sideEffects": "None", "admissionReviewVersions": ["v1"],
                "timeoutSeconds": seconds, "clientConfig": {"url": format!("{}/{path}", self.url), "caBundle": self.bundle},
                "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]}]})
        };
        let hooks: Value = paths.iter().enumerate().map(hook).collect();
        let path = format!("{CONFIGURATIONS}/{kind}webhookconfigurations");
        let configuration = json!({"metadata": {"name": "c"}, "webhooks": hooks});
        assert_eq!(self.send(ADMIN, "POST", &path, &configuration).await, 201);
        self.api.cached().await;
    }

    /// The codes of an acquisition, of two renewals by the scheduler, and of a renewal by the node.
    async fn heartbeats(&self) -> [u16; 4] {
        let lease = json!({"metadata": {"name": "kube-scheduler"}, "spec": {"holderIdentity": "a"}});
        let (election, own) = (format!("{ELECTIONS}/kube-scheduler"), format!("{NODE_LEASES}/w1"));
        let renewal = json!({"spec": {"renewTime": "2026-01-01T00:00:00.000000Z"}});
        [
            self.send(SCHEDULER, "POST", ELECTIONS, &lease).await,
            self.send(SCHEDULER, "PATCH", &election, &renewal).await,
            self.send(SCHEDULER, "PATCH", &election, &json!({"spec": {"holderIdentity": "b"}})).await,
            self.send(NODE, "PATCH", &own, &renewal).await,
        ]
    }

    async fn has_queue(&self, level: &str) -> bool {
        let series = format!("apiserver_flowcontrol_current_inqueue_requests{{priority_level=\"{level}\"}} ");
        let (_, text) = self.api.call("GET", "/metrics", "", "").await;
        text.lines().any(|line| line.strip_prefix(&series).is_some_and(|count| count != "0"))
    }
}

#[tokio::test]
async fn heartbeats_pass_while_other_requests_hold_all_seats() {
    let stop = CancellationToken::new();
    let cluster =
        Cluster::start(&["--max-requests-inflight=6", "--max-mutating-requests-inflight=6"], &stop).await;
    cluster.register("mutating", &["hang", "hang"], 30).await;
    cluster.register("validating", &["hang"], 30).await;
    let (lease, status) = (json!({"metadata": {"name": "operator"}}), json!({}));
    let elections = join_all((0..16).map(|_| cluster.send(OPERATOR, "POST", ELECTIONS, &lease)));
    let statuses = join_all((0..16).map(|_| cluster.send(NODE, "PATCH", "/api/v1/nodes/w1/status", &status)));
    let heartbeats = async {
        until(async || cluster.has_queue("leader-election").await && cluster.has_queue("node-high").await)
            .await;
        // Shorter than the time in a queue and than the webhooks' timeout, and ample for a busy machine.
        tokio::time::timeout(Duration::from_secs(12), cluster.heartbeats()).await
    };
    tokio::select! {
        codes = join(elections, statuses) => panic!("the webhook's timeout came first: {codes:?}"),
        codes = heartbeats => assert_eq!(codes, Ok([201, 200, 200, 200])),
    }
    stop.cancel();
    cluster.api.stop().await;
}

#[tokio::test]
async fn other_writes_and_denials_are_not_affected() {
    let stop = CancellationToken::new();
    let cluster = Cluster::start(&[], &stop).await;
    cluster.register("validating", &["hang"], 1).await;
    assert_eq!(cluster.heartbeats().await, [201, 200, 200, 200]);
    let (election, own) = (format!("{ELECTIONS}/kube-scheduler"), format!("{NODE_LEASES}/w1"));
    let (label, holder) =
        (json!({"metadata": {"labels": {"a": "b"}}}), json!({"spec": {"holderIdentity": "c"}}));
    let writes = [(SCHEDULER, &election, &label), (ADMIN, &election, &holder), (NODE, &own, &holder)];
    let codes = join_all(writes.map(|(user, path, patch)| cluster.send(user, "PATCH", path, patch))).await;
    assert_eq!(codes, [500; 3], "the failurePolicy applies");

    cluster.register("mutating", &["deny"], 30).await;
    // On a busy machine the denial may be late.
    eventually(async || match cluster.send(SCHEDULER, "PATCH", &election, &holder).await {
        403 => Ok(()),
        code => Err(format!("a denied heartbeat got {code}")),
    })
    .await;
    stop.cancel();
    cluster.api.stop().await;
}

#[tokio::test]
async fn heartbeats_exceed_the_limit_of_requests_in_flight() {
    let stop = CancellationToken::new();
    let flags = ["--enable-priority-and-fairness=false", "--max-mutating-requests-inflight=1"];
    let cluster = Cluster::start(&flags, &stop).await;
    cluster.register("validating", &["hang"], 30).await;
    let lease = json!({"metadata": {"name": "operator"}});
    let heartbeats = async {
        let is_full = "apiserver_current_inflight_requests{request_kind=\"mutating\"} 1";
        until(async || cluster.api.call("GET", "/metrics", "", "").await.1.contains(is_full)).await;
        assert_eq!(cluster.send(OPERATOR, "POST", ELECTIONS, &lease).await, 429);
        cluster.heartbeats().await
    };
    tokio::select! {
        code = cluster.send(OPERATOR, "POST", ELECTIONS, &lease) => panic!("the webhook's timeout came first: {code}"),
        codes = heartbeats => assert_eq!(codes, [201, 200, 200, 200]),
    }
    stop.cancel();
    cluster.api.stop().await;
}

#[tokio::test]
async fn a_heartbeat_does_not_wait_for_a_slow_policy() {
    let stop = CancellationToken::new();
    let cluster = Cluster::start(&[], &stop).await;
    // Millions of steps, which take seconds, and then a denial.
    let list = json!([0; 40].as_slice());
    let mut validations =
        vec![json!({"expression": format!("{list}.all(a, {list}.all(b, {list}.all(c, true)))")}); 64];
    validations.push(json!({"expression": "false"}));
    let rule = json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"]});
    for (plural, spec) in [
        ("policies", json!({"matchConstraints": {"resourceRules": [rule]}, "validations": validations})),
        ("policybindings", json!({"policyName": "slow", "validationActions": ["Deny"]})),
    ] {
        let path = format!("{CONFIGURATIONS}/validatingadmission{plural}");
        let object = json!({"metadata": {"name": "slow"}, "spec": spec});
        assert_eq!(cluster.send(ADMIN, "POST", &path, &object).await, 201, "{plural}");
    }
    cluster.api.cached().await;
    let lease = json!({"metadata": {"name": "kube-scheduler"}});
    assert_eq!(cluster.send(OPERATOR, "POST", ELECTIONS, &lease).await, 422);
    assert_eq!(cluster.send(SCHEDULER, "POST", ELECTIONS, &lease).await, 201);
    stop.cancel();
    cluster.api.stop().await;
}

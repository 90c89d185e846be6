//! LimitRanges and ResourceQuotas through the API. No quota controller runs: tests write the usage themselves.

use super::{Api, wait::eventually};
use futures::{StreamExt, stream};
use serde_json::{Value, json};

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
const CORE: &str = "/api/v1/namespaces/default";

async fn ask(api: &Api, method: &str, path: &str, body: &Value) -> (u16, Value) {
    let content = if method == "PATCH" { MERGE } else { JSON };
    let (code, text) = api.call(method, &format!("{CORE}/{path}"), content, &body.to_string()).await;
    (code, serde_json::from_str(&text).unwrap_or_else(|error| panic!("{method} {path}: {error}: {text}")))
}

async fn make(api: &Api, kind: &str, name: &str, more: Value) -> (u16, Value) {
    let mut object = json!({"metadata": {"name": name}});
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    ask(api, "POST", kind, &object).await
}

fn pod(resources: Value) -> Value {
    json!({"spec": {"containers": [{"name": "a", "image": "i", "resources": resources}]}})
}

/// Repeats a dry-run create of `object` until it returns the status code `expect`, which shows that the watch
/// cache has the last write.
async fn until(api: &Api, kind: &str, object: &Value, expect: u16) -> Value {
    eventually(async || {
        let (code, answer) = ask(api, "POST", &format!("{kind}?dryRun=All"), object).await;
        if code == expect { Ok(answer) } else { Err(format!("{kind}: {code} for {expect}: {answer}")) }
    })
    .await
}

async fn account(api: &Api) {
    assert_eq!(make(api, "serviceaccounts", "default", json!({})).await.0, 201);
}

pub async fn ranges_fill_gaps_and_hold(api: Api) {
    account(&api).await;
    let limits = json!([
        {"type": "Container", "default": {"cpu": "500m"}, "defaultRequest": {"cpu": "100m"}, "max": {"cpu": "1"}},
        {"type": "PersistentVolumeClaim", "max": {"storage": "1Gi"}},
    ]);
    assert_eq!(make(&api, "limitranges", "l", json!({"spec": {"limits": limits}})).await.0, 201);
    let mut large = pod(json!({"limits": {"cpu": "2"}}));
    large["metadata"] = json!({"name": "large"});
    let refused = until(&api, "pods", &large, 403).await;
    let why = "pods \"large\" is forbidden: maximum cpu usage per Container is 1, but limit is 2";
    assert_eq!(refused["message"], why);
    let (code, made) = make(&api, "pods", "plain", pod(json!({}))).await;
    assert_eq!(code, 201, "{made}");
    let expect = json!({"limits": {"cpu": "500m"}, "requests": {"cpu": "100m"}});
    assert_eq!(made["spec"]["containers"][0]["resources"], expect);
    assert_eq!(made["status"]["qosClass"], "Burstable");
    // Pod-level requests must include the LimitRange's container defaults from the start. Otherwise
    // defaulting would change the spec at the first update.
    let mut whole = pod(json!({}));
    whole["spec"]["resources"] = json!({"limits": {"memory": "1Gi"}});
    let (code, made) = make(&api, "pods", "whole", whole).await;
    assert_eq!((code, &made["spec"]["resources"]["requests"]["cpu"]), (201, &json!("100m")), "{made}");
    assert_eq!(ask(&api, "PATCH", "pods/whole", &json!({"metadata": {"labels": {"a": "b"}}})).await.0, 200);
    let claim =
        json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}}});
    let (code, refused) = make(&api, "persistentvolumeclaims", "c", claim).await;
    let why = "persistentvolumeclaims \"c\" is forbidden: maximum storage usage per PersistentVolumeClaim is 1Gi, but request is 2Gi";
    assert_eq!((code, refused["message"].as_str()), (403, Some(why)));
    api.stop().await;
}

/// Creates a quota with this usage, and waits until it is enforced.
async fn quota(api: &Api, hard: Value, used: Value) {
    assert_eq!(make(api, "resourcequotas", "q", json!({"spec": {"hard": hard}})).await.0, 201);
    let status = json!({"status": {"hard": hard, "used": used}});
    assert_eq!(ask(api, "PATCH", "resourcequotas/q/status", &status).await.0, 200);
    until(api, "secrets", &json!({"metadata": {"name": "x"}}), 403).await;
}

pub async fn many_at_once_never_overrun_a_quota(api: Api) {
    let zero = json!({"secrets": "0"});
    quota(&api, json!({"configmaps": "7", "secrets": "0"}), json!({"configmaps": "2", "secrets": "0"})).await;
    let names: Vec<String> = (0..40).map(|number| format!("c{number}")).collect();
    let made = stream::iter(&names).map(|name| make(&api, "configmaps", name, json!({})));
    let codes: Vec<u16> = made.map(|made| async { made.await.0 }).buffer_unordered(40).collect().await;
    let count = |wanted: u16| codes.iter().filter(|code| **code == wanted).count();
    assert_eq!((count(201), count(403)), (5, 35), "{codes:?}");
    let (_, quota) = ask(&api, "GET", "resourcequotas/q", &zero).await;
    assert_eq!(quota["status"]["used"]["configmaps"], "7");
    api.stop().await;
}

pub async fn quotas_refuse_in_kubernetes_words(api: Api) {
    account(&api).await;
    let hard = json!({"limits.cpu": "1", "pods": "5", "secrets": "0", "services.nodeports": "1"});
    let used = json!({"limits.cpu": "500m", "pods": "1", "secrets": "0", "services.nodeports": "0"});
    quota(&api, hard, used).await;
    let service = |kind: &str| json!({"spec": {"type": kind, "ports": [{"port": 80}]}});
    for (kind, name, object, expect) in [
        ("pods", "a", pod(json!({})), "failed quota: q: must specify limits.cpu for: a"),
        (
            "pods",
            "b",
            pod(json!({"limits": {"cpu": "600m"}})),
            "exceeded quota: q, requested: limits.cpu=600m, used: limits.cpu=500m, limited: limits.cpu=1",
        ),
        ("pods", "c", pod(json!({"limits": {"cpu": "500m"}})), ""),
        ("services", "d", service("ClusterIP"), ""),
        ("services", "e", service("NodePort"), ""),
        (
            "services",
            "f",
            service("LoadBalancer"),
            "exceeded quota: q, requested: services.nodeports=1, used: services.nodeports=1, limited: services.nodeports=1",
        ),
    ] {
        let (code, answer) = make(&api, kind, name, object).await;
        let message =
            if expect.is_empty() { None } else { Some(format!("{kind} \"{name}\" is forbidden: {expect}")) };
        assert_eq!(answer["message"].as_str(), message.as_deref(), "{answer}");
        assert_eq!(code, if expect.is_empty() { 201 } else { 403 });
    }
    // An update that adds usage is refused, too.
    let (code, answer) = ask(&api, "PATCH", "services/d", &json!({"spec": {"type": "NodePort"}})).await;
    assert_eq!(code, 403, "{answer}");
    api.stop().await;
}

pub async fn devices_count_towards_a_quota(api: Api) {
    let gpus = "gpu.example.com.deviceclass.resource.k8s.io/devices";
    quota(&api, json!({gpus: "4", "secrets": "0"}), json!({gpus: "0", "secrets": "0"})).await;
    let claims = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    for (name, mut exactly, code, why) in [
        ("all", json!({"allocationMode": "All"}), 403, format!("requested: {gpus}=32, used: {gpus}=0")),
        ("three", json!({"count": 3}), 201, String::new()),
        ("two", json!({"count": 2}), 403, format!("requested: {gpus}=2, used: {gpus}=3")),
        ("one", json!({}), 201, String::new()),
    ] {
        exactly["deviceClassName"] = json!("gpu.example.com");
        let devices = json!({"requests": [{"name": "r", "exactly": exactly}]});
        let claim = json!({"metadata": {"name": name}, "spec": {"devices": devices}});
        let (found, text) = api.call("POST", claims, JSON, &claim.to_string()).await;
        assert!(found == code && text.contains(&why), "{name}: {text}");
    }
    // An update adds nothing, so a full quota lets it pass.
    let labels = json!({"metadata": {"labels": {"a": "b"}}}).to_string();
    assert_eq!(api.call("PATCH", &format!("{claims}/one"), MERGE, &labels).await.0, 200);
    assert_eq!(ask(&api, "GET", "resourcequotas/q", &json!({})).await.1["status"]["used"][gpus], "4");
    api.stop().await;
}

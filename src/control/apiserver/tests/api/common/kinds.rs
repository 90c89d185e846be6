//! The rules of individual kinds, through the API: rejections, warnings and mutable fields.

use super::{Api, send, wait::eventually};
use kube::client::Body;
use serde_json::{Value, json};

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// Sends a request; returns the status code, message and warnings.
async fn ask(api: &Api, method: &str, path: &str, content: &str, body: &Value) -> (u16, String, Vec<String>) {
    let request = http::Request::builder().method(method).uri(path).header("content-type", content);
    let answer = send(&api.admin, request.body(Body::from(body.to_string().into_bytes())).unwrap()).await;
    let warnings = answer.headers().get_all("warning").iter();
    let warnings = warnings.map(|text| text.to_str().unwrap().replace("\\\"", "\"")).collect();
    let body: Value = serde_json::from_slice(answer.body()).unwrap_or_default();
    (answer.status().as_u16(), body["message"].as_str().unwrap_or_default().to_owned(), warnings)
}

/// Asserts that a request gets this status code and a message that contains this text.
async fn expect(api: &Api, request: (&str, &str, &str, Value), code: u16, text: &str) {
    let (method, path, content, body) = request;
    let (found, message, _) = ask(api, method, path, content, &body).await;
    assert!(found == code && message.contains(text), "{method} {path} {body}: {found} {message}");
}

pub async fn a_role_stays_bound(api: Api) {
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
        "metadata": {"name": "readers"}, "roleRef": {"kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "User", "name": "jane"}]});
    expect(&api, ("POST", bindings, JSON, binding), 201, "").await;
    let one = format!("{bindings}/readers");
    let other = json!({"roleRef": {"name": "admin"}});
    expect(&api, ("PATCH", &one, MERGE, other), 422, "cannot change roleRef").await;
    expect(&api, ("PATCH", &one, MERGE, json!({"subjects": null})), 200, "").await;
    api.stop().await;
}

pub async fn priorities_have_bounds(api: Api) {
    let classes = "/apis/scheduling.k8s.io/v1/priorityclasses";
    let class = |name: &str, value: i64, default: bool| {
        json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name},
            "value": value, "globalDefault": default})
    };
    let text = "value: Forbidden: maximum allowed value of a user defined priority is 1000000000";
    expect(&api, ("POST", classes, JSON, class("top", 1_000_000_001, false)), 422, text).await;
    expect(&api, ("POST", classes, JSON, class("system-mine", 1, false)), 422, "reserved for system use")
        .await;
    expect(&api, ("POST", classes, JSON, class("usual", 10, true)), 201, "").await;
    let text = "value: Forbidden: may not be changed in an update.";
    expect(&api, ("PATCH", &format!("{classes}/usual"), MERGE, json!({"value": 11})), 422, text).await;
    // Admission sees the other class only once it is in the cache.
    let second = class("second", 20, true);
    eventually(async || {
        let (code, message, _) = ask(&api, "POST", &format!("{classes}?dryRun=All"), JSON, &second).await;
        let is_refused = code == 403 && message.contains("usual is already marked as default");
        if is_refused { Ok(()) } else { Err(format!("a second default class: {code} {message}")) }
    })
    .await;
    api.stop().await;
}

pub async fn namespaces_refuse_pods(api: Api) {
    let space = "/api/v1/namespaces/default";
    let labels = |level: &str| json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": level}}});
    expect(&api, ("PATCH", space, MERGE, labels("strict")), 422, "must be one of privileged, baseline").await;
    let both = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "baseline",
        "pod-security.kubernetes.io/warn": "restricted"}}});
    expect(&api, ("PATCH", space, MERGE, both), 200, "").await;
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
    ask(&api, "POST", "/api/v1/namespaces/default/serviceaccounts", JSON, &account).await;
    let pod = |host: bool| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
            "spec": {"hostNetwork": host, "containers": [{"name": "c", "image": "i"}]}})
    };
    let refusal = "pods \"p\" is forbidden: violates PodSecurity \"baseline:latest\": host namespaces (hostNetwork=true)";
    // The namespace's labels take effect once they are in the cache.
    eventually(async || {
        let message = ask(&api, "POST", &format!("{PODS}?dryRun=All"), JSON, &pod(true)).await.1;
        if message == refusal { Ok(()) } else { Err(message) }
    })
    .await;
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod(true)["spec"]});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"},
        "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}});
    for (path, object) in [(PODS, pod(false)), (DEPLOYMENTS, deployment)] {
        let (code, message, warnings) = ask(&api, "POST", path, JSON, &object).await;
        assert_eq!(code, 201, "{message}");
        let beginning = "299 - \"would violate PodSecurity \"restricted:latest\": ";
        assert!(matches!(&warnings[..], [one] if one.starts_with(beginning)), "{warnings:?}");
    }
    // Existing pods are read from the watch cache.
    api.cached().await;
    let (code, _, warnings) = ask(&api, "PATCH", space, MERGE, &labels("restricted")).await;
    let texts = ["existing pods in namespace \"default\" violate", "p: allowPrivilegeEscalation != false, "];
    let told = warnings.len() == 2 && warnings.iter().zip(texts).all(|(found, text)| found.contains(text));
    assert!(code == 200 && told, "{warnings:?}");
    api.stop().await;
}

pub async fn newer_events_are_complete(api: Api) {
    let events = "/apis/events.k8s.io/v1/namespaces/default/events";
    let event = |change: Value| {
        let mut event = json!({"apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": {"name": "e"},
            "eventTime": "2026-01-01T00:00:00.000000Z", "type": "Normal", "reason": "Started", "action": "Start",
            "reportingController": "example.com/job", "reportingInstance": "m1", "note": "n",
            "regarding": {"kind": "Pod", "namespace": "default", "name": "p"}});
        event.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        event
    };
    for (change, text) in [
        (json!({"reportingController": ""}), "reportingController: Required value"),
        (json!({"eventTime": null}), "eventTime: Required value"),
        (json!({"type": "Odd"}), "type: Invalid value: \"\": has invalid value: Odd"),
        (json!({"deprecatedCount": 2}), "count: Invalid value: \"\": needs to be unset"),
        (
            json!({"series": {"count": 1, "lastObservedTime": "2026-01-01T00:00:00.000000Z"}}),
            "should be at least 2",
        ),
    ] {
        expect(&api, ("POST", events, JSON, event(change)), 422, text).await;
    }
    expect(&api, ("POST", events, JSON, event(json!({}))), 201, "").await;
    let one = format!("{events}/e");
    expect(&api, ("PATCH", &one, MERGE, json!({"note": "other"})), 422, "message: Invalid value").await;
    let series = json!({"series": {"count": 2, "lastObservedTime": "2026-01-01T00:01:00.000000Z"}});
    expect(&api, ("PATCH", &one, MERGE, series), 200, "").await;
    // The same event stays mutable through core/v1.
    expect(&api, ("PATCH", "/api/v1/namespaces/default/events/e", MERGE, json!({"message": "m"})), 200, "")
        .await;
    api.stop().await;
}

pub async fn what_has_no_effect_says_so(api: Api) {
    let classes = "/apis/resource.k8s.io/v1/deviceclasses";
    let class = json!({"apiVersion": "resource.k8s.io/v1", "kind": "DeviceClass", "metadata": {"name": "s"},
        "spec": {"extendedResourceName": "a.io/b"}});
    let text = "299 - \"spec.extendedResourceName is dropped: Trireme does not support the feature DRAExtendedResource\"";
    let one = format!("{classes}/s");
    let patch = json!({"spec": class["spec"]});
    for (method, path, content, body, expect) in [
        ("POST", classes, JSON, &class, &[text][..]),
        ("PUT", &one, JSON, &class, &[text]),
        ("PATCH", &one, MERGE, &patch, &[text]),
        ("GET", &one, JSON, &Value::Null, &[]),
        ("DELETE", &one, JSON, &json!({}), &[]),
    ] {
        let (code, message, warnings) = ask(&api, method, path, content, body).await;
        assert!(code < 300, "{method} {path}: {message}");
        assert_eq!(warnings, expect, "{method} {path}");
    }
    api.stop().await;
}

//! Server-side apply, and managedFields after every kind of write.

use super::Api;
use serde_json::{Value, json};

const APPLY: &str = "application/apply-patch+yaml";
const MERGE: &str = "application/merge-patch+json";
const JSON: &str = "application/json";
const MAP: &str = "/api/v1/namespaces/default/configmaps/m";
const WEB: &str = "/apis/apps/v1/namespaces/default/deployments/web";

async fn send(api: &Api, method: &str, path: &str, content_type: &str, body: &Value) -> (u16, Value) {
    let (code, text) = api.call(method, path, content_type, &body.to_string()).await;
    (code, serde_json::from_str(&text).unwrap_or_else(|e| panic!("{e}: {text}")))
}

/// The managers of an object, each with its operation, its subresource and its top-level fields.
fn owners(object: &Value) -> Vec<String> {
    let entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
    let mut owners: Vec<String> = entries
        .map(|entry| {
            let text = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
            let fields: Vec<&str> =
                entry["fieldsV1"].as_object().unwrap().keys().map(String::as_str).collect();
            format!("{} {} {}{}", text("manager"), text("operation"), text("subresource"), fields.join(","))
        })
        .collect();
    owners.sort();
    owners
}

fn map(data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": data})
}

/// The method, path, content type and body of a request, then the expected status code and the managers or
/// message.
type Step<'a> = (&'a str, &'a str, &'a str, Value, u16, &'a [&'a str]);

/// Sends requests one after the other.
async fn check(api: &Api, steps: &[Step<'_>]) {
    for (method, path, content_type, body, code, expect) in steps {
        let (got, answer) = send(api, method, path, content_type, body).await;
        let shown =
            if got < 300 { owners(&answer) } else { vec![answer["message"].as_str().unwrap().to_owned()] };
        assert_eq!(
            (got, shown.as_slice()),
            (*code, expect.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>().as_slice()),
            "{method} {path} {body}"
        );
    }
}

pub async fn managers_share_an_object(api: Api) {
    let at = |query: &str| format!("{MAP}?{query}");
    let (one, two, forced) =
        (at("fieldManager=one"), at("fieldManager=two"), at("fieldManager=two&force=true"));
    check(
        &api,
        &[
            ("PATCH", MAP, APPLY, map(json!({})), 422, &["PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch"]),
            ("PATCH", &at("fieldManager=one&dryRun=All"), APPLY, map(json!({"a": "1"})), 201, &["one Apply f:data"]),
            ("PATCH", &one, APPLY, map(json!({"a": "1", "b": "1"})), 201, &["one Apply f:data"]),
            ("PATCH", &two, APPLY, map(json!({"a": "2"})), 409, &["Apply failed with 1 conflict: conflict with \"one\": .data.a"]),
            ("PATCH", &forced, APPLY, map(json!({"a": "2"})), 200, &["one Apply f:data", "two Apply f:data"]),
            ("PATCH", &at("fieldManager=three"), MERGE, json!({"data": {"b": "3"}}), 200, &["three Update f:data", "two Apply f:data"]),
            ("PATCH", MAP, MERGE, json!({"metadata": {"managedFields": [{}]}}), 200, &[]),
            ("PATCH", &two, MERGE, json!({"data": {"b": "4"}}), 200, &[]),
            ("PATCH", &one, APPLY, map(json!({"a": "2"})), 200, &["before-first-apply Update f:data", "one Apply f:data"]),
        ],
    )
    .await;
    let (_, before) = send(&api, "GET", MAP, JSON, &Value::Null).await;
    let (code, after) = send(&api, "PATCH", &one, APPLY, &map(json!({"a": "2"}))).await;
    assert_eq!((code, after), (200, before), "nothing changes, and nothing is written");
    let (code, _) = send(&api, "PATCH", &one, "application/apply-patch+cbor", &map(json!({}))).await;
    assert_eq!(code, 415);
    api.stop().await;
}

pub async fn subresources_have_managers_of_their_own(api: Api) {
    let web = |more: Value| {
        let mut object = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}});
        object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        object
    };
    let template =
        json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}, "status": {"replicas": 7}});
    let scale = |replicas: i64| json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "web"}, "spec": {"replicas": replicas}});
    let (path, owned): (_, &[&str]) = (format!("{WEB}?fieldManager=one"), &["one Apply f:spec"]);
    check(&api, &[("PATCH", &path, APPLY, web(spec), 201, owned)]).await;
    for (path, body) in [
        (format!("{WEB}/scale?fieldManager=two"), scale(3)),
        (
            format!("{WEB}/status?fieldManager=three"),
            web(json!({"status": {"replicas": 3}, "spec": {"paused": true}})),
        ),
    ] {
        let (code, answer) = send(&api, "PATCH", &path, APPLY, &body).await;
        assert_eq!(code, 200, "{answer}");
    }
    let (_, object) = send(&api, "GET", WEB, JSON, &Value::Null).await;
    assert_eq!(owners(&object), ["one Apply f:spec", "three Apply statusf:status", "two Apply scalef:spec"]);
    assert_eq!((&object["spec"]["replicas"], &object["status"]["replicas"]), (&json!(3), &json!(3)));
    assert_eq!(object["spec"].get("paused"), None);
    let (code, answer) =
        send(&api, "PATCH", &format!("{WEB}/scale?fieldManager=four"), APPLY, &scale(4)).await;
    let expect =
        "Apply failed with 1 conflict: conflict with \"two\" with subresource \"scale\": .spec.replicas";
    assert_eq!((code, &answer["message"]), (409, &json!(expect)));
    api.stop().await;
}

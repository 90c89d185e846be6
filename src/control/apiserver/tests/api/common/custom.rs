//! Custom resources: how creating, changing and deleting a CRD affects its objects and other CRDs.

use super::{Api, call, wait};
use apiserver::store::{self, Kv, Op, Txn};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
pub const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|e| panic!("{e}: {text}"))
}

/// The CRD `things.GROUP`, with one version whose spec has these properties.
pub fn definition(group: &str, properties: Value) -> Value {
    let status = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "properties": properties}, "status": status}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("things.{group}")},
        "spec": {"group": group, "scope": "Namespaced", "names": {"plural": "things", "kind": "Thing"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]},
    })
}

fn thing(group: &str, version: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": format!("{group}/{version}"), "kind": "Thing", "metadata": {"name": name}, "spec": spec})
}

/// Polls a path until the response satisfies `right`.
pub async fn until(api: &Api, path: &str, right: impl Fn(u16, &Value) -> bool) -> Value {
    wait::eventually(async || {
        let (code, text) = api.call("GET", path, JSON, "").await;
        let answer = serde_json::from_str(&text).unwrap_or_default();
        if right(code, &answer) { Ok(answer) } else { Err(format!("{path}: {code} {text}")) }
    })
    .await
}

fn condition<'v>(definition: &'v Value, kind: &str) -> &'v Value {
    let conditions = definition["status"]["conditions"].as_array();
    conditions.into_iter().flatten().find(|c| c["type"] == kind).unwrap_or(&Value::Null)
}

fn is_established(definition: &Value) -> bool {
    condition(definition, "Established")["status"] == "True"
}

/// Creates a CRD and waits until it is established. Returns the path of its objects.
pub async fn define(api: &Api, definition: &Value) -> String {
    let (code, text) = api.call("POST", DEFINITIONS, JSON, &definition.to_string()).await;
    assert_eq!(code, 201, "{text}");
    let name = definition["metadata"]["name"].as_str().unwrap();
    until(api, &format!("{DEFINITIONS}/{name}"), |_, d| is_established(d)).await;
    let (group, version) = (&definition["spec"]["group"], &definition["spec"]["versions"][0]["name"]);
    format!("/apis/{}/{}/namespaces/default/things", group.as_str().unwrap(), version.as_str().unwrap())
}

/// Sends a request that must succeed.
pub async fn done(api: &Api, method: &str, path: &str, body: &Value) -> Value {
    let kind = if method == "PATCH" { MERGE } else { JSON };
    let (code, text) = api.call(method, path, kind, &body.to_string()).await;
    assert!(code < 300, "{method} {path} {body}: {code} {text}");
    parse(&text)
}

async fn refused(api: &Api, method: &str, path: &str, body: &Value, expect: &str) {
    let kind = if method == "PATCH" { MERGE } else { JSON };
    let (code, text) = api.call(method, path, kind, &body.to_string()).await;
    assert!(code == 422 && text.contains(expect), "{method} {path} {body}: {code} {text}");
}

pub async fn an_established_definition_keeps_its_names(api: Api) {
    let first = definition("names.example.com", json!({}));
    let things = define(&api, &first).await;
    let mut second = first.clone();
    second["metadata"]["name"] = json!("others.names.example.com");
    second["spec"]["names"]["plural"] = json!("others");
    done(&api, "POST", DEFINITIONS, &second).await;
    let path = format!("{DEFINITIONS}/others.names.example.com");
    let refused = until(&api, &path, |_, d| condition(d, "NamesAccepted")["status"] == "False").await;
    assert_eq!(condition(&refused, "NamesAccepted")["reason"], "ListKindConflict");
    assert_eq!(condition(&refused, "NamesAccepted")["message"], r#""ThingList" is already in use"#);
    assert_eq!(condition(&refused, "Established")["reason"], "NotAccepted");
    assert_eq!(refused["status"]["acceptedNames"], json!({"plural": "others", "kind": ""}));
    assert_eq!(api.call("GET", &things, JSON, "").await.0, 200);
    // Once the names are free, the second CRD gets them.
    done(&api, "DELETE", &format!("{DEFINITIONS}/things.names.example.com"), &json!({})).await;
    until(&api, &path, |_, d| is_established(d)).await;
    until(&api, &things, |code, _| code == 404).await;
    assert_eq!(api.call("GET", &things.replace("things", "others"), JSON, "").await.0, 200);
    api.stop().await;
}

pub async fn a_deleted_definition_leaves_no_metrics(api: Api) {
    let metrics = async |group: &str| {
        let (_, page) = api.call("GET", "/metrics", "", "").await;
        Vec::from_iter(page.lines().filter(|line| line.contains(group)).map(str::to_owned))
    };
    for group in ["kept.example.com", "deleted.example.com"] {
        let things = define(&api, &definition(group, json!({}))).await;
        done(&api, "POST", &things, &thing(group, "v1", "t", json!({}))).await;
        assert!(!metrics(group).await.is_empty());
    }
    done(&api, "DELETE", &format!("{DEFINITIONS}/things.deleted.example.com"), &json!({})).await;
    wait::eventually(async || metrics("deleted.example.com").await.pop().map_or(Ok(()), Err)).await;
    assert!(metrics("kept.example.com").await.iter().any(|line| line.starts_with("apiserver_request_total")));
    api.stop().await;
}

pub async fn a_status_has_its_own_subresource(api: Api) {
    let mut with = definition("with.example.com", json!({"a": {"type": "string"}}));
    with["spec"]["versions"][0]["subresources"] = json!({"status": {}});
    let things = define(&api, &with).await;
    let mut object = thing("with.example.com", "v1", "t", json!({"a": "1"}));
    object["status"] = json!({"by": "user"});
    let made = done(&api, "POST", &things, &object).await;
    assert_eq!((&made["status"], &made["metadata"]["generation"]), (&Value::Null, &json!(1)));
    let one = format!("{things}/t");
    let change = json!({"metadata": {"labels": {"l": "x"}, "annotations": {"a": "x"}, "finalizers": ["example.com/x"]},
        "spec": {"a": "2"}, "status": {"by": "controller"}});
    let now = done(&api, "PATCH", &format!("{one}/status"), &change).await;
    assert_eq!((&now["status"]["by"], &now["spec"]["a"]), (&json!("controller"), &json!("1")));
    for field in ["labels", "annotations", "finalizers"] {
        assert!(now["metadata"][field].is_null(), "{now}");
    }
    let now = done(&api, "PATCH", &one, &json!({"status": {"by": "user"}, "spec": {"a": "2"}})).await;
    assert_eq!((&now["status"]["by"], &now["metadata"]["generation"]), (&json!("controller"), &json!(2)));
    let mut stale = now.clone();
    stale["status"] = json!({"by": "user"});
    assert_eq!(done(&api, "PUT", &one, &stale).await["status"]["by"], "controller");

    let things = define(&api, &definition("without.example.com", json!({}))).await;
    let mut object = thing("without.example.com", "v1", "t", json!({}));
    object["status"] = json!({"by": "user"});
    assert_eq!(done(&api, "POST", &things, &object).await["status"]["by"], "user");
    let now = done(&api, "PATCH", &format!("{things}/t"), &json!({"status": {"by": "other"}})).await;
    assert_eq!((&now["status"]["by"], &now["metadata"]["generation"]), (&json!("other"), &json!(2)));
    assert_eq!(api.call("GET", &format!("{things}/t/status"), JSON, "").await.0, 404);
    api.stop().await;
}

pub async fn a_stricter_rule_holds_nothing_up(api: Api) {
    let group = "strict.example.com";
    let made = definition(group, json!({"a": {"type": "string"}, "gone": {"type": "string"}}));
    let things = define(&api, &made).await;
    let one = format!("{things}/t");
    let mut object = thing(group, "v1", "t", json!({"a": "long", "gone": "x"}));
    object["metadata"]["finalizers"] = json!(["example.com/wait"]);
    done(&api, "POST", &things, &object).await;
    let stricter = definition(
        group,
        json!({"a": {"type": "string", "maxLength": 2}, "b": {"type": "string"},
        "new": {"type": "string", "default": "n"}}),
    );
    let path = format!("{DEFINITIONS}/things.{group}");
    done(&api, "PATCH", &path, &json!({"spec": {"versions": stricter["spec"]["versions"]}})).await;
    // Reads are pruned and defaulted with the current schema.
    let shown = until(&api, &one, |_, o| o["spec"]["new"] == "n").await;
    assert_eq!(shown["spec"], json!({"a": "long", "new": "n"}));
    let list = parse(&api.call("GET", &things, JSON, "").await.1);
    assert_eq!(list["items"][0]["spec"], shown["spec"]);
    // Ratcheting: unchanged invalid values are accepted, and new values must be valid.
    done(&api, "PATCH", &one, &json!({"metadata": {"labels": {"l": "x"}}, "spec": {"b": "x"}})).await;
    refused(&api, "PATCH", &one, &json!({"spec": {"a": "other"}}), "spec.a: Too long").await;
    done(&api, "DELETE", &one, &json!({})).await;
    done(&api, "PATCH", &one, &json!({"metadata": {"finalizers": null}})).await;
    assert_eq!(api.call("GET", &one, JSON, "").await.0, 404);
    api.stop().await;
}

pub async fn objects_follow_the_storage_version(api: Api) {
    let group = "moved.example.com";
    let mut made = definition(group, json!({"a": {"type": "string"}, "b": {"type": "string"}}));
    let mut v2 =
        definition(group, json!({"a": {"type": "string", "maxLength": 3}}))["spec"]["versions"][0].clone();
    (v2["name"], v2["storage"]) = (json!("v2"), json!(false));
    v2["selectableFields"] = json!([{"jsonPath": ".spec.a"}]);
    made["spec"]["versions"][0]["deprecated"] = json!(true);
    made["spec"]["versions"].as_array_mut().unwrap().push(v2);
    let (old, path) = (define(&api, &made).await, format!("{DEFINITIONS}/things.{group}"));
    let new = old.replace("/v1/", "/v2/");
    done(&api, "POST", &old, &thing(group, "v1", "t", json!({"a": "long", "b": "x"}))).await;
    // Each version has rules and selectors of its own.
    refused(&api, "POST", &new, &thing(group, "v2", "u", json!({"a": "long"})), "spec.a: Too long").await;
    done(&api, "POST", &new, &thing(group, "v2", "u", json!({"a": "abc"}))).await;
    let selected = parse(&api.call("GET", &format!("{new}?fieldSelector=spec.a%3Dabc"), JSON, "").await.1);
    assert_eq!(selected["items"].as_array().unwrap().len(), 1, "{selected}");
    let (code, text) = api.call("GET", &format!("{old}?fieldSelector=spec.a%3Dabc"), JSON, "").await;
    assert!(code == 400 && text.contains("field label not supported: spec.a"), "{text}");
    let versions = &mut made["spec"]["versions"];
    (versions[0]["storage"], versions[1]["storage"]) = (json!(false), json!(true));
    let moved = done(&api, "PATCH", &path, &json!({"spec": {"versions": versions}})).await;
    assert_eq!(moved["status"]["storedVersions"], json!(["v1", "v2"]));
    for version in ["v1", "v2"] {
        let right = |_, list: &Value| {
            let items = list["items"].as_array().into_iter().flatten();
            items.map(|item| &item["apiVersion"]).all(|v| *v == format!("{group}/{version}").as_str())
        };
        let list = until(&api, &old.replace("v1", version), right).await;
        assert_eq!(list["items"].as_array().unwrap().len(), 2, "{list}");
    }
    // Rewriting an unchanged object migrates it to the new storage version.
    let before = parse(&api.call("GET", &format!("{new}/t"), JSON, "").await.1);
    let after = done(&api, "PUT", &format!("{new}/t"), &before).await;
    assert_ne!(before["metadata"]["resourceVersion"], after["metadata"]["resourceVersion"]);
    let again = done(&api, "PUT", &format!("{new}/t"), &after).await;
    assert_eq!(after["metadata"]["resourceVersion"], again["metadata"]["resourceVersion"]);
    api.stop().await;
}

pub async fn a_definition_must_make_sense(api: Api) {
    let good = definition(
        "check.example.com",
        json!({"a": {"type": "string", "format": "fancy",
        "x-kubernetes-validations": [{"rule": "self != 'x'"}]}}),
    );
    let mut bad = good.clone();
    bad["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["a"] =
        json!({});
    let expect = "spec.validation.openAPIV3Schema.properties[spec].properties[a].type: Required value: must not be \
                  empty for specified object fields";
    refused(&api, "POST", DEFINITIONS, &bad, expect).await;
    let request = http::Request::post(DEFINITIONS).header("content-type", JSON);
    let request = request.body(kube::client::Body::from(good.to_string().into_bytes())).unwrap();
    let answer = super::send(&api.admin, request).await;
    assert_eq!(answer.status(), 201);
    let warnings: Vec<_> = answer.headers().get_all("warning").iter().map(|v| v.to_str().unwrap()).collect();
    assert_eq!(warnings, [r#"299 - "unrecognized format \"fancy\"""#]);
    let made = parse(&String::from_utf8_lossy(answer.body()));
    assert_eq!(made["spec"]["names"]["listKind"], "ThingList");
    assert_eq!(made["status"]["storedVersions"], json!(["v1"]));
    // Kubernetes returns null conditions until the names are accepted, which makes `kubectl wait` fail. This
    // server returns an empty list.
    assert_eq!(made["status"]["conditions"], json!([]));
    let path = format!("{DEFINITIONS}/things.check.example.com");
    until(&api, &path, |_, d| is_established(d)).await;
    let none = json!({"status": {"storedVersions": []}});
    let now = done(&api, "PATCH", &format!("{path}/status"), &none).await;
    assert_eq!(now["status"]["storedVersions"], json!(["v1"]));
    refused(&api, "PATCH", &path, &json!({"spec": {"scope": "Cluster"}}), "spec.scope: Invalid value").await;
    api.stop().await;
}

/// CEL rules apply to creates, updates and status updates. Unchanged values are not rejected.
pub async fn rules_of_custom_resources(api: Api) {
    let rules = |rules: Value| json!({"type": "integer", "x-kubernetes-validations": rules});
    let properties = json!({
        "old": {"type": "integer"}, "small": rules(json!([{"rule": "self < 5", "message": "too large"}])),
        "fixed": rules(json!([{"rule": "self == oldSelf", "messageExpression": "'was %d'.format([oldSelf])"}]))});
    let mut made = definition("rules.example.com", properties);
    let version = &mut made["spec"]["versions"][0];
    version["subresources"] = json!({"status": {}});
    let ready = json!({"type": "object", "properties": {"ready": rules(json!([{"rule": "self >= 0"}]))}});
    version["schema"]["openAPIV3Schema"]["properties"]["status"] = ready;
    let things = define(&api, &made).await;
    let bad = thing("rules.example.com", "v1", "t", json!({"small": 7}));
    refused(&api, "POST", &things, &bad, "spec.small: Invalid value: 7: too large").await;
    let good = thing("rules.example.com", "v1", "t", json!({"small": 4, "old": 9, "fixed": 1}));
    done(&api, "POST", &things, &good).await;
    let one = format!("{things}/t");
    refused(&api, "PATCH", &one, &json!({"spec": {"fixed": 2}}), "spec.fixed: Invalid value: 2: was 1").await;
    let status = json!({"status": {"ready": -1}});
    let expect = "status.ready: Invalid value: -1: failed rule: self >= 0";
    refused(&api, "PATCH", &format!("{one}/status"), &status, expect).await;
    let path = format!("{DEFINITIONS}/things.rules.example.com");
    let mut now = done(&api, "GET", &path, &json!({})).await;
    let spec = &mut now["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
    spec["properties"]["old"] = rules(json!([{"rule": "self < 9"}]));
    spec["properties"]["small"] = rules(json!([{"rule": "self.z"}]));
    let expect = "[spec].properties[small].x-kubernetes-validations[0].rule: Invalid value";
    refused(&api, "PUT", &path, &now, expect).await;
    now["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["small"] =
        json!({"type": "integer"});
    done(&api, "PUT", &path, &now).await;
    let new = thing("rules.example.com", "v1", "new", json!({"old": 9}));
    let dry = format!("{things}?dryRun=All");
    wait::until(async || api.call("POST", &dry, JSON, &new.to_string()).await.0 == 422).await;
    done(&api, "PATCH", &one, &json!({"spec": {"small": 3}})).await;
    api.stop().await;
}

/// Requests about the Thing named `one`, whose spec may have `a` and replicas. Each entry ends with the
/// status code and the start of the response that Kubernetes gives.
const REQUESTS: &[(&str, &str, &str, u16, &str)] = &[
    (
        "POST",
        "/one",
        r#"{"kind": "Thing", "metadata": {"name": "one"}}"#,
        409,
        r#"things.life.example.com "one" already exists"#,
    ),
    (
        "POST",
        "?dryRun=All",
        r#"{"kind": "Thing", "metadata": {"name": "two", "resourceVersion": "5"}}"#,
        201,
        "",
    ),
    (
        "POST",
        "",
        r#"{"kind": "Thing", "metadata": {"name": "two", "resourceVersion": "5"}}"#,
        400,
        "resourceVersion should not be set on objects to be created",
    ),
    (
        "POST",
        "",
        r#"{"metadata": {"name": "two"}}"#,
        400,
        "the object provided is unrecognized (must be of type Thing): Object 'Kind' is missing in '{\"apiVersion\":",
    ),
    (
        "POST",
        "",
        r#"{"kind": "Other", "metadata": {"name": "two"}}"#,
        422,
        r#"Other.life.example.com "two" is invalid: kind: Invalid value: "Other": must be Thing"#,
    ),
    (
        "POST",
        "",
        r#"{"kind": "Thing", "metadata": {"name": "two", "ownerReferences": [{"kind": "A", "name": "a", "uid": "u"}]}}"#,
        422,
        r#"Thing.life.example.com "two" is invalid: metadata.ownerReferences.apiVersion: Invalid value: "": version must"#,
    ),
    (
        "POST",
        "",
        r#"{"kind": "Thing", "metadata": {"name": "two"}, "spec": {"replicas": -1}}"#,
        422,
        r#"Thing.life.example.com "two" is invalid: .spec.replicas: Invalid value: -1: should be a non-negative integer"#,
    ),
    (
        "PUT",
        "/one",
        r#"{"kind": "Thing", "metadata": {"name": "one"}}"#,
        422,
        r#"things.life.example.com "one" is invalid: metadata.resourceVersion: Invalid value: 0: must be specified for"#,
    ),
    (
        "PATCH",
        "/one?fieldValidation=Strict",
        r#"{"spec": {"typo": 1}}"#,
        422,
        r#" "" is invalid: patch: Invalid value: "{\"apiVersion\":\"life.example.com/v1\",\"spec\":{\"typo\":1}}": strict decoding error: unknown"#,
    ),
    (
        "PATCH",
        "/one",
        r#"{"kind": "Other"}"#,
        422,
        r#"Other.life.example.com "one" is invalid: kind: Invalid value: "Other": must be Thing"#,
    ),
    (
        "PATCH",
        "/one/scale",
        r#"{"apiVersion": "autoscaling/v1", "spec": {"replicas": -1}}"#,
        422,
        r#"Thing.life.example.com "one" is invalid: .spec.replicas: Invalid value: -1: should be a non-negative integer"#,
    ),
    ("GET", "/one/none", "{}", 404, r#"things.life.example.com "one" not found"#),
    ("GET", "/one/status", "{}", 404, r#"things.life.example.com "one" not found"#),
];

pub async fn custom_resources_answer_as_in_kubernetes(api: Api) {
    let mut made =
        definition("life.example.com", json!({"a": {"type": "string"}, "replicas": {"type": "integer"}}));
    let paths = json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"});
    made["spec"]["versions"][0]["subresources"] = json!({"scale": paths});
    let things = define(&api, &made).await;
    done(&api, "POST", &things, &thing("life.example.com", "v1", "one", json!({"a": "x"}))).await;
    for (method, path, body, code, expect) in REQUESTS {
        let mut body = parse(body);
        if body["apiVersion"].is_null() {
            body["apiVersion"] = json!("life.example.com/v1");
        }
        let kind = if *method == "PATCH" { MERGE } else { JSON };
        let (got, text) = api.call(method, &format!("{things}{path}"), kind, &body.to_string()).await;
        let message = parse(&text)["message"].as_str().unwrap_or_default().to_owned();
        assert!(got == *code && message.starts_with(expect), "{method} {path} {body}: {got} {text}");
    }
    // Removing the last finalizer deletes the object.
    let held = json!({"apiVersion": "life.example.com/v1", "kind": "Thing",
        "metadata": {"name": "held", "finalizers": ["example.com/f"]}});
    done(&api, "POST", &things, &held).await;
    let path = format!("{things}/held");
    assert_eq!(api.call("DELETE", &path, JSON, "").await.0, 200);
    let (_, last) = api.call("PATCH", &path, MERGE, r#"{"metadata": {"finalizers": null}}"#).await;
    assert_eq!(parse(&last)["metadata"]["finalizers"], Value::Null, "{last}");
    assert_eq!(api.call("GET", &path, JSON, "").await.0, 404);
    // An update of a CRD requires a resourceVersion too.
    let path = format!("{DEFINITIONS}/things.life.example.com");
    refused(&api, "PUT", &path, &made, "metadata.resourceVersion: Invalid value: 0: must be specified").await;
    let list = parse(&api.call("GET", &things, JSON, "").await.1);
    assert_eq!(list["metadata"]["continue"], "");
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    for (include, expect) in
        [("None", ""), ("Wrong", "Unable to convert to Table as requested: includeObject: Invalid")]
    {
        let (_, text) =
            call(&api.admin, "GET", &format!("{things}?includeObject={include}"), &table, "").await;
        let answer = parse(&text);
        assert!(answer["message"].as_str().unwrap_or_default().starts_with(expect), "{text}");
        assert!(answer["rows"].is_null() || answer["rows"][0].get("object") == Some(&Value::Null), "{text}");
    }
    api.stop().await;
}

/// Expensive rules do not block other requests, even with more such writes than the server has threads.
pub async fn dear_rules_hold_nobody_up(api: Api) {
    let rules = json!([{"rule": "self.all(a, self.all(b, a + b >= 0))"}]);
    let numbers = json!({"type": "array", "maxItems": 300, "items": {"type": "integer"}, "x-kubernetes-validations": rules});
    let things = define(&api, &definition("dear.example.com", json!({"numbers": numbers}))).await;
    let dear = thing("dear.example.com", "v1", "t", json!({"numbers": vec![1; 300]}));
    let path = format!("{things}?dryRun=All");
    let writes = futures::future::select_all((0..3).map(|_| Box::pin(done(&api, "POST", &path, &dear))));
    let (begun, mut slowest) = (std::time::Instant::now(), Duration::ZERO);
    let mut answered = begun;
    let reads = async {
        while api.call("GET", "/livez", "", "").await.0 == 200 {
            slowest = slowest.max(answered.elapsed());
            answered = std::time::Instant::now();
        }
    };
    tokio::select! {
        _ = writes => {}
        () = reads => panic!("the server is not alive"),
    }
    let slowest = slowest.max(answered.elapsed());
    assert!(slowest < begun.elapsed() / 2, "{slowest:?} of {:?} without an answer", begun.elapsed());
    api.stop().await;
}

/// Two API servers on one store: once either reports a CRD as established, the other serves it too.
pub async fn established_means_everywhere(one: Api, other: Api) {
    for i in 0..10 {
        let group = format!("g{i}.example.com");
        let things = define(&one, &definition(&group, json!({}))).await;
        let (code, text) = call(&other.admin, "GET", &things, &[], "").await;
        assert_eq!(code, 200, "{group}: {text}");
    }
    // A stopped server does not delay establishing a CRD.
    other.stop().await;
    let begun = std::time::Instant::now();
    define(&one, &definition("alone.example.com", json!({}))).await;
    assert!(begun.elapsed() < Duration::from_secs(2), "{:?}", begun.elapsed());
    one.stop().await;
}

/// A stored object may have its fields in alphabetical order, with `data` before `metadata`. A no-op patch must
/// not rewrite such an object.
pub async fn the_order_of_stored_fields_is_no_change(kv: Arc<dyn Kv>) {
    let (api, group) = (Api::start(kv.clone(), &[]).await, "order.example.com");
    let mut definition = definition(group, json!({}));
    definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["data"] =
        json!({"type": "string"});
    let things = define(&api, &definition).await;
    let mut thing = thing(group, "v1", "a", json!({}));
    thing["data"] = "x".into();
    done(&api, "POST", &things, &thing).await;
    let key = format!("/registry/{group}/things/default/a");
    let stored = store::get(&*kv, &key).await.unwrap().0.unwrap().value;
    let sorted = serde_json::from_slice::<Value>(&stored).unwrap().to_string();
    let put = Op::Put { key, value: sorted.into(), lease: 0 };
    let revision = kv.txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap().revision;
    let patched = done(&api, "PATCH", &format!("{things}/a"), &json!({"data": "x"})).await;
    assert_eq!(patched["metadata"]["resourceVersion"], revision.to_string());
    api.stop().await;
}

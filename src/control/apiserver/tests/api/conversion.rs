//! Conversion webhooks: a custom resource whose versions have different fields, with correct and faulty responses.

use crate::common::{
    Api,
    custom::{DEFINITIONS, define, done, until},
    kubelet::{in_a_namespace, webhook},
};
use apiserver::store::memory::Memory;
use axum::{
    Json, Router,
    extract::{Path, State},
    response::{Html, IntoResponse, Response},
};
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";
const DEFINITION: &str = "things.conv.example.com";
const OLD: &str = "/apis/conv.example.com/v1/namespaces/default/things";
const NEW: &str = "/apis/conv.example.com/v2/namespaces/default/things";

/// For each call to the conversion webhook, the names of the objects that it was sent.
type Calls = Arc<Mutex<Vec<BTreeSet<String>>>>;

#[test]
#[ignore = "needs root"]
fn webhooks_convert() {
    in_a_namespace("conversion::inside");
}

/// v1 has `hostPort`, v2 has `host` and `port`.
fn converted(mut object: Value, wanted: &str) -> Value {
    let text = |object: &Value, field: &str| object[field].as_str().unwrap_or_default().to_owned();
    if wanted.ends_with("v2") {
        let address = text(&object, "hostPort");
        let (host, port) = address.split_once(':').unwrap_or((&address, ""));
        (object["host"], object["port"]) = (host.into(), port.into());
        object.as_object_mut().unwrap().remove("hostPort");
    } else {
        object["hostPort"] = format!("{}:{}", text(&object, "host"), text(&object, "port")).into();
        ["host", "port"].iter().for_each(|field| drop(object.as_object_mut().unwrap().remove(*field)));
    }
    object["apiVersion"] = wanted.into();
    object["metadata"]["labels"] = json!({"converted-to": wanted.rsplit('/').next()});
    object
}

async fn answer(State(calls): State<Calls>, Path(does): Path<String>, Json(review): Json<Value>) -> Response {
    let request = review["request"].clone();
    if does == "admit" {
        let is_old = request["object"]["hostPort"].is_string() && request["object"]["host"].is_null();
        let response = json!({"uid": request["uid"], "allowed": is_old});
        let review =
            json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
        return Json(review).into_response();
    }
    let objects = request["objects"].as_array().unwrap();
    let name = |object: &Value| object["metadata"]["name"].as_str().unwrap().to_owned();
    calls.lock().push(objects.iter().map(name).collect());
    let wanted = request["desiredAPIVersion"].as_str().unwrap();
    let mut made: Vec<Value> = objects.iter().map(|object| converted(object.clone(), wanted)).collect();
    let mut result = json!({"status": "Success"});
    match does.as_str() {
        "hang" => tokio::time::sleep(Duration::from_secs(600)).await,
        "garbage" => return Html("<html>").into_response(),
        "rename" => made.iter_mut().for_each(|object| object["metadata"]["name"] = "other".into()),
        "fail" => result = json!({"status": "Failure", "message": "hostPort has no port"}),
        _ => {}
    }
    let response = json!({"uid": request["uid"], "result": result, "convertedObjects": made});
    Json(json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview", "response": response}))
        .into_response()
}

struct Converted {
    api: Api,
    calls: Calls,
    url: String,
    bundle: String,
}

impl Converted {
    fn conversion(&self, does: &str) -> Value {
        let client = json!({"url": format!("{}/{does}", self.url), "caBundle": self.bundle});
        json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": client}})
    }

    /// Changes the webhook's behaviour, which also discards cached conversions.
    async fn now(&self, does: &str) {
        self.redefine(json!({"conversion": self.conversion(does)})).await;
        self.calls.lock().clear();
    }

    /// Changes the CRD's spec and waits until the change is served. To detect that, it then sets a new short
    /// name and waits for discovery to show it.
    async fn redefine(&self, spec: Value) {
        let path = format!("{DEFINITIONS}/{DEFINITION}");
        let changed = done(&self.api, "PATCH", &path, &json!({"spec": spec})).await;
        let names = json!([format!("g{}", changed["metadata"]["generation"])]);
        done(&self.api, "PATCH", &path, &json!({"spec": {"names": {"shortNames": names}}})).await;
        until(&self.api, "/apis/conv.example.com/v1", |_, found| {
            found["resources"][0]["shortNames"] == names
        })
        .await;
    }

    async fn call(&self, method: &str, path: &str, kind: &str, body: &Value) -> (u16, Value) {
        let (code, text) = self.api.call(method, path, kind, &body.to_string()).await;
        (code, serde_json::from_str(&text).unwrap_or_else(|_| text.into()))
    }

    async fn get(&self, path: &str) -> Value {
        let (code, found) = self.call("GET", path, JSON, &Value::Null).await;
        assert_eq!(code, 200, "{path}: {found}");
        found
    }

    async fn names(&self, path: &str) -> Vec<String> {
        let items = self.get(path).await["items"].as_array().cloned().unwrap();
        items.iter().map(|item| item["metadata"]["name"].as_str().unwrap().to_owned()).collect()
    }

    /// The events of a watch that lasts one second.
    async fn watch(&self, path: &str) -> Vec<Value> {
        self.watch_for(1, path).await
    }

    async fn watch_for(&self, seconds: u8, path: &str) -> Vec<Value> {
        let sign = if path.contains('?') { '&' } else { '?' };
        let (code, text) =
            self.api.call("GET", &format!("{path}{sign}watch=true&timeoutSeconds={seconds}"), JSON, "").await;
        assert_eq!(code, 200, "{text}");
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Takes the webhook calls recorded so far, each as the names of its objects.
    fn calls(&self) -> Vec<String> {
        let calls = self.calls.lock().drain(..).collect::<Vec<_>>();
        calls.into_iter().map(|names| names.into_iter().collect::<Vec<_>>().join(" ")).collect()
    }
}

fn old(name: &str, address: &str) -> Value {
    json!({"apiVersion": "conv.example.com/v1", "kind": "Thing", "metadata": {"name": name}, "hostPort": address})
}

fn new(name: &str, host: &str, port: &str) -> Value {
    json!({"apiVersion": "conv.example.com/v2", "kind": "Thing", "metadata": {"name": name}, "host": host, "port": port})
}

/// A CRD whose first version is the storage version.
fn definition(conversion: &Value) -> Value {
    let version = |name: &str, fields: &[&str]| {
        let properties = fields.iter().map(|field| ((*field).to_owned(), json!({"type": "string"})));
        let mut schema =
            json!({"type": "object", "properties": properties.collect::<serde_json::Map<_, _>>()});
        let selectable: Vec<_> =
            fields.iter().map(|field| json!({"jsonPath": format!(".{field}")})).collect();
        let columns: Vec<_> = fields
            .iter()
            .map(|field| json!({"name": field, "type": "string", "jsonPath": format!(".{field}")}))
            .collect();
        let scale = json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"});
        schema["properties"]["spec"] =
            json!({"type": "object", "properties": {"replicas": {"type": "integer"}}});
        schema["properties"]["status"] =
            json!({"type": "object", "properties": {"replicas": {"type": "integer"}}});
        json!({"name": name, "served": true, "storage": name == "v1", "schema": {"openAPIV3Schema": schema},
            "selectableFields": selectable, "additionalPrinterColumns": columns,
            "subresources": {"status": {}, "scale": scale}})
    };
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": DEFINITION},
        "spec": {"group": "conv.example.com", "scope": "Namespaced", "names": {"plural": "things", "kind": "Thing"},
            "versions": [version("v1", &["hostPort"]), version("v2", &["host", "port"])], "conversion": conversion},
    })
}

#[tokio::test]
#[ignore = "run by webhooks_convert in a network namespace"]
async fn inside() {
    let (calls, stop) = (Calls::default(), CancellationToken::new());
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let routes = Router::new().route("/{does}", axum::routing::post(answer)).with_state(calls.clone());
    let (url, bundle) = webhook(routes, &stop).await;
    let test = Converted { api, calls, url, bundle };
    define(&test.api, &definition(&test.conversion("good"))).await;
    reads(&test).await;
    writes(&test).await;
    watches(&test).await;
    admission(&test).await;
    faults(&test).await;
    a_new_storage_version(&test).await;
    test.api.stop().await;
    stop.cancel();
}

async fn reads(test: &Converted) {
    for (name, address) in [("a", "one:80"), ("b", "one:443"), ("c", "two:80")] {
        done(&test.api, "POST", OLD, &old(name, address)).await;
    }
    assert_eq!(test.names(OLD).await, ["a", "b", "c"]);
    assert_eq!(test.names(&format!("{OLD}?fieldSelector=hostPort%3Done:80")).await, ["a"]);
    assert!(test.calls().is_empty(), "the storage version takes no call");
    let one = test.get(&format!("{NEW}/a")).await;
    assert_eq!(
        (&one["apiVersion"], &one["host"], &one["port"]),
        (&json!("conv.example.com/v2"), &json!("one"), &json!("80"))
    );
    assert_eq!(
        (&one["hostPort"], &one["metadata"]["labels"]),
        (&Value::Null, &json!({"converted-to": "v2"}))
    );
    assert_eq!(test.calls(), ["a"]);
    assert_eq!(test.names(NEW).await, ["a", "b", "c"]);
    assert_eq!(test.calls(), ["b c"], "one call, without what was converted before");
    assert_eq!(test.names(&format!("{NEW}?fieldSelector=host%3Done")).await, ["a", "b"]);
    assert_eq!(test.names(&format!("{NEW}?labelSelector=converted-to%3Dv2&limit=2")).await, ["a", "b"]);
    assert!(test.calls().is_empty());
    // At an exact revision the list comes from the store.
    let version = test.get(OLD).await["metadata"]["resourceVersion"].as_str().unwrap().to_owned();
    let exact = format!("{NEW}?resourceVersion={version}&resourceVersionMatch=Exact&fieldSelector=port%3D80");
    assert_eq!(test.names(&exact).await, ["a", "c"]);
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let (_, text) = crate::common::call(&test.api.admin, "GET", NEW, &table, "").await;
    let table: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(table["rows"][0]["cells"], json!(["a", "one", "80"]), "{text}");
    test.calls();
}

async fn writes(test: &Converted) {
    done(&test.api, "POST", NEW, &new("d", "three", "22")).await;
    assert_eq!(test.get(&format!("{OLD}/d")).await["hostPort"], "three:22");
    let (new, old) = (format!("{NEW}/d"), format!("{OLD}/d"));
    let (code, now) = test.call("PATCH", &new, MERGE, &json!({"port": "23"})).await;
    assert_eq!((code, &now["port"]), (200, &json!("23")), "{now}");
    assert_eq!(test.get(&old).await["hostPort"], "three:23");
    let before = test.get(&new).await;
    test.calls();
    let after = done(&test.api, "PUT", &new, &before).await;
    assert_eq!(before["metadata"]["resourceVersion"], after["metadata"]["resourceVersion"]);
    assert!(test.calls().is_empty(), "a no-op update uses cached conversions");
    let config = json!({"apiVersion": "conv.example.com/v2", "kind": "Thing", "host": "four"});
    let apply = format!("{new}?fieldManager=m&force=true");
    let (code, now) = test.call("PATCH", &apply, APPLY, &config).await;
    assert_eq!((code, &now["host"], &now["port"]), (200, &json!("four"), &json!("23")), "{now}");
    assert_eq!(test.get(&old).await["hostPort"], "four:23");
    // Field ownership applies across versions.
    let config = json!({"apiVersion": "conv.example.com/v1", "kind": "Thing", "hostPort": "five:23"});
    let (code, refused) = test.call("PATCH", &format!("{old}?fieldManager=n"), APPLY, &config).await;
    let why = refused["message"].as_str().unwrap();
    assert!(code == 409 && why.contains(r#"conflict with "m": .host"#), "{code} {refused}");
    let scale = json!({"spec": {"replicas": 3}});
    assert_eq!(test.call("PATCH", &format!("{new}/scale"), MERGE, &scale).await.1["spec"]["replicas"], 3);
    let status = json!({"host": "ignored", "status": {"replicas": 2}});
    assert_eq!(test.call("PATCH", &format!("{new}/status"), MERGE, &status).await.0, 200);
    let now = test.get(&old).await;
    assert_eq!((&now["hostPort"], &now["spec"]["replicas"]), (&json!("four:23"), &json!(3)));
    assert_eq!(test.get(&format!("{new}/scale")).await["status"]["replicas"], 2);
    done(&test.api, "DELETE", &new, &json!({})).await;
    assert_eq!(test.call("GET", &old, JSON, &Value::Null).await.0, 404);
    test.calls();
}

async fn watches(test: &Converted) {
    let kinds = |events: &[Value]| -> Vec<String> {
        let text = |e: &Value| format!("{} {}", e["type"].as_str().unwrap(), e["object"]["metadata"]["name"]);
        events.iter().map(text).collect()
    };
    let state = test.watch(&format!("{NEW}?fieldSelector=host%3Done")).await;
    assert_eq!(kinds(&state), [r#"ADDED "a""#, r#"ADDED "b""#]);
    assert_eq!(state[0]["object"]["port"], "80");
    let version = test.get(OLD).await["metadata"]["resourceVersion"].as_str().unwrap().to_owned();
    let after = format!("{NEW}?fieldSelector=host%3Done&resourceVersion={version}");
    let change = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        done(&test.api, "PATCH", &format!("{OLD}/c"), &json!({"hostPort": "one:81"})).await;
        done(&test.api, "PATCH", &format!("{OLD}/a"), &json!({"hostPort": "five:80"})).await;
        done(&test.api, "PATCH", &format!("{OLD}/b"), &json!({"hostPort": "one:444"})).await;
        done(&test.api, "DELETE", &format!("{OLD}/b"), &json!({})).await;
    };
    test.calls();
    let (one, other, ()) = tokio::join!(test.watch_for(4, &after), test.watch_for(4, &after), change);
    let expect = [r#"ADDED "c""#, r#"DELETED "a""#, r#"MODIFIED "b""#, r#"DELETED "b""#];
    assert_eq!(kinds(&one), expect);
    assert_eq!(one, other);
    assert_eq!(one[1]["object"]["host"], "one", "the last state that was seen");
    let mut sent: Vec<String> = test
        .calls()
        .iter()
        .flat_map(|names| names.split(' ').map(str::to_owned).collect::<Vec<_>>())
        .collect();
    sent.sort();
    assert_eq!(sent, ["a", "b", "c"], "each new state once for both");
}

async fn admission(test: &Converted) {
    let rule = json!({"operations": ["*"], "apiGroups": ["conv.example.com"], "apiVersions": ["v1"], "resources": ["things"]});
    let hook = json!({"name": "old.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"], "rules": [rule],
        "clientConfig": {"url": format!("{}/admit", test.url), "caBundle": test.bundle}});
    let configuration = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "old"}, "webhooks": [hook]});
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    done(&test.api, "POST", path, &configuration).await;
    test.api.cached().await;
    let (code, made) = test.call("POST", NEW, JSON, &new("e", "six", "1")).await;
    assert_eq!(code, 201, "the webhook gets the version of its rule: {made}");
    done(&test.api, "DELETE", &format!("{path}/old"), &json!({})).await;
    done(&test.api, "DELETE", &format!("{OLD}/e"), &json!({})).await;
}

async fn faults(test: &Converted) {
    let prefix = "conversion webhook for conv.example.com/v1, Kind=Thing ";
    for (does, expect) in [
        ("fail", "failed: hostPort has no port"),
        ("garbage", "failed: couldn't decode the answer: "),
        ("rename", "returned invalid converted object at index 0: must have the same name: a != other"),
    ] {
        test.now(does).await;
        for path in [format!("{NEW}/a"), NEW.to_owned(), format!("{NEW}?fieldSelector=host%3Done")] {
            let (code, status) = test.call("GET", &path, JSON, &Value::Null).await;
            let message = status["message"].as_str().unwrap();
            assert!(code == 500 && message.starts_with(&format!("{prefix}{expect}")), "{code} {status}");
        }
        let events = test.watch(NEW).await;
        assert_eq!(
            (events.len(), &events[0]["type"], &events[0]["object"]["code"]),
            (1, &json!("ERROR"), &json!(500))
        );
        let (code, status) = test.call("PATCH", &format!("{NEW}/a"), MERGE, &json!({"port": "1"})).await;
        assert!(code == 500 && status["message"].as_str().unwrap().starts_with(prefix), "{code} {status}");
        let (code, status) = test.call("POST", NEW, JSON, &new("f", "x", "1")).await;
        assert!(
            code == 500 && status["message"].as_str().unwrap().contains("/v2, Kind=Thing "),
            "{code} {status}"
        );
        assert_eq!(test.names(OLD).await, ["a", "c"], "the storage version is served as before");
    }
    test.now("hang").await;
    let others = async {
        while test.calls().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let maps = "/api/v1/namespaces/default/configmaps";
        done(&test.api, "POST", maps, &json!({"metadata": {"name": "meanwhile"}})).await;
        for path in [maps, "/apis/conv.example.com/v2", "/readyz"] {
            test.get(path).await;
        }
        for i in 0..20 {
            done(&test.api, "PATCH", &format!("{OLD}/a"), &json!({"hostPort": format!("x:{i}")})).await;
            assert_eq!(test.get(&format!("{OLD}/a")).await["hostPort"], format!("x:{i}"));
        }
        assert_eq!(test.watch(OLD).await.len(), 2);
    };
    let hanging = async {
        let (new, one) = (new("f", "x", "1"), format!("{NEW}/a"));
        tokio::join!(test.get(NEW), test.get(&one), test.watch(NEW), test.call("POST", NEW, JSON, &new))
    };
    tokio::select! {
        _ = hanging => panic!("the webhook never answers"),
        done = tokio::time::timeout(Duration::from_secs(10), others) => done.expect("others are not held up"),
    }
    test.now("good").await;
    assert_eq!(test.get(&format!("{NEW}/a")).await["port"], "19");
}

async fn a_new_storage_version(test: &Converted) {
    let mut versions = definition(&Value::Null)["spec"]["versions"].clone();
    (versions[0]["storage"], versions[1]["storage"]) = (json!(false), json!(true));
    test.redefine(json!({"versions": versions})).await;
    done(&test.api, "POST", OLD, &old("g", "seven:1")).await;
    test.calls();
    for (path, field, expect) in
        [(OLD, "hostPort", ["x:19", "one:81", "seven:1"]), (NEW, "host", ["x", "one", "seven"])]
    {
        let items = test.get(path).await["items"].clone();
        let found: Vec<&Value> = items.as_array().unwrap().iter().map(|item| &item[field]).collect();
        assert_eq!(found, expect, "{items}");
    }
    assert_eq!(test.calls(), ["g", "a c"], "each list sends what is stored in another version");
    // An unchanged object is written again, in the new version.
    let before = test.get(&format!("{OLD}/a")).await;
    let after = done(&test.api, "PUT", &format!("{OLD}/a"), &before).await;
    assert_ne!(before["metadata"]["resourceVersion"], after["metadata"]["resourceVersion"]);
    // A CRD can be deleted while its webhook fails, with objects in any version.
    test.now("fail").await;
    assert_eq!(test.call("GET", NEW, JSON, &Value::Null).await.0, 500);
    let path = format!("{DEFINITIONS}/{DEFINITION}");
    done(&test.api, "DELETE", &path, &json!({})).await;
    until(&test.api, &path, |code, _| code == 404).await;
}

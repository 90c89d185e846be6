//! Helpers for the controllers' table tests.

pub(crate) mod server;
pub(crate) mod world;

use std::{collections::HashMap, time::Duration};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use crate::framework::{
    controller::{Answer, Context, Plan, Question, Target, elapsed},
    executor::Api,
    store::{Stores, Watched},
};

/// The default time of tests.
pub(crate) const NOON: &str = "2026-01-01T12:00:00Z";

/// Parses a timestamp.
pub(crate) fn at(text: &str) -> Timestamp {
    text.parse().unwrap()
}

/// The uptime at `now` of a process that started at the beginning of the year, for tests without clock jumps.
pub(crate) fn uptime(now: Timestamp) -> Duration {
    elapsed(at("2026-01-01T00:00:00Z"), now)
}

/// Metadata of an object in `ns`.
pub(crate) fn meta(name: &str) -> Value {
    json!({"name": name, "namespace": "ns", "uid": format!("uid-{name}"), "resourceVersion": "1",
        "creationTimestamp": "2026-01-01T00:00:00Z", "generation": 1})
}

/// Metadata of a cluster-scoped object.
pub(crate) fn cluster_meta(name: &str) -> Value {
    let mut meta = meta(name);
    meta.as_object_mut().unwrap().remove("namespace");
    meta
}

/// Deserializes an object and puts it into its store.
pub(crate) fn load<K: Watched>(stores: &Stores, mut value: Value) -> K {
    value["apiVersion"] = json!(K::API_VERSION);
    value["kind"] = json!(K::KIND);
    let object = K::decode(&value.to_string()).unwrap();
    stores.put(object.clone());
    object
}

/// Applies a merge patch.
pub(crate) fn merge(into: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else {
        *into = patch.clone();
        return;
    };
    if !into.is_object() {
        *into = json!({});
    }
    for (key, value) in fields {
        if value.is_null() {
            into.as_object_mut().unwrap().remove(key);
        } else {
            merge(&mut into[key], value);
        }
    }
}

/// A context without a previous failure.
pub(crate) fn context<'a>(
    stores: &'a Stores,
    answers: &'a HashMap<Question, Answer>,
    now: Timestamp,
) -> Context<'a> {
    Context { stores, now, uptime: uptime(now), failure: None, answers }
}

/// A fake API server that responds with the result of `answer`, called with each request's path and query.
pub(crate) fn fake_api<F>(answer: impl Fn(String) -> F + Send + 'static) -> Api
where
    F: Future<Output = Value> + Send + 'static,
{
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let answer = answer(request.uri().to_string());
        async move {
            let body = kube::client::Body::from(answer.await.to_string().into_bytes());
            Ok::<_, tower::BoxError>(http::Response::new(body))
        }
    });
    Api::new(kube::Client::new(service, "default"), client::Recorder::silent())
}

/// Runs a reconciler at noon. Live reads find the objects in `live`, each with the UID `uid-NAME`.
pub(crate) fn reconcile_with_live(
    stores: &Stores,
    live: &[Target],
    reconcile: impl Fn(&Context<'_>) -> Plan,
) -> Plan {
    let meta = |t: &Target| ObjectMeta {
        uid: Some(format!("uid-{}", t.key.name)),
        name: Some(t.key.name.clone()),
        ..Default::default()
    };
    let answers: HashMap<_, _> =
        live.iter().map(|t| (Question::Get(t.clone()), Answer::Meta(Box::new(meta(t))))).collect();
    reconcile(&context(stores, &answers, at(NOON)))
}

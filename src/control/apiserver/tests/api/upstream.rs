//! The API server on a store that Kubernetes' API server has written to.

use crate::common::Api;
use apiserver::store::{Kv, Op, Txn, get, memory::Memory};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::Value;
use std::sync::Arc;

/// Stores the first value that Kubernetes had for this key. Returns the object that Kubernetes served.
async fn plant(kv: &Memory, key: &str) -> Value {
    let lines = include_str!("../../../encryption/upstream/testdata/stored.jsonl").lines();
    let mut samples = lines.map(|line| serde_json::from_str::<Value>(line).unwrap());
    let mut sample = samples.find(|sample| sample["key"] == key).unwrap();
    let value = BASE64_STANDARD.decode(sample["stored"].as_str().unwrap()).unwrap().into();
    let put = Op::Put { key: key.into(), value, lease: 0 };
    let done = kv.txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap();
    sample["served"]["metadata"]["resourceVersion"] = done.revision.to_string().into();
    sample["served"].take()
}

async fn read(api: &Api, path: &str) -> Value {
    let (code, text) = api.call("GET", path, "", "").await;
    assert_eq!(code, 200, "{text}");
    serde_json::from_str(&text).unwrap()
}

#[tokio::test]
async fn kubernetes_values_are_listed_watched_and_rewritten_as_json() {
    let kv = Arc::new(Memory::new());
    let node = plant(&kv, "/registry/minions/a").await;
    plant(&kv, "/registry/apiextensions.k8s.io/customresourcedefinitions/widgets.example.com").await;
    let widget = plant(&kv, "/registry/example.com/widgets/default/a").await;
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../encryption/upstream/testdata/encryption.yaml");
    let api = Api::start(kv.clone(), &[&format!("--encryption-provider-config={file}")]).await;
    let secret = plant(&kv, "/registry/secrets/default/a").await;
    assert_eq!(read(&api, "/api/v1/nodes/a").await, node);
    assert_eq!(read(&api, "/apis/example.com/v1/namespaces/default/widgets/a").await, widget);
    assert_eq!(read(&api, "/api/v1/namespaces/default/secrets/a").await, secret);
    api.stop().await;

    let api = Api::start(kv.clone(), &[]).await;
    let label = r#"{"metadata": {"labels": {"a": "b"}}}"#;
    let (code, text) = api.call("PATCH", "/api/v1/nodes/a", "application/merge-patch+json", label).await;
    assert_eq!(code, 200, "{text}");
    assert!(get(&*kv, "/registry/minions/a").await.unwrap().0.unwrap().value.starts_with(b"{"));
    api.stop().await;
}

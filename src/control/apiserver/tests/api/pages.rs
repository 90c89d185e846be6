//! Later pages of a list, whose objects may have changed since the first.

use crate::common::Api;
use apiserver::store::memory::Memory;
use serde_json::{Value, json};
use std::sync::Arc;

const PATH: &str = "/api/v1/namespaces/default/configmaps";

async fn get(api: &Api, query: &str) -> Value {
    let (code, text) = api.call("GET", &format!("{PATH}?labelSelector=large&{query}"), "", "").await;
    assert_eq!(code, 200, "{text}");
    serde_json::from_str(&text).unwrap()
}

/// The objects on each page after `first`.
async fn later_pages(api: &Api, first: &Value) -> Vec<Vec<Value>> {
    let mut pages = Vec::new();
    let mut page = first.clone();
    while let Some(token) = page["metadata"]["continue"].as_str() {
        page = get(api, &format!("limit=500&continue={token}")).await;
        pages.push(page["items"].as_array().unwrap().clone());
    }
    pages
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_of_changed_objects_is_limited_in_bytes() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let names = Vec::from_iter('a'..='h');
    for name in &names {
        let object = json!({"metadata": {"name": name, "labels": {"large": "old"}}, "data": {"a": "x".repeat(900_000)}});
        assert_eq!(api.call("POST", PATH, "application/json", &object.to_string()).await.0, 201);
    }
    let first = get(&api, "limit=1").await;
    let (_, alone) = api.call("GET", &format!("{PATH}/a"), "", "").await;
    assert!(serde_json::from_str::<Value>(&alone).unwrap()["data"] == first["items"][0]["data"]);
    let unchanged = later_pages(&api, &first).await;
    assert_eq!(Vec::from_iter(unchanged.iter().map(Vec::len)), [7]);

    let relabel = json!({"metadata": {"labels": {"large": "new"}}}).to_string();
    for name in &names {
        assert_eq!(
            api.call("PATCH", &format!("{PATH}/{name}"), "application/merge-patch+json", &relabel).await.0,
            200
        );
    }
    api.cached().await;
    let changed = later_pages(&api, &first).await;
    assert_eq!(Vec::from_iter(changed.iter().map(Vec::len)), [5, 2]);
    assert!(changed.concat() == unchanged.concat(), "the pages have the revision of the first");
}

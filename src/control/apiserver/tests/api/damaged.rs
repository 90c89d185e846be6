//! A key whose value is not an object harms only itself.

use crate::common::{Api, custom, send};
use apiserver::store::{self, Kv, Op, Txn, memory::Memory};
use serde_json::{Value, json};
use std::sync::Arc;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Lists all pages. Returns the names and the warnings.
async fn list(api: &Api, query: &str) -> (Vec<String>, String) {
    let (mut names, mut warnings, mut token) = (Vec::new(), String::new(), String::new());
    loop {
        let request = http::Request::get(format!("{MAPS}?{query}&continue={token}"));
        let answer = send(&api.admin, request.body(Vec::new().into()).unwrap()).await;
        warnings.extend(answer.headers().get_all("warning").iter().map(|text| text.to_str().unwrap()));
        let page: Value = serde_json::from_slice(answer.body()).unwrap();
        let items = page["items"].as_array().unwrap_or_else(|| panic!("{page}"));
        names.extend(items.iter().map(|item| item["metadata"]["name"].as_str().unwrap().to_owned()));
        match page["metadata"]["continue"].as_str() {
            Some(next) => token = next.to_owned(),
            None => return (names, warnings),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_key_is_left_out_with_a_warning_and_can_be_deleted() {
    let kv = Arc::new(Memory::new());
    let api = Api::start(kv.clone(), &[]).await;
    for name in ["a", "z"] {
        let map = json!({"metadata": {"name": name}}).to_string();
        assert_eq!(api.call("POST", MAPS, "application/json", &map).await.0, 201);
    }
    let nameless = r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{}}"#;
    let damaged = [("b", ""), ("c", "{\"kind\":"), ("d", "[]"), ("e", nameless), ("f", "k8s\0\u{7f}")];
    let key = |name: &str| format!("/registry/configmaps/default/{name}");
    let then = damaged.map(|(name, value)| Op::Put { key: key(name), value: value.into(), lease: 0 }).into();
    let revision = kv.txn(Txn { then, ..Txn::default() }).await.unwrap().revision;
    for query in ["", "limit=1", &format!("resourceVersion={revision}&resourceVersionMatch=Exact")] {
        let (names, warnings) = list(&api, query).await;
        assert_eq!(names, ["a", "z"], "{query}");
        assert!(warnings.contains(r#"ConfigMap \"default/e\" is left out"#), "{query}: {warnings}");
    }
    let streamed = "watch=true&timeoutSeconds=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan";
    let (_, text) = api.call("GET", &format!("{MAPS}?{streamed}&allowWatchBookmarks=true"), "", "").await;
    assert!(text.matches("ADDED").count() == 2 && text.contains("initial-events-end"), "{text}");
    for (name, _) in damaged {
        let (code, text) = api.call("GET", &format!("{MAPS}/{name}"), "", "").await;
        assert!(code == 500 && text.contains(&key(name)), "{text}");
        let (code, text) =
            api.call("DELETE", &format!("{MAPS}/{name}?propagationPolicy=Foreground"), "", "").await;
        assert_eq!(code, 200, "{text}");
        assert_eq!(store::get(&*kv, &key(name)).await.unwrap().0, None);
    }
    assert_eq!(list(&api, "").await.1, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_definition_keeps_no_other_from_being_established() {
    let kv = Arc::new(Memory::new());
    let api = Api::start(kv.clone(), &[]).await;
    let define = async |group| custom::define(&api, &custom::definition(group, json!({}))).await;
    define("first.example.com").await;
    let key = "/registry/apiextensions.k8s.io/customresourcedefinitions/things.first.example.com".into();
    let then = vec![Op::Put { key, value: "[]".into(), lease: 0 }];
    kv.txn(Txn { then, ..Txn::default() }).await.unwrap();
    let path = define("second.example.com").await;
    assert_eq!(api.call("GET", &path, "", "").await.0, 200);
}

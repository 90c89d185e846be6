//! Constrained impersonation.

use crate::common::{Api, call, grants::let_jane};
use apiserver::store::memory::Memory;
use serde_json::json;
use std::sync::Arc;

#[tokio::test]
async fn an_impersonator_needs_both_the_identity_and_the_action() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let jane = api.client("jane");
    let list = async |plural: &str, user: &str, group: Option<&str>| {
        let mut headers = vec![("impersonate-user", user)];
        headers.extend(group.map(|group| ("impersonate-group", group)));
        let (code, text) = call(&jane, "GET", &format!("/api/v1/{plural}"), &headers, "").await;
        if text.contains("cannot impersonate") { 0 } else { code }
    };
    let (bob, admins) = ("bob", Some("kubeadm:cluster-admins"));
    let identities = json!([
        {"apiGroups": ["authentication.k8s.io"], "resources": ["users"], "resourceNames": [bob], "verbs": ["impersonate:user-info"]},
        {"apiGroups": ["authentication.k8s.io"], "resources": ["groups"], "verbs": ["impersonate:user-info"]},
        {"apiGroups": ["authentication.k8s.io"], "resources": ["nodes"], "resourceNames": ["w1"], "verbs": ["impersonate:arbitrary-node"]}]);
    let_jane(&api, "identities", identities).await;
    assert_eq!(list("services", bob, admins).await, 0);

    let verbs = ["impersonate-on:user-info:list", "impersonate-on:arbitrary-node:list"];
    let_jane(&api, "actions", json!([{"apiGroups": [""], "resources": ["services"], "verbs": verbs}])).await;
    assert_eq!(list("services", bob, admins).await, 200);
    assert_eq!(list("services", "system:node:w1", None).await, 200);
    assert_eq!(list("services", bob, None).await, 403, "bob's own permissions still count");
    assert_eq!(list("secrets", bob, admins).await, 0);
    assert_eq!(list("services", "eve", admins).await, 0);
    assert_eq!(list("services", bob, Some("system:masters")).await, 0);
    assert_eq!(list("services", "system:node:w2", None).await, 0);

    // An apply that creates its object is also a create.
    let apply = async || {
        let headers = [
            ("impersonate-user", bob),
            ("impersonate-group", "kubeadm:cluster-admins"),
            ("content-type", "application/apply-patch+yaml"),
        ];
        let path = "/api/v1/namespaces/default/configmaps/new?fieldManager=jane";
        call(&jane, "PATCH", path, &headers, "{apiVersion: v1, kind: ConfigMap, metadata: {name: new}}")
            .await
            .0
    };
    for (verb, code) in [("patch", 403), ("create", 201)] {
        let verbs = [format!("impersonate-on:user-info:{verb}")];
        let_jane(&api, verb, json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": verbs}])).await;
        assert_eq!(apply().await, code);
    }
    api.stop().await;
}

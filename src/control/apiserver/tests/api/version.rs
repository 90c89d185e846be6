//! `/version`.

use crate::common::{Api, wait::until};
use apiserver::store::memory::Memory;
use serde_json::{Value, json};
use serve::version::{KUBERNETES, ROLLBACK_ANNOTATION, minor};
use std::sync::Arc;

#[tokio::test]
async fn an_announced_rollback_lowers_the_reported_version() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let check = async |announced: Option<&str>, version: &str, minor: &str| {
        let patch = json!({"metadata": {"annotations": {ROLLBACK_ANNOTATION: announced}}}).to_string();
        let path = "/api/v1/namespaces/kube-system";
        assert_eq!(api.call("PATCH", path, "application/merge-patch+json", &patch).await.0, 200);
        until(async || {
            let answer: Value = serde_json::from_str(&api.call("GET", "/version", "", "").await.1).unwrap();
            answer["gitVersion"] == version && answer["minor"] == minor
        })
        .await;
    };
    for ignored in [None, Some("v1.99.0"), Some("soon")] {
        check(Some("v1.35.0"), "v1.35.0", "35").await;
        check(ignored, KUBERNETES, minor()).await;
    }
    api.stop().await;
}

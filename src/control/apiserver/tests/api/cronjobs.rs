//! The API server records changes of a CronJob's schedule, so that no controller has to see them.

use crate::common::Api;
use apiserver::store::memory::Memory;
use serde_json::{Value, json};
use std::sync::Arc;

const CRON_JOBS: &str = "/apis/batch/v1/namespaces/default/cronjobs";
const CHANGED_AT: &str = "trireme.io/schedule-changed-at";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_the_schedule_is_recorded() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let send = async |method: &str, path: &str, kind: &str, body: Value| {
        let (code, text) = api.call(method, &format!("{CRON_JOBS}{path}"), kind, &body.to_string()).await;
        assert!(code < 300, "{text}");
        let cron: Value = serde_json::from_str(&text).unwrap();
        cron["metadata"]["annotations"][CHANGED_AT].as_str().map(str::to_owned)
    };
    let patch = async |body: Value| send("PATCH", "/c", "application/merge-patch+json", body).await;
    let pod = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"schedule": "0 12 * * *", "jobTemplate": {"spec": {"template": pod}}});
    assert_eq!(
        send("POST", "", "application/json", json!({"metadata": {"name": "c"}, "spec": spec})).await,
        None
    );
    assert_eq!(patch(json!({"spec": {"suspend": true}})).await, None);
    let (started, long_ago) = (api::meta::time::now_text(), "2020-01-01T00:00:00Z");
    for edit in [json!({"schedule": "0 * * * *"}), json!({"timeZone": "Europe/Rome"})] {
        assert!(patch(json!({"spec": edit})).await.is_some_and(|changed| changed >= started), "{edit}");
        patch(json!({"metadata": {"annotations": {CHANGED_AT: long_ago}}})).await;
    }
    let replaced = patch(json!({"metadata": {"annotations": null}, "spec": {"suspend": false}})).await;
    assert_eq!(replaced.as_deref(), Some(long_ago));
    api.stop().await;
}

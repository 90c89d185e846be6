//! The scheduler's bindings, conditions and Events, for plain pods, pods with claims, and gangs.

use std::time::Duration;

use http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{PODS, Setting};

const NO_PREEMPTION: &str =
    "preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling.";

fn is_unschedulable(pod: &Value) -> bool {
    pod["status"]["conditions"][0]["reason"] == "Unschedulable"
}

#[test]
fn a_pod_waits_for_a_node_that_fits() {
    Setting::default().play(async |story| {
        story.node("w1", "2").await;
        story.pod("one", "1", json!({})).await;
        assert_eq!(story.bound("one").await, "w1");
        story.event("Scheduled", "Successfully assigned default/one to w1").await;

        story.pod("big", "3", json!({})).await;
        let why = format!("0/1 nodes are available: 1 Insufficient cpu. {NO_PREEMPTION}");
        story.event("FailedScheduling", &why).await;
        let pod = story.until(&format!("{PODS}/big"), is_unschedulable).await;
        assert_eq!(pod["status"]["conditions"][0]["message"], why);
        story.node("w2", "4").await;
        assert_eq!(story.bound("big").await, "w2");
    });
}

#[test]
fn a_condition_that_was_not_written_is_written_again() {
    Setting::default().play(async |story| {
        let hooks = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
        let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["UPDATE"], "resources": ["pods/status"]});
        let hook = json!({"name": "down.example.com", "clientConfig": {"url": "https://127.0.0.1:9"}, "rules": [rule],
            "sideEffects": "None", "admissionReviewVersions": ["v1"]});
        story.create(hooks, "down", json!({"webhooks": [hook]})).await;
        story.node("w1", "2").await;
        story.pod("big", "3", json!({})).await;
        sleep(Duration::from_secs(1)).await;
        assert!(!is_unschedulable(&story.get(&format!("{PODS}/big")).await));
        story.send(Method::DELETE, &format!("{hooks}/down"), &json!({})).await;
        story.until(&format!("{PODS}/big"), is_unschedulable).await;
    });
}

#[test]
fn a_pod_is_bound_after_its_claim() {
    Setting::default().play(async |story| {
        let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
        story.node("w1", "2").await;
        let class = json!({"provisioner": "example.com/slow", "volumeBindingMode": "WaitForFirstConsumer"});
        story.create("/apis/storage.k8s.io/v1/storageclasses", "slow", class).await;
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
        story.pod("db", "1", json!({"volumes": volumes})).await;
        let why = format!("0/1 nodes are available: persistentvolumeclaim \"data\" not found. {NO_PREEMPTION}");
        story.event("FailedScheduling", &why).await;

        let (modes, size) = (json!(["ReadWriteOnce"]), json!({"storage": "1Gi"}));
        let spec = json!({"accessModes": modes, "storageClassName": "slow", "resources": {"requests": size}});
        story.create(claims, "data", json!({"spec": spec})).await;
        let is_selected = |claim: &Value| claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"] == "w1";
        let claim = story.until(&format!("{claims}/data"), is_selected).await;
        story.until(&format!("{PODS}/db"), |pod| pod["status"]["nominatedNodeName"] == "w1").await;
        assert!(!story.is_bound("db").await, "its claim has no volume yet");

        let reference = json!({"namespace": "default", "name": "data", "uid": claim["metadata"]["uid"]});
        let spec = json!({"accessModes": modes, "storageClassName": "slow", "capacity": size, "claimRef": reference,
            "hostPath": {"path": "/data"}});
        story.create("/api/v1/persistentvolumes", "made", json!({"spec": spec})).await;
        assert_eq!(story.bound("db").await, "w1");
    });
}

#[test]
fn a_gang_is_bound_together() {
    let flags = &[
        "scheduler=--feature-gates=GangScheduling=true",
        "apiserver=--runtime-config=scheduling.k8s.io/v1alpha1=true",
    ];
    Setting { flags, ..Setting::default() }.play(async |story| {
        story.node("w1", "2").await;
        let groups = json!([{"name": "workers", "policy": {"gang": {"minCount": 2}}}]);
        let workloads = "/apis/scheduling.k8s.io/v1alpha1/namespaces/default/workloads";
        story.create(workloads, "train", json!({"spec": {"podGroups": groups}})).await;
        let member = json!({"workloadRef": {"name": "train", "podGroup": "workers"}});
        story.pod("a", "1", member.clone()).await;
        story
            .event("FailedScheduling", "waiting for minCount pods of pod group \"workers\": it needs 2")
            .await;
        assert!(!story.is_bound("a").await);
        story.pod("b", "1", member).await;
        assert_eq!([story.bound("a").await, story.bound("b").await], ["w1", "w1"]);
    });
}

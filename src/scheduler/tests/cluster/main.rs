//! Tests of the whole scheduler against a fake API server: leader election, binding, conditions, failover,
//! extenders.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod extenders;
mod standin;

use serde_json::{Value, json};
use standin::{Api, Cluster, merge};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduling_events_and_leader_failover() {
    let cluster = Cluster::start().await;
    cluster.node("w1", "2");
    cluster.pod("one", "1");
    let (stop, running) = cluster.scheduler(&[]);
    assert_eq!(cluster.bound("one").await, "w1");
    cluster.event("Scheduled", "Successfully assigned default/one to w1").await;

    cluster.pod("big", "3");
    let why = "0/1 nodes are available: 1 Insufficient cpu. preemption: 0/1 nodes are available: \
               1 Preemption is not helpful for scheduling.";
    cluster.event("FailedScheduling", why).await;
    let condition =
        |api: &Api| Some(api.pod("big")["status"]["conditions"][0].clone()).filter(|c| !c.is_null());
    let condition = cluster.until("the condition", condition).await;
    assert_eq!((&condition["reason"], &condition["message"]), (&json!("Unschedulable"), &json!(why)));
    cluster.node("w2", "4");
    assert_eq!(cluster.bound("big").await, "w2");

    let (other_stop, other_running) = cluster.scheduler(&[]);
    stop.cancel();
    running.await.unwrap().unwrap();
    let started = std::time::Instant::now();
    cluster.pod("late", "500m");
    cluster.bound("late").await;
    println!("a standby bound a pod {:?} after a clean stop of the leader", started.elapsed());
    let epochs = cluster.api.data.lock().epochs.clone();
    assert_eq!(epochs["one"], "kube-system/kube-scheduler=0");
    assert_eq!(epochs["late"], "kube-system/kube-scheduler=1");
    other_stop.cancel();
    other_running.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_condition_that_was_not_written_is_written_again() {
    let cluster = Cluster::start().await;
    cluster.node("w1", "2");
    cluster.pod("big", "3");
    cluster.api.data.lock().fails_once = true;
    let (stop, running) = cluster.scheduler(&[]);
    let reason = |api: &Api| api.pod("big")["status"]["conditions"][0]["reason"].as_str().map(str::to_owned);
    assert_eq!(cluster.until("the condition", reason).await, "Unschedulable");
    assert!(!cluster.api.data.lock().fails_once);
    stop.cancel();
    running.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_is_bound_after_its_claim() {
    let cluster = Cluster::start().await;
    cluster.node("w1", "2");
    let class = json!({"metadata": {"name": "local"}, "provisioner": "trireme.io/local",
        "volumeBindingMode": "WaitForFirstConsumer"});
    cluster.api.create("storageclasses", "", class);
    let (stop, running) = cluster.scheduler(&[]);
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let pod = json!({"metadata": {"name": "db"}, "status": {"phase": "Pending"},
        "spec": {"containers": [{"name": "c", "image": "i"}], "volumes": volumes}});
    cluster.api.create("pods", "default", pod);
    let why = "0/1 nodes are available: persistentvolumeclaim \"data\" not found. preemption: 0/1 nodes are available: \
               1 Preemption is not helpful for scheduling.";
    cluster.event("FailedScheduling", why).await;
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"],
        "storageClassName": "local", "resources": {"requests": {"storage": "1Gi"}}}});
    cluster.api.create("persistentvolumeclaims", "default", claim);
    let key = ("persistentvolumeclaims".to_owned(), "default".to_owned(), "data".to_owned());
    let selected = |api: &Api| {
        let claim = api.get(&key)?;
        claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"].as_str().map(str::to_owned)
    };
    assert_eq!(cluster.until("the selected node", selected).await, "w1");
    assert_eq!(cluster.api.pod("db")["spec"]["nodeName"], Value::Null, "its claim has no volume yet");
    assert_eq!(cluster.api.pod("db")["status"]["nominatedNodeName"], "w1");
    cluster.api.create("persistentvolumes", "", json!({"metadata": {"name": "made"}, "spec": {}}));
    let mut claim = cluster.api.get(&key).unwrap();
    merge(
        &mut claim,
        &json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}, "spec": {"volumeName": "made"}}),
    );
    cluster.api.store(key.clone(), "MODIFIED", claim);
    assert_eq!(cluster.bound("db").await, "w1");
    stop.cancel();
    running.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gang_is_bound_together() {
    let cluster = Cluster::start().await;
    cluster.node("w1", "2");
    let (stop, running) = cluster.scheduler(&["--feature-gates=GenericWorkload=true,GangScheduling=true"]);
    let groups = json!([{"name": "workers", "policy": {"gang": {"minCount": 2}}}]);
    cluster.api.create(
        "workloads",
        "default",
        json!({"metadata": {"name": "train"}, "spec": {"podGroups": groups}}),
    );
    let worker = |name: &str| {
        let spec =
            json!({"workloadRef": {"name": "train", "podGroup": "workers"}, "containers": [{"name": "c"}]});
        cluster.api.create("pods", "default", json!({"metadata": {"name": name}, "spec": spec}));
    };
    worker("a");
    cluster.event("FailedScheduling", "waiting for minCount pods of pod group \"workers\": it needs 2").await;
    assert_eq!(cluster.api.pod("a")["spec"]["nodeName"], Value::Null);
    worker("b");
    assert_eq!([cluster.bound("a").await, cluster.bound("b").await], ["w1", "w1"]);
    stop.cancel();
    running.await.unwrap().unwrap();
}

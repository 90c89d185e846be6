//! The fields that the slim pod keeps, and its size in memory.

use std::{process::Command, sync::Arc, time::Duration};

use serde_json::{Value, json};

use super::Pod;
use crate::{
    framework::{
        controller::Controller,
        store::Stores,
        testing::{NOON, load},
    },
    gc::GarbageCollector,
};

fn check(whole: Value, expect: Value) {
    let stores = Stores::default();
    load::<Pod>(&stores, whole);
    assert_eq!(*stores.pods.all()[0], serde_json::from_value::<Pod>(expect).unwrap());
}

#[test]
fn lists_that_are_written_back_stay_complete() {
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u"});
    let condition = json!({"type": "example.com/gate", "status": "False", "reason": "r", "message": "m",
        "lastProbeTime": NOON, "lastTransitionTime": NOON, "observedGeneration": 2});
    let pod = json!({"metadata": {"finalizers": ["a"], "ownerReferences": [owner]},
        "status": {"conditions": [condition]}});
    let stores = Stores::default();
    load::<Pod>(&stores, pod.clone());
    let kept = &stores.pods.all()[0];
    assert_eq!(json!({"metadata": kept.metadata, "status": {"conditions": kept.conditions()}}), pod);
}

#[test]
fn labels_are_shared() {
    let whole = json!({"metadata": {"labels": {"app": "web"}}, "spec": null, "status": null});
    let [a, b] = [(); 2].map(|()| serde_json::from_value::<Pod>(whole.clone()).unwrap());
    assert!(std::ptr::eq(a.labels().unwrap(), crate::framework::store::Watched::labels(&b).unwrap()));
    assert_eq!(json!(a), whole);
}

#[test]
fn annotations() {
    let pod = |all: Value| json!({"metadata": {"annotations": all}});
    let cost = "controller.kubernetes.io/pod-deletion-cost";
    check(pod(json!({cost: "1", "example.com/a": "b"})), pod(json!({cost: "1"})));
    check(pod(json!({"example.com/a": "b"})), json!({}));
}

#[test]
fn specs() {
    let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "c"}});
    let whole = json!({"name": "c", "env": [{"name": "A"}], "livenessProbe": {},
        "resources": {"requests": {"cpu": "1"}}});
    let slim = json!({"name": "c", "resources": {"requests": {"cpu": "1"}}});
    let affinity = json!({"nodeAffinity": {}, "podAffinity": {}});
    for (whole, expect) in [
        (json!({"containers": [whole], "dnsPolicy": "None"}), json!({"containers": [slim]})),
        (json!({"volumes": [{"name": "token", "projected": {}}, claim]}), json!({"volumes": [claim]})),
        (json!({"affinity": affinity}), json!({"affinity": {"nodeAffinity": {}}})),
        (json!({"affinity": affinity, "nodeName": "n"}), json!({"nodeName": "n"})),
    ] {
        check(json!({"spec": whole}), json!({"spec": expect}));
    }
}

#[test]
fn container_statuses() {
    let pod = |meta: &Value, all: Value| json!({"metadata": meta, "status": {"containerStatuses": all}});
    let running = json!({"name": "a", "state": {"running": {}}});
    let ended = json!({"name": "b", "state": {"terminated": {"exitCode": 3}}});
    let (usual, terminating) = (json!({}), json!({"deletionTimestamp": NOON}));
    for (meta, whole, expect) in [
        (&usual, json!([running, ended]), json!([ended])),
        (&usual, json!([{"restartCount": 1, "imageID": "i"}]), json!([{"restartCount": 1}])),
        (&terminating, json!([running]), json!([running])),
    ] {
        check(pod(meta, whole), pod(meta, expect));
    }
}

/// A running pod of one of ten Deployments, on one of a hundred nodes. Each has a different start time.
fn running(number: u32) -> String {
    let (set, time) =
        (format!("app-{}-794686fc5b", number % 10), jiff::Timestamp::from_second(number.into()));
    let (time, token) = (time.unwrap(), format!("kube-api-access-{number:05}"));
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": set,
        "uid": format!("{:036}", number % 10), "controller": true, "blockOwnerDeletion": true});
    let metadata = json!({"name": format!("{set}-{number:05}"), "generateName": format!("{set}-"),
        "namespace": "default", "uid": format!("{number:036x}"), "resourceVersion": number.to_string(),
        "creationTimestamp": time, "labels": {"app": "web", "pod-template-hash": "794686fc5b"},
        "annotations": {"kubectl.kubernetes.io/restartedAt": NOON}, "ownerReferences": [owner]});
    let container = json!({"name": "web", "image": "demo.local/web:1", "ports": [{"containerPort": 8080}],
        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}},
        "volumeMounts": [{"name": token, "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"}]});
    let tolerations = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"].map(
        |key| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}),
    );
    let spec = json!({"nodeName": format!("node-{}", number % 100), "containers": [container],
        "tolerations": tolerations, "volumes": [{"name": token, "projected": {}}]});
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": time}));
    let address = std::net::Ipv4Addr::from(0x0af4_0000 + number);
    let status = json!({"phase": "Running", "startTime": time, "conditions": conditions, "podIP": address,
        "podIPs": [{"ip": address}], "containerStatuses": [{"name": "web", "state": {"running": {}}}]});
    json!({"metadata": metadata, "spec": spec, "status": status}).to_string()
}

/// This process's anonymous resident memory, in bytes.
fn resident() -> u32 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<u32>().unwrap() * 1024
}

/// Measures the store, its indexes and the garbage collector's graph together, including allocator overhead.
#[test]
fn a_pod_takes_little_memory() {
    const ALONE: &str = "TRIREME_TEST_ALONE";
    const PODS: u32 = 10_000;
    // Runs in a separate process, because other tests allocate concurrently.
    if std::env::var_os(ALONE).is_none() {
        let mut alone = Command::new(std::env::current_exe().unwrap());
        alone.args(["--exact", std::thread::current().name().unwrap()]).env(ALONE, "1");
        let said = String::from_utf8(alone.output().unwrap().stdout).unwrap();
        return assert!(said.contains("ok. 1 passed"), "{said}");
    }
    let (stores, collector, before) = (Stores::default(), GarbageCollector::default(), resident());
    for number in 0..PODS {
        let change = stores.put(serde_json::from_str::<Pod>(&running(number)).unwrap());
        collector.observe(&stores, &change, Duration::ZERO);
        collector.wake(&stores, &change);
    }
    let each = (resident() - before) / PODS;
    println!("a pod takes {each} bytes");
    assert!(each <= 2048);
    let pods = stores.pods.all();
    assert_eq!(Arc::strong_count(&pods[0]), 3, "the store's, the graph's and this one");
}

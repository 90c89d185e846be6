//! Volumes that outlive their pods, on a real containerd.

use std::{fs, sync::Arc};

use serde_json::{Value, json};

use crate::support::{
    Kubelet, TIMEOUT, api::Api, context, machine::Machine, pod, status_of, until, until_runtime_is_ready,
};

fn writer() -> Value {
    let script = "echo x >> /data/count; echo y > /part/file; sleep 100000";
    json!({
        "nodeName": "t1", "terminationGracePeriodSeconds": 1,
        "securityContext": {"fsGroup": 4321},
        "containers": [{
            "name": "writer", "image": "test.local/box:1", "command": ["sh", "-c", script],
            "readinessProbe": {"exec": {"command": ["cat", "/part/file"]}, "periodSeconds": 1},
            "volumeMounts": [{"name": "data", "mountPath": "/data"},
                {"name": "data", "mountPath": "/part", "subPath": "inner/part"}]}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn data_outlives_its_pod() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    "/var/lib/kubelet/local-volumes/pv1".clone_into(&mut api.data.lock());
    let context = context(&machine, &api);
    until_runtime_is_ready(&context).await;
    let volume = context.config.root.join("local-volumes/pv1");
    let is_ready = || status_of(&api, "writer").ready;

    let kubelet = Kubelet::start(&context, vec![api.put(pod("writer", writer()))]);
    until("the first pod has written", TIMEOUT, is_ready).await;
    kubelet.stop().await;
    let kubelet = Kubelet::start(&context, vec![api.pod("writer").unwrap()]);
    until("a new kubelet knows it", TIMEOUT, || {
        kubelet.manager.find("default", "writer").is_some_and(|found| found.view.newest("writer").is_some())
    })
    .await;
    kubelet.delete(&context, &api, "writer").await;
    assert_eq!(fs::read_to_string(volume.join("count")).unwrap(), "x\n");
    assert_eq!(fs::read_to_string(volume.join("inner/part/file")).unwrap(), "y\n");

    // The files of a pod that was deleted while no kubelet ran are removed, but its volume's data is not.
    kubelet.stop().await;
    let left = context.config.pod_dir("gone").join("volumes/kubernetes.io~persistent-claim");
    fs::create_dir_all(&left).unwrap();
    std::os::unix::fs::symlink(&volume, left.join("data")).unwrap();
    let kubelet = Kubelet::start(&context, vec![api.put(pod("writer", writer()))]);
    until("the next pod has written", TIMEOUT, is_ready).await;
    until("the other's files are removed", TIMEOUT, || !left.exists()).await;
    assert_eq!(fs::read_to_string(volume.join("count")).unwrap(), "x\nx\n");
    assert_eq!(fs::read_to_string(volume.join("inner/part/file")).unwrap(), "y\n");
    kubelet.stop().await;
}

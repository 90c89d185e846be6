//! Volumes that outlive their pods, on a real containerd and on the fake runtime.

use std::{fs, os::unix::fs::MetadataExt, sync::Arc};

use serde_json::{Value, json};

use crate::fake_runtime::{Fake, Fault};
use crate::support::{
    Kubelet, TIMEOUT, api::Api, context, context_at, machine::Machine, phase, pod, status_of, until,
    until_runtime_is_ready,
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
#[ignore = "needs root"]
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
    let left = context.config.pod_dir("gone").join("claims");
    fs::create_dir_all(&left).unwrap();
    std::os::unix::fs::symlink(&volume, left.join("data")).unwrap();
    let kubelet = Kubelet::start(&context, vec![api.put(pod("writer", writer()))]);
    until("the next pod has written", TIMEOUT, is_ready).await;
    until("the other's files are removed", TIMEOUT, || !left.exists()).await;
    assert_eq!(fs::read_to_string(volume.join("count")).unwrap(), "x\nx\n");
    assert_eq!(fs::read_to_string(volume.join("inner/part/file")).unwrap(), "y\n");
    kubelet.stop().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pod_gets_its_fs_group_before_a_finished_pod_is_torn_down() {
    let (folder, api) = (tempfile::tempdir().unwrap(), Arc::new(Api::default()));
    "/var/lib/kubelet/local-volumes/pv1".clone_into(&mut api.data.lock());
    let runtime = Arc::new(Fake::with_images(&["i"]));
    let context = context_at(folder.path(), "", &[], runtime.clone(), &api);
    let job = |name: &str, group: u32| {
        let container = json!({"name": "c", "image": "i", "imagePullPolicy": "IfNotPresent",
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        let spec = json!({"restartPolicy": "Never", "securityContext": {"fsGroup": group}, "containers": [container],
            "volumes": writer()["volumes"]});
        api.put(pod(name, spec))
    };
    let kubelet = Kubelet::start(&context, vec![job("first", 1000)]);
    until("the first pod runs", TIMEOUT, || phase(&api, "first") == "Running").await;
    let sandbox = context.runtime.list_sandboxes(None).await.unwrap().remove(0).id;
    let container = context.runtime.list_containers(None).await.unwrap().remove(0).id;
    runtime.inject_fault(&sandbox, Fault::Hangs);
    context.runtime.stop_container(&container, 0).await.unwrap();
    until("it has finished", TIMEOUT, || phase(&api, "first") == "Failed").await;

    kubelet.manager.on_change(&client::Change { old: None, new: Some(Arc::new(job("second", 2000))) });
    until("the second pod runs", TIMEOUT, || phase(&api, "second") == "Running").await;
    assert_eq!(fs::metadata(context.config.root.join("local-volumes/pv1")).unwrap().gid(), 2000);
    runtime.recover();
    for name in ["first", "second"] {
        kubelet.delete(&context, &api, name).await;
    }
    kubelet.stop().await;
}

//! Pod-level resources in cgroups, runtime handlers, container logs with their links, and image garbage collection.

use std::{fs, path::Path, sync::Arc};

use kubelet::{ImageGc, context::Context, manager::log_path};
use serde_json::{Value, json};

use crate::support::{
    Kubelet, TIMEOUT, api::Api, context, context_with, machine::Machine, pod, status_of, until,
    until_runtime_is_ready,
};

fn greeting() -> Value {
    let command = ["sh", "-c", "trap 'exit 0' TERM; echo hello; sleep 1000 & wait"];
    json!({"nodeName": "t1", "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "c", "image": "test.local/box:1", "command": command}]})
}

fn id(api: &Api, pod: &str) -> String {
    status_of(api, pod).container_id.unwrap_or_default().replace("containerd://", "")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_pod_gets_its_own_resources_and_its_runtime_class() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let context = context(&machine, &api);
    until_runtime_is_ready(&context).await;
    let mut sized = greeting();
    sized["resources"] = json!({"requests": {"cpu": "250m"}, "limits": {"cpu": "500m", "memory": "96Mi"}});
    let mut classy = sized.clone();
    classy["runtimeClassName"] = "second".into();
    classy["overhead"] = json!({"cpu": "250m", "memory": "32Mi"});
    let pods = [("sized", sized), ("classy", classy)];
    let kubelet = Kubelet::start(&context, pods.map(|(name, spec)| api.put(pod(name, spec))).into());
    for (name, shares, weight, quota, mib) in
        [("sized", 256, 10, 50_000, 96), ("classy", 512, 20, 75_000, 128)]
    {
        until(name, TIMEOUT, || status_of(&api, name).ready).await;
        let uid = api.pod(name).unwrap().metadata.uid.unwrap();
        let files = if context.cgroups.is_unified() {
            [("", "cpu.weight", weight), ("", "cpu.max", quota), ("", "memory.max", mib << 20)]
        } else {
            [
                ("cpu", "cpu.shares", shares),
                ("cpu", "cpu.cfs_quota_us", quota),
                ("memory", "memory.limit_in_bytes", mib << 20),
            ]
        };
        for (controller, file, expect) in files {
            let all = Path::new("/sys/fs/cgroup").join(controller).join(machine.name());
            let group = all.join(format!("kubepods/burstable/pod{uid}"));
            let text = fs::read_to_string(group.join(file)).unwrap();
            assert_eq!(
                text.split_whitespace().next().unwrap().parse(),
                Ok::<u64, _>(expect),
                "{name} {file}"
            );
            let processes = fs::read_to_string(group.join(id(&api, name)).join("cgroup.procs")).unwrap();
            assert!(!processes.is_empty(), "the container runs in the pod's cgroup");
        }
        let state = machine.directory().join("second/k8s.io").join(id(&api, name));
        assert_eq!(state.exists(), name == "classy", "{name}");
    }
    kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn logs_and_their_links_last_as_long_as_their_containers() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let context = context(&machine, &api);
    until_runtime_is_ready(&context).await;
    let links = machine.directory().join("containers");
    let link = |name: &str| links.join(format!("{name}_default_c-{}.log", id(&api, name)));
    let until_linked = async |name: &str, restarts: i32| {
        let greets = || fs::read_to_string(link(name)).is_ok_and(|log| log.ends_with(" stdout F hello\n"));
        until("the log is linked", TIMEOUT, || status_of(&api, name).restart_count == restarts && greets())
            .await;
        link(name)
    };
    let kubelet = Kubelet::start(&context, ["web", "lost"].map(|name| api.put(pod(name, greeting()))).into());
    let first = until_linked("web", 0).await;
    until_linked("lost", 0).await;
    machine.kill_container(&id(&api, "web"));
    let second = until_linked("web", 1).await;

    // Restart the kubelet. The new one has no crash backoff for `web`. It is not given the pod `lost`, as if
    // that pod had been deleted while no kubelet ran.
    kubelet.stop().await;
    machine.kill_container(&id(&api, "web"));
    let kubelet = Kubelet::start(&context, vec![api.pod("web").unwrap()]);
    until_linked("web", 2).await;
    let log = log_path(&context, &api.pod("web").unwrap(), "c", 0);
    until("the oldest log is removed", TIMEOUT, || !log.exists() && !first.is_symlink()).await;
    assert!(second.exists(), "`kubectl logs --previous` reads it");

    kubelet.delete(&context, &api, "web").await;
    let is_empty = |folder: &Path| fs::read_dir(folder).unwrap().next().is_none();
    until("all are removed", TIMEOUT, || is_empty(&links) && is_empty(&context.config.logs)).await;
    kubelet.stop().await;
}

async fn tags(context: &Context) -> Vec<String> {
    let images = context.runtime.list_images().await.unwrap();
    let mut tags: Vec<String> = images.into_iter().flat_map(|image| image.repo_tags).collect();
    tags.sort();
    tags.iter().map(|tag| tag.replace("test.local/", "")).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_full_disk_loses_its_unused_images() {
    let machine = Machine::with_disk(Some("size=100m"));
    for name in ["short:latest", "unused:1"] {
        machine.import(&format!("test.local/{name}"), &["/bin/echo", name]);
    }
    let api = Arc::new(Api::default());
    let more = "imageGCHighThresholdPercent: 50\nimageGCLowThresholdPercent: 10\nimageMinimumGCAge: 1ns\n";
    let mut context = context_with(&machine, &api, more);
    // A runtime lists an image by its full name only.
    Arc::get_mut(&mut context).unwrap().config.pause_image = Some("test.local/short".into());
    until_runtime_is_ready(&context).await;
    let kubelet = Kubelet::start(&context, vec![api.put(pod("web", greeting()))]);
    until("the pod runs", TIMEOUT, || status_of(&api, "web").ready).await;
    let begun = std::time::Instant::now();
    while tags(&context).await.len() < 4 {
        assert!(begun.elapsed() < TIMEOUT, "containerd does not list its images");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }

    let images = ImageGc::new(context.clone());
    images.collect().await.unwrap();
    assert_eq!(tags(&context).await, ["box:1", "pause:1", "short:latest", "unused:1"], "there is space");
    fs::write(machine.directory().join("root/filler"), vec![1; 50 << 20]).unwrap();
    images.collect().await.unwrap();
    assert_eq!(tags(&context).await, ["box:1", "pause:1", "short:latest"]);
    kubelet.delete(&context, &api, "web").await;
    let pinned = context.config.root.join("pinned-images");
    fs::write(&pinned, "test.local/absent:1\ntest.local/box:1\n").unwrap();
    images.collect().await.unwrap();
    assert_eq!(tags(&context).await, ["box:1", "pause:1", "short:latest"]);
    fs::remove_file(pinned).unwrap();
    images.collect().await.unwrap();
    assert_eq!(tags(&context).await, ["pause:1", "short:latest"]);
    kubelet.stop().await;
}

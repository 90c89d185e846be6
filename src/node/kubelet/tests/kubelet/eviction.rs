//! Node-pressure eviction with real containers, on a small tmpfs as nodefs, and for process IDs.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::PodStatus;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::support::{
    Kubelet, TIMEOUT, api::Api, context_with, events::Events, machine::Machine, phase, pod, status_of, until,
    until_runtime_is_ready,
};

/// A pod that writes `mib` MiB to a volume and then sleeps.
fn filling(mib: u32, volume: Value) -> Value {
    let fill = format!("busybox dd if=/dev/zero of=/work/file bs=1M count={mib}; sleep 1000");
    json!({
        "nodeName": "t1", "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "c", "image": "test.local/box:1", "command": ["sh", "-c", fill],
            "volumeMounts": [{"name": "work", "mountPath": "/work"}]}],
        "volumes": [{"name": "work", "emptyDir": volume}]
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn memory_and_disk_pressure_evict_pods() {
    let machine = Machine::start();
    let root = machine.directory().join("kubelet");
    std::fs::create_dir_all(&root).unwrap();
    let flags = nix::mount::MsFlags::empty();
    nix::mount::mount(Some("tmpfs"), &root, Some("tmpfs"), flags, Some("size=100m")).unwrap();
    let api = Arc::new(Api::default());
    // Reserve all but 300 MiB of the node's 8 GiB, so that all pods together are limited to 300 MiB.
    let more =
        "evictionHard: {nodefs.available: 40%, memory.available: 200Mi}\nsystemReserved: {memory: 7892Mi}\n";
    let context = context_with(&machine, &api, more);
    until_runtime_is_ready(&context).await;

    let memory = json!({"medium": "Memory"});
    let pods = [
        ("modest", filling(1, json!({}))),
        ("greedy", filling(70, json!({}))),
        ("beyond", filling(5, json!({"sizeLimit": "2Mi"}))),
        ("hungry", filling(150, memory)),
    ];
    let names = pods.each_ref().map(|(name, _)| *name);
    let kubelet = Kubelet::start(&context, pods.map(|(name, spec)| api.put(pod(name, spec))).into());
    // A slow machine measures slowly while pods start, and then waits ten times as long to check their limits again.
    until("all run", TIMEOUT, || names.iter().all(|name| status_of(&api, name).ready)).await;
    let mut tasks = JoinSet::new();
    kubelet::start_eviction(&context, &kubelet.manager, &mut tasks);
    let status = |name: &str| api.pod(name).and_then(|pod| pod.status).unwrap_or_default();
    let failed = |status: &PodStatus| status.phase.as_deref() == Some("Failed");
    for (name, text, disrupted) in [
        ("beyond", "Usage of EmptyDir volume \"work\" exceeds the limit \"2Mi\". ", false),
        ("hungry", "The node was low on resource: memory. Threshold quantity: 200Mi, available: ", true),
        ("greedy", "The node was low on resource: ephemeral-storage. Threshold quantity: ", true),
    ] {
        until(name, TIMEOUT, || failed(&status(name))).await;
        let status = status(name);
        assert_eq!(status.reason.as_deref(), Some("Evicted"));
        assert!(status.message.as_deref().is_some_and(|message| message.starts_with(text)), "{status:?}");
        let conditions = status.conditions.unwrap_or_default();
        assert_eq!(conditions.iter().any(|one| one.type_ == "DisruptionTarget"), disrupted, "{name}");
    }
    let files = context.config.pod_dir(api.pod("greedy").unwrap().metadata.uid.as_deref().unwrap());
    until("nothing is left of it", TIMEOUT, || !files.exists()).await;
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert_eq!(status("modest").phase.as_deref(), Some("Running"), "{:?}", status("modest"));
    tasks.shutdown().await;
    kubelet.stop().await;
}

/// A container with a limit of 3Mi. In its script, `fill N` prints N MiB.
fn limited(name: &str, script: &str) -> Value {
    let script = format!("fill() {{ busybox dd if=/dev/zero bs=1M count=$1; }}; {script}");
    json!({"name": name, "image": "test.local/with-volume:1", "command": ["sh", "-c", script],
        "volumeMounts": [{"name": "work", "mountPath": "/work"}], "resources": {"limits": {"ephemeral-storage": "3Mi"}}})
}

/// A pod with the scripts of an optional init container and of its container, which has `/work/part` as `/part`.
fn writing(init: &str, main: &str) -> Value {
    let mut container = limited("c", &format!("{main}; sleep 1000"));
    let part = json!({"name": "work", "mountPath": "/part", "subPath": "part"});
    container["volumeMounts"].as_array_mut().unwrap().push(part);
    json!({"nodeName": "t1", "initContainers": (!init.is_empty()).then(|| [limited("i", init)]),
        "containers": [container], "volumes": [{"name": "work", "emptyDir": {}}]})
}

/// Each pod exceeds its limit only if all of its files count.
const GREEDY: [(&str, &str, &str); 5] = [
    ("made", "", "for file in /dev/termination-log /etc/hosts /etc/resolv.conf; do fill 1 >$file; done"),
    ("runtime", "", "for file in /etc/hostname /declared/file /file; do fill 1 >$file; done"),
    ("open", "", "exec 3>/a 4>/work/a; busybox rm /a /work/a; fill 1 >&3; fill 1 >&4; fill 1 >/part/a"),
    ("subpath", "echo >/work/part", "busybox rm /work/part; fill 2 >/part; fill 1"),
    ("ended", "fill 2 >/file; fill 2", "true"),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn every_file_that_a_pod_writes_counts_against_its_limit() {
    let machine = Machine::start();
    machine.import("test.local/with-volume:1", &["/bin/sh"]);
    let api = Arc::new(Api::default());
    let context = context_with(&machine, &api, "evictionHard: {memory.available: 1Mi}\n");
    until_runtime_is_ready(&context).await;
    // Ended containers are not added to running ones, and memory is no storage.
    let within = writing("fill 2 >/file", "fill 1 >/file; fill 1 >/etc/hostname; fill 4 >/dev/shm/file");
    let kubelet = Kubelet::start(&context, vec![api.put(pod("within", within))]);
    until("it runs", TIMEOUT, || status_of(&api, "within").ready).await;
    // The younger pods are measured no earlier than the other.
    for (name, init, main) in GREEDY {
        let new = Some(Arc::new(api.put(pod(name, writing(init, main)))));
        kubelet.manager.on_change(&client::Change { old: None, new });
    }
    until("all run", TIMEOUT, || GREEDY.iter().all(|(name, ..)| status_of(&api, name).ready)).await;
    let mut tasks = JoinSet::new();
    kubelet::start_eviction(&context, &kubelet.manager, &mut tasks);
    for (name, ..) in GREEDY {
        until(name, TIMEOUT, || phase(&api, name) == "Failed").await;
        let message = api.pod(name).unwrap().status.unwrap().message.unwrap();
        assert!(message.starts_with("Pod ephemeral local storage usage exceeds"), "{name}: {message}");
    }
    assert!(status_of(&api, "within").ready);
    tasks.shutdown().await;
    kubelet.stop().await;
}

/// A pod with this number of processes; it is ready once all of them run.
fn forking(processes: usize, priority: i32) -> Value {
    let script = format!("{} echo > /tmp/forked; wait", "sleep 1000 & ".repeat(processes));
    let probe =
        json!({"exec": {"command": ["cat", "/tmp/forked"]}, "periodSeconds": 1, "timeoutSeconds": 60});
    json!({"nodeName": "t1", "priority": priority,
        "containers": [{"name": "c", "image": "test.local/box:1", "command": ["sh", "-c", script], "startupProbe": probe}]})
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn pid_pressure_evicts_pods() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    // The threshold exceeds any `pid_max`, so it is met whatever else runs on the machine.
    let mut context = context_with(&machine, &api, "evictionHard: {pid.available: 1G}\n");
    let events = Events::of(&mut context).await;
    until_runtime_is_ready(&context).await;
    let pods = [("few", 1, 0), ("many", 20, 0), ("important", 40, 100), ("critical", 1, 2_000_000_000)];
    let specs = pods.map(|(name, processes, priority)| api.put(pod(name, forking(processes, priority))));
    let kubelet = Kubelet::start(&context, specs.into());
    until("all run", TIMEOUT, || pods.iter().all(|(name, ..)| status_of(&api, name).ready)).await;
    let mut tasks = JoinSet::new();
    kubelet::start_eviction(&context, &kubelet.manager, &mut tasks);
    until("three evictions", TIMEOUT, || events.warnings("Evicted").len() >= 3).await;
    let evicted = events.warnings("Evicted");
    assert_eq!(evicted.iter().map(|(name, _)| name).collect::<Vec<_>>(), ["many", "few", "important"]);
    for (name, message) in evicted {
        until(&name, TIMEOUT, || phase(&api, &name) == "Failed").await;
        let text = "The node was low on resource: pids. Threshold quantity: 1G, available: ";
        assert!(message.starts_with(text), "{message}");
        let status = api.pod(&name).unwrap().status.unwrap();
        assert_eq!((status.reason.as_deref(), status.message), (Some("Evicted"), Some(message)));
        assert!(status.conditions.unwrap().iter().any(|one| one.type_ == "DisruptionTarget"));
    }

    let late = Arc::new(api.put(pod("late", forking(1, 0))));
    kubelet.manager.on_change(&client::Change { old: None, new: Some(late) });
    until("a new pod is rejected", TIMEOUT, || phase(&api, "late") == "Failed").await;
    let message = api.pod("late").unwrap().status.unwrap().message.unwrap();
    assert_eq!(message, "Pod was rejected: The node had condition: [PIDPressure]. ");
    assert_eq!(phase(&api, "critical"), "Running");
    tasks.shutdown().await;
    kubelet.stop().await;
}

//! Sidecars on a real containerd: start and stop order, readiness, and pod completion.

use std::{fs, sync::Arc};

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus};
use serde_json::{Value, json};

use crate::support::{
    Kubelet, TIMEOUT, api::Api, context, machine::Machine, phase, pod, status_of, until,
    until_runtime_is_ready,
};

/// A container that logs its start and exit to a journal. It exits after `pause`, so containers that were stopped at
/// the same time would exit in a different order.
fn writing(name: &str, pause: &str) -> Value {
    let script = format!(
        "trap 'sleep {pause}; echo -{name} >> /work/journal; exit 0' TERM; echo +{name} >> /work/journal; sleep 1000 & wait"
    );
    json!({"name": name, "image": "test.local/box:1", "command": ["sh", "-c", script],
        "volumeMounts": [{"name": "work", "mountPath": "/work"}]})
}

fn probe(script: &str) -> Value {
    json!({"exec": {"command": ["sh", "-c", script]}, "periodSeconds": 1, "timeoutSeconds": 60, "failureThreshold": 1000})
}

fn served(work: &std::path::Path) -> Value {
    let (mut first, mut second) = (writing("first", "0"), writing("second", "0.3"));
    first["startupProbe"] = probe("echo probe >> /work/probes; cat /work/started");
    first["readinessProbe"] = probe("cat /work/ready");
    second["startupProbe"] = probe("grep second /work/journal");
    (first["restartPolicy"], second["restartPolicy"]) = ("Always".into(), "Always".into());
    json!({"nodeName": "t1", "initContainers": [first, second], "containers": [writing("main", "0.6")],
        "volumes": [{"name": "work", "hostPath": {"path": work}}]})
}

fn sidecars(api: &Api, name: &str) -> Vec<ContainerStatus> {
    api.pod(name).and_then(|pod| pod.status?.init_container_statuses).unwrap_or_default()
}

/// Status and message of the pod's condition Ready.
fn readiness(api: &Api) -> (String, String) {
    let all = api.pod("served").and_then(|pod| pod.status?.conditions).unwrap_or_default();
    let ready = all.into_iter().find(|one| one.type_ == "Ready").unwrap_or_default();
    (ready.status, ready.message.unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn sidecars_start_first_and_stop_last() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let context = context(&machine, &api);
    until_runtime_is_ready(&context).await;
    let work = machine.directory().join("work");
    fs::create_dir(&work).unwrap();
    let lines = |file: &str| -> Vec<String> {
        fs::read_to_string(work.join(file)).unwrap_or_default().lines().map(str::to_owned).collect()
    };
    let kubelet = Kubelet::start(&context, vec![api.put(pod("served", served(&work)))]);
    until("the startup probe has failed", TIMEOUT, || lines("probes").len() >= 2).await;
    assert_eq!(context.runtime.list_containers(None).await.unwrap().len(), 1);
    assert_eq!(phase(&api, "served"), "Pending");

    fs::write(work.join("started"), "").unwrap();
    until("the main container runs", TIMEOUT, || {
        status_of(&api, "served").ready && lines("journal").len() == 3
    })
    .await;
    assert_eq!(lines("journal"), ["+first", "+second", "+main"]);
    assert_eq!(readiness(&api), ("False".into(), "containers with unready status: [first]".into()));
    fs::write(work.join("ready"), "").unwrap();
    until("the pod is ready", TIMEOUT, || readiness(&api).0 == "True").await;

    machine.kill_container(
        &sidecars(&api, "served")[0].container_id.as_ref().unwrap().replace("containerd://", ""),
    );
    until("the sidecar is back", TIMEOUT, || {
        sidecars(&api, "served")[0].restart_count == 1
            && readiness(&api).0 == "True"
            && lines("journal").len() >= 4
    })
    .await;

    kubelet.mark_deleted(&api, "served", 600);
    until("the pod is deleted", TIMEOUT, || api.pod("served").is_none()).await;
    assert_eq!(lines("journal")[3..], ["+first", "-main", "-second", "-first"]);
    kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_pod_completes_when_its_sidecars_have_ended() {
    const GRACE: i64 = 8;
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let context = context(&machine, &api);
    until_runtime_is_ready(&context).await;
    // The first process of a container ignores TERM unless it has a handler.
    let deaf = ["a", "b", "c", "d"].map(|name| {
        json!({"name": name, "image": "test.local/box:1", "command": ["sleep", "1000"], "restartPolicy": "Always"})
    });
    let spec = json!({"nodeName": "t1", "restartPolicy": "Never", "terminationGracePeriodSeconds": GRACE,
        "initContainers": deaf, "containers": [{"name": "main", "image": "test.local/box:1", "command": ["true"]}]});
    let kubelet = Kubelet::start(&context, vec![api.put(pod("job", spec))]);
    until("the pod has succeeded", TIMEOUT, || phase(&api, "job") == "Succeeded").await;
    let end = |one: ContainerStatus| one.state.unwrap().terminated.expect("nothing runs in a terminal phase");
    let second = |end: &ContainerStateTerminated| end.finished_at.as_ref().unwrap().0.as_second();
    let done = second(&end(status_of(&api, "job")));
    let ends: Vec<_> = sidecars(&api, "job").into_iter().map(end).collect();
    assert_eq!(ends.iter().map(|one| one.exit_code).collect::<Vec<_>>(), [137; 4]);
    // Sidecars share one grace period; separate ones would take four times as long.
    assert!(ends.iter().all(|one| (GRACE - 1..4 * GRACE).contains(&(second(one) - done))), "{done} {ends:?}");
    kubelet.stop().await;
}

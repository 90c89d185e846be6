//! Pods on a real containerd through a resize, a ConfigMap change and the loss of their sandbox; and pods that
//! request unsupported isolation, which must not run.

use std::sync::Arc;

use client::Change;
use k8s_openapi::api::core::v1::ContainerStatus;
use kubelet::context::Context;
use serde_json::{Value, json};

use crate::support::{
    Kubelet, TIMEOUT, api::Api, context, events::Events, machine::Machine, output, phase, pod, status_of,
    until, until_runtime_is_ready,
};

fn app(size: u32) -> Value {
    let limits = json!({"cpu": format!("{}m", 100 * size), "memory": format!("{}Mi", 64 * size)});
    json!({
        "nodeName": "t1", "terminationGracePeriodSeconds": 1,
        "initContainers": [{"name": "setup", "image": "test.local/box:1", "command": ["sh", "-c", "echo x >> /work/count"],
            "volumeMounts": [{"name": "work", "mountPath": "/work"}]}],
        "containers": [{
            "name": "app", "image": "test.local/box:1", "command": ["sleep", "100000"],
            "resources": {"limits": limits, "requests": {"cpu": "10m", "memory": "1Mi"}},
            "volumeMounts": [{"name": "work", "mountPath": "/work"},
                {"name": "settings", "mountPath": "/greeting", "subPath": "greeting"}]}],
        "volumes": [{"name": "work", "emptyDir": {}}, {"name": "settings", "configMap": {"name": "settings"}}]
    })
}

/// A pod whose liveness probe leaves a process behind that keeps the probe's output open.
fn stuck() -> Value {
    json!({
        "nodeName": "t1", "terminationGracePeriodSeconds": 1,
        "containers": [{
            "name": "stuck", "image": "test.local/box:1", "command": ["sleep", "100000"],
            "livenessProbe": {"exec": {"command": ["sh", "-c", "sleep 1000 & sleep 1000"]}, "failureThreshold": 1, "periodSeconds": 1},
            "readinessProbe": {"exec": {"command": ["true"]}, "periodSeconds": 1}}]
    })
}

fn status(api: &Api) -> ContainerStatus {
    status_of(api, "app")
}

fn id(api: &Api) -> String {
    status(api).container_id.unwrap_or_default().replace("containerd://", "")
}

fn cpu_limit(api: &Api) -> Option<String> {
    Some(status(api).resources?.limits?.get("cpu")?.0.clone())
}

/// The CPU quota and memory limit in a container's cgroup.
async fn limits(context: &Context, id: &str) -> (u64, u64) {
    let files = "cpu/cpu.cfs_quota_us memory/memory.limit_in_bytes cpu.max memory.max";
    let script = format!("cd /sys/fs/cgroup; cat {files} 2>/dev/null; true");
    let text = output(context, id, &["sh", "-c", &script]).await;
    let mut numbers = text.lines().map(|line| line.split(' ').next().unwrap().parse().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap())
}

fn resize(kubelet: &Kubelet, api: &Api, spec: Value) {
    let mut resized = api.pod("app").unwrap();
    resized.spec = serde_json::from_value(spec).unwrap();
    let resized = Arc::new(api.put(resized));
    kubelet.manager.on_change(&Change { old: Some(resized.clone()), new: Some(resized) });
}

/// The message of a resize that has failed, without the numbers of bytes in use.
fn resize_error(api: &Api) -> Option<String> {
    let mut conditions = api.pod("app")?.status?.conditions?.into_iter();
    let failed =
        conditions.find(|one| one.type_ == "PodResizeInProgress" && one.reason == Some("Error".into()));
    let message = failed?.message?;
    let parts = message.split("usage (").map(|part| part.trim_start_matches(|c: char| c.is_ascii_digit()));
    Some(parts.collect::<Vec<_>>().join("usage ("))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_memory_limit_is_not_decreased_below_the_usage() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let context = context(&machine, &api);
    until_runtime_is_ready(&context).await;
    let with_limit = |memory: &str| {
        let resources = json!({"limits": {"cpu": "1", "memory": memory}, "requests": {"memory": "1Mi"}});
        json!({"nodeName": "t1", "terminationGracePeriodSeconds": 1, "containers": [
            {"name": "app", "image": "test.local/box:1", "command": ["sleep", "100000"], "resources": resources}]})
    };
    let kubelet = Kubelet::start(&context, vec![api.put(pod("app", with_limit("64Mi")))]);
    until("the pod is ready", TIMEOUT, || status(&api).ready).await;
    let fill = "busybox head -c 30000000 /dev/zero >/dev/shm/data; echo $?";
    assert_eq!(output(&context, &id(&api), &["sh", "-c", fill]).await, "0");

    resize(&kubelet, &api, with_limit("20Mi"));
    until("the resize fails", TIMEOUT, || resize_error(&api).is_some()).await;
    let expect = "cannot decrease memory limits: [attempting to set pod memory limit (20971520) below current \
                  usage (), attempting to set container \"app\" memory limit (20971520) below current usage ()]";
    assert_eq!(resize_error(&api).unwrap(), expect);
    assert_eq!((limits(&context, &id(&api)).await.1, status(&api).restart_count), (64 << 20, 0));
    kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_pod_survives_its_sandbox() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let context = context(&machine, &api);
    until_runtime_is_ready(&context).await;
    let pods = [("app", app(1)), ("stuck", stuck())];
    let kubelet = Kubelet::start(&context, pods.map(|(name, spec)| api.put(pod(name, spec))).into());
    // Checked first, because the container is ready only until its liveness probe kills it.
    until("a probe that hangs stops no other", TIMEOUT, || status_of(&api, "stuck").ready).await;
    until("the pod is ready", TIMEOUT, || status(&api).ready).await;
    assert_eq!(limits(&context, &id(&api)).await, (10_000, 64 << 20));

    resize(&kubelet, &api, app(2));
    until("the new limit is enacted", TIMEOUT, || cpu_limit(&api).as_deref() == Some("200m")).await;
    assert_eq!(limits(&context, &id(&api)).await, (20_000, 128 << 20));
    assert_eq!(status(&api).restart_count, 0);
    until("and ends", TIMEOUT, || status_of(&api, "stuck").restart_count > 0).await;

    kubelet.stop().await;
    *api.greeting.lock() = "changed".into();
    for sandbox in context.runtime.list_sandboxes(None).await.unwrap() {
        machine.kill_container(&sandbox.id);
    }
    let kubelet = Kubelet::start(&context, vec![api.pod("app").unwrap()]);
    until("the pod is back", TIMEOUT, || {
        let status = status(&api);
        status.ready && status.restart_count == 1
    })
    .await;
    assert_eq!(output(&context, &id(&api), &["cat", "/work/count"]).await, "x\nx");
    assert_eq!(output(&context, &id(&api), &["cat", "/greeting"]).await, "changed");
    kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn pods_with_unsupported_isolation_do_not_run() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let mut context = context(&machine, &api);
    let events = Events::of(&mut context).await;
    until_runtime_is_ready(&context).await;
    let with = |extra: Value| {
        let mut spec = json!({"nodeName": "t1", "containers": [{"name": "c", "image": "test.local/box:1", "command": ["sleep", "9"]}]});
        spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        spec
    };
    let sysctl = json!([{"name": "kernel.msgmax", "value": "65536"}]);
    let rejected = [
        (
            "sysctl",
            json!({"securityContext": {"sysctls": sysctl}}),
            "SysctlForbidden",
            "\"kernel.msgmax\" not allowlisted",
        ),
        (
            "groups",
            json!({"securityContext": {"supplementalGroupsPolicy": "Strict"}}),
            "SupplementalGroupsPolicyNotSupported",
            "Strict",
        ),
    ];
    let waiting = [
        (
            "no-class",
            json!({"runtimeClassName": "missing"}),
            "runtimeclass.node.k8s.io \"missing\" not found",
        ),
        ("no-handler", json!({"runtimeClassName": "strange"}), "nobody-has-it"),
        ("users", json!({"hostUsers": false}), "runtime does not support user namespaces"),
    ];
    let all = rejected.iter().map(|one| (one.0, &one.1)).chain(waiting.iter().map(|one| (one.0, &one.1)));
    let kubelet =
        Kubelet::start(&context, all.map(|(name, extra)| api.put(pod(name, with(extra.clone())))).collect());
    for (name, _, reason, text) in rejected {
        let status = || api.pod(name).and_then(|pod| pod.status).unwrap_or_default();
        until(name, TIMEOUT, || status().phase.as_deref() == Some("Failed")).await;
        assert_eq!((status().reason.as_deref(), status().conditions), (Some(reason), None));
        let fits = |message: String| message.starts_with("Pod was rejected: ") && message.contains(text);
        assert!(status().message.is_some_and(fits), "{:?}", status());
    }
    for (name, _, text) in waiting {
        let fits = |(about, message): &(String, String)| about == name && message.contains(text);
        until(name, TIMEOUT, || events.warnings("FailedCreatePodSandBox").iter().any(fits)).await;
        until(name, TIMEOUT, || phase(&api, name) == "Pending").await;
    }
    assert!(context.runtime.list_containers(None).await.unwrap().is_empty());
    kubelet.stop().await;
}

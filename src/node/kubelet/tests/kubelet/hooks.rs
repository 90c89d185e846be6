//! Lifecycle hooks on the fake runtime: when they run, and the events of those that fail.

use std::sync::Arc;

use kubelet::{context::Context, runtime::Runtime};
use serde_json::{Value, json};

use crate::fake_runtime::Fake;
use crate::support::{Kubelet, NodeDir, TIMEOUT, api::Api, context_at, events::Events, phase, pod, until};

/// Hooks run also with a single second of grace. An event leaves out the hook's output, which may be secret.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_failed_hook_has_an_event_and_its_container_is_stopped() {
    for (hook, grace, reason, message) in [
        ("postStart", 1, "FailedPostStartHook", "PostStartHook failed"),
        ("preStop", 1, "FailedPreStopHook", "PreStopHook failed"),
        ("preStop", 30, "FailedPreStopHook", "PreStopHook failed"),
    ] {
        let place = NodeDir::new();
        let (api, runtime) = (Arc::new(Api::default()), Arc::new(Fake::with_images(&["i"])));
        runtime.exit_execs_with(1);
        let arguments = [format!("--cgroup-root={}", place.name())];
        let mut context = context_at(place.path(), "", &arguments, runtime.clone(), &api);
        let events = Events::of(&mut context).await;
        let container =
            json!({"name": "c", "image": "i", "lifecycle": {hook: {"exec": {"command": ["false"]}}}});
        let spec = json!({"nodeName": "t1", "restartPolicy": "Never", "terminationGracePeriodSeconds": grace,
            "containers": [container]});
        let kubelet = Kubelet::start(&context, vec![api.put(pod("p", spec))]);
        let expect = if hook == "preStop" { "Running" } else { "Failed" };
        until(expect, TIMEOUT, || phase(&api, "p") == expect).await;
        kubelet.mark_deleted(&api, "p", grace);
        until("the pod is deleted", TIMEOUT, || api.pod("p").is_none()).await;
        until(reason, TIMEOUT, || !events.warnings(reason).is_empty()).await;
        assert_eq!(events.warnings(reason), [("p".to_owned(), message.to_owned())], "{hook} {grace}");
        let calls = runtime.calls();
        let first = |call: &str| calls.iter().position(|one| one.starts_with(call)).unwrap();
        assert!(first("exec_sync") < first("stop_container"), "{calls:?}");
        kubelet.stop().await;
    }
}

fn node() -> (NodeDir, Arc<Api>, Arc<Fake>, Arc<Context>) {
    let place = NodeDir::new();
    let api = Arc::new(Api::default());
    let runtime = Arc::new(Fake::with_images(&["i"]));
    let context =
        context_at(place.path(), "", &[format!("--cgroup-root={}", place.name())], runtime.clone(), &api);
    (place, api, runtime, context)
}

fn container(name: &str, hook: &str) -> Value {
    json!({"name": name, "image": "i", "restartPolicy": "Always", "lifecycle": {hook: {"exec": {"command": [name]}}}})
}

/// The calls of these kinds, each with its container.
fn calls(runtime: &Fake, kinds: &[&str]) -> Vec<String> {
    let wanted = runtime.calls().into_iter().filter(|call| kinds.iter().any(|kind| call.starts_with(kind)));
    wanted.map(|call| call.split(' ').take(2).collect::<Vec<_>>().join(" ")).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_pre_stop_hook_ends_when_its_container_exits() {
    let (_place, api, runtime, mut context) = node();
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let events = Events::of(&mut context).await;
    let unanswered = json!({"httpGet": {"host": "127.0.0.1", "port": server.local_addr().unwrap().port()}});
    let spec = json!({"nodeName": "t1", "containers": [
        {"name": "a", "image": "i", "lifecycle": {"preStop": {"sleep": {"seconds": 900}}}},
        {"name": "b", "image": "i", "lifecycle": {"preStop": unanswered}}]});
    let kubelet = Kubelet::start(&context, vec![api.put(pod("p", spec))]);
    until("it runs", TIMEOUT, || phase(&api, "p") == "Running").await;
    kubelet.mark_deleted(&api, "p", 1000);
    let _request = tokio::time::timeout(TIMEOUT, server.accept()).await.unwrap();
    for container in runtime.list_containers(None).await.unwrap() {
        runtime.stop_container(&container.id, 0).await.unwrap();
    }
    until("the pod is deleted", TIMEOUT, || api.pod("p").is_none()).await;
    assert_eq!(events.warnings("FailedPreStopHook"), []);
    kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_interrupted_post_start_hook_is_repeated_before_the_next_container_starts() {
    let (_place, api, runtime, context) = node();
    runtime.hang();
    let spec = json!({"nodeName": "t1", "initContainers": [container("side", "postStart")],
        "containers": [{"name": "c", "image": "i"}]});
    let kubelet = Kubelet::start(&context, vec![api.put(pod("p", spec))]);
    until("the hook runs", TIMEOUT, || !calls(&runtime, &["exec_sync"]).is_empty()).await;
    kubelet.stop().await;
    // A static pod has no stored status, so the second restart has none either.
    let unreported = api.pod("p").unwrap();
    runtime.recover();
    for _ in 0..2 {
        let kubelet = Kubelet::start(&context, vec![api.put(unreported.clone())]);
        until("it runs", TIMEOUT, || phase(&api, "p") == "Running").await;
        kubelet.stop().await;
    }
    let hook = "exec_sync container-2";
    let expect = ["create_container side", hook, hook, "create_container c"];
    assert_eq!(calls(&runtime, &["create_container", "exec_sync"]), expect);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_pod_that_was_removed_while_no_kubelet_ran_gets_its_hooks_and_its_order() {
    let (_place, api, runtime, context) = node();
    let spec = json!({"nodeName": "t1", "initContainers": [container("a", "preStop"), container("b", "preStop")],
        "containers": [container("c", "preStop")]});
    let kubelet = Kubelet::start(&context, vec![api.put(pod("p", spec))]);
    until("it runs", TIMEOUT, || phase(&api, "p") == "Running").await;
    kubelet.stop().await;
    let kubelet = Kubelet::start(&context, Vec::new());
    until("it is removed", TIMEOUT, || !calls(&runtime, &["remove_sandbox"]).is_empty()).await;
    let hooks = [2, 3, 4].map(|id| format!("exec_sync container-{id}"));
    let stops = [4, 3, 2].map(|id| format!("stop_container container-{id}"));
    assert_eq!(calls(&runtime, &["exec_sync", "stop_container"]), [hooks, stops].concat());
    kubelet.stop().await;
}

//! Pods that the fake runtime cannot stop: they remain until they have really terminated, without delaying other
//! pods. Also tests that the kubelet limits its rate of status patches when the API server discards them.

use std::{sync::Arc, time::Duration};

use client::Change;
use kubelet::context::Context;
use serde_json::{Value, json};

use crate::fake_runtime::{Fake, Fault};
use crate::support::{Kubelet, NodeDir, TIMEOUT, api::Api, context_at, events::Events, phase, pod, until};

/// A kubelet with the pods `stuck` and `other`, both running.
struct Node {
    context: Arc<Context>,
    api: Arc<Api>,
    runtime: Arc<Fake>,
    events: Events,
    kubelet: Kubelet,
    _dir: NodeDir,
}

fn plain() -> Value {
    json!({"nodeName": "t1", "containers": [{"name": "c", "image": "i"}]})
}

impl Node {
    async fn start(stuck: Value) -> Self {
        let place = NodeDir::new();
        let (api, runtime) = (Arc::new(Api::default()), Arc::new(Fake::with_images(&["i"])));
        let arguments = [format!("--cgroup-root={}", place.name())];
        let mut context = context_at(place.path(), "", &arguments, runtime.clone(), &api);
        let events = Events::of(&mut context).await;
        let pods = [("stuck", stuck), ("other", plain())].map(|(name, spec)| api.put(pod(name, spec)));
        let kubelet = Kubelet::start(&context, pods.into());
        until("both run", TIMEOUT, || ["stuck", "other"].iter().all(|name| phase(&api, name) == "Running"))
            .await;
        Self { context, api, runtime, events, kubelet, _dir: place }
    }

    fn found(&self) -> kubelet::pod::driver::Snapshot {
        self.kubelet.manager.find("default", "stuck").unwrap()
    }

    fn container(&self, name: &str) -> String {
        self.found().view.newest(name).unwrap().id.clone()
    }

    /// The calls to stop this container or sandbox.
    fn stops(&self, id: &str) -> Vec<String> {
        let is_stop = |call: &String| call.starts_with("stop_") && call.split(' ').nth(1) == Some(id);
        self.runtime.calls().into_iter().filter(is_stop).collect()
    }

    /// Checks that one pod can start and another terminate while `stuck` keeps its API object and files.
    async fn check_other_pods_progress(&self) {
        let new = Arc::new(self.api.put(pod("new", plain())));
        self.kubelet.manager.on_change(&Change { old: None, new: Some(new) });
        until("a new pod runs", TIMEOUT, || phase(&self.api, "new") == "Running").await;
        self.kubelet.delete(&self.context, &self.api, "other").await;
        let stuck = self.api.pod("stuck").expect("the pod has not ended");
        assert!(self.context.config.pod_dir(&stuck.metadata.uid.unwrap()).exists());
    }

    async fn until_event(&self, text: &str) {
        let expect = ("stuck".to_owned(), format!("error killing pod: {text}"));
        until("the event", TIMEOUT, || self.events.warnings("FailedKillPod").contains(&expect)).await;
    }

    async fn ends_after_recovery(&self) {
        self.runtime.recover();
        until("the pod is deleted", TIMEOUT, || self.api.pod("stuck").is_none()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_ignored_status_patch_is_retried_after_a_delay() {
    let node = Node::start(plain()).await;
    *node.api.ignored.lock() = Some(0);
    let begun = std::time::Instant::now();
    let new = Arc::new(node.api.put(pod("new", plain())));
    node.kubelet.manager.on_change(&Change { old: None, new: Some(new) });
    until("the tenth patch", TIMEOUT, || *node.api.ignored.lock() >= Some(10)).await;
    assert!(begun.elapsed() >= Duration::from_secs(1), "{:?}", begun.elapsed());
    *node.api.ignored.lock() = None;
    until("the status is kept", TIMEOUT, || phase(&node.api, "new") == "Running").await;
    node.kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_container_that_cannot_be_stopped_keeps_its_pod() {
    let node = Node::start(plain()).await;
    let id = node.container("c");
    node.runtime.inject_fault(&id, Fault::Fails);
    let begun = std::time::Instant::now();
    node.kubelet.mark_deleted(&node.api, "stuck", 30);
    until("the third try", TIMEOUT, || node.stops(&id).len() >= 3).await;
    assert!(begun.elapsed() >= Duration::from_millis(1500), "tries have a back-off");
    let error = "rpc error: code = Unknown desc = jammed";
    node.until_event(&format!(r#"failed to "KillContainer" for "c" with KillContainerError: "{error}""#))
        .await;
    node.check_other_pods_progress().await;
    assert_eq!(phase(&node.api, "stuck"), "Running");
    node.ends_after_recovery().await;
    node.kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_stop_that_hangs_keeps_its_pod_but_no_sidecar() {
    let mut spec = plain();
    spec["initContainers"] = json!([{"name": "side", "image": "i", "restartPolicy": "Always"}]);
    let node = Node::start(spec).await;
    let (id, side) = (node.container("c"), node.container("side"));
    node.runtime.inject_fault(&id, Fault::Hangs);
    node.kubelet.mark_deleted(&node.api, "stuck", 3);
    until("the grace period is over", TIMEOUT, || !node.stops(&side).is_empty()).await;
    assert_eq!(node.stops(&side), [format!("stop_container {side} 2")]);
    node.check_other_pods_progress().await;
    assert_eq!((phase(&node.api, "stuck").as_str(), node.stops(&id).len()), ("Running", 1));
    node.ends_after_recovery().await;
    let error = "stop_container: jammed";
    node.until_event(&format!(r#"failed to "KillContainer" for "c" with KillContainerError: "{error}""#))
        .await;
    node.kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_pod_is_not_deleted_until_its_sandbox_stops() {
    for (inject_fault, tries, error) in [
        (Fault::Fails, 2, "rpc error: code = Unknown desc = jammed"),
        (Fault::Hangs, 1, "stop_sandbox: jammed"),
    ] {
        let node = Node::start(plain()).await;
        let found = node.found();
        let (id, uid) = (&found.view.sandboxes[0].id, found.pod.metadata.uid.as_deref().unwrap());
        node.runtime.inject_fault(id, inject_fault);
        node.kubelet.mark_deleted(&node.api, "stuck", 30);
        until("tries", TIMEOUT, || node.stops(id).len() >= tries || node.api.pod("stuck").is_none()).await;
        node.check_other_pods_progress().await;
        node.ends_after_recovery().await;
        let text = format!(r#"failed to "KillPodSandbox" for "{uid}" with KillPodSandboxError: "{error}""#);
        node.until_event(&text).await;
        node.kubelet.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_pull_that_hangs_does_not_keep_its_pod() {
    let node = Node::start(plain()).await;
    node.runtime.inject_fault("slow:1", Fault::Hangs);
    let spec = json!({"nodeName": "t1", "containers": [{"name": "c", "image": "slow:1"}]});
    let new = Arc::new(node.api.put(pod("pulling", spec)));
    node.kubelet.manager.on_change(&Change { old: None, new: Some(new) });
    until("the pull", TIMEOUT, || node.runtime.calls().iter().any(|call| call == "pull_image slow:1")).await;
    node.kubelet.mark_deleted(&node.api, "pulling", 30);
    until("the pod is deleted", TIMEOUT, || node.api.pod("pulling").is_none()).await;
    node.kubelet.stop().await;
}

/// When a StatefulSet replaces a force-deleted pod, logs and exec must reach the replacement.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn lookup_by_name_returns_the_newest_pod() {
    let node = Node::start(plain()).await;
    for minute in 0..8 {
        let old = node.found();
        node.runtime.inject_fault(&node.container("c"), Fault::Hangs);
        let mut new = pod("stuck", plain());
        new.metadata.creation_timestamp =
            serde_json::from_value(json!(format!("2026-01-01T00:0{minute}:00Z"))).unwrap();
        let new = Arc::new(node.api.put(new));
        node.kubelet.manager.on_change(&Change { old: Some(old.pod), new: Some(new.clone()) });
        assert_eq!(node.found().pod.metadata.uid, new.metadata.uid);
        until("the replacement runs", TIMEOUT, || node.found().view.alive().count() == 1).await;
    }
    node.kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_force_deleted_pod_leaves_its_resources_to_the_next() {
    let mut large = plain();
    large["containers"][0]["resources"] = json!({"requests": {"cpu": "5"}});
    let node = Node::start(large.clone()).await;
    let outcome = async |name: &str| {
        let new = Arc::new(node.api.put(pod(name, large.clone())));
        node.kubelet.manager.on_change(&Change { old: None, new: Some(new) });
        until(name, TIMEOUT, || matches!(phase(&node.api, name).as_str(), "Running" | "Failed")).await;
        phase(&node.api, name)
    };
    assert_eq!(outcome("early").await, "Failed");
    node.runtime.inject_fault(&node.container("c"), Fault::Hangs);
    node.kubelet.manager.on_change(&Change { old: Some(node.found().pod), new: None });
    assert_eq!(outcome("next").await, "Running");
    node.kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_deleted_pod_stops_although_its_worker_keeps_panicking() {
    let node = Node::start(plain()).await;
    let id = node.container("c");
    node.runtime.inject_fault(&id, Fault::Panics);
    node.kubelet.delete(&node.context, &node.api, "stuck").await;
    assert_eq!(node.stops(&id).len(), 3, "the worker, the restarted worker, and the last resort");
    assert_eq!(phase(&node.api, "other"), "Running");
    node.kubelet.stop().await;
}

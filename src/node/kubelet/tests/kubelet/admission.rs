//! Admission on the fake runtime: preemption, static pods that wait for room, and the order at a restart.

use std::{sync::Arc, time::Duration};

use client::Change;
use k8s_openapi::api::core::v1::Pod;
use kubelet::{context::Context, runtime::Runtime};
use serde_json::{Value, json};

use crate::fake_runtime::{Fake, Fault};
use crate::support::{
    Kubelet, NodeDir, TIMEOUT, api::Api, context_at, events::Events, phase, pod, status_of, until,
};

/// A node with 8 CPUs.
struct Node {
    context: Arc<Context>,
    api: Arc<Api>,
    runtime: Arc<Fake>,
    events: Events,
    kubelet: Kubelet,
    _dir: NodeDir,
}

fn asking(cpus: u32, priority: i32) -> Value {
    let container = json!({"name": "c", "image": "i", "resources": {"requests": {"cpu": cpus.to_string()}}});
    json!({"nodeName": "t1", "priority": priority, "terminationGracePeriodSeconds": 7, "containers": [container]})
}

fn static_pod(name: &str, cpus: u32) -> Arc<Pod> {
    let mut pod = pod(name, asking(cpus, 0));
    pod.metadata.annotations =
        Some([("kubernetes.io/config.hash".into(), pod.metadata.uid.clone().unwrap())].into());
    Arc::new(pod)
}

fn added(pod: Pod) -> Change<Pod> {
    Change { old: None, new: Some(Arc::new(pod)) }
}

impl Node {
    async fn start() -> Self {
        let place = NodeDir::new();
        let (api, runtime) = (Arc::new(Api::default()), Arc::new(Fake::with_images(&["i"])));
        let arguments = [format!("--cgroup-root={}", place.name())];
        let mut context = context_at(place.path(), "", &arguments, runtime.clone(), &api);
        let events = Events::of(&mut context).await;
        Self { kubelet: Kubelet::start(&context, Vec::new()), context, api, runtime, events, _dir: place }
    }

    async fn add(&self, name: &str, spec: Value, expect: &str) {
        self.kubelet.manager.on_change(&added(self.api.put(pod(name, spec))));
        until(name, TIMEOUT, || phase(&self.api, name) == expect).await;
    }

    fn sandboxes(&self, name: &str) -> usize {
        self.runtime.calls().iter().filter(|call| **call == format!("run_sandbox {name}")).count()
    }

    /// Syncs the static pods again and again, as their poller does.
    async fn sync_until(&self, wanted: &[Arc<Pod>], what: &str, holds: impl Fn() -> bool) {
        let syncing = async {
            loop {
                self.kubelet.manager.sync_static_pods(wanted).await;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            _ = until(what, TIMEOUT, holds) => {}
            () = syncing => {}
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_static_pod_starts_after_its_victim_has_terminated() {
    let node = Node::start().await;
    node.add("small", asking(2, 0), "Running").await;
    node.add("large", asking(6, 0), "Running").await;
    let id = status_of(&node.api, "large").container_id.unwrap().replace("containerd://", "");
    node.runtime.inject_fault(&id, Fault::Hangs);
    // The victim's room is enough for both.
    let wanted = [static_pod("first", 3), static_pod("second", 3)];
    let stop = format!("stop_container {id} 7");
    node.sync_until(&wanted, "the victim gets its grace period", || node.runtime.calls().contains(&stop))
        .await;
    node.add("modest", asking(0, 0), "Running").await;
    assert_eq!((node.sandboxes("first"), node.sandboxes("second")), (0, 0));
    node.runtime.recover();
    node.sync_until(&wanted, "both start", || node.sandboxes("first") + node.sandboxes("second") == 2).await;
    until("the victim fails", TIMEOUT, || phase(&node.api, "large") == "Failed").await;
    assert_eq!(node.api.pod("large").unwrap().status.unwrap().reason.as_deref(), Some("Preempting"));
    until("the event", TIMEOUT, || !node.events.warnings("Preempting").is_empty()).await;
    assert_eq!(
        node.events.warnings("Preempting"),
        [("large".into(), "Preempted in order to admit critical pod".into())]
    );
    assert_eq!(phase(&node.api, "small"), "Running");
    node.kubelet.stop().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_rejected_static_pod_starts_when_there_is_room() {
    let node = Node::start().await;
    node.add("critical", asking(6, 2_000_000_000), "Running").await;
    let (wanted, warnings) =
        ([static_pod("agent", 3)], || node.events.warnings("UnexpectedAdmissionError").len());
    node.sync_until(&wanted, "it is rejected", || warnings() > 0).await;
    node.kubelet.manager.sync_static_pods(&wanted).await;
    assert_eq!(node.sandboxes("agent"), 0);
    node.kubelet.delete(&node.context, &node.api, "critical").await;
    node.sync_until(&wanted, "it starts", || node.sandboxes("agent") == 1).await;
    assert_eq!(warnings(), 1);
    node.kubelet.stop().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_static_pod_replaces_the_version_of_an_earlier_kubelet() {
    let mut node = Node::start().await;
    let (old, new) = ([static_pod("agent", 1)], [static_pod("agent", 1)]);
    let has_started = || node.runtime.calls().iter().any(|call| call.starts_with("start_container"));
    node.sync_until(&old, "the old one runs", has_started).await;
    node.kubelet.stop().await;
    node.kubelet = Kubelet::start(&node.context, Vec::new());
    node.sync_until(&new, "the new one starts", || node.sandboxes("agent") == 2).await;
    assert!(node.runtime.list_sandboxes(old[0].metadata.uid.as_deref()).await.unwrap().is_empty());
    node.kubelet.stop().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_first_list_is_admitted_after_running_pods_and_by_age() {
    let node = Node::start().await;
    let listed = |name: &str, cpus: u32, year: u32, status: Value| {
        let mut pod = pod(name, asking(cpus, 0));
        pod.metadata.creation_timestamp =
            serde_json::from_value(json!(format!("{year}-01-01T00:00:00Z"))).unwrap();
        pod.status = serde_json::from_value(status).unwrap();
        added(node.api.put(pod))
    };
    node.kubelet.manager.on_first_changes(vec![
        listed("a-young", 3, 2022, json!({})),
        listed("b-old", 3, 2021, json!({})),
        listed("c-huge", 9, 2020, json!({})),
        listed("d-done", 8, 2020, json!({"phase": "Succeeded"})),
        listed("e-running", 4, 2023, json!({"phase": "Running", "startTime": "2023-01-01T00:00:00Z"})),
    ]);
    for (name, expect) in [("a-young", "Failed"), ("b-old", "Running"), ("c-huge", "Failed")] {
        until(name, TIMEOUT, || phase(&node.api, name) == expect).await;
    }
    let message = "Node didn't have enough resource: cpu, requested: 3000, used: 7000, capacity: 8000";
    assert_eq!(
        node.api.pod("a-young").unwrap().status.unwrap().message,
        Some(format!("Pod was rejected: {message}"))
    );
    until("the event", TIMEOUT, || {
        node.events.warnings("OutOfcpu").contains(&("a-young".into(), message.into()))
    })
    .await;
    node.kubelet.stop().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_label_that_the_scheduler_saw_first_admits_the_pod() {
    let node = Node::start().await;
    let with_labels = |labels: Value| {
        let object = json!({"metadata": {"name": "t1", "labels": labels}});
        node.context.set_node(Arc::new(serde_json::from_value(object).unwrap()));
    };
    let mut spec = asking(0, 0);
    spec["nodeSelector"] = json!({"disk": "ssd"});
    with_labels(json!({}));
    node.add("elsewhere", spec.clone(), "Failed").await;
    node.kubelet.manager.on_change(&added(node.api.put(pod("early", spec))));
    with_labels(json!({"disk": "ssd"}));
    until("it runs", TIMEOUT, || phase(&node.api, "early") == "Running").await;
    node.kubelet.stop().await;
}

#[tokio::test]
async fn an_older_node_counts_only_after_a_restore() {
    let node = Node::start().await;
    let at = |version: u64| {
        Arc::new(
            serde_json::from_value(json!({"metadata": {"resourceVersion": version.to_string()}})).unwrap(),
        )
    };
    node.context.set_node(at(12));
    for (old, new, expect) in [(10, 11, 12), (11, 13, 13), (13, 7, 7)] {
        node.context.follow_node(client::Change { old: Some(at(old)), new: Some(at(new)) });
        assert_eq!(node.context.node(), Some(at(expect)));
    }
    node.kubelet.stop().await;
}

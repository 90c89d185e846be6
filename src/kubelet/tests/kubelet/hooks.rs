//! Lifecycle hooks on the fake runtime: when they run, and the events of those that fail.

use std::sync::Arc;

use serde_json::json;

use crate::fake_runtime::Fake;
use crate::support::{Kubelet, NodeDir, TIMEOUT, api::Api, context_at, events::Events, phase, pod, until};

/// Hooks run also with a single second of grace. An event leaves out the hook's output, which may be secret.
#[tokio::test(flavor = "multi_thread")]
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

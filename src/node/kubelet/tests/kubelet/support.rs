//! Fixtures: an in-memory API server, a host with its own containerd, and a kubelet on them.

pub(crate) mod api;
pub(crate) mod events;
pub(crate) mod machine;
mod node;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use kubelet::{context::Context, runtime::Cri};
use serde_json::{Value, json};

use self::api::Api;
use machine::Machine;
pub(crate) use node::{Kubelet, NodeDir, context_at, until};

/// Timeout of every wait.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn context(machine: &Machine, api: &Arc<Api>) -> Arc<Context> {
    context_with(machine, api, "")
}

/// A context with additional KubeletConfiguration fields.
pub(crate) fn context_with(machine: &Machine, api: &Arc<Api>, more: &str) -> Arc<Context> {
    let socket = format!("unix://{}", machine.socket().display());
    let runtime = Arc::new(Cri::new(&socket, &machine.directory().join("kubelet")).unwrap());
    let arguments =
        [format!("--cgroup-root={}", machine.name()), format!("--container-runtime-endpoint={socket}")];
    context_at(machine.directory(), more, &arguments, runtime, api)
}

pub(crate) async fn until_runtime_is_ready(context: &Context) {
    let begun = Instant::now();
    loop {
        let conditions = context.runtime.status().await.unwrap_or_default();
        if !conditions.is_empty() && conditions.iter().all(|one| one.status) {
            return;
        }
        assert!(begun.elapsed() < TIMEOUT, "containerd is not ready: {conditions:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

pub(crate) async fn output(context: &Context, id: &str, command: &[&str]) -> String {
    let command = command.iter().map(|part| (*part).to_owned()).collect();
    let answer = context.runtime.exec_sync(id, command, 5).await.unwrap();
    String::from_utf8_lossy(&answer.stdout).trim().to_owned()
}

pub(crate) fn pod(name: &str, spec: Value) -> Pod {
    let uid = uuid::Uuid::new_v4().to_string();
    let metadata = json!({"name": name, "namespace": "default", "uid": uid});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

pub(crate) fn status_of(api: &Api, pod: &str) -> ContainerStatus {
    let status = api.pod(pod).and_then(|pod| pod.status).unwrap_or_default();
    status.container_statuses.into_iter().flatten().next().unwrap_or_default()
}

pub(crate) fn phase(api: &Api, pod: &str) -> String {
    api.pod(pod).and_then(|pod| pod.status?.phase).unwrap_or_default()
}

//! Terminates a pod whose object or manifest was removed while no kubelet ran. The annotations of its containers have
//! the grace period, the preStop hooks and the order of the sidecars.

use std::{cmp::Reverse, time::Instant};

use futures::future::{join_all, try_join_all};
use k8s_openapi::api::core::v1::{Container, Pod};
use serde::de::DeserializeOwned;

use super::stopping::{Target, grace_left, run_hook};
use crate::{
    context::Context,
    pod::machine::{FORCED_GRACE_SECONDS, MIN_GRACE_SECONDS},
    runtime::{self, cri, label},
};

/// Runs all hooks, stops the regular containers and then the sidecars in reverse order, and removes everything.
pub(crate) async fn remove(
    context: &Context,
    sandboxes: &[String],
    containers: &[cri::Container],
) -> runtime::Result<()> {
    let runtime = &context.runtime;
    let begun = Instant::now();
    let running = containers.iter().filter(|one| one.state() == cri::ContainerState::ContainerRunning);
    join_all(running.map(|one| pre_stop(context, one))).await;
    let mut ordered = containers.to_vec();
    ordered.sort_by_key(turn);
    let groups: Vec<_> = ordered.chunk_by(|one, next| turn(one) == turn(next)).collect();
    for group in groups {
        try_join_all(group.iter().map(|one| runtime.stop_container(&one.id, grace_left(grace(one), begun))))
            .await?;
    }
    for container in containers {
        runtime.remove_container(&container.id).await?;
    }
    for id in sandboxes {
        runtime.stop_sandbox(id).await?;
        runtime.remove_sandbox(id).await?;
    }
    Ok(())
}

fn annotation<T: DeserializeOwned>(container: &cri::Container, key: &str) -> Option<T> {
    serde_json::from_str(container.annotations.get(key)?).ok()
}

fn turn(container: &cri::Container) -> Option<Reverse<usize>> {
    annotation(container, label::SIDECAR_INDEX).map(Reverse)
}

fn grace(container: &cri::Container) -> i64 {
    annotation(container, label::POD_GRACE).unwrap_or(MIN_GRACE_SECONDS).min(FORCED_GRACE_SECONDS)
}

async fn pre_stop(context: &Context, instance: &cri::Container) {
    let Some(hook) = annotation(instance, label::PRE_STOP) else { return };
    let Ok(sandbox) = context.runtime.sandbox_status(&instance.pod_sandbox_id).await else { return };
    let is_ready = sandbox.state() == cri::PodSandboxState::SandboxReady;
    let own = sandbox.network.unwrap_or_default().ip;
    // Only a ready sandbox without an address is on the host's network.
    let ips = if is_ready && own.is_empty() { context.host.ips.clone() } else { vec![own] };
    let container = Container { ports: annotation(instance, label::PORTS), ..Container::default() };
    let pod = Box::<Pod>::default();
    let target = Target { pod: &pod, container: &container, id: &instance.id, ips: &ips };
    let limit = meta::time::seconds(grace(instance));
    if let Err(message) = run_hook(context.runtime.as_ref(), target, &hook, limit).await {
        tracing::debug!(container = instance.id, message, "preStop hook of an orphaned pod failed");
    }
}

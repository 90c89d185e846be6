//! Stops the containers that still run when systemd stops the kubelet at a shutdown of the machine.
//!
//! systemd would wait 90 s for a container that ignores SIGTERM. The pods do not fail, and start again after the boot.

use std::{path::Path, time::Duration};

use futures::future::join_all;
use process::{Limit, Program};
use tokio::time::{sleep, timeout};

use crate::runtime::{Result, Runtime, cri, label};

/// The longest grace period in seconds. systemd kills the kubelet after 90 s.
const MAX_GRACE_SECONDS: i64 = 75;
/// Timeout of the query to systemd, and of the sandboxes' stop, whose network plugin may need the API server.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Whether systemd is shutting the machine down.
pub(crate) async fn is_machine_stopping() -> bool {
    if !Path::new("/run/systemd/system").exists() {
        return false;
    }
    let query = async {
        loop {
            let state = Program::new("systemctl", Limit::Total(TIMEOUT))
                .args(["is-system-running"])
                .output_async()
                .await?;
            // systemd may still be sending SIGTERM to the processes of the kubelet's unit, and so to this one.
            if state.status.code().is_some() {
                return Ok::<_, process::Error>(state.bytes);
            }
            sleep(RETRY_INTERVAL).await;
        }
    };
    matches!(timeout(TIMEOUT, query).await, Ok(Ok(state)) if state.trim_ascii() == b"stopping")
}

/// Stops all containers of pods at once, each within its pod's grace period, and then the sandboxes.
pub(crate) async fn stop_all(runtime: &dyn Runtime) -> Result<()> {
    let mut containers = runtime.list_containers(None).await?;
    containers.retain(|one| one.state() == cri::ContainerState::ContainerRunning);
    tracing::info!(containers = containers.len(), "the machine is shutting down, stopping the containers");
    let stops = join_all(containers.iter().map(|one| runtime.stop_container(&one.id, grace(one)))).await;
    let mut sandboxes = runtime.list_sandboxes(None).await?;
    sandboxes.retain(|one| one.state() == cri::PodSandboxState::SandboxReady);
    // A sandbox's processes are killed before its network is released, so a timeout is harmless.
    let ended = timeout(TIMEOUT, join_all(sandboxes.iter().map(|one| runtime.stop_sandbox(&one.id)))).await;
    stops.into_iter().chain(ended.unwrap_or_default()).collect()
}

fn grace(container: &cri::Container) -> i64 {
    let own = container.annotations.get(label::POD_GRACE).and_then(|text| text.parse().ok());
    own.unwrap_or(30).clamp(1, MAX_GRACE_SECONDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grace_period_ends_before_systemd_kills_the_kubelet() {
        let of = |text: &str| {
            grace(&cri::Container {
                annotations: [(label::POD_GRACE.into(), text.into())].into(),
                ..Default::default()
            })
        };
        assert_eq!(["2", "0", "3600", ""].map(of), [2, 1, 75, 30]);
    }
}

//! Restarts a pod's worker after a panic in it or in one of its operations, as a restart of the kubelet would.
//!
//! Invariant: a terminating pod stops, even if its worker panics every time.

use std::time::Duration;

use futures::future::join_all;
use platform::tasks::{contain, contained};

use super::{Driver, Input};
use crate::{
    pod::{clock::Now, machine::FORCED_GRACE_SECONDS, probe::Probes},
    podspec::{full_name, uid},
    runtime::{self, Runtime},
};

const INITIAL_DELAY: Duration = Duration::from_millis(250);
const MAX_DELAY: Duration = Duration::from_secs(10);

impl Driver {
    /// Runs until the pod is completely removed.
    pub async fn run(mut self) {
        let mut delay = INITIAL_DELAY;
        let mut was_terminating = false;
        loop {
            contained(self.work()).await;
            if self.is_done {
                return;
            }
            tracing::error!(pod = %full_name(&self.state.pod), ?delay, "restarting the pod's worker after a panic");
            self.tasks.shutdown().await;
            self.probes = Probes::default();
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(MAX_DELAY);
            self.reset();
            let Some(termination) = &self.state.termination else { continue };
            // One restarted worker gets the chance to run the hooks.
            if !std::mem::replace(&mut was_terminating, true) {
                continue;
            }
            let runtime = self.shared.context.runtime.as_ref();
            if let Err(error) = stop(runtime, uid(&self.state.pod), termination.grace).await {
                tracing::warn!(pod = %full_name(&self.state.pod), %error, "cannot stop the pod, trying again");
            }
            if self.state.gone {
                // The manager removes the rest, as it does for any pod without a worker.
                return;
            }
        }
    }

    /// Forgets the aborted operations and their results, and applies the events that have arrived.
    fn reset(&mut self) {
        self.state = self.state.restarted(Now::read());
        self.finished.clear();
        self.inspecting = false;
        self.patching = false;
        while let Ok(input) = self.receive.try_recv() {
            if matches!(input, Input::Event(_)) {
                contain(|| self.input(input));
            }
        }
    }
}

/// Stops a pod's containers and sandboxes without reading its object.
async fn stop(runtime: &dyn Runtime, uid: &str, grace: i64) -> runtime::Result<()> {
    let grace = grace.min(FORCED_GRACE_SECONDS);
    let containers = runtime.list_containers(Some(uid)).await?;
    // A container whose stop fails is killed with its sandbox.
    join_all(containers.iter().map(|one| contained(runtime.stop_container(&one.id, grace)))).await;
    for sandbox in runtime.list_sandboxes(Some(uid)).await? {
        runtime.stop_sandbox(&sandbox.id).await?;
    }
    Ok(())
}

//! Lifecycle hooks, and the operations that stop a container or a sandbox.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};

use super::shared::{Outcome, Shared};
use crate::{
    os::cgroup::freezer::unpaused,
    pod::{
        events::record_event,
        machine::{Failure, MIN_GRACE_SECONDS},
        probe::handlers,
    },
    podspec::{find_any, full_name, spec, uid},
    runtime::{Runtime, RuntimeError, cri},
};

/// The interval at which a hook checks whether its container has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A container's running instance, with the address of its pod.
pub(super) struct Target<'a> {
    pub(super) pod: &'a Pod,
    pub(super) container: &'a Container,
    pub(super) id: &'a str,
    pub(super) ips: &'a [String],
}

/// Runs a hook until it ends, its container exits, or `limit` has passed.
pub(super) async fn run_hook(
    runtime: &dyn Runtime,
    target: Target<'_>,
    hook: &LifecycleHandler,
    limit: Duration,
) -> Result<(), String> {
    let (name, pod) = (&target.container.name, full_name(target.pod));
    let failed = |kind: &str, what: &str, why: String| {
        format!("{kind} lifecycle hook ({what}) for Container {name:?} in Pod {pod:?} failed - error: {why}")
    };
    let action = async {
        if let Some(exec) = &hook.exec {
            let command = exec.command.as_deref().unwrap_or_default();
            let done =
                unpaused(uid(target.pod), handlers::exec_hook(runtime, target.id, command, limit)).await;
            return done.map_err(|why| failed("Exec", &format!("[{}]", command.join(" ")), why));
        }
        if let Some(get) = &hook.http_get {
            let ip = target.ips.first().map_or("", String::as_str);
            let done = handlers::http_hook(target.container, ip, get, limit).await;
            return done.map_err(|why| failed("HTTP", get.path.as_deref().unwrap_or("/"), why));
        }
        let sleep = hook.sleep.as_ref().ok_or("a hook cannot use tcpSocket: use exec, httpGet or sleep")?;
        tokio::time::sleep(meta::time::seconds(sleep.seconds)).await;
        Ok(())
    };
    tokio::select! {
        done = tokio::time::timeout(limit, action) => done.unwrap_or_else(|_| Err("the grace period is over".into())),
        // A command ends with its container, and has an exit code to report.
        () = exited(runtime, target.id), if hook.exec.is_none() => Ok(()),
    }
}

async fn exited(runtime: &dyn Runtime, id: &str) {
    loop {
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        match runtime.container_status(id).await {
            Ok(status) if status.state() == cri::ContainerState::ContainerExited => return,
            Err(error) if error.is_not_found() => return,
            _ => {}
        }
    }
}

/// The seconds that remain for SIGTERM, of a grace period that has `begun` earlier.
pub(super) fn grace_left(grace: i64, begun: Instant) -> i64 {
    let used = i64::try_from(begun.elapsed().as_secs()).unwrap_or(0);
    if grace <= 1 { grace } else { (grace - used).max(MIN_GRACE_SECONDS) }
}

/// The operation that stops a container.
pub(super) struct Stop {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) hook: bool,
    pub(super) grace: i64,
    pub(super) ips: Vec<String>,
}

impl Stop {
    pub(super) async fn run(self, shared: Shared, pod: Arc<Pod>, message: String) -> Outcome {
        let begun = Instant::now();
        if !message.is_empty() {
            record_event(&shared.context, &pod, Some(&self.name), false, "Killing", message);
        }
        let (name, id, grace) = (self.name.clone(), self.id.clone(), self.grace);
        self.prepare(shared.clone(), pod.clone()).await?;
        let stopped = shared.context.runtime.stop_container(&id, grace_left(grace, begun)).await;
        stopped.map_err(|error| report_kill_failure(&shared, &pod, "KillContainer", &name, &error))
    }

    /// Runs the preStop hook, if there is one, for at most the grace period.
    pub(super) async fn prepare(self, shared: Shared, pod: Arc<Pod>) -> Outcome {
        let spec = spec(&pod);
        let container = find_any(&spec, &self.name);
        let hook =
            container.as_ref().and_then(|one| one.lifecycle.as_ref()).and_then(|life| life.pre_stop.as_ref());
        let (Some(container), Some(hook)) = (&container, hook.filter(|_| self.hook)) else {
            return Ok(());
        };
        let limit = meta::time::seconds(self.grace);
        let target = Target { pod: &pod, container, id: &self.id, ips: &self.ips };
        if let Err(message) = run_hook(shared.context.runtime.as_ref(), target, hook, limit).await {
            tracing::debug!(pod = %full_name(&pod), container = self.name, message, "preStop hook failed");
            record_event(
                &shared.context,
                &pod,
                Some(&self.name),
                true,
                "FailedPreStopHook",
                "PreStopHook failed",
            );
        }
        Ok(())
    }
}

pub(super) async fn stop_sandbox(shared: Shared, pod: Arc<Pod>, id: String) -> Outcome {
    let stopped = shared.context.runtime.stop_sandbox(&id).await;
    stopped.map_err(|error| report_kill_failure(&shared, &pod, "KillPodSandbox", uid(&pod), &error))
}

fn report_kill_failure(
    shared: &Shared,
    pod: &Pod,
    action: &str,
    target: &str,
    error: &RuntimeError,
) -> Failure {
    let error = error.to_string();
    tracing::warn!(pod = %full_name(pod), action, error, "killing failed, trying again");
    let message =
        format!("error killing pod: failed to {action:?} for {target:?} with {action}Error: {error:?}");
    record_event(&shared.context, pod, None, true, "FailedKillPod", message.clone());
    Failure::new("FailedKillPod", message)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake_runtime::Fake;

    #[tokio::test]
    async fn a_failed_hook_says_what_ran_and_how_it_ended() {
        let runtime = Fake::default();
        runtime.exit_execs_with(3);
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let container = Container { name: "a".into(), ..Container::default() };
        for (hook, what, why) in [
            (
                json!({"exec": {"command": ["sh", "-c", "work"]}}),
                "Exec lifecycle hook ([sh -c work])",
                "command 'sh -c work' exited with 3: err\n, message: \"out\\nerr\\n\"",
            ),
            (
                json!({"httpGet": {"port": 1, "path": "/up"}}),
                "HTTP lifecycle hook (/up)",
                "Get \"http://127.0.0.1:1/up\": dial tcp 127.0.0.1:1: connect: connection refused",
            ),
        ] {
            let target = Target { pod: &pod, container: &container, id: "c", ips: &["127.0.0.1".into()] };
            let hook = serde_json::from_value(hook).unwrap();
            let expect = format!("{what} for Container \"a\" in Pod \"p_n(u)\" failed - error: {why}");
            assert_eq!(run_hook(&runtime, target, &hook, Duration::from_secs(60)).await, Err(expect));
        }
    }
}

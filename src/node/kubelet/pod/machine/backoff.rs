//! The delays after failures: of operations, of image pulls and of crashing containers. A container's delays start anew
//! when its image or its resources change, because that is how a user mends it.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod};

use super::{
    state::State,
    types::{Command, Failure, Retry},
};
use crate::{
    pod::{clock::Now, view::Instance},
    podspec::{find, full_name, init_containers, spec},
};

const INITIAL_CRASH_BACKOFF: Duration = Duration::from_secs(10);
pub(super) const MAX_CRASH_BACKOFF: Duration = Duration::from_secs(300);
/// The crash backoff is reset once a container has run this long.
const CRASH_BACKOFF_RESET: Duration = Duration::from_secs(600);
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
/// The limit for every failure but a crash and a registry's refusal. The cause may be an outage of the API server, the
/// runtime, a driver or a disk, and the pod must go on soon after its end.
const MAX_BACKOFF: Duration = Duration::from_secs(3);
/// The time for which a failed pull shows as `ErrImagePull`, before it shows as `ImagePullBackOff`.
const PULL_ERROR_SHOWN: Duration = Duration::from_secs(5);

/// The backoff state of a container's last restart.
#[derive(Debug, Clone)]
pub(super) struct CrashBackoff {
    delay: Duration,
    updated: Duration,
    /// The ID of the instance whose delay is over. Further attempts to replace it are no crashes.
    served: String,
}

pub(super) fn next_retry(previous: Option<&Retry>, failure: Failure, now: Now) -> Retry {
    let image = failure.reason == "ErrImagePull" && !failure.is_outage;
    let (first, max) =
        if image { (INITIAL_CRASH_BACKOFF, MAX_CRASH_BACKOFF) } else { (INITIAL_BACKOFF, MAX_BACKOFF) };
    let delay = previous.map_or(first, |previous| (previous.delay * 2).clamp(first, max));
    Retry { failure, until: now.monotonic + delay, delay }
}

/// Whether a container's last failed start is due for its retry. Reports the backoff of a failed pull meanwhile.
pub(super) fn may_start(state: &mut State, container: &Container, now: Now, out: &mut Vec<Command>) -> bool {
    let Some(mut retry) = state.retries.get(&container.name).cloned() else { return true };
    if state.due(&Some(retry.clone()), now) {
        return true;
    }
    if retry.failure.reason != "ErrImagePull" {
        return false;
    }
    let shown_until = retry.until.saturating_sub(retry.delay) + PULL_ERROR_SHOWN;
    if now.monotonic < shown_until {
        state.wake_at(shown_until);
        return false;
    }
    let image = retry.failure.volume_image.as_deref().or(container.image.as_deref()).unwrap_or_default();
    let message = format!("Back-off pulling image \"{image}\"");
    retry.failure =
        Failure::new("ImagePullBackOff", format!("{message}: ErrImagePull: {}", retry.failure.message));
    state.retries.insert(container.name.clone(), retry);
    let event = |warning, reason, message| Command::Event {
        container: Some(container.name.clone()),
        warning,
        reason,
        message,
    };
    out.extend([event(false, "BackOff", message), event(true, "Failed", "Error: ImagePullBackOff".into())]);
    false
}

/// The crash backoff: the first restart is immediate, then 10 s doubling to 5 min, reset after 10 min.
pub(super) fn may_restart(state: &mut State, instance: &Instance, now: Now, out: &mut Vec<Command>) -> bool {
    let ended = state.exited_at.get(&instance.id).copied().unwrap_or(now.monotonic);
    let name = instance.name.clone();
    let known =
        state.crashes.get(&name).filter(|crash| ended.saturating_sub(crash.updated) < CRASH_BACKOFF_RESET);
    if known.is_some_and(|crash| crash.served == instance.id) {
        return true;
    }
    let delay = match known.map(|crash| crash.delay) {
        Some(delay) if now.monotonic < ended + delay => {
            state.wake_at(ended + delay);
            if state.crashing.insert(name.clone(), delay).is_none() {
                let pod = full_name(&state.pod);
                let message = format!("Back-off restarting failed container {name} in pod {pod}");
                out.push(Command::Event { container: Some(name), warning: true, reason: "BackOff", message });
            }
            return false;
        }
        Some(delay) => delay * 2,
        None => INITIAL_CRASH_BACKOFF,
    };
    let delay = delay.min(state.max_crash_backoff);
    state.crashes.insert(name, CrashBackoff { delay, updated: now.monotonic, served: instance.id.clone() });
    true
}

/// Resets the backoff of the containers whose image differs from that in `old`.
pub(super) fn on_update(state: &mut State, old: &Pod) {
    let pod = state.pod.clone();
    let (old, new) = (spec(old), spec(&pod));
    for container in init_containers(&new).iter().chain(&new.containers) {
        if find(&old, &container.name).is_some_and(|before| before.image != container.image) {
            reset(state, &container.name);
        }
    }
}

pub(super) fn reset(state: &mut State, name: &str) {
    state.retries.remove(name);
    state.crashes.remove(name);
}

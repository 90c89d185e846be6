//! Retries of failed container and sandbox stops. Each is retried with backoff until it succeeds or its target has
//! disappeared, whether or not the pod is terminating.

use super::{
    backoff::next_retry,
    state::{State, begin},
    termination::MIN_GRACE_SECONDS,
    types::{Command, Failure, Operation},
};
use crate::pod::clock::Now;

/// Records the result of a stop.
pub(super) fn on_done(state: &mut State, operation: Operation, failure: Option<Failure>, now: Now) {
    let previous = state.kill_retries.remove(&operation);
    match (failure, operation) {
        (Some(failure), operation) => {
            drop(state.kill_retries.insert(operation, next_retry(previous.as_ref(), failure, now)))
        }
        (None, Operation::Stop(id)) => drop(state.kills.remove(&id)),
        (None, Operation::StopSandbox(id)) => drop(state.stopped.insert(id)),
        (None, _) => {}
    }
}

/// Retries the stops whose backoff has expired.
pub(super) fn retry(state: &mut State, now: Now, out: &mut Vec<Command>) {
    for (operation, retry) in state.kill_retries.clone() {
        match retry_command(state, &operation, now) {
            Some(command) if state.due(&Some(retry), now) => begin(state, operation, command, out),
            Some(_) => {}
            None => drop(state.kill_retries.remove(&operation)),
        }
    }
}

/// The command that retries a stop: without hook and event, and with the remaining grace period.
fn retry_command(state: &State, operation: &Operation, now: Now) -> Option<Command> {
    match operation {
        Operation::Stop(id) => {
            let name = state.view.alive().find(|one| one.id == *id)?.name.clone();
            let left = state.kills.get(id).map_or(0, |kill| kill.saturating_sub(now.monotonic).as_secs());
            let grace = i64::try_from(left).unwrap_or(i64::MAX).max(MIN_GRACE_SECONDS);
            Some(Command::Stop { name, id: id.clone(), hook: false, grace, message: String::new() })
        }
        Operation::StopSandbox(id) => {
            state.view.sandboxes.iter().any(|one| one.id == *id).then(|| Command::StopSandbox(id.clone()))
        }
        _ => None,
    }
}

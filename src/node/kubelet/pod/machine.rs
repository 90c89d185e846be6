//! The pod state machine: `step(state, event, now)` returns the commands for `driver`, without I/O or a clock.
//!
//! Invariants:
//! - A container starts only in a ready sandbox with its volumes set up, and never twice at once.
//! - A healthy container is never restarted.
//! - The API object is deleted only after all processes have exited and the volumes are unmounted.

use k8s_openapi::api::core::v1::PodSpec;

use super::{
    clock::Now,
    view::{InstanceState, View},
};
use crate::{cluster::mirrors::is_static, podspec::spec};
pub use types::{Cause, Change, Command, Event, Failure, Health, Operation, ProbeResult, Retry, Termination};

mod backoff;
mod containers;
mod kills;
mod reported;
mod resize;
mod sandbox;
mod state;
mod termination;
mod types;

use backoff::next_retry;
pub(crate) use containers::{restarts_after, restarts_by_rule};
pub use state::State;
use state::begin;
use termination::begin_termination;
pub(crate) use termination::{FORCED_GRACE_SECONDS, MIN_GRACE_SECONDS, sidecar_index};

/// Applies an event to the state and returns the commands to execute.
pub fn step(state: &mut State, event: Event, now: Now) -> Vec<Command> {
    let mut out = Vec::new();
    apply(state, event, now, &mut out);
    state.wake = None;
    if !state.seen {
        return out;
    }
    kills::retry(state, now, &mut out);
    if state.termination.is_none() {
        run(state, now, &mut out);
    }
    if state.termination.is_some() {
        termination::terminate(state, now, &mut out);
    }
    out
}

fn apply(state: &mut State, event: Event, now: Now, out: &mut Vec<Command>) {
    match event {
        Event::Pod(pod) => {
            let old = std::mem::replace(&mut state.pod, pod);
            backoff::on_update(state, &old);
            let grace = state.pod.metadata.deletion_grace_period_seconds;
            if state.pod.metadata.deletion_timestamp.is_some() {
                begin_termination(state, Cause::Deleted, grace, now);
            }
        }
        Event::Gone => {
            state.gone = true;
            begin_termination(state, Cause::Gone, state.pod.metadata.deletion_grace_period_seconds, now);
            if !is_static(&state.pod) {
                begin_termination(state, Cause::Gone, Some(FORCED_GRACE_SECONDS), now);
            }
        }
        Event::Reject(failure) => {
            state.rejected = true;
            begin_termination(state, Cause::Failed(failure), None, now);
        }
        Event::Terminate { failure, grace, disruption } => {
            state.disrupted = disruption;
            begin_termination(state, Cause::Failed(failure), Some(grace), now);
        }
        Event::Reclaim if state.termination.is_some() => state.reclaim_on_exit = true,
        Event::Reclaim => containers::remove_dead_instances(state, &spec(&state.pod), 0, out),
        Event::Allocated(failure) => resize::allocation_done(state, failure, now, out),
        Event::Seen(view) => observe(state, view, now),
        Event::Done(operation, result) => on_done(state, operation, result.err(), now, out),
        Event::Probe(id, verdict) => on_probe(state, &id, verdict, now, out),
        Event::Tick => {}
    }
}

fn observe(state: &mut State, view: View, now: Now) {
    state.view = view;
    reported::restore_exits(&mut state.view, &state.pod);
    if !state.seen {
        state.seen = true;
        restore_from_status(state);
    }
    let known = |id: &String| state.view.containers.iter().any(|instance| instance.id == *id);
    state.health.retain(|id, _| known(id));
    state.actuated.retain(|id, _| known(id));
    state.exited_at.retain(|id, _| known(id));
    state.kills.retain(|id, _| known(id));
    state.restarting.retain(known);
    state.post_start_due.retain(known);
    state.pre_stop_started.retain(known);
    for dead in state.view.containers.iter().filter(|instance| instance.state == InstanceState::Exited) {
        state.post_start_due.remove(&dead.id);
        state.exited_at.entry(dead.id.clone()).or_insert(now.monotonic);
    }
}

/// Restores readiness and actuated resources from the pod's status after a kubelet restart. A ready container stays
/// ready until its probe fails, so that the restart does not remove endpoints.
fn restore_from_status(state: &mut State) {
    let status = state.pod.status.clone().unwrap_or_default();
    let known = status.container_statuses.into_iter().flatten();
    for known in known.chain(status.init_container_statuses.into_iter().flatten()) {
        let id = known.container_id.unwrap_or_default();
        let id = id.split_once("://").map_or("", |(_, id)| id).to_owned();
        let health = Health { started: known.started == Some(true), ready: known.ready };
        state.health.insert(id.clone(), health);
        state.post_start_due.remove(&id);
        state.actuated.insert(id, known.resources.unwrap_or_default());
    }
    // The status lacks a container whose start had not finished. It was started with its allocated resources.
    for instance in state.view.alive() {
        let allocated = state.allocated.get(&instance.name).cloned().unwrap_or_default();
        state.actuated.entry(instance.id.clone()).or_insert(allocated);
    }
    // The sandboxes of pods that were torn down earlier are not stopped again, because a node may have thousands.
    if state.is_reported() && !state.awaits_teardown && state.pod.metadata.deletion_timestamp.is_none() {
        state.stopped.extend(state.view.sandboxes.iter().filter(|one| !one.ready).map(|one| one.id.clone()));
    }
}

fn on_done(
    state: &mut State,
    operation: Operation,
    failure: Option<Failure>,
    now: Now,
    out: &mut Vec<Command>,
) {
    state.busy.remove(&operation);
    match operation {
        Operation::Volumes => {
            state.volumes = failure.is_none();
            state.volume_retry = failure.map(|failure| next_retry(state.volume_retry.as_ref(), failure, now));
        }
        Operation::Sandbox => {
            state.sandbox_retry =
                failure.map(|failure| next_retry(state.sandbox_retry.as_ref(), failure, now));
        }
        Operation::Start(name) => containers::on_started(state, name, failure, now),
        Operation::Resize => resize::on_done(state, failure, now, out),
        Operation::PreStop(_) => {}
        Operation::Stop(_) | Operation::StopSandbox(_) => kills::on_done(state, operation, failure, now),
        Operation::Teardown => {
            state.torn_down = failure.is_none();
            state.teardown_retry =
                failure.map(|failure| next_retry(state.teardown_retry.as_ref(), failure, now));
        }
        Operation::Delete => {
            state.deleted = failure.is_none();
            state.teardown_retry =
                failure.map(|failure| next_retry(state.teardown_retry.as_ref(), failure, now));
        }
        Operation::Remove => {
            // If the API object is gone, a failure is not retried here: the manager treats whatever remains
            // as an orphaned pod and removes it.
            state.removed = failure.is_none() || state.gone;
            let failure = if state.removed { None } else { failure };
            state.teardown_retry =
                failure.map(|failure| next_retry(state.teardown_retry.as_ref(), failure, now));
        }
    }
}

fn on_probe(state: &mut State, id: &str, verdict: ProbeResult, now: Now, out: &mut Vec<Command>) {
    let Some(instance) = state.view.containers.iter().find(|instance| instance.id == id).cloned() else {
        return;
    };
    let health = state.health.entry(id.to_owned()).or_default();
    let (what, grace) = match verdict {
        ProbeResult::Started => return health.started = true,
        ProbeResult::Ready(ready) => return health.ready = ready,
        ProbeResult::Unhealthy(grace) => ("liveness", grace),
        ProbeResult::StartupFailed(grace) => ("startup", grace),
    };
    if instance.state == InstanceState::Running && state.termination.is_none() {
        let message = containers::kill_message(state, &instance.name, &format!("failed {what} probe"));
        containers::restart(state, &instance, grace, message, now, out);
    }
}

// The step for a pod that is not terminating.

fn run(state: &mut State, now: Now, out: &mut Vec<Command>) {
    let pod = state.pod.clone();
    let spec = spec(&pod);
    if let Some(failure) = deadline_exceeded(state, &spec, now) {
        let message = failure.message.clone();
        out.push(Command::Event { container: None, warning: false, reason: "DeadlineExceeded", message });
        return begin_termination(state, Cause::Failed(failure), None, now);
    }
    if containers::are_complete(state, &spec) {
        return begin_termination(state, Cause::Completed, None, now);
    }
    sandbox::retire_former(state, out);
    let retry = state.volume_retry.clone();
    if !state.volumes && state.due(&retry, now) {
        begin(state, Operation::Volumes, Command::Volumes, out);
    }
    let Some(sandbox) = state.view.ready_sandbox().map(|sandbox| sandbox.id.clone()) else {
        return sandbox::ensure(state, &spec, now, out);
    };
    // cri-dockerd lists a sandbox as ready before it has written the pod's resolv.conf.
    if !state.volumes || state.busy.contains(&Operation::Sandbox) {
        return;
    }
    containers::run(state, &spec, &sandbox, now, out);
    resize::run(state, &spec, now, out);
}

fn deadline_exceeded(state: &mut State, spec: &PodSpec, now: Now) -> Option<Failure> {
    let limit = meta::time::seconds(spec.active_deadline_seconds?);
    let active = state.age + now.monotonic.saturating_sub(state.since.monotonic);
    if active < limit {
        state.wake_at(now.monotonic + (limit - active));
        return None;
    }
    let message = "Pod was active on the node longer than the specified deadline".to_owned();
    Some(Failure::new("DeadlineExceeded", message))
}

#[cfg(test)]
mod tests;

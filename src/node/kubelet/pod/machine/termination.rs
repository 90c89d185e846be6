//! Pod termination. Containers stop first, then the sidecars one by one, all within one grace period. The API object
//! is deleted last.

use k8s_openapi::api::core::v1::PodSpec;

use super::{
    state::{State, begin, stop},
    types::{Cause, Command, Operation, Termination},
};
use crate::{
    pod::{clock::Now, view::Instance},
    podspec::{find_any, init_containers, resources::is_sidecar, spec},
};

/// Minimum grace period in seconds, even if earlier containers have used up the pod's.
pub(crate) const MIN_GRACE_SECONDS: i64 = 2;
/// The longest grace period of a pod whose object is removed. Nobody could shorten it, and no quota counts the pod.
pub(crate) const FORCED_GRACE_SECONDS: i64 = 60;

/// Marks the pod as terminating. A later call can only shorten the grace period.
pub(super) fn begin_termination(state: &mut State, cause: Cause, grace: Option<i64>, now: Now) {
    let of_pod = spec(&state.pod).termination_grace_period_seconds.unwrap_or(30);
    let grace = grace.unwrap_or(of_pod).max(1);
    let until = now.monotonic + meta::time::seconds(grace);
    match &mut state.termination {
        Some(termination) => {
            termination.grace = termination.grace.min(grace);
            termination.until = termination.until.min(until);
            if !matches!(termination.cause, Cause::Failed(_) | Cause::Completed) {
                termination.cause = cause;
            }
        }
        None => state.termination = Some(Termination { cause, until, grace }),
    }
}

/// The step for a terminating pod: stops containers, then sandboxes, then removes volumes, then the API object.
pub(super) fn terminate(state: &mut State, now: Now, out: &mut Vec<Command>) {
    let Some(termination) = state.termination.clone() else { return };
    stop_all(state, &termination, now, out);
    if !state.is_dead() || state.busy.iter().any(|operation| matches!(operation, Operation::Stop(_))) {
        return;
    }
    let retry = state.teardown_retry.clone();
    if !state.due(&retry, now) {
        return;
    }
    let left = state.view.sandboxes.iter().filter(|one| one.ready || !state.stopped.contains(&one.id));
    let left: Vec<String> = left.map(|one| one.id.clone()).collect();
    for id in &left {
        let operation = Operation::StopSandbox(id.clone());
        if !state.kill_retries.contains_key(&operation) {
            begin(state, operation, Command::StopSandbox(id.clone()), out);
        }
    }
    let stopping = state
        .busy
        .iter()
        .any(|operation| matches!(operation, Operation::StopSandbox(_) | Operation::Volumes));
    if !left.is_empty() || stopping {
        return;
    }
    if !state.torn_down {
        return begin(state, Operation::Teardown, Command::Teardown, out);
    }
    let asked = state.pod.metadata.deletion_timestamp.is_some();
    if state.gone {
        if state.removed {
            out.push(Command::Finished);
        } else {
            begin(state, Operation::Remove, Command::Remove, out);
        }
    } else if asked && !state.deleted {
        begin(state, Operation::Delete, Command::Delete, out);
    } else if !asked && state.reclaim_on_exit && !state.removed && state.is_reported() {
        begin(state, Operation::Remove, Command::Remove, out);
    }
}

/// A sidecar's index among the init containers; `None` for any other container.
pub(crate) fn sidecar_index(spec: &PodSpec, name: &str) -> Option<usize> {
    init_containers(spec).iter().position(|init| init.name == name && is_sidecar(init))
}

/// Stops the regular containers together, then the sidecars in reverse order. The sidecars' preStop hooks run in the
/// meantime. When the grace period expires, all remaining containers are stopped.
fn stop_all(state: &mut State, termination: &Termination, now: Now, out: &mut Vec<Command>) {
    let pod = state.pod.clone();
    let spec = spec(&pod);
    let alive: Vec<Instance> = state.view.alive().cloned().collect();
    let starting = state.busy.iter().filter_map(|operation| match operation {
        Operation::Start(name) => Some(name.as_str()),
        _ => None,
    });
    let places: Vec<Option<usize>> = alive
        .iter()
        .map(|one| one.name.as_str())
        .chain(starting)
        .map(|name| sidecar_index(&spec, name))
        .collect();
    let turn = if places.contains(&None) { None } else { places.into_iter().flatten().max() };
    let left = termination.until.saturating_sub(now.monotonic);
    let hurry = termination.grace <= 1 || left.is_zero();
    let seconds = i64::try_from(left.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
    let grace = seconds.max(termination.grace.min(MIN_GRACE_SECONDS));
    for instance in &alive {
        let container = find_any(&spec, &instance.name);
        let hooking = state.busy.contains(&Operation::PreStop(instance.id.clone()));
        if hurry || (sidecar_index(&spec, &instance.name) == turn && !hooking) {
            let grace = if container.is_some() { grace } else { 1 };
            stop(state, instance, grace, format!("Stopping container {}", instance.name), now, out);
            continue;
        }
        let lifecycle = container.as_ref().and_then(|container| container.lifecycle.as_ref());
        if lifecycle.is_some_and(|life| life.pre_stop.is_some())
            && state.pre_stop_started.insert(instance.id.clone())
        {
            let (name, id) = (instance.name.clone(), instance.id.clone());
            begin(state, Operation::PreStop(id.clone()), Command::PreStop { name, id, grace }, out);
        }
    }
    if !hurry && !alive.is_empty() {
        state.wake_at(termination.until);
    }
}

//! Pod termination. Containers stop first, then the sidecars one by one, all within one grace period. The API object
//! is deleted last.

use std::time::Duration;

use k8s_openapi::api::core::v1::PodSpec;

use super::{Cause, Command, Ending, Slot, State, begin, stop};
use crate::pod::{clock::Now, find_any, inits, resources::is_sidecar, spec, view::Instance};

/// Minimum grace period in seconds, even if earlier containers have used up the pod's.
pub(super) const LEAST_GRACE: i64 = 2;

/// Marks the pod as terminating. A later call can only shorten the grace period.
pub(super) fn begin_end(state: &mut State, cause: Cause, grace: Option<i64>, now: Now) {
    let of_pod = spec(&state.pod).termination_grace_period_seconds.unwrap_or(30);
    let grace = grace.unwrap_or(of_pod).max(1);
    let until = now.steady + Duration::from_secs(grace.unsigned_abs());
    match &mut state.ending {
        Some(ending) => {
            ending.grace = ending.grace.min(grace);
            ending.until = ending.until.min(until);
            if !matches!(ending.cause, Cause::Failed(_) | Cause::Completed) {
                ending.cause = cause;
            }
        }
        None => state.ending = Some(Ending { cause, until, grace }),
    }
}

/// The step for a terminating pod: stops containers, then sandboxes, then removes volumes, then the API object.
pub(super) fn end(state: &mut State, now: Now, out: &mut Vec<Command>) {
    let Some(ending) = state.ending.clone() else { return };
    stop_all(state, &ending, now, out);
    if !state.is_dead() || state.busy.iter().any(|slot| matches!(slot, Slot::Stop(_))) {
        return;
    }
    let retry = state.teardown_retry.clone();
    if !state.due(&retry, now) {
        return;
    }
    let left = state.view.sandboxes.iter().filter(|one| one.ready || !state.stopped.contains(&one.id));
    let left: Vec<String> = left.map(|one| one.id.clone()).collect();
    for id in &left {
        let slot = Slot::StopSandbox(id.clone());
        if !state.kill_retries.contains_key(&slot) {
            begin(state, slot, Command::StopSandbox(id.clone()), out);
        }
    }
    let stopping = state.busy.iter().any(|slot| matches!(slot, Slot::StopSandbox(_) | Slot::Volumes));
    if !left.is_empty() || stopping {
        return;
    }
    if !state.torn_down {
        return begin(state, Slot::Teardown, Command::Teardown, out);
    }
    let asked = state.pod.metadata.deletion_timestamp.is_some();
    if state.gone {
        if state.removed {
            out.push(Command::Finished);
        } else {
            begin(state, Slot::Remove, Command::Remove, out);
        }
    } else if asked && !state.deleted {
        begin(state, Slot::Delete, Command::Delete, out);
    } else if !asked && state.unneeded && !state.removed && state.is_reported() {
        begin(state, Slot::Remove, Command::Remove, out);
    }
}

/// A sidecar's index among the init containers; `None` for any other container.
fn place(spec: &PodSpec, name: &str) -> Option<usize> {
    inits(spec).iter().position(|init| init.name == name && is_sidecar(init))
}

/// Stops the regular containers together, then the sidecars in reverse order. The sidecars' preStop hooks run in the
/// meantime. When the grace period expires, all remaining containers are stopped.
fn stop_all(state: &mut State, ending: &Ending, now: Now, out: &mut Vec<Command>) {
    let pod = state.pod.clone();
    let spec = spec(&pod);
    let alive: Vec<Instance> = state.view.alive().cloned().collect();
    let starting = state.busy.iter().filter_map(|slot| match slot {
        Slot::Start(name) => Some(name.as_str()),
        _ => None,
    });
    let places: Vec<Option<usize>> =
        alive.iter().map(|one| one.name.as_str()).chain(starting).map(|name| place(&spec, name)).collect();
    let turn = if places.contains(&None) { None } else { places.into_iter().flatten().max() };
    let left = ending.until.saturating_sub(now.steady);
    let hurry = ending.grace <= 1 || left.is_zero();
    let seconds = i64::try_from(left.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
    let grace = seconds.max(ending.grace.min(LEAST_GRACE));
    for instance in &alive {
        let container = find_any(&spec, &instance.name);
        let hooking = state.busy.contains(&Slot::PreStop(instance.id.clone()));
        if hurry || (place(&spec, &instance.name) == turn && !hooking) {
            let grace = if container.is_some() { grace } else { 1 };
            stop(state, instance, grace, format!("Stopping container {}", instance.name), now, out);
            continue;
        }
        let lifecycle = container.as_ref().and_then(|container| container.lifecycle.as_ref());
        if lifecycle.is_some_and(|life| life.pre_stop.is_some()) && state.hooked.insert(instance.id.clone()) {
            let (name, id) = (instance.name.clone(), instance.id.clone());
            begin(state, Slot::PreStop(id.clone()), Command::PreStop { name, id, grace }, out);
        }
    }
    if !hurry && !alive.is_empty() {
        state.wake_at(ending.until);
    }
}

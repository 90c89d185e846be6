//! Starts and restarts the containers of a pod that is not terminating.
//!
//! Invariants:
//! - Init containers run in order, and all of them run again in a new sandbox.
//! - Regular containers first start in order, each after the postStart hook of the one before.
//! - A container that was stopped for a restart is restarted regardless of its exit code.

use k8s_openapi::api::core::v1::{Container, PodSpec};

use super::{
    backoff::{self, next_retry},
    state::{State, begin, stop},
    types::{Command, Failure, Operation},
};
use crate::{
    pod::{
        clock::Now,
        view::{Instance, InstanceState},
    },
    podspec::{container_hash, ephemeral, find, init_containers, resources::is_sidecar, spec},
};

/// Whether the restart policy restarts a container that exited with this code.
fn should_restart(spec: &PodSpec, container: &Container, exit_code: i32) -> bool {
    let init = init_containers(spec).iter().any(|init| init.name == container.name);
    let of_pod = spec.restart_policy.as_deref().unwrap_or("Always");
    let policy = match container.restart_policy.as_deref() {
        Some(own) => own,
        None if init && of_pod == "Always" => "OnFailure",
        None => of_pod,
    };
    match policy {
        "Always" => true,
        "OnFailure" => exit_code != 0,
        _ => false,
    }
}

/// Whether the first of the container's `restartPolicyRules` that matches the exit code restarts it.
pub(crate) fn restarts_by_rule(container: &Container, exit_code: i32) -> bool {
    let first = container.restart_policy_rules.iter().flatten().find(|rule| {
        let Some(codes) = &rule.exit_codes else { return false };
        let is_listed = codes.values.as_deref().unwrap_or_default().contains(&exit_code);
        matches!((codes.operator.as_str(), is_listed), ("In", true) | ("NotIn", false))
    });
    first.is_some_and(|rule| rule.action == "Restart")
}

/// Whether the rules or the policy restart a container that exited with this code.
pub(crate) fn restarts_after(spec: &PodSpec, container: &Container, exit_code: i32) -> bool {
    restarts_by_rule(container, exit_code) || should_restart(spec, container, exit_code)
}

fn is_finished(state: &State, spec: &PodSpec, container: &Container, instance: &Instance) -> bool {
    instance.state == InstanceState::Exited
        && !state.restarting.contains(&instance.id)
        && !restarts_after(spec, container, instance.exit_code)
}

/// Whether the pod has completed: all containers have exited without restart, or an init container has failed.
pub(super) fn are_complete(state: &State, spec: &PodSpec) -> bool {
    let over =
        |one: &Container| state.view.newest(&one.name).is_some_and(|at| is_finished(state, spec, one, at));
    let failed = |init: &Container| {
        over(init) && state.view.newest(&init.name).is_some_and(|instance| instance.exit_code != 0)
    };
    let phase = state.pod.status.as_ref().and_then(|status| status.phase.as_deref());
    init_containers(spec).iter().any(failed)
        || (!spec.containers.is_empty() && spec.containers.iter().all(over))
        || matches!(phase, Some("Succeeded" | "Failed"))
}

/// Starts the containers that should be running, and removes old instances.
pub(super) fn run(state: &mut State, spec: &PodSpec, sandbox: &str, now: Now, out: &mut Vec<Command>) {
    stop_superseded(state, now, out);
    start_ephemerals(state, spec, sandbox, now, out);
    if run_init_containers(state, spec, sandbox, now, out) {
        let mut is_waiting = false;
        for container in &spec.containers {
            let name = &container.name;
            if !is_waiting || state.view.newest(name).is_some_and(|one| one.sandbox == sandbox) {
                ensure_running(state, spec, container, sandbox, now, out);
            }
            // A container that keeps failing does not hold up the others.
            is_waiting |= state.starting.contains_key(name) && !state.retries.contains_key(name);
        }
    }
    remove_dead_instances(state, spec, 1, out);
}

/// Starts each ephemeral container once, even while init containers run, because those may be the debugging target.
fn start_ephemerals(state: &mut State, spec: &PodSpec, sandbox: &str, now: Now, out: &mut Vec<Command>) {
    for one in ephemeral::all(spec) {
        if state.view.newest(&one.name).is_none_or(|instance| instance.state == InstanceState::Created) {
            ensure_running(state, spec, &ephemeral::to_container(one), sandbox, now, out);
        }
    }
}

/// Starts init containers in order; returns true once the regular containers may start.
fn run_init_containers(
    state: &mut State,
    spec: &PodSpec,
    sandbox: &str,
    now: Now,
    out: &mut Vec<Command>,
) -> bool {
    let here =
        |one: &Instance| one.sandbox == sandbox && spec.containers.iter().any(|main| main.name == one.name);
    let past = state.view.containers.iter().any(here);
    for init in init_containers(spec) {
        let newest = state.view.newest(&init.name).filter(|one| one.sandbox == sandbox).cloned();
        if is_sidecar(init) {
            ensure_running(state, spec, init, sandbox, now, out);
            if !past && !newest.is_some_and(|one| state.health_of(init, &one).started) {
                return false;
            }
            continue;
        }
        if past {
            continue;
        }
        match newest {
            _ if state.starting.contains_key(&init.name) => return false,
            Some(one) if one.state == InstanceState::Exited && one.exit_code == 0 => {}
            Some(one) if one.state == InstanceState::Running => return false,
            _ => {
                ensure_running(state, spec, init, sandbox, now, out);
                return false;
            }
        }
    }
    true
}

/// Starts or restarts a container if it should be running.
fn ensure_running(
    state: &mut State,
    spec: &PodSpec,
    container: &Container,
    sandbox: &str,
    now: Now,
    out: &mut Vec<Command>,
) {
    let operation = Operation::Start(container.name.clone());
    if state.busy.contains(&operation) || !backoff::may_start(state, container, now, out) {
        return;
    }
    let newest = state.view.newest(&container.name).cloned();
    if let Some(instance) = &newest {
        let here = instance.sandbox == sandbox;
        // An init container must run in each sandbox, so its exit in an earlier sandbox does not count.
        let counts = here || !init_containers(spec).iter().any(|init| init.name == container.name);
        match instance.state {
            InstanceState::Running if here && state.post_start_due.contains(&instance.id) => {
                state.post_start_due.remove(&instance.id);
                let hook = Command::PostStart { name: container.name.clone(), id: instance.id.clone() };
                return begin_start(state, container, instance.restarts, hook, out);
            }
            InstanceState::Running if here => return changed(state, container, instance, now, out),
            InstanceState::Running | InstanceState::Unknown => {
                return stop(state, instance, 1, String::new(), now, out);
            }
            InstanceState::Exited if counts && is_finished(state, spec, container, instance) => return,
            InstanceState::Exited if here && !backoff::may_restart(state, instance, now, out) => return,
            InstanceState::Exited | InstanceState::Created => {}
        }
    }
    // The runtime reserves the name of an instance that was created but never started, so it counts as an attempt.
    let restarts = newest.map_or(0, |one| one.restarts.saturating_add(1));
    let start = Command::Start { name: container.name.clone(), restarts, sandbox: sandbox.to_owned() };
    begin_start(state, container, restarts, start, out);
}

fn begin_start(
    state: &mut State,
    container: &Container,
    restarts: u32,
    command: Command,
    out: &mut Vec<Command>,
) {
    let name = &container.name;
    let resources = state.allocated.get(name).or(container.resources.as_ref()).cloned().unwrap_or_default();
    state.starting.insert(name.clone(), (restarts, resources));
    begin(state, Operation::Start(name.clone()), command, out);
}

/// Stops instances that run beside a newer one. The runtime may complete a start after its kubelet was killed.
fn stop_superseded(state: &mut State, now: Now, out: &mut Vec<Command>) {
    let is_superseded = |one: &&Instance| state.view.newest(&one.name).is_some_and(|new| new.id != one.id);
    for instance in state.view.alive().filter(is_superseded).cloned().collect::<Vec<_>>() {
        stop(state, &instance, 1, String::new(), now, out);
    }
}

/// Records the result of a start.
pub(super) fn on_started(state: &mut State, name: String, failure: Option<Failure>, now: Now) {
    let id = state.view.newest(&name).map(|instance| instance.id.clone());
    // The runtime may start an instance although the call has failed.
    if failure.as_ref().is_some_and(|failure| failure.reason == "RunContainerError") {
        let instance = state.view.newest(&name).filter(|one| one.state != InstanceState::Exited);
        state.post_start_due.extend(instance.map(|one| one.id.clone()));
    }
    state.crashing.remove(&name);
    if let (Some(id), Some((_, resources))) = (id, state.starting.remove(&name)) {
        state.actuated.entry(id).or_insert(resources);
    }
    match failure {
        Some(failure) => {
            let retry = next_retry(state.retries.get(&name), failure, now);
            state.retries.insert(name, retry);
        }
        None => drop(state.retries.remove(&name)),
    }
}

/// Stops an instance so that it can be restarted. With the restart policy `Never`, whether it restarts
/// depends on its exit code and the container's `restartPolicyRules`.
pub(super) fn restart(
    state: &mut State,
    instance: &Instance,
    grace: Option<i64>,
    message: String,
    now: Now,
    out: &mut Vec<Command>,
) {
    let pod = state.pod.clone();
    let spec = spec(&pod);
    if find(&spec, &instance.name).is_some_and(|container| should_restart(&spec, container, 1)) {
        state.restarting.insert(instance.id.clone());
    }
    let grace = grace.or(spec.termination_grace_period_seconds).unwrap_or(30).max(1);
    stop(state, instance, grace, message, now, out);
}

fn changed(state: &mut State, container: &Container, instance: &Instance, now: Now, out: &mut Vec<Command>) {
    if instance.hash != container_hash(container) {
        state.restarting.insert(instance.id.clone());
        let message = kill_message(state, &container.name, "definition changed");
        restart(state, instance, None, message, now, out);
    }
}

/// The text of the `Killing` event for a container that is stopped for a reason of its own.
pub(super) fn kill_message(state: &State, name: &str, why: &str) -> String {
    let spec = spec(&state.pod);
    let Some(container) = spec.containers.iter().find(|one| one.name == name) else {
        return format!("Init container {name} {why}");
    };
    let is_forced = state.view.newest(name).is_some_and(|one| state.restarting.contains(&one.id));
    let others_run = state
        .view
        .alive()
        .any(|one| one.name != name && spec.containers.iter().any(|it| it.name == one.name));
    if is_forced || should_restart(&spec, container, 1) {
        format!("Container {name} {why}, will be restarted")
    } else if others_run {
        format!("Container {name} {why}")
    } else {
        format!("Stopping container {name}")
    }
}

/// Removes dead instances, except the newest and `kept` older ones for `logs --previous` and `lastState`.
pub(super) fn remove_dead_instances(state: &State, spec: &PodSpec, kept: usize, out: &mut Vec<Command>) {
    for container in init_containers(spec).iter().chain(&spec.containers) {
        let old = state.view.of(&container.name).enumerate().skip(1).filter(|(place, one)| match one.state {
            InstanceState::Created => true,
            InstanceState::Exited => *place > kept,
            InstanceState::Running | InstanceState::Unknown => false,
        });
        out.extend(old.map(|(_, one)| Command::RemoveContainer(one.id.clone())));
    }
}

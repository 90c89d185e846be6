//! Creates a pod's sandbox, and replaces one that is lost.
//!
//! Invariants:
//! - A sandbox is created only after the volumes are set up, so a pod that cannot start holds no address or host port.
//! - The containers of a lost sandbox have stopped, with their hooks and grace period, before the next is created.

use k8s_openapi::api::core::v1::PodSpec;

use super::{
    containers,
    state::{State, begin},
    types::{Command, Operation},
};
use crate::{
    pod::{clock::Now, view::Instance},
    podspec::find,
};

/// The step for a pod without a ready sandbox.
pub(super) fn ensure(state: &mut State, spec: &PodSpec, now: Now, out: &mut Vec<Command>) {
    let alive: Vec<Instance> = state.view.alive().cloned().collect();
    for instance in &alive {
        // An ephemeral container does not delay the pod's recovery.
        let grace = find(spec, &instance.name).is_none().then_some(1);
        containers::restart(
            state,
            instance,
            grace,
            format!("Stopping container {}", instance.name),
            now,
            out,
        );
    }
    let retry = state.sandbox_retry.clone();
    if !alive.is_empty() || !state.volumes || !state.due(&retry, now) || state.is_busy(&Operation::Sandbox) {
        return;
    }
    let attempt = state.view.sandbox().map(|sandbox| (sandbox.attempt + 1, sandbox.id.clone()));
    if let Some((_, old)) = &attempt {
        if state.sandbox_retry.is_none() {
            let message = "Pod sandbox changed, it will be killed and re-created.".to_owned();
            out.push(Command::Event { container: None, warning: false, reason: "SandboxChanged", message });
        }
        begin(state, Operation::StopSandbox(old.clone()), Command::StopSandbox(old.clone()), out);
    }
    let attempt = attempt.map_or(0, |(attempt, _)| attempt);
    begin(state, Operation::Sandbox, Command::Sandbox { attempt }, out);
}

/// Stops the sandboxes that were replaced, because an earlier kubelet may not have released their addresses. Removes
/// each after its last container.
pub(super) fn retire_former(state: &mut State, out: &mut Vec<Command>) {
    let former: Vec<String> = state.view.sandboxes.iter().skip(1).map(|one| one.id.clone()).collect();
    state.discarded.retain(|id| former.contains(id));
    for id in former {
        let operation = Operation::StopSandbox(id.clone());
        if state.stopped.contains(&id) {
            if state.view.containers.iter().all(|one| one.sandbox != id) && state.discarded.insert(id.clone())
            {
                out.push(Command::RemoveSandbox(id));
            }
        } else if !state.kill_retries.contains_key(&operation)
            && state.view.alive().all(|one| one.sandbox != id)
        {
            begin(state, operation, Command::StopSandbox(id), out);
        }
    }
}

//! The state machine of in-place resizes: resources are first allocated on the node, then actuated.
//!
//! Invariants:
//! - Containers start with their allocated resources, and the status reports the actuated ones as `resources`.
//! - Each new request goes through admission at once; a pending one does not delay an earlier allocation.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use serde_json::json;

use super::{
    backoff::{self, next_retry},
    containers,
    state::{State, begin},
    types::{Change, Command, Failure, Operation, Retry},
};
use crate::{
    pod::{clock::Now, view::InstanceState},
    podspec::{
        init_containers,
        resources::{amount, is_sidecar},
    },
};

/// The resources that can change while a container runs.
const RESIZABLE_RESOURCES: [&str; 2] = ["cpu", "memory"];
/// Retry interval of a resize that is deferred.
const DEFERRED_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Allocated resources by container.
pub(super) type Allocated = BTreeMap<String, ResourceRequirements>;

/// The allocated resources at the kubelet's start: those in the pod's status, or the spec for new containers.
pub(super) fn allocated(pod: &Pod) -> Allocated {
    let status = pod.status.clone().unwrap_or_default();
    let known = status.container_statuses.into_iter().chain(status.init_container_statuses).flatten();
    let known: BTreeMap<String, ResourceRequirements> = known
        .filter(|one| one.container_id.is_some())
        .filter_map(|one| {
            let resources = one.resources?;
            let requests = one.allocated_resources.or(resources.requests);
            Some((one.name, ResourceRequirements { requests, ..resources }))
        })
        .collect();
    let mut all = desired(pod);
    for (name, resources) in &mut all {
        if let Some(known) = known.get(name) {
            resources.clone_from(known);
        }
    }
    all
}

/// The pod with the allocated resources in place of the spec's.
pub(super) fn allocated_pod(pod: &Arc<Pod>, allocated: &Allocated) -> Arc<Pod> {
    let spec = crate::podspec::spec(pod);
    let differs = |one: &Container| {
        allocated.get(&one.name).is_some_and(|have| *have != one.resources.clone().unwrap_or_default())
    };
    if !resizable(&spec).any(differs) {
        return pod.clone();
    }
    let mut pod = (**pod).clone();
    let spec = pod.spec.get_or_insert_default();
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        if let Some(have) = allocated.get(&container.name) {
            container.resources = Some(have.clone());
        }
    }
    Arc::new(pod)
}

fn resizable(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    init_containers(spec).iter().filter(|init| is_sidecar(init)).chain(&spec.containers)
}

/// The resources of the spec.
fn desired(pod: &Pod) -> Allocated {
    let spec = crate::podspec::spec(pod);
    resizable(&spec).map(|one| (one.name.clone(), one.resources.clone().unwrap_or_default())).collect()
}

fn differs(name: &str, from: &ResourceRequirements, to: &ResourceRequirements) -> bool {
    amount(from.requests.as_ref(), name) != amount(to.requests.as_ref(), name)
        || amount(from.limits.as_ref(), name) != amount(to.limits.as_ref(), name)
}

fn differ(from: &ResourceRequirements, to: &ResourceRequirements) -> bool {
    RESIZABLE_RESOURCES.iter().any(|name| differs(name, from, to))
}

fn needs_restart(container: &Container, name: &str) -> bool {
    let policies = container.resize_policy.iter().flatten();
    policies.into_iter().any(|one| one.resource_name == name && one.restart_policy == "RestartContainer")
}

fn change(state: &State, container: &Container) -> Option<Change> {
    let instance = state.view.newest(&container.name).filter(|one| one.state == InstanceState::Running)?;
    if state.busy.contains(&Operation::Start(container.name.clone()))
        || state.kills.contains_key(&instance.id)
    {
        return None;
    }
    let from = state.actuated.get(&instance.id).cloned().unwrap_or_default();
    let to = container.resources.clone().unwrap_or_default();
    let changed: Vec<&str> =
        RESIZABLE_RESOURCES.into_iter().filter(|name| differs(name, &from, &to)).collect();
    let restart = changed.iter().any(|name| needs_restart(container, name));
    let (name, id) = (container.name.clone(), instance.id.clone());
    (!changed.is_empty()).then_some(Change { name, id, from, to, restart })
}

/// Whether a container does not have its new resources yet.
fn needs_actuation(state: &State, container: &Container) -> bool {
    let wanted = container.resources.clone().unwrap_or_default();
    let has_other = |id: &String| state.actuated.get(id).is_some_and(|has| differ(has, &wanted));
    state.busy.contains(&Operation::Start(container.name.clone()))
        || state.view.newest(&container.name).is_some_and(|one| match one.state {
            InstanceState::Running => has_other(&one.id),
            _ => state.restarting.contains(&one.id),
        })
}

/// Whether to attempt the allocation now. An infeasible request is not retried.
fn is_due(state: &mut State, now: Now) -> bool {
    match state.resize_rejection.clone() {
        Some(_) if state.refused != desired(&state.pod) => true,
        Some(retry) if retry.failure.reason == "Infeasible" => false,
        retry => state.due(&retry, now),
    }
}

/// Allocates the resources of the spec, and actuates the allocated ones.
pub(super) fn run(state: &mut State, spec: &PodSpec, now: Now, out: &mut Vec<Command>) {
    let asks = |one: &Container| {
        let have = state.allocated.get(&one.name).cloned().unwrap_or_default();
        differ(&have, &one.resources.clone().unwrap_or_default())
    };
    if !resizable(spec).any(asks) {
        state.resize_rejection = None;
    } else if is_due(state, now) {
        // The result may change the allocation, and it triggers the next step.
        return out.push(Command::Allocate);
    }
    actuate(state, &crate::podspec::spec(&state.allocated_pod()), now, out);
}

fn actuate(state: &mut State, spec: &PodSpec, now: Now, out: &mut Vec<Command>) {
    let changes: Vec<Change> = resizable(spec).filter_map(|container| change(state, container)).collect();
    if !changes.is_empty() {
        let retry = state.resize_retry.clone();
        if !state.busy.contains(&Operation::Resize) && state.due(&retry, now) {
            state.resizing.clone_from(&changes);
            begin(state, Operation::Resize, Command::Resize(changes), out);
        }
    } else if state.is_resizing && !resizable(spec).any(|container| needs_actuation(state, container)) {
        state.is_resizing = false;
        out.push(resize_event(state, "ResizeCompleted", "completed", None));
    }
}

/// Handles the result of an allocation.
pub(super) fn allocation_done(state: &mut State, failure: Option<Failure>, now: Now, out: &mut Vec<Command>) {
    let Some(failure) = failure else {
        for (name, resources) in desired(&state.pod) {
            if state.allocated.get(&name).is_some_and(|had| differ(had, &resources)) {
                backoff::reset(state, &name);
            }
        }
        (state.allocated, state.resize_rejection, state.resize_retry) = (desired(&state.pod), None, None);
        state.allocated_generation = state.pod.metadata.generation;
        state.is_resizing = true;
        return out.push(resize_event(state, "ResizeStarted", "started", None));
    };
    let wanted = desired(&state.pod);
    if state.refused != wanted
        || state.resize_rejection.as_ref().is_none_or(|known| known.failure.reason != failure.reason)
    {
        let event = if failure.reason == "Infeasible" { "ResizeInfeasible" } else { "ResizeDeferred" };
        out.push(resize_event(state, event, &failure.reason, Some(&failure.message)));
    }
    if state.deferred_since().is_none() {
        state.deferred_since = now.monotonic;
    }
    state.resize_rejection = Some(Retry {
        failure,
        until: now.monotonic + DEFERRED_RETRY_INTERVAL,
        delay: DEFERRED_RETRY_INTERVAL,
    });
    state.refused = wanted;
}

/// A resize event with upstream's message. It lists the spec's resources if they were refused, else the allocated
/// ones.
fn resize_event(state: &State, reason: &'static str, what: &str, error: Option<&str>) -> Command {
    let (pod, generation) = match reason {
        "ResizeInfeasible" | "ResizeDeferred" => (state.pod.clone(), state.pod.metadata.generation),
        _ => (state.allocated_pod(), state.allocated_generation),
    };
    let spec = crate::podspec::spec(&pod);
    let list = |containers: Vec<&Container>| -> Vec<_> {
        let one = |one: &Container| json!({"name": one.name, "resources": one.resources.clone().unwrap_or_default()});
        containers.into_iter().map(one).collect()
    };
    let mut fields = vec![
        (
            "initContainers",
            json!(list(init_containers(&spec).iter().filter(|init| is_sidecar(init)).collect())),
        ),
        ("containers", json!(list(spec.containers.iter().collect()))),
        ("generation", json!(generation.unwrap_or(0))),
        ("error", json!(error)),
    ];
    fields.retain(|(_, value)| !value.is_null() && value.as_array().is_none_or(|list| !list.is_empty()));
    let fields: Vec<String> = fields.into_iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    let message = format!("Pod resize {what}: {{{}}}", fields.join(","));
    Command::Event { container: None, warning: error.is_some(), reason, message }
}

/// Records the result of a resize, and restarts the containers whose resize policy requires it.
pub(super) fn on_done(state: &mut State, failure: Option<Failure>, now: Now, out: &mut Vec<Command>) {
    let changes = std::mem::take(&mut state.resizing);
    if let Some(failure) = &failure
        && state.resize_retry.as_ref().is_none_or(|known| known.failure != *failure)
    {
        out.push(resize_event(state, "ResizeError", "error", Some(&failure.message)));
    }
    state.resize_retry = failure.map(|failure| next_retry(state.resize_retry.as_ref(), failure, now));
    if state.resize_retry.is_some() {
        return;
    }
    for change in changes {
        let instance = state.view.containers.iter().find(|one| one.id == change.id).cloned();
        if let Some(instance) = instance.filter(|_| change.restart) {
            let message = format!("Container {} resize requires restart", change.name);
            containers::restart(state, &instance, None, message, now, out);
        } else {
            state.actuated.insert(change.id, change.to);
        }
    }
}

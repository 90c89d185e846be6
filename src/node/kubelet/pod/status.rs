//! Computes a pod's API status from the machine's state, with upstream's phases, conditions and reasons. Pure.

mod conditions;
mod containers;
mod patch;
mod transition;

pub use patch::patch;

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{ContainerStatus, HostIP, PodCondition, PodIP, PodSpec, PodStatus},
    apimachinery::pkg::apis::meta::v1::Time,
};

use super::machine::{Cause, Failure, State};
use crate::{
    context::Host,
    podspec::{
        init_containers,
        resources::{is_sidecar, qos},
        spec,
    },
};
use containers::{exit_code, is_running};

/// The pod's current status.
#[must_use]
pub fn generate(state: &State, host: &Host, now: Timestamp) -> PodStatus {
    let spec = spec(&state.pod);
    let old = state.pod.status.clone().unwrap_or_default();
    let failure = failure(state);
    let common = PodStatus {
        message: failure.map(|failure| failure.message.clone()).or(old.message.clone()),
        reason: failure.map(|failure| failure.reason.clone()).or(old.reason.clone()),
        observed_generation: state.pod.metadata.generation,
        qos_class: old.qos_class.clone().or(Some(qos(&spec).name().to_owned())),
        start_time: Some(old.start_time.clone().unwrap_or(time(state.since.wall))),
        ..old.clone()
    };
    if is_rejected(state, &old) {
        let stays = |one: &PodCondition| !state.rejected || one.type_ != "PodScheduled";
        let conditions = non_empty(old.conditions.into_iter().flatten().filter(stays).collect());
        return PodStatus { phase: Some("Failed".into()), conditions, ..common };
    }
    let pod_ips = ips(state, &spec, host);
    let [init, regular, ephemeral] = containers::all(state, &spec, host);
    let mut status = PodStatus {
        phase: Some(phase(state, &spec, &init, &regular).to_owned()),
        init_container_statuses: non_empty(init),
        container_statuses: non_empty(regular),
        ephemeral_container_statuses: non_empty(ephemeral),
        host_ip: host.ips.first().cloned(),
        host_ips: Some(host.ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        pod_ip: pod_ips.first().map(|one| one.ip.clone()),
        pod_ips: non_empty(pod_ips),
        ..common
    };
    status.conditions = Some(conditions::all(state, &spec, &status, now));
    status
}

/// The reason why the kubelet has failed the pod. It shows only after the last container has exited; otherwise a
/// replacement would run next to it.
fn failure(state: &State) -> Option<&Failure> {
    match &state.termination.as_ref()?.cause {
        Cause::Failed(failure) if state.is_dead() => Some(failure),
        _ => None,
    }
}

/// Whether the pod has failed before this node accepted it. It then gets neither conditions nor container statuses.
fn is_rejected(state: &State, old: &PodStatus) -> bool {
    let has_failed = (state.rejected && state.is_dead()) || old.phase.as_deref() == Some("Failed");
    has_failed && old.container_statuses.is_none() && state.view.containers.is_empty()
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

/// A time in the API's precision, so that the stored status equals the computed one.
fn time(time: Timestamp) -> Time {
    Time(Timestamp::from_second(time.as_second()).unwrap_or(time))
}

fn ips(state: &State, spec: &PodSpec, host: &Host) -> Vec<PodIP> {
    let of_sandbox = || state.view.sandbox().map(|sandbox| sandbox.ips.clone()).unwrap_or_default();
    let own = if spec.host_network == Some(true) { host.ips.clone() } else { host.ordered(of_sandbox()) };
    // Containers that outlive their sandbox keep its address.
    if own.is_empty() && (state.termination.is_some() || !state.seen || state.view.alive().next().is_some()) {
        return state.pod.status.as_ref().and_then(|status| status.pod_ips.clone()).unwrap_or_default();
    }
    own.into_iter().map(|ip| PodIP { ip }).collect()
}

fn phase(
    state: &State,
    spec: &PodSpec,
    init: &[ContainerStatus],
    regular: &[ContainerStatus],
) -> &'static str {
    match state.pod.status.as_ref().and_then(|old| old.phase.as_deref()) {
        Some("Failed") => return "Failed",
        Some("Succeeded") => return "Succeeded",
        _ => {}
    }
    // The phase is terminal only after the sidecars have exited too, because the scheduler then treats the pod's
    // resources as free.
    if state.is_dead() {
        let is_fine = failure(state).is_none() && regular.iter().all(|one| exit_code(one) == Some(0));
        return if is_fine { "Succeeded" } else { "Failed" };
    }
    let has_run = |one: &ContainerStatus| {
        one.state.as_ref().is_some_and(|state| state.waiting.is_none())
            || one.last_state.as_ref().is_some_and(|last| last.terminated.is_some())
    };
    // Init containers run again in a new sandbox.
    let mut inits = init_containers(spec).iter().zip(init);
    let initializes = inits.any(|(one, status)| !is_sidecar(one) && exit_code(status) != Some(0));
    let runs = regular.iter().any(is_running);
    if regular.iter().all(has_run) && (runs || !initializes) { "Running" } else { "Pending" }
}

#[cfg(test)]
mod tests;

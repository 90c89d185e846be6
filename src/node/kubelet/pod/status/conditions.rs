//! The conditions of a pod. A transition time changes only when the condition's status does.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, PodCondition, PodSpec, PodStatus};

use super::{containers::exit_code, time};
use crate::{
    pod::machine::{Cause, Retry, State},
    podspec::{init_containers, resources::is_sidecar},
};

/// The conditions that exist only while a resize of a live pod is pending or in progress.
const RESIZE_CONDITIONS: [&str; 2] = ["PodResizePending", "PodResizeInProgress"];

/// Whether a condition holds, with its reason and message.
#[derive(Clone)]
struct Verdict(bool, String, String);

const HOLDS: Verdict = Verdict(true, String::new(), String::new());

/// The conditions of other writers, then the kubelet's own. `status` still has the stored conditions.
pub(super) fn all(state: &State, spec: &PodSpec, status: &PodStatus, now: Timestamp) -> Vec<PodCondition> {
    let make = |kind: &str, verdict| condition(state, status, kind, verdict, now);
    let containers = containers_ready(state, spec, status);
    let ready = if containers.0 { gates(spec, status) } else { containers.clone() };
    let has_network = state.view.ready_sandbox().is_some() && !state.torn_down;
    let lasting = [
        make("PodReadyToStartContainers", Verdict(has_network, String::new(), String::new())),
        make("Initialized", initialized(state, spec, status)),
        make("Ready", ready),
        make("ContainersReady", containers),
        make("PodScheduled", HOLDS),
    ];
    let disruption = disruption(state, status).map(|verdict| make("DisruptionTarget", verdict));
    let own: Vec<_> = disruption.into_iter().chain(resizing(state, status, now)).chain(lasting).collect();
    let is_foreign = |one: &&PodCondition| {
        !RESIZE_CONDITIONS.contains(&one.type_.as_str()) && own.iter().all(|known| known.type_ != one.type_)
    };
    let foreign: Vec<_> = status.conditions.iter().flatten().filter(is_foreign).cloned().collect();
    [foreign, own].concat()
}

fn initialized(state: &State, spec: &PodSpec, status: &PodStatus) -> Verdict {
    let statuses = status.init_container_statuses.iter().flatten();
    let is_done = |init: &Container, one: &ContainerStatus| {
        if is_sidecar(init) { one.started == Some(true) } else { exit_code(one) == Some(0) }
    };
    let incomplete = init_containers(spec).iter().zip(statuses).filter(|(init, one)| !is_done(init, one));
    let names: Vec<&str> = incomplete.map(|(init, _)| init.name.as_str()).collect();
    if status.phase.as_deref() == Some("Succeeded") {
        Verdict(true, "PodCompleted".into(), String::new())
    } else if names.is_empty() || spec.containers.iter().any(|one| state.view.newest(&one.name).is_some()) {
        HOLDS
    } else {
        let message = format!("containers with incomplete status: [{}]", names.join(" "));
        Verdict(false, "ContainersNotInitialized".into(), message)
    }
}

fn containers_ready(state: &State, spec: &PodSpec, status: &PodStatus) -> Verdict {
    let statuses = || status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let of = |container: &Container| statuses().find(|one| one.name == container.name);
    let is_deleted =
        state.termination.as_ref().is_some_and(|one| matches!(one.cause, Cause::Deleted | Cause::Gone));
    let never_ran = |container: &Container| of(container).is_none_or(|one| one.container_id.is_none());
    let all = init_containers(spec).iter().filter(|init| is_sidecar(init)).chain(&spec.containers);
    let unready: Vec<&str> =
        all.filter(|one| !of(one).is_some_and(|one| one.ready)).map(|one| one.name.as_str()).collect();
    match status.phase.as_deref() {
        Some("Succeeded") => Verdict(false, "PodCompleted".into(), String::new()),
        // A pod that is deleted while it is pending keeps the reason that it had.
        Some("Failed") if !(is_deleted && spec.containers.iter().any(never_ran)) => {
            Verdict(false, "PodFailed".into(), String::new())
        }
        _ if unready.is_empty() => HOLDS,
        _ => {
            let message = format!("containers with unready status: [{}]", unready.join(" "));
            Verdict(false, "ContainersNotReady".into(), message)
        }
    }
}

fn gates(spec: &PodSpec, status: &PodStatus) -> Verdict {
    let complaint = |kind: &str| match stored(status, kind).map(|one| one.status.as_str()) {
        Some("True") => None,
        Some(other) => {
            Some(format!("the status of pod readiness gate \"{kind}\" is not \"True\", but {other}"))
        }
        None => Some(format!("corresponding condition of pod readiness gate \"{kind}\" does not exist.")),
    };
    let all: Vec<String> =
        spec.readiness_gates.iter().flatten().filter_map(|gate| complaint(&gate.condition_type)).collect();
    if all.is_empty() { HOLDS } else { Verdict(false, "ReadinessGatesNotReady".into(), all.join(", ")) }
}

/// The DisruptionTarget condition, by which a Job's pod failure policy can ignore the failure.
fn disruption(state: &State, status: &PodStatus) -> Option<Verdict> {
    let message = match status.reason.as_deref() {
        Some("Preempting") => "Pod was preempted by Kubelet to accommodate a critical pod.".to_owned(),
        _ => status.message.clone().unwrap_or_default(),
    };
    let holds = state.disrupted && status.phase.as_deref() == Some("Failed");
    holds.then(|| Verdict(true, "TerminationByKubelet".into(), message))
}

fn resizing(state: &State, status: &PodStatus, now: Timestamp) -> Vec<PodCondition> {
    let make = |kind: &str, retry: &Option<Retry>, observed_generation| {
        let verdict = retry
            .as_ref()
            .map_or(HOLDS, |one| Verdict(true, one.failure.reason.clone(), one.failure.message.clone()));
        let made = condition(state, status, kind, verdict, now);
        PodCondition { observed_generation, last_probe_time: made.last_transition_time.clone(), ..made }
    };
    let [pending, in_progress] = RESIZE_CONDITIONS;
    let pending = state
        .resize_rejection
        .is_some()
        .then(|| make(pending, &state.resize_rejection, state.pod.metadata.generation));
    let in_progress = (state.is_resizing || state.resize_retry.is_some())
        .then(|| make(in_progress, &state.resize_retry, state.allocated_generation));
    pending.into_iter().chain(in_progress).filter(|_| !state.is_dead()).collect()
}

fn stored<'a>(status: &'a PodStatus, kind: &str) -> Option<&'a PodCondition> {
    status.conditions.iter().flatten().find(|one| one.type_ == kind)
}

fn condition(state: &State, old: &PodStatus, kind: &str, verdict: Verdict, now: Timestamp) -> PodCondition {
    let Verdict(holds, reason, message) = verdict;
    let status = if holds { "True" } else { "False" };
    let since =
        stored(old, kind).filter(|one| one.status == status).and_then(|one| one.last_transition_time.clone());
    PodCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        last_transition_time: Some(since.unwrap_or(time(now))),
        last_probe_time: None,
        reason: (!reason.is_empty()).then_some(reason),
        message: (!message.is_empty()).then_some(message),
        observed_generation: state.pod.metadata.generation,
    }
}

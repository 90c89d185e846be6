//! The status patches by which controllers speak for a pod whose kubelet does not.

use jiff::Timestamp;
use k8s_openapi::{api::core::v1::PodCondition, apimachinery::pkg::apis::meta::v1::Time};
use serde_json::{Value, json};

use crate::{
    common::slim_pod::Pod,
    framework::controller::{Action, Target},
};

/// The condition of a pod that is about to be deleted because of a disruption.
pub(crate) const DISRUPTION_TARGET: &str = "DisruptionTarget";

/// A DisruptionTarget condition that is true.
pub(crate) fn disruption(reason: &str, message: &str) -> PodCondition {
    PodCondition {
        type_: DISRUPTION_TARGET.into(),
        status: "True".into(),
        reason: Some(reason.into()),
        message: Some(message.into()),
        ..Default::default()
    }
}

/// Sets a condition.
pub(crate) fn set_condition(pod: &Pod, condition: PodCondition, now: Timestamp) -> Action {
    patch(pod, json!({"conditions": conditions_with(pod, condition, now)}))
}

/// Sets the phase to Failed, and the condition if there is one.
pub(crate) fn fail(pod: &Pod, condition: Option<PodCondition>, now: Timestamp) -> Action {
    let mut status = json!({"phase": "Failed", "observedGeneration": pod.metadata.generation});
    if let Some(condition) = condition {
        status["conditions"] = json!(conditions_with(pod, condition, now));
    }
    patch(pod, status)
}

/// Sets the Ready condition to False, and keeps its reason; `None` if the pod has no such condition that is not False.
pub(crate) fn set_not_ready(pod: &Pod, now: Timestamp) -> Option<Action> {
    let mut conditions = pod.conditions();
    let ready = conditions.iter_mut().find(|c| c.type_ == "Ready" && c.status != "False")?;
    (ready.status, ready.last_transition_time) = ("False".into(), Some(Time(now)));
    Some(patch(pod, json!({"conditions": conditions})))
}

fn conditions_with(pod: &Pod, mut new: PodCondition, now: Timestamp) -> Vec<PodCondition> {
    new.observed_generation = pod.metadata.generation;
    new.last_transition_time = Some(Time(now));
    let mut conditions = pod.conditions();
    match conditions.iter_mut().find(|old| old.type_ == new.type_) {
        Some(old) if old.status == new.status => {
            *old = PodCondition { last_transition_time: old.last_transition_time.take(), ..new };
        }
        Some(old) => *old = new,
        None => conditions.push(new),
    }
    conditions
}

fn patch(pod: &Pod, status: Value) -> Action {
    let meta = &pod.metadata;
    let patch =
        json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version}, "status": status});
    Action::Patch { target: Target::of(pod), subresource: "status", patch }
}

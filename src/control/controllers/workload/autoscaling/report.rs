//! The status, conditions and events of an autoscaler.

use jiff::Timestamp;
use k8s_openapi::{
    api::autoscaling::v2::{
        HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};

use crate::framework::controller::{Action, Severity, event, update};

pub(super) const ABLE_TO_SCALE: &str = "AbleToScale";
pub(super) const SCALING_ACTIVE: &str = "ScalingActive";
pub(super) const SCALING_LIMITED: &str = "ScalingLimited";
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// Whether it was the autoscaler that has scaled its target to zero.
pub(super) fn has_scaled_to_zero(autoscaler: &HorizontalPodAutoscaler) -> bool {
    let conditions = autoscaler.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.into_iter().any(|one| one.type_ == SCALED_TO_ZERO && one.status == "True")
}

/// The status and events that a pass builds up.
pub(super) struct Report<'a> {
    autoscaler: &'a HorizontalPodAutoscaler,
    pub(super) status: HorizontalPodAutoscalerStatus,
    events: Vec<Action>,
    now: Timestamp,
}

impl<'a> Report<'a> {
    pub(super) fn new(autoscaler: &'a HorizontalPodAutoscaler, now: Timestamp) -> Self {
        let mut status = autoscaler.status.clone().unwrap_or_default();
        status.observed_generation = autoscaler.metadata.generation;
        Self { autoscaler, status, events: Vec::new(), now }
    }

    pub(super) fn set(&mut self, kind: &str, value: bool, reason: &str, message: impl Into<String>) {
        let status = if value { "True" } else { "False" };
        let conditions = self.status.conditions.get_or_insert_default();
        let since = conditions.iter().find(|c| c.type_ == kind && c.status == status);
        let condition = HorizontalPodAutoscalerCondition {
            type_: kind.into(),
            status: status.into(),
            reason: Some(reason.into()),
            message: Some(message.into()),
            last_transition_time: since.map_or(Some(Time(self.now)), |c| c.last_transition_time.clone()),
        };
        match conditions.iter_mut().find(|c| c.type_ == kind) {
            Some(old) => *old = condition,
            None => conditions.push(condition),
        }
    }

    /// Records whether the autoscaler keeps its target at zero. One that never has gets no condition.
    pub(super) fn set_zero(&mut self, is_zero: bool) {
        if is_zero {
            self.set(SCALED_TO_ZERO, true, SCALED_TO_ZERO, "the HPA controller scaled the workload to zero");
        } else if has_scaled_to_zero(self.autoscaler) {
            self.set(SCALED_TO_ZERO, false, "NotScaledToZero", "the workload has replicas");
        }
    }

    /// Records a successful rescale. It is written only if the scale action before it succeeds.
    pub(super) fn scaled(&mut self, replicas: i32, why: &str) {
        let text = format!("the HPA controller was able to update the target scale to {replicas}");
        self.set(ABLE_TO_SCALE, true, "SucceededRescale", text);
        self.set_zero(replicas == 0);
        self.status.desired_replicas = replicas;
        self.status.last_scale_time = Some(Time(self.now));
        let text = format!("New size: {replicas}; reason: {why}");
        self.events.push(event(self.autoscaler, Severity::Normal, "SuccessfulRescale", text));
    }

    pub(super) fn warn(&mut self, reason: &'static str, message: String) {
        self.events.push(event(self.autoscaler, Severity::Warning, reason, message));
    }

    /// The events, and a status update if the status changed.
    pub(super) fn actions(self) -> Vec<Action> {
        let mut actions = self.events;
        if self.autoscaler.status.as_ref() != Some(&self.status) {
            let autoscaler = HorizontalPodAutoscaler { status: Some(self.status), ..self.autoscaler.clone() };
            actions.push(update(&autoscaler, "status"));
        }
        actions
    }
}

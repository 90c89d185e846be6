//! The HorizontalPodAutoscaler controller: scales a target according to its metrics.
//!
//! ```text
//! scale of the target ─► metrics propose (groups, replicas) ─► the largest ─► behavior limits ─► scale
//! ```
//!
//! Invariants:
//! - A metric that could not be read never causes scaling, and blocks a scale-down by the other metrics.

mod behavior;
pub(crate) mod flags;
mod groups;
mod metrics;
mod replicas;
mod report;
mod selectors;
mod target;
#[cfg(test)]
mod tests;

use std::{collections::HashMap, time::Duration};

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use parking_lot::{Mutex, MutexGuard};

use self::{
    behavior::{History, Rules},
    flags::AutoscalerFlags,
    report::{ABLE_TO_SCALE, Report, SCALING_ACTIVE, SCALING_LIMITED},
    selectors::Selectors,
    target::{ObservedTarget, Proposals, ScalingBasis},
};
use crate::framework::{
    controller::{Action, Context, Controller, Key, Plan, elapsed},
    store::{Change, Stores},
};

/// Autoscalers younger than this are synced more often, because pods that were created together with the
/// autoscaler get their first metrics during this period.
const NEW_AUTOSCALER_AGE: Duration = Duration::from_secs(30);
const NEW_AUTOSCALER_SYNC_PERIOD: Duration = Duration::from_secs(5);

/// The controller and its state, which is reset in each leadership term.
pub(crate) struct Autoscaling {
    flags: AutoscalerFlags,
    memory: Mutex<HashMap<Key, AutoscalerState>>,
    selectors: Selectors,
}

/// The state kept for one autoscaler.
#[derive(Default)]
struct AutoscalerState {
    history: History,
    /// The replica counts before and after the scaling that the last pass attempted.
    tried: Option<(i32, i32)>,
}

impl AutoscalerState {
    /// Returns the error message if the previous pass failed to scale the target, and removes that failed
    /// change from the history.
    fn take_scale_failure(&mut self, failure: Option<&str>, current: i32) -> Option<String> {
        let (tried, failure) = (self.tried.take(), failure?);
        let (from, _) = tried.filter(|(_, to)| *to != current)?;
        self.history.undo_last_scale();
        // If another client scaled the target first, there is no error to report: the decision is simply made
        // again.
        (from == current).then(|| failure.to_owned())
    }
}

impl Autoscaling {
    pub(crate) fn new(flags: AutoscalerFlags) -> Self {
        Self { flags, memory: Mutex::default(), selectors: Selectors::default() }
    }

    fn memory(&self) -> MutexGuard<'_, HashMap<Key, AutoscalerState>> {
        self.memory.lock()
    }
}

impl Controller for Autoscaling {
    fn observe(&self, _: &Stores, change: &Change, _: Duration) {
        if let Change::HorizontalPodAutoscaler(d) = change
            && d.new.is_none()
        {
            self.memory().remove(&d.key());
            self.selectors.forget(&d.key());
        }
    }

    fn begin(&self, _: &Stores, _: Duration) {
        // Another leader may have scaled in the meantime.
        self.memory().clear();
        self.selectors.clear();
    }

    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.hpas.keys()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        match change {
            // Ignore status updates: every sync causes one, and the next sync is already scheduled.
            Change::HorizontalPodAutoscaler(d) => match (&d.old, &d.new) {
                (Some(old), Some(new)) if old.spec == new.spec => Vec::new(),
                _ => vec![d.key()],
            },
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let autoscaler = context.stores.hpas.get(key);
        let Some(autoscaler) = autoscaler.filter(|a| a.metadata.deletion_timestamp.is_none()) else {
            return Plan::none();
        };
        match target::observe_target(context, &self.flags, &self.selectors, &autoscaler) {
            Ok(seen) => {
                let mut plan = Plan::of(self.conclude(context, key, &autoscaler, seen));
                let period = self.flags.horizontal_pod_autoscaler_sync_period;
                plan.requeue_in(period.max(Duration::from_secs(1)));
                let created = autoscaler.metadata.creation_timestamp.as_ref();
                if created.is_some_and(|created| elapsed(created.0, context.now) < NEW_AUTOSCALER_AGE) {
                    plan.requeue_in(NEW_AUTOSCALER_SYNC_PERIOD);
                }
                plan
            }
            Err(questions) => Plan::ask(questions),
        }
    }
}

impl Autoscaling {
    /// Decides on scaling and status, once all reads are done.
    fn conclude(
        &self,
        context: &Context<'_>,
        key: &Key,
        autoscaler: &HorizontalPodAutoscaler,
        seen: Result<ObservedTarget, String>,
    ) -> Vec<Action> {
        let mut report = Report::new(autoscaler, context.now);
        let seen = match seen {
            Ok(seen) => seen,
            Err(why) => {
                let text = format!("the HPA controller was unable to get the target's current scale: {why}");
                report.set(ABLE_TO_SCALE, false, "FailedGetScale", text);
                report.warn("FailedGetScale", why);
                return report.actions();
            }
        };
        let text = "the HPA controller was able to get the target's current scale";
        report.set(ABLE_TO_SCALE, true, "SucceededGetScale", text);
        let current = seen.current;
        report.status.current_replicas = Some(current);
        let mut known = self.memory();
        let memory = known.entry(key.clone()).or_default();
        let refusal = memory.take_scale_failure(context.failure, current);
        let rules = target::rules(&self.flags, autoscaler);
        let Some((wanted, why)) =
            desired_replicas(&mut report, &rules, memory, current, seen.finding, context.uptime)
        else {
            return report.actions();
        };
        if wanted == current {
            report.set_zero(current == 0 && rules.min == 0);
            report.status.desired_replicas = current;
            return report.actions();
        }
        if let Some(error) = refusal {
            let text = format!("the HPA controller was unable to update the target scale: {error}");
            report.set(ABLE_TO_SCALE, false, "FailedUpdateScale", text);
            report.warn("FailedRescale", format!("New size: {wanted}; reason: {why}; error: {error}"));
            return report.actions();
        }
        memory.tried = Some((current, wanted));
        memory.history.scaled(wanted.saturating_sub(current), context.uptime);
        report.scaled(wanted, &why);
        let scale = Action::Scale { target: seen.target, from: current, to: wanted };
        std::iter::once(scale).chain(report.actions()).collect()
    }
}

/// The desired replica count and the reason; `None` if it cannot be computed.
fn desired_replicas(
    report: &mut Report<'_>,
    rules: &Rules<'_>,
    memory: &mut AutoscalerState,
    current: i32,
    finding: ScalingBasis,
    now: Duration,
) -> Option<(i32, String)> {
    match finding {
        ScalingBasis::Disabled => {
            let text = "scaling is disabled since the replica count of the target is zero";
            report.set(SCALING_ACTIVE, false, "ScalingDisabled", text);
            Some((current, String::new()))
        }
        ScalingBasis::Outside(replicas, why) => Some((replicas, why.to_owned())),
        ScalingBasis::NoPods { reason, event, why } => {
            report.set(SCALING_ACTIVE, false, reason, why.as_str());
            report.warn(event, why.clone());
            report.warn("FailedComputeMetricsReplicas", why);
            None
        }
        ScalingBasis::Measured(opinion) => {
            let (wanted, metric) = largest_proposal(report, current, opinion)?;
            let verdict = memory.history.recommend(rules, current, wanted, now);
            report.set(ABLE_TO_SCALE, true, verdict.able.0, verdict.able.1);
            let (limited, (reason, text)) = verdict.limited;
            report.set(SCALING_LIMITED, limited, reason, text);
            let up = verdict.replicas > current;
            let why = if up { format!("{metric} above target") } else { "All metrics below target".into() };
            Some((verdict.replicas, why))
        }
    }
}

/// Returns the largest replica count that a metric proposes, and a description of that metric. If any metric
/// could not be read, a proposal to scale down is ignored.
fn largest_proposal(report: &mut Report<'_>, current: i32, opinion: Proposals) -> Option<(i32, String)> {
    report.status.current_metrics = Some(opinion.statuses);
    for problem in &opinion.problems {
        report.warn(problem.reason, problem.why.clone());
    }
    let best = opinion.best.filter(|(wanted, _)| opinion.problems.is_empty() || *wanted >= current);
    let Some((wanted, metric)) = best else {
        let first = opinion.problems.first()?;
        let text = format!("the HPA was unable to compute the replica count: {}", first.why);
        report.set(SCALING_ACTIVE, false, first.reason, text);
        let text = format!(
            "invalid metrics ({} invalid out of {}), first error is: failed to get {}: {}",
            opinion.problems.len(),
            opinion.metrics,
            first.what,
            first.why
        );
        report.warn("FailedComputeMetricsReplicas", text);
        return None;
    };
    let text = format!("the HPA was able to successfully calculate a replica count from {metric}");
    report.set(SCALING_ACTIVE, true, "ValidMetricFound", text);
    Some((wanted, metric))
}

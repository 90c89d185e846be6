//! Deployment status: replica counts, and the conditions Available, Progressing and ReplicaFailure.

use std::time::Duration;

use k8s_openapi::{
    api::apps::v1::{DeploymentCondition, DeploymentStatus, ReplicaSet},
    apimachinery::pkg::apis::meta::v1::Time,
};

use super::{Pass, actual, available};
use crate::common::pods;
use crate::framework::controller::{Key, Severity, event, update};

const AVAILABLE: &str = "Available";
const PROGRESSING: &str = "Progressing";
const FAILURE: &str = "ReplicaFailure";
const COMPLETE: &str = "NewReplicaSetAvailable";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
const PAUSED: &str = "DeploymentPaused";

fn find<'a>(status: &'a DeploymentStatus, kind: &str) -> Option<&'a DeploymentCondition> {
    status.conditions.iter().flatten().find(|c| c.type_ == kind)
}

fn reason<'a>(status: &'a DeploymentStatus, kind: &str) -> Option<&'a str> {
    find(status, kind)?.reason.as_deref()
}

fn remove(status: &mut DeploymentStatus, kind: &str) {
    if let Some(conditions) = &mut status.conditions {
        conditions.retain(|c| c.type_ != kind);
    }
}

/// Sets a condition, unless its status and reason are unchanged. The transition time changes only with the
/// status.
fn set(status: &mut DeploymentStatus, mut condition: DeploymentCondition) {
    if let Some(current) = find(status, &condition.type_) {
        if current.status == condition.status && current.reason == condition.reason {
            return;
        }
        if current.status == condition.status {
            condition.last_transition_time.clone_from(&current.last_transition_time);
        }
    }
    remove(status, &condition.type_);
    status.conditions.get_or_insert_default().push(condition);
}

impl Pass<'_> {
    fn condition(&self, kind: &str, status: &str, reason: &str, message: String) -> DeploymentCondition {
        DeploymentCondition {
            type_: kind.into(),
            status: status.into(),
            reason: Some(reason.into()),
            message: Some(message),
            last_update_time: Some(Time(self.now())),
            last_transition_time: Some(Time(self.now())),
        }
    }

    /// `progressDeadlineSeconds`; `i32::MAX` means no deadline.
    fn deadline(&self) -> Option<Duration> {
        let seconds = self.spec().progress_deadline_seconds.filter(|s| *s != i32::MAX)?;
        Some(meta::time::seconds(seconds))
    }

    fn count(&self) -> DeploymentStatus {
        let sum = |of: fn(&ReplicaSet) -> i32| pods::total(self.all().map(of));
        let (total, ready_to_serve) = (sum(actual), sum(available));
        let some = |n: i32| (n != 0).then_some(n);
        let mut status = DeploymentStatus {
            observed_generation: self.deployment.metadata.generation,
            replicas: some(total),
            updated_replicas: some(self.new.as_ref().map_or(0, actual)),
            ready_replicas: some(sum(|s| s.status.as_ref().and_then(|s| s.ready_replicas).unwrap_or(0))),
            available_replicas: some(ready_to_serve),
            unavailable_replicas: some((self.total_wanted() - ready_to_serve).max(0)),
            terminating_replicas: self.terminating(),
            ..self.status()
        };
        let available = if ready_to_serve >= self.desired - self.max_unavailable {
            ("True", "MinimumReplicasAvailable", "Deployment has minimum availability.")
        } else {
            ("False", "MinimumReplicasUnavailable", "Deployment does not have minimum availability.")
        };
        set(&mut status, self.condition(AVAILABLE, available.0, available.1, available.2.into()));
        status
    }

    /// The number of terminating replicas; `None` unless every ReplicaSet reports it.
    fn terminating(&self) -> Option<i32> {
        let of = |s: &ReplicaSet| s.status.as_ref().and_then(|s| s.terminating_replicas);
        self.all().map(of).collect::<Option<Vec<_>>>().map(pods::total)
    }

    pub(super) fn put_status(&mut self, status: DeploymentStatus) {
        if self.deployment.status.as_ref() == Some(&status) {
            return;
        }
        self.deployment.status = Some(status);
        self.plan.act(update(&self.deployment, "status"));
    }

    /// Updates the status without evaluating progress, for a Deployment that is paused, being scaled or
    /// terminating.
    pub(super) fn sync_status(&mut self) {
        let status = self.count();
        self.put_status(status);
    }

    /// Updates the status, including the Progressing and ReplicaFailure conditions.
    pub(super) fn sync_rollout_status(&mut self) {
        let mut status = self.count();
        if self.deadline().is_none() {
            remove(&mut status, PROGRESSING);
        } else {
            self.evaluate_progress(&mut status);
        }
        let failure = self.new.iter().chain(&self.old).find_map(|set| self.failure_of(set));
        match failure {
            Some(condition) => set(&mut status, condition),
            None => remove(&mut status, FAILURE),
        }
        self.wait_for_deadline(&status);
        self.put_status(status);
    }

    fn evaluate_progress(&self, status: &mut DeploymentStatus) {
        let old = self.status();
        let done = status.replicas == status.updated_replicas && reason(&old, PROGRESSING) == Some(COMPLETE);
        if done {
            return;
        }
        let what = match &self.new {
            Some(set) => format!("ReplicaSet {:?}", set.metadata.name.as_deref().unwrap_or_default()),
            None => format!("Deployment {:?}", self.deployment.metadata.name.as_deref().unwrap_or_default()),
        };
        if self.complete_in(status) {
            let text = format!("{what} has successfully progressed.");
            set(status, self.condition(PROGRESSING, "True", COMPLETE, text));
        } else if progressed(&old, status) {
            self.renew_progress(status, "ReplicaSetUpdated", format!("{what} is progressing."));
        } else if self.timed_out(&old) {
            let text = format!("{what} has timed out progressing.");
            set(status, self.condition(PROGRESSING, "False", TIMED_OUT, text));
        }
    }

    pub(super) fn complete_in(&self, status: &DeploymentStatus) -> bool {
        let is = |n: Option<i32>| n.unwrap_or(0) == self.desired;
        is(status.updated_replicas)
            && is(status.replicas)
            && is(status.available_replicas)
            && status.observed_generation.unwrap_or(0) >= self.deployment.metadata.generation.unwrap_or(0)
    }

    fn timed_out(&self, status: &DeploymentStatus) -> bool {
        let Some(condition) = find(status, PROGRESSING) else { return false };
        match condition.reason.as_deref() {
            Some(COMPLETE) => false,
            Some(TIMED_OUT) => true,
            _ => self.deadline_left(condition).is_some_and(|left| left.is_zero()),
        }
    }

    fn deadline_left(&self, condition: &DeploymentCondition) -> Option<Duration> {
        let since = condition.last_update_time.as_ref()?.0;
        let passed = self.stuck.of(self.context, &Key::of_meta(&self.deployment.metadata), since);
        Some(self.deadline()?.saturating_sub(passed))
    }

    /// Requeues for the progress deadline, because a stuck rollout causes no watch events.
    fn wait_for_deadline(&mut self, status: &DeploymentStatus) {
        let stuck = find(status, PROGRESSING)
            .filter(|c| !matches!(c.reason.as_deref(), Some(COMPLETE | TIMED_OUT | PAUSED)))
            .and_then(|c| self.deadline_left(c));
        if let Some(left) = stuck {
            self.requeue_in(left + Duration::from_millis(10));
        }
    }

    fn failure_of(&self, set: &ReplicaSet) -> Option<DeploymentCondition> {
        let failure = set.status.as_ref()?.conditions.iter().flatten().find(|c| c.type_ == FAILURE)?;
        let mut condition = self.condition(FAILURE, &failure.status, "", String::new());
        condition.reason.clone_from(&failure.reason);
        condition.message.clone_from(&failure.message);
        condition.last_transition_time.clone_from(&failure.last_transition_time);
        Some(condition)
    }

    /// Records a pause or resume in the Progressing condition, so that paused time does not count toward the
    /// deadline. Returns whether the condition changed.
    pub(super) fn check_paused(&mut self) -> bool {
        if self.deadline().is_none() {
            return false;
        }
        let old = self.status();
        if reason(&old, PROGRESSING) == Some(TIMED_OUT) {
            return false;
        }
        let was = reason(&old, PROGRESSING) == Some(PAUSED);
        let is = self.spec().paused == Some(true);
        let (why, text) = match (is, was) {
            (true, false) => (PAUSED, "Deployment is paused"),
            (false, true) => ("DeploymentResumed", "Deployment is resumed"),
            _ => return false,
        };
        let mut status = old;
        set(&mut status, self.condition(PROGRESSING, "Unknown", why, text.into()));
        self.put_status(status);
        true
    }

    pub(super) fn record_found(&mut self, found: &ReplicaSet) {
        if self.deadline().is_some() && find(&self.status(), PROGRESSING).is_none() {
            self.deployment.status = Some(self.found(found));
        }
    }

    /// Gives the return to an earlier template its own deadline, if the rollout before it has timed out.
    pub(super) fn record_rollback(&mut self, found: &ReplicaSet) {
        if reason(&self.status(), PROGRESSING) == Some(TIMED_OUT) {
            self.put_status(self.found(found));
        }
    }

    fn found(&self, found: &ReplicaSet) -> DeploymentStatus {
        let name = found.metadata.name.as_deref().unwrap_or_default();
        let mut status = self.status();
        self.renew_progress(&mut status, "FoundNewReplicaSet", format!("Found new replica set {name:?}"));
        status
    }

    /// Replaces the Progressing condition even if it is unchanged: the deadline counts from its update time.
    fn renew_progress(&self, status: &mut DeploymentStatus, reason: &str, message: String) {
        let mut condition = self.condition(PROGRESSING, "True", reason, message);
        if let Some(current) = find(status, PROGRESSING).filter(|c| c.status == "True") {
            condition.last_transition_time.clone_from(&current.last_transition_time);
        }
        remove(status, PROGRESSING);
        set(status, condition);
    }

    pub(super) fn record_created(&mut self, made: &ReplicaSet) {
        if self.deadline().is_none() {
            return;
        }
        let mut status = self.status();
        let name = made.metadata.name.clone().unwrap_or_default();
        if let Some(why) = self.context.failure {
            // The last attempt failed: report that until one succeeds.
            let text = format!("Failed to create new replica set {name:?}: {why}");
            self.plan.act(event(&self.deployment, Severity::Warning, "ReplicaSetCreateError", text.clone()));
            set(&mut status, self.condition(PROGRESSING, "False", "ReplicaSetCreateError", text));
        } else {
            let text = format!("Created new replica set {name:?}");
            // A repeated attempt must not write the status again: that write would trigger the next attempt.
            if find(&status, PROGRESSING).is_none_or(|known| known.message.as_ref() != Some(&text)) {
                self.renew_progress(&mut status, "NewReplicaSetCreated", text);
            }
        }
        self.put_status(status);
    }
}

fn progressed(old: &DeploymentStatus, new: &DeploymentStatus) -> bool {
    let n = |v: Option<i32>| v.unwrap_or(0);
    let old_ones = |s: &DeploymentStatus| n(s.replicas) - n(s.updated_replicas);
    n(new.updated_replicas) > n(old.updated_replicas)
        || old_ones(new) < old_ones(old)
        || n(new.ready_replicas) > n(old.ready_replicas)
        || n(new.available_replicas) > n(old.available_replicas)
}

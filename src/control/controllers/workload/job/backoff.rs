//! The outcome and finish time of a Job's pod, and the backoff before its replacement.
//!
//! Delays are measured in uptime, so a step of the wall clock does not extend them (`ages.rs`).

use std::{collections::HashMap, sync::Arc, time::Duration};

use jiff::Timestamp;
use parking_lot::Mutex;

use super::view::{FAILURES, IGNORED, JobView, count, is_tracked};
use crate::{
    common::{ages::Ages, pods, slim_pod::Pod},
    framework::controller::{Context, Key},
};

/// Backoff after the first failure; it doubles with each further failure.
const INITIAL_BACKOFF: Duration = Duration::from_secs(10);
/// Maximum backoff.
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// This many doublings reach the maximum.
const MAX_DOUBLINGS: usize = 6;

/// How a pod ended.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum PodOutcome {
    Succeeded,
    Failed,
    /// The pod's outcome is not counted, as when its Job is being deleted.
    Dropped,
}

/// How a pod ended, if it did.
pub(super) fn pod_outcome(view: &JobView<'_>, pod: &Pod) -> Option<PodOutcome> {
    match pods::phase(pod) {
        "Succeeded" => Some(PodOutcome::Succeeded),
        "Failed" => Some(PodOutcome::Failed),
        _ if is_stopping(pod) && view.is_failing() => Some(PodOutcome::Failed),
        // An unscheduled pod has no kubelet to report a terminal phase, so it counts as failed at once.
        _ if is_stopping(pod) && !(view.replaces_only_failed_pods() && pods::node(pod).is_some()) => {
            Some(PodOutcome::Failed)
        }
        _ if view.is_deleting() => Some(PodOutcome::Dropped),
        _ => None,
    }
}

/// Whether a pod is being deleted and has not finished.
pub(super) fn is_stopping(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some() && !pods::is_finished(pod)
}

/// When a pod's last container finished. Falls back to the time of its deletion request, then of its
/// creation.
pub(super) fn finished_at(pod: &Pod) -> Timestamp {
    let containers = pod.status.iter().flat_map(|s| s.container_statuses.iter().flatten());
    let finished = containers.filter_map(|c| c.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref());
    let meta = &pod.metadata;
    let grace = meta::time::seconds(meta.deletion_grace_period_seconds.unwrap_or(0));
    let deleted = || meta.deletion_timestamp.as_ref().and_then(|t| t.0.checked_sub(grace).ok());
    let created = || meta.creation_timestamp.as_ref().map(|t| t.0);
    finished.map(|t| t.0).max().or_else(deleted).or_else(created).unwrap_or_default()
}

/// Returns how often the completion index of the failed `pod` has failed, including this failure and the
/// failures that the pod failure policy ignored.
pub(super) fn attempts(pod: &Pod) -> i32 {
    count(pod, FAILURES).saturating_add(count(pod, IGNORED)).saturating_add(1)
}

/// The pod failures of each running Job since its last success. They are remembered, because deleted pods count too.
#[derive(Default)]
pub(super) struct Failures {
    streaks: Mutex<HashMap<Key, Streak>>,
    /// The age of the last failure of each Job, and of each held pod.
    ages: Ages,
}

#[derive(Default)]
struct Streak {
    job_uid: Option<String>,
    last_success: Option<Timestamp>,
    /// The time and the pod's UID of the last failures, the oldest first.
    failures: Vec<(Timestamp, Option<String>)>,
}

impl Failures {
    /// Records the outcomes of a Job's pods. Pods that the controller deleted as excess do not count.
    pub(super) fn observe(&self, view: &JobView<'_>, all: &[Arc<Pod>]) {
        let (meta, mut streaks) = (&view.job.metadata, self.streaks.lock());
        let streak = streaks.entry(Key::of_meta(meta)).or_default();
        if streak.job_uid != meta.uid {
            *streak = Streak { job_uid: meta.uid.clone(), ..Streak::default() };
        }
        let known = streak.failures.len();
        for pod in all.iter().filter(|p| is_tracked(&p.metadata) || p.metadata.deletion_timestamp.is_none()) {
            let is_new = !streak.failures[..known].iter().any(|(_, uid)| *uid == pod.metadata.uid);
            match pod_outcome(view, pod) {
                Some(PodOutcome::Succeeded) => {
                    streak.last_success = streak.last_success.max(Some(finished_at(pod)))
                }
                Some(PodOutcome::Failed) if is_new => {
                    streak.failures.push((finished_at(pod), pod.metadata.uid.clone()))
                }
                _ => {}
            }
        }
        streak.failures.retain(|(at, _)| Some(*at) >= streak.last_success);
        streak.failures.sort();
        streak.failures.drain(..streak.failures.len().saturating_sub(MAX_DOUBLINGS + 1));
    }

    /// Forgets a Job that has finished or was deleted.
    pub(super) fn forget(&self, job: &Key) {
        self.streaks.lock().remove(job);
        self.ages.forget(job);
    }

    /// The remaining backoff before new pods are created.
    pub(super) fn remaining(&self, context: &Context<'_>, view: &JobView<'_>) -> Duration {
        let (key, streaks) = (Key::of_meta(&view.job.metadata), self.streaks.lock());
        let failures = streaks.get(&key).map_or(&[][..], |streak| &streak.failures);
        failures.last().map_or(Duration::ZERO, |(last, _)| self.left(context, &key, *last, failures.len()))
    }

    /// The remaining backoff of an index whose last pod failed.
    pub(super) fn remaining_for_index(&self, context: &Context<'_>, failed: &Pod) -> Duration {
        let attempts = usize::try_from(attempts(failed)).unwrap_or(1);
        self.left(context, &Key::of_meta(&failed.metadata), finished_at(failed), attempts)
    }

    /// Forgets a pod that was removed.
    pub(super) fn forget_pod(&self, pod: &Key) {
        self.ages.forget(pod);
    }

    fn left(&self, context: &Context<'_>, key: &Key, since: Timestamp, failures: usize) -> Duration {
        let delay = INITIAL_BACKOFF * (1 << failures.saturating_sub(1).min(MAX_DOUBLINGS));
        delay.min(MAX_BACKOFF).saturating_sub(self.ages.of(context, key, since))
    }
}

//! Job conditions: whether a Job finishes, and for which reason.
//!
//! An outcome is final. When the last pod has stopped, SuccessCriteriaMet leads to Complete and FailureTarget to
//! Failed, with the same reason and message.

use jiff::Timestamp;
use k8s_openapi::{
    api::batch::v1::{Job, JobCondition, JobStatus},
    apimachinery::pkg::apis::meta::v1::Time,
};

use super::{counts::Counts, policy::match_success_policy, view::JobView};

/// A Job's outcome, named after its interim condition.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Outcome {
    SuccessCriteriaMet,
    FailureTarget,
}

impl Outcome {
    /// The interim condition, set while pods are terminating, and the terminal condition.
    pub(super) fn conditions(self) -> (&'static str, &'static str) {
        match self {
            Self::SuccessCriteriaMet => ("SuccessCriteriaMet", "Complete"),
            Self::FailureTarget => ("FailureTarget", "Failed"),
        }
    }
}

/// Reasons for which Jobs fail.
pub(super) const FAILURE_REASONS: &[&str] = &[
    "BackoffLimitExceeded",
    "DeadlineExceeded",
    "FailedIndexes",
    "MaxFailedIndexesExceeded",
    "PodFailurePolicy",
];

/// A Job's outcome, with reason and message.
pub(super) type Termination = (Outcome, String, String);

/// The condition of this type, if it is true.
pub(super) fn is_true<'a>(status: &'a JobStatus, kind: &str) -> Option<&'a JobCondition> {
    status.conditions.iter().flatten().find(|c| c.type_ == kind && c.status == "True")
}

/// The terminal condition of a finished Job: Complete or Failed.
pub(crate) fn finished(job: &Job) -> Option<&JobCondition> {
    let status = job.status.as_ref()?;
    is_true(status, "Complete").or_else(|| is_true(status, "Failed"))
}

/// Sets a condition and returns whether it changed. A missing condition counts as false.
pub(super) fn set(
    status: &mut JobStatus,
    kind: &str,
    value: bool,
    (reason, message): (&str, &str),
    now: Timestamp,
) -> bool {
    let list = status.conditions.get_or_insert_default();
    let text = if value { "True" } else { "False" };
    let condition = JobCondition {
        type_: kind.into(),
        status: text.into(),
        reason: Some(reason.into()),
        message: Some(message.into()),
        last_probe_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    };
    let changed = match list.iter_mut().find(|c| c.type_ == kind) {
        Some(old) if old.status == text => false,
        Some(old) => {
            *old = condition;
            true
        }
        None if !value => false,
        None => {
            list.push(condition);
            true
        }
    };
    if list.is_empty() {
        status.conditions = None;
    }
    changed
}

/// The inputs to a Job's outcome besides its pod counts.
pub(super) struct OutcomeInputs {
    /// Number of active pods.
    pub(super) active: i32,
    /// Total container restarts of the active pods.
    pub(super) restarts: i32,
    /// Whether `activeDeadlineSeconds` have passed.
    pub(super) is_late: bool,
}

/// The Job's outcome, if it is decided.
pub(super) fn termination(view: &JobView<'_>, counts: &Counts, facts: &OutcomeInputs) -> Option<Termination> {
    let status = view.status();
    for outcome in [Outcome::SuccessCriteriaMet, Outcome::FailureTarget] {
        if let Some(decided) = is_true(&status, outcome.conditions().0) {
            let text = |text: &Option<String>| text.clone().unwrap_or_default();
            return Some((outcome, text(&decided.reason), text(&decided.message)));
        }
    }
    let (outcome, reason, message) = if let Some((reason, message)) = failure(view, counts, facts) {
        (Outcome::FailureTarget, reason, message)
    } else if let Some(message) = match_success_policy(view.spec.success_policy.as_ref(), &counts.completed) {
        (Outcome::SuccessCriteriaMet, "SuccessPolicy", message)
    } else if facts.active == 0 && is_reached(view, counts) {
        let message = "Reached expected number of succeeded pods";
        (Outcome::SuccessCriteriaMet, "CompletionsReached", message.to_owned())
    } else {
        return None;
    };
    Some((outcome, reason.to_owned(), message))
}

/// Without `spec.completions`, one successful pod is enough.
fn is_reached(view: &JobView<'_>, counts: &Counts) -> bool {
    counts.successes() >= view.spec.completions.unwrap_or(1)
}

fn failure(view: &JobView<'_>, counts: &Counts, facts: &OutcomeInputs) -> Option<(&'static str, String)> {
    if let Some(why) = &counts.fatal {
        return Some(("PodFailurePolicy", why.clone()));
    }
    let (failed, completed) = (counts.failed_indexes.total(), counts.completed.total());
    let indexes = view.spec.completions.unwrap_or(i32::MAX);
    let (reason, message) = if is_exhausted(view, counts, facts) {
        ("BackoffLimitExceeded", "Job has reached the specified backoff limit")
    } else if facts.is_late {
        ("DeadlineExceeded", "Job was active longer than specified deadline")
    } else if view.spec.max_failed_indexes.is_some_and(|most| failed > most) {
        ("MaxFailedIndexesExceeded", "Job has exceeded the specified maximal number of failed indexes")
    } else if failed > 0 && failed.saturating_add(completed) >= indexes {
        ("FailedIndexes", "Job has failed indexes")
    } else {
        return None;
    };
    Some((reason, message.to_owned()))
}

/// Whether pod failures, or container restarts with `restartPolicy: OnFailure`, have exhausted the backoff
/// limit.
fn is_exhausted(view: &JobView<'_>, counts: &Counts, facts: &OutcomeInputs) -> bool {
    let restarts = view.spec.template.spec.as_ref().and_then(|s| s.restart_policy.as_deref());
    let restarts = if restarts == Some("OnFailure") { facts.restarts } else { 0 };
    counts.failures() > view.backoff_limit() || (restarts > 0 && restarts >= view.backoff_limit())
}

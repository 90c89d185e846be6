//! The spec of a StatefulSet, and its events.

use std::sync::LazyLock;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec};

use crate::framework::controller::{Action, OutcomeEvents, Severity, event, reference};

/// A set's spec.
pub(super) fn spec(set: &StatefulSet) -> &StatefulSetSpec {
    static NONE: LazyLock<StatefulSetSpec> = LazyLock::new(StatefulSetSpec::default);
    set.spec.as_ref().unwrap_or(&NONE)
}

/// Events on the set for the success and failure of an action on its pods or claims.
pub(super) fn outcome_events(
    set: &StatefulSet,
    done: (&'static str, String),
    failed: (&'static str, String),
) -> OutcomeEvents {
    OutcomeEvents {
        about: reference(set),
        done: (done.0, done.1.into()),
        failed: (failed.0, failed.1.into()),
    }
}

/// The message of an event about a successful action on a pod.
pub(super) fn success_message(set: &StatefulSet, verb: &str, pod: &str) -> String {
    format!("{verb} Pod {pod} in StatefulSet {} successful", set.metadata.name.as_deref().unwrap_or_default())
}

/// The message of an event about a failed action on a pod.
pub(super) fn failure_message(set: &StatefulSet, verb: &str, pod: &str, error: &str) -> String {
    let set = set.metadata.name.as_deref().unwrap_or_default();
    format!("{verb} Pod {pod} in StatefulSet {set} failed error: {error}")
}

/// The event for a change of a pod's labels or of its claims' owners.
pub(super) fn updated(set: &StatefulSet, pod: &str) -> Action {
    event(set, Severity::Normal, "SuccessfulUpdate", success_message(set, "update", pod))
}

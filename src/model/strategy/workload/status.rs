//! Validation of the status of workloads: counters are not negative, a part does not exceed its whole, and
//! `collisionCount` does not decrease.

use api::{
    Object,
    meta::field::{FieldError, Path},
};
use serde_json::Value;

/// The status of a ReplicaSet or a ReplicationController.
pub(super) fn replicas(new: &Object, _old: &Object) -> Vec<FieldError> {
    validate_counts(new, &["fullyLabeledReplicas"], "readyReplicas")
}

pub(super) fn deployment(new: &Object, old: &Object) -> Vec<FieldError> {
    validate_counts(new, &["updatedReplicas"], "readyReplicas")
        .into_iter()
        .chain(collisions(new, old))
        .collect()
}

pub(super) fn stateful_set(new: &Object, old: &Object) -> Vec<FieldError> {
    let errors = validate_counts(new, &["currentReplicas", "updatedReplicas"], "status.readyReplicas");
    errors.into_iter().chain(collisions(new, old)).collect()
}

pub(super) fn daemon_set(new: &Object, old: &Object) -> Vec<FieldError> {
    negative(new).into_iter().chain(collisions(new, old)).collect()
}

fn invalid(field: &str, value: i64, why: &str) -> FieldError {
    FieldError::invalid(&Path::new("status").child(field), value, why)
}

/// Every number in the status of a workload is a counter.
fn negative(new: &Object) -> Vec<FieldError> {
    let fields = new.map_at("status").into_iter().flatten();
    let below = fields.filter_map(|(field, value)| Some((field, value.as_i64().filter(|n| *n < 0)?)));
    below.map(|(field, count)| invalid(field, count, "must be greater than or equal to 0")).collect()
}

/// Validates the counts of replicas. `parts` are the kind's own counters of some of the replicas, and `ready`
/// is the name of `readyReplicas` in its message.
fn validate_counts(new: &Object, parts: &[&str], ready: &str) -> Vec<FieldError> {
    let status = new.get("status").unwrap_or(&Value::Null);
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    let mut errors = negative(new);
    for part in parts.iter().chain(&["readyReplicas", "availableReplicas"]) {
        if count(part) > count("replicas") {
            errors.push(invalid(part, count(part), "cannot be greater than status.replicas"));
        }
    }
    let available = count("availableReplicas");
    if available > count("readyReplicas") {
        errors.push(invalid("availableReplicas", available, &format!("cannot be greater than {ready}")));
    }
    errors
}

fn collisions(new: &Object, old: &Object) -> Option<FieldError> {
    let [now, before] = [new, old].map(|object| object.i64_at("status.collisionCount"));
    (now < before).then(|| invalid("collisionCount", now.unwrap_or(0), "cannot be decremented"))
}

//! Conditions in an object's status.

use serde_json::{Value, json};

use crate::{object::Object, time};

/// Whether a condition is True.
#[must_use]
pub fn holds(object: &Object, kind: &str) -> bool {
    object.list_at("status.conditions").iter().any(|c| c["type"] == kind && c["status"] == "True")
}

/// Sets a condition. `lastTransitionTime` changes only when the status does. A new condition is inserted at
/// index `place`, or at the end if the list is shorter.
pub fn set(object: &mut Object, place: usize, kind: &str, holds: bool, reason: &str, message: &str) {
    let status = if holds { "True" } else { "False" };
    let mut conditions = object.list_at("status.conditions").to_vec();
    let known = conditions.iter().position(|c| c["type"] == kind);
    let old = known.map(|at| conditions.remove(at)).unwrap_or_default();
    let since = Some(&old["lastTransitionTime"]).filter(|since| old["status"] == status && since.is_string());
    let since = since.cloned().unwrap_or_else(|| Value::from(time::now_text()));
    let new = json!({"lastTransitionTime": since, "message": message, "reason": reason, "status": status, "type": kind});
    conditions.insert(known.unwrap_or(place).min(conditions.len()), new);
    object.set("status.conditions", conditions);
}

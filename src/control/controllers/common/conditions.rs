//! Lists of the standard condition type.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

/// A condition that begins now.
pub(crate) fn new(kind: &str, holds: bool, reason: &str, message: String, now: Timestamp) -> Condition {
    Condition {
        type_: kind.into(),
        status: if holds { "True" } else { "False" }.into(),
        reason: reason.into(),
        message,
        observed_generation: None,
        last_transition_time: Time(now),
    }
}

/// Adds or replaces a condition. One whose status stays keeps its time.
pub(crate) fn set(all: &mut Vec<Condition>, new: Condition) {
    match all.iter_mut().find(|old| old.type_ == new.type_) {
        Some(old) if old.status == new.status => {
            *old = Condition { last_transition_time: old.last_transition_time.clone(), ..new };
        }
        Some(old) => *old = new,
        None => all.push(new),
    }
}

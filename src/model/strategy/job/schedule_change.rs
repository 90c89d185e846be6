//! Records when a CronJob's schedule was changed. The controller starts no run for an earlier time, and it may
//! not be running at the time of the change.

use api::{Object, meta::time};

const CHANGED_AT: &str = "trireme.io/schedule-changed-at";

/// Sets the time if `schedule` or `timeZone` changes. An update that omits the annotation keeps it.
pub(super) fn record(new: &mut Object, old: &Object) {
    if ["spec.schedule", "spec.timeZone"].iter().any(|field| new.str_at(field) != old.str_at(field)) {
        new.set_annotation(CHANGED_AT, &time::now_text());
    } else if let (None, Some(changed)) = (new.annotation(CHANGED_AT), old.annotation(CHANGED_AT)) {
        new.set_annotation(CHANGED_AT, changed);
    }
}

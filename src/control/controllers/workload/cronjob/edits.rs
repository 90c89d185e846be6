//! Changes of a CronJob's `schedule` or `timeZone`. A new schedule applies from the change on: its earlier times were
//! never due, so they are not missed runs.
//!
//! Trireme's API server records each change, also while no controller leads. With another API server, the leader
//! records the changes that it sees.

use std::collections::HashMap;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::CronJob;
use parking_lot::Mutex;
use serde_json::json;

use super::runs::clamp_future_time;
use crate::framework::controller::{Action, Key, Target};

/// The annotation with the time of the last change. The controller writes it only if the next leader would otherwise
/// start a run.
const CHANGED_AT_ANNOTATION: &str = "trireme.io/schedule-changed-at";

struct ObservedSchedule {
    uid: Option<String>,
    /// `spec.schedule` and `spec.timeZone`.
    schedule: Option<(String, Option<String>)>,
    changed: Option<Timestamp>,
    /// The time in the annotation.
    recorded: Option<Timestamp>,
}

/// The schedules that this leader has seen.
#[derive(Default)]
pub(super) struct Edits(Mutex<HashMap<Key, ObservedSchedule>>);

impl Edits {
    /// Remembers the CronJob's schedule, and returns the time of its last known change.
    pub(super) fn observe(&self, cron: &CronJob, now: Timestamp) -> Option<Timestamp> {
        let (key, uid) = (Key::of_meta(&cron.metadata), cron.metadata.uid.clone());
        let schedule = cron.spec.as_ref().map(|spec| (spec.schedule.clone(), spec.time_zone.clone()));
        let is_plausible = |time: &Timestamp| clamp_future_time(*time, now) == *time;
        let recorded = recorded(cron).filter(is_plausible);
        let mut all = self.0.lock();
        let changed = match all.get(&key).filter(|seen| seen.uid == uid) {
            // The API server's time is exact, whereas the change may reach this leader late.
            Some(seen) if seen.schedule != schedule && seen.recorded < recorded => None,
            Some(seen) if seen.schedule != schedule => Timestamp::from_second(now.as_second()).ok(),
            seen => seen.and_then(|seen| seen.changed),
        };
        all.insert(key, ObservedSchedule { uid, schedule, changed, recorded });
        changed.filter(is_plausible).max(recorded)
    }

    pub(super) fn forget(&self, key: &Key) {
        self.0.lock().remove(key);
    }

    /// Forgets everything, because another leader may have seen later changes.
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

fn recorded(cron: &CronJob) -> Option<Timestamp> {
    cron.metadata.annotations.as_ref()?.get(CHANGED_AT_ANNOTATION)?.parse().ok()
}

/// The patch that records the time of a change, unless the CronJob has it.
pub(super) fn record(cron: &CronJob, changed: Timestamp) -> Option<Action> {
    (recorded(cron) != Some(changed)).then(|| {
        let patch =
            json!({"metadata": {"uid": cron.metadata.uid, "annotations": {CHANGED_AT_ANNOTATION: changed}}});
        Action::Patch { target: Target::of(cron), subresource: "", patch }
    })
}

//! The TTL-after-finished controller: deletes a Job and its pods `ttlSecondsAfterFinished` after it finishes.
//!
//! Only the observed resource version is deleted, so a TTL that was just extended is honored.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;

use crate::{
    common::ages::Ages,
    framework::{
        controller::{Action, Context, Controller, Key, Plan, Propagation, Target},
        store::{Change, Stores},
    },
    workload::job::finished,
};

/// The controller, with the time since each Job finished.
#[derive(Default)]
pub(crate) struct AfterFinished(Ages);

impl Controller for AfterFinished {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.jobs.keys()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::Job(d) => vec![d.key()],
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let job = context.stores.jobs.get(key);
        let Some((job, ttl, ended)) = job.and_then(|job| lifetime(&job).map(|(ttl, at)| (job, ttl, at)))
        else {
            self.0.forget(key);
            return Plan::none();
        };
        let left = ttl.saturating_sub(self.0.of(context, key, ended));
        if !left.is_zero() {
            return Plan { requeue: Some(left), ..Plan::none() };
        }
        Plan::of(vec![Action::Delete {
            target: Target::of(&*job),
            uid: job.metadata.uid.clone(),
            resource_version: job.metadata.resource_version.clone(),
            propagation: Some(Propagation::Foreground),
            grace: None,
            outcome_events: None,
        }])
    }
}

/// A finished Job's TTL and finish time.
fn lifetime(job: &Job) -> Option<(Duration, Timestamp)> {
    let ttl = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let ended = finished(job).filter(|_| job.metadata.deletion_timestamp.is_none())?;
    let at = ended.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |t| t.0);
    Some((meta::time::seconds(ttl), at))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use serde_json::{Value, json};

    use super::*;
    use crate::framework::testing::{NOON, at, context, load, merge, meta};

    #[test]
    fn lifetimes() {
        let check = |extra: Value, now: &str, deleted: bool, again: Option<u64>| {
            let ended = json!([{"type": "Complete", "status": "True", "lastTransitionTime": NOON}]);
            let mut job = json!({"metadata": meta("j"),
                "spec": {"ttlSecondsAfterFinished": 60, "template": {}}, "status": {"conditions": ended}});
            merge(&mut job, &extra);
            let stores = Stores::default();
            load::<Job>(&stores, job);
            let answers = HashMap::new();
            let plan = AfterFinished::default()
                .reconcile(&context(&stores, &answers, at(now)), &Key::new("ns", "j"));
            assert_eq!((!plan.actions.is_empty(), plan.requeue.map(|d| d.as_secs())), (deleted, again));
        };
        check(json!({}), "2026-01-01T12:00:20Z", false, Some(40));
        check(json!({}), "2026-01-01T12:01:00Z", true, None);
        check(json!({"spec": {"ttlSecondsAfterFinished": 0}}), NOON, true, None);
        check(json!({"spec": {"ttlSecondsAfterFinished": null}}), "2026-01-02T12:00:00Z", false, None);
        check(json!({"status": {"conditions": null}}), "2026-01-02T12:00:00Z", false, None);
        check(json!({"metadata": {"deletionTimestamp": NOON}}), "2026-01-02T12:00:00Z", false, None);
    }
}

//! Slows down the replacement of pods that end before they have started, such as pods that a kubelet rejects or that a
//! taint evicts at once. Their replacements usually end in the same way, and nothing else would limit that loop.
//!
//! Invariants:
//! - Only the replacements of such pods wait, and never longer than [`MAX_DELAY`].
//! - A change of the owner's spec ends the delay.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;

use crate::{
    common::{pods, slim_pod::Pod},
    framework::{
        controller::{Key, Plan, controller_of},
        store::{Delta, Stores, Watched},
    },
};

/// Each replica is replaced once without a delay, and so are this many more pods.
const SPARE_LOSSES: usize = 2;
const INITIAL_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(8);
/// An owner that loses no pod for this long starts afresh.
const MEMORY: Duration = Duration::from_secs(30);

/// The recent losses of each owner of one kind.
#[derive(Default)]
pub(crate) struct Losses(Mutex<HashMap<Key, Streak>>);

/// Times are uptimes.
#[derive(Default)]
struct Streak {
    total: usize,
    unreplaced: usize,
    last_loss: Duration,
    /// The delay of the last replacement.
    delay: Duration,
    /// The time of the next replacement.
    due: Option<Duration>,
}

impl Losses {
    /// Counts a pending pod of a `K` that has finished or is being deleted.
    pub(crate) fn observe_pod<K: Watched>(&self, stores: &Stores, delta: &Delta<Pod>, uptime: Duration) {
        let is_pending = |pod: &Pod| pods::is_active(pod) && pods::phase(pod) == "Pending";
        let has_ended = !delta.new.as_deref().is_some_and(pods::is_active);
        let lost = delta.old.as_deref().filter(|pod| has_ended && is_pending(pod));
        let Some(owner) = lost.and_then(|pod| controller_of(&pod.metadata)) else { return };
        let key = Key::new(delta.key().namespace, &*owner.name);
        if K::store(stores).get(&key).is_none_or(|set| set.metadata().uid.as_ref() != Some(&owner.uid)) {
            return;
        }
        let mut all = self.0.lock();
        let streak = all.entry(key).or_default();
        if uptime.saturating_sub(streak.last_loss) >= MEMORY {
            *streak = Streak::default();
        }
        streak.total += 1;
        streak.unreplaced += 1;
        streak.last_loss = uptime;
    }

    /// Forgets the losses of an owner that was changed or deleted.
    pub(crate) fn observe_owner<K: Watched>(&self, delta: &Delta<K>) {
        let generation = |set: Option<&K>| set.map(|set| set.metadata().generation);
        if generation(delta.old.as_deref()) != generation(delta.new.as_deref()) {
            self.0.lock().remove(&delta.key());
        }
    }

    /// Returns how many of an owner's missing pods must wait, and requeues for the end of that wait. Call it only if
    /// pods are missing: the others count as replaced.
    pub(crate) fn hold(&self, owner: &Key, replicas: i32, uptime: Duration, plan: &mut Plan) -> usize {
        let mut all = self.0.lock();
        let Some(streak) = all.get_mut(owner).filter(|streak| streak.unreplaced > 0) else { return 0 };
        if streak.total > usize::try_from(replicas).unwrap_or(0) + SPARE_LOSSES {
            let delay = (streak.delay * 2).clamp(INITIAL_DELAY, MAX_DELAY);
            let left = streak.due.get_or_insert(streak.last_loss + delay).saturating_sub(uptime);
            if !left.is_zero() {
                plan.requeue_in(left);
                return streak.unreplaced;
            }
            (streak.delay, streak.due) = (delay, None);
        }
        streak.unreplaced = 0;
        0
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::apps::v1::ReplicaSet;
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::testing::{NOON, load, merge, meta};

    /// Ends the only pod of a set at each of these seconds, and returns the delay of each replacement.
    fn delays(phase: &str, end: &Value, seconds: &[u64], edited_at: u64) -> Vec<u64> {
        let (stores, losses, key) = (Stores::default(), Losses::default(), Key::new("ns", "web"));
        let set: ReplicaSet = load(&stores, json!({"metadata": meta("web")}));
        let mut edited = set.clone();
        edited.metadata.generation = Some(2);
        let edit = Delta { old: Some(Arc::new(set)), new: Some(Arc::new(edited)) };
        let mut pod = json!({"metadata": meta("p"), "status": {"phase": phase}});
        pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet",
            "name": "web", "uid": "uid-web", "controller": true}]);
        let cached = |pod: &Value| serde_json::from_value(pod.clone()).ok().map(Arc::<Pod>::new);
        let old = cached(&pod);
        merge(&mut pod, end);
        let delta = Delta { old, new: cached(&pod).filter(|_| !end.is_null()) };
        let delay = |second: &u64| {
            let (uptime, mut plan) = (Duration::from_secs(*second), Plan::none());
            losses.observe_pod::<ReplicaSet>(&stores, &delta, uptime);
            if *second == edited_at {
                losses.observe_owner(&edit);
            }
            assert_eq!(losses.hold(&key, 1, uptime, &mut plan), usize::from(plan.requeue.is_some()));
            let delay = plan.requeue.unwrap_or_default();
            assert_eq!(losses.hold(&key, 1, uptime + delay, &mut plan), 0);
            delay.as_secs()
        };
        seconds.iter().map(delay).collect()
    }

    #[test]
    fn only_pods_that_never_started_are_replaced_slowly() {
        let (failed, seconds) = (json!({"status": {"phase": "Failed"}}), [0, 0, 0, 0, 1, 3, 7, 15, 23, 60]);
        for end in [failed.clone(), json!({"metadata": {"deletionTimestamp": NOON}}), Value::Null] {
            assert_eq!(delays("Pending", &end, &seconds, 99), [0, 0, 0, 1, 2, 4, 8, 8, 8, 0], "{end}");
            assert_eq!(delays("Running", &end, &seconds, 99), [0; 10], "{end}");
        }
        assert_eq!(delays("Pending", &json!({"status": {"phase": "Running"}}), &seconds, 99), [0; 10]);
        assert_eq!(delays("Pending", &failed, &seconds, 7), [0, 0, 0, 1, 2, 4, 0, 0, 0, 0]);
    }
}

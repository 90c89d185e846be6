//! Taint eviction: deletes a pod that does not tolerate a NoExecute taint of its node, or whose toleration expires.
//!
//! Invariants:
//! - Deletion is graceful: the kubelet completes it.
//! - A pod's timer starts when the pod first has a toleration with a limit for a taint of its node. Edits of taints and
//!   tolerations do not move it. They cancel it if no limit is left, and end it if a taint is not tolerated at all.
//! - A new leader continues the timers of taints that have `timeAdded`.

#[cfg(test)]
mod tests;

use std::{collections::HashMap, sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Taint, Toleration};
use meta::rules::placement::tolerates;
use parking_lot::Mutex;

use super::{NO_EXECUTE, taints};
use crate::{
    common::{
        pod_status::{disruption, set_condition},
        pods,
        slim_pod::Pod,
    },
    framework::{
        controller::{Context, Controller, Key, Plan, Severity, delete, elapsed, event},
        store::{Change, Index, Stores},
    },
};

const EVENT_REASON: &str = "TaintManagerEviction";
const CONDITION_REASON: &str = "DeletionByTaintManager";

/// The taint eviction controller.
#[derive(Default)]
pub(crate) struct Eviction {
    timers: Mutex<HashMap<Key, Timer>>,
}

struct Timer {
    pod: Arc<Pod>,
    /// The uptime of the eviction; `None` until a new leader has reconciled a pod that it found on a tainted node.
    deadline: Option<Duration>,
}

/// The time for which a pod may stay on its node.
enum Stay {
    Forever,
    For(Duration),
    Untolerated,
}

impl Controller for Eviction {
    fn begin(&self, stores: &Stores, _: Duration) {
        let tainted = stores.nodes.all().into_iter().filter(|node| !no_execute(node).is_empty());
        let found = tainted.flat_map(|node| on_node(stores, &node));
        *self.timers.lock() =
            found.map(|pod| (Key::of_meta(&pod.metadata), Timer { pod, deadline: None })).collect();
    }

    fn keys(&self, _: &Stores) -> Vec<Key> {
        self.timers.lock().keys().cloned().collect()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::Node(d) if d.differs(no_execute) => {
                on_node(stores, d.latest()).iter().map(|pod| Key::of_meta(&pod.metadata)).collect()
            }
            Change::Pod(d) if d.differs(|pod| (&pod.metadata.uid, pods::node(pod), tolerations(pod))) => {
                vec![d.key()]
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let mut timers = self.timers.lock();
        let pod = context.stores.pods.get(key);
        let is_current =
            |timer: &Timer| pod.as_ref().is_some_and(|pod| pod.metadata.uid == timer.pod.metadata.uid);
        let (timer, mut plan) = match timers.remove(key) {
            Some(timer) if !is_current(&timer) => (None, cancel(context, key, &timer)),
            timer => (timer, Plan::none()),
        };
        let Some(pod) = pod else { return plan };
        let running = timer.as_ref().and_then(|timer| timer.deadline);
        let node = pods::node(&pod).and_then(|name| context.stores.nodes.named("", name));
        let deadline = match node.as_deref().map(no_execute) {
            // The deletion of a Node stops no timer.
            None => running,
            Some(taints) => match stay(&taints, tolerations(&pod)) {
                Stay::Forever => None,
                Stay::Untolerated => Some(context.uptime),
                Stay::For(time) => running.or_else(|| {
                    let spent =
                        if timer.is_some() { exposure(&pod, &taints, context.now) } else { Duration::ZERO };
                    Some(context.uptime.saturating_add(time.saturating_sub(spent)))
                }),
            },
        };
        let Some(deadline) = deadline else {
            return match timer {
                Some(timer) => cancel(context, key, &timer),
                None => plan,
            };
        };
        if deadline > context.uptime {
            plan.requeue_in(deadline.saturating_sub(context.uptime));
        } else if !is_evicted(&pod) {
            let condition = disruption(CONDITION_REASON, "Taint manager: deleting due to NoExecute taint");
            plan.act(set_condition(&pod, condition, context.now));
            plan.act(event(&*pod, Severity::Normal, EVENT_REASON, format!("Marking for deletion Pod {key}")));
            plan.act(delete(&*pod));
        }
        // The timer stays after it has expired, so that a failed write is retried at once.
        timers.insert(key.clone(), Timer { pod, deadline: Some(deadline) });
        plan
    }
}

/// Reports the end of a timer that was still running.
fn cancel(context: &Context<'_>, key: &Key, timer: &Timer) -> Plan {
    let report =
        |_| event(&*timer.pod, Severity::Normal, EVENT_REASON, format!("Cancelling deletion of Pod {key}"));
    Plan::of(timer.deadline.filter(|deadline| *deadline > context.uptime).map(report).into_iter().collect())
}

fn no_execute(node: &Node) -> Vec<&Taint> {
    taints(node).iter().filter(|taint| taint.effect == NO_EXECUTE).collect()
}

fn on_node(stores: &Stores, node: &Node) -> Vec<Arc<Pod>> {
    stores.pods.by(Index::Node, node.metadata.name.as_deref().unwrap_or_default())
}

fn tolerations(pod: &Pod) -> &[Toleration] {
    pod.spec.as_ref().and_then(|s| s.tolerations.as_deref()).map_or(&[], Vec::as_slice)
}

/// Whether this controller has deleted the pod, or only a finalizer keeps it.
fn is_evicted(pod: &Pod) -> bool {
    let is_marked = || pod.conditions().iter().any(|c| c.reason.as_deref() == Some(CONDITION_REASON));
    pod.metadata.deletion_grace_period_seconds == Some(0)
        || (pod.metadata.deletion_timestamp.is_some() && is_marked())
}

/// The time that the pod has spent on its node with all of the taints; zero if a taint does not say when it was added.
fn exposure(pod: &Pod, taints: &[&Taint], now: Timestamp) -> Duration {
    let scheduled = pod.conditions().into_iter().find(|c| c.type_ == "PodScheduled");
    let arrived =
        scheduled.and_then(|c| c.last_transition_time).or_else(|| pod.metadata.creation_timestamp.clone());
    let times = taints.iter().map(|taint| &taint.time_added).chain([&arrived]);
    times
        .map(|time| time.as_ref().map_or(Duration::ZERO, |time| elapsed(time.0, now)))
        .min()
        .unwrap_or_default()
}

/// For each taint, only the first matching toleration counts.
fn stay(taints: &[&Taint], tolerations: &[Toleration]) -> Stay {
    let first = |taint: &&Taint| tolerations.iter().find(|toleration| tolerates(toleration, taint));
    let Some(used) = taints.iter().map(first).collect::<Option<Vec<_>>>() else { return Stay::Untolerated };
    let seconds = used.iter().filter_map(|toleration| toleration.toleration_seconds).min();
    seconds.map_or(Stay::Forever, |seconds| Stay::For(meta::time::seconds(seconds)))
}

//! The self-fencing controller: force-deletes the terminating StatefulSet pods of a node whose kubelet has promised to
//! stop them (`meta::rules::fencing`), so that the StatefulSet controller replaces them. A key is a node name.
//!
//! Invariants:
//! - Time counts on this process's monotonic clock from when it first saw the Lease's current version. The kubelet's
//!   count began earlier, when it sent that version. This also holds for what a standby saw.
//! - A linearizable read must find the Lease unchanged, and must begin after the time has expired and after the pod was
//!   seen terminating. A kubelet that renews later then finds the pod terminating, and does not start it again.

use std::{collections::HashMap, sync::Arc, time::Duration};

use k8s_openapi::{api::coordination::v1::Lease, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use meta::rules::fencing::{is_stateful, promise};
use parking_lot::Mutex;

use super::{LEASE_NAMESPACE, podgc::force_delete};
use crate::{
    common::{
        pod_status::{disruption, fail},
        pods,
        slim_pod::Pod,
    },
    framework::{
        controller::{
            Action, Answer, Context, Controller, Key, Plan, Question, Resource, Severity, Target, event,
        },
        store::{Change, Index, Stores},
    },
};

/// Time for the node's watchdog to be scheduled, and for the killed processes to exit.
const MARGIN: Duration = Duration::from_secs(5);
/// Delay after a read that did not confirm the Lease.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The last seen version of a node's Lease in which the kubelet promises to self-fence.
struct Renewal {
    /// The Lease's UID and resourceVersion.
    version: (Option<String>, Option<String>),
    promised: Duration,
    /// The uptime at which this version was first seen.
    seen: Duration,
    /// The UIDs of the pods that were terminating when the latest read of the Lease began.
    candidates: Vec<Option<String>>,
}

impl Renewal {
    /// Returns the time until the node's pods have certainly stopped. Adds 10% to the promised time, because
    /// clocks run at different rates.
    fn time_until_fenced(&self, uptime: Duration) -> Duration {
        (self.promised + self.promised / 10 + MARGIN).saturating_sub(uptime.saturating_sub(self.seen))
    }
}

/// The controller, with the last renewal of each node that promises self-fencing.
#[derive(Default)]
pub(crate) struct Fencing {
    renewals: Mutex<HashMap<String, Renewal>>,
}

fn version(lease: &ObjectMeta) -> (Option<String>, Option<String>) {
    (lease.uid.clone(), lease.resource_version.clone())
}

/// Whether a StatefulSet pod waits for its kubelet to complete its deletion. With a grace period of zero, only a
/// finalizer keeps it.
fn is_stuck(pod: &Pod) -> bool {
    let meta = &pod.metadata;
    meta.deletion_timestamp.is_some() && meta.deletion_grace_period_seconds != Some(0) && is_stateful(meta)
}

impl Controller for Fencing {
    fn observe(&self, _: &Stores, change: &Change, uptime: Duration) {
        let Change::Lease(delta) = change else { return };
        let key = delta.key();
        if key.namespace != LEASE_NAMESPACE {
            return;
        }
        let mut renewals = self.renewals.lock();
        let new = delta.new.as_ref().and_then(|new| Some((version(&new.metadata), promise(&new.metadata)?)));
        let Some((version, promised)) = new else {
            renewals.remove(&key.name);
            return;
        };
        if renewals.get(&key.name).is_none_or(|known| known.version != version) {
            renewals.insert(key.name, Renewal { version, promised, seen: uptime, candidates: Vec::new() });
        }
    }

    fn keys(&self, _: &Stores) -> Vec<Key> {
        self.renewals.lock().keys().map(|node| Key::new("", node.as_str())).collect()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        match change {
            // Only a change of the promised time needs a reconcile. An ordinary renewal merely postpones the
            // deletion, and the node is already queued for that.
            Change::Lease(d)
                if d.differs(|lease| promise(&lease.metadata)) && d.key().namespace == LEASE_NAMESPACE =>
            {
                vec![Key::new("", d.key().name)]
            }
            Change::Pod(d) => {
                let node = d.new.as_deref().filter(|pod| is_stuck(pod)).and_then(pods::node);
                node.map(|node| Key::new("", node)).into_iter().collect()
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let mut stuck: Vec<Arc<Pod>> = context.stores.pods.by(Index::Node, &key.name);
        stuck.retain(|pod| is_stuck(pod));
        if stuck.is_empty() {
            return Plan::none();
        }
        let mut renewals = self.renewals.lock();
        let Some(renewal) = renewals.get_mut(&key.name) else {
            return Plan::none();
        };
        let left = renewal.time_until_fenced(context.uptime);
        if !left.is_zero() {
            return Plan { requeue: Some(left), ..Plan::none() };
        }
        let lease =
            Target { resource: Resource::of::<Lease>(), key: Key::new(LEASE_NAMESPACE, key.name.as_str()) };
        let read = Question::Get(lease);
        let Some(answer) = context.answers.get(&read) else {
            renewal.candidates = stuck.iter().map(|pod| pod.metadata.uid.clone()).collect();
            return Plan::ask(vec![read]);
        };
        let is_unchanged = matches!(answer, Answer::Meta(lease) if version(lease) == renewal.version);
        stuck.retain(|pod| is_unchanged && renewal.candidates.contains(&pod.metadata.uid));
        let actions =
            stuck.iter().flat_map(|pod| remove(context, pod, &key.name, renewal.promised)).collect();
        Plan { actions, requeue: Some(RETRY_DELAY), ..Plan::none() }
    }
}

/// Marks the pod as failed, records the reason, and force-deletes it.
fn remove(context: &Context<'_>, pod: &Pod, node: &str, promised: Duration) -> Vec<Action> {
    if pods::is_finished(pod) {
        return vec![force_delete(pod)];
    }
    let message = format!(
        "Force-deleting the pod: node {node} has not renewed its Lease, and stops StatefulSet pods after {}s",
        promised.as_secs()
    );
    vec![
        fail(pod, Some(disruption("DeletionBySelfFencing", &message)), context.now),
        event(pod, Severity::Warning, "SelfFenced", message),
        force_delete(pod),
    ]
}

#[cfg(test)]
mod tests;

//! Admits the pods that arrive, preempts others for them, and starts their workers.
//!
//! Invariants:
//! - A pod that needs the room of terminating pods starts only after they have terminated.
//! - A pod that is already leaving is not preempted again, and no other pod is preempted in its place.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use client::Change;
use k8s_openapi::api::core::v1::{Node, Pod};

use super::{Manager, admission};
use crate::{
    cluster::mirrors::{has_ended, is_static},
    node,
    pod::{
        driver::{self, Handle, Input},
        events::record_event,
        machine::{Event, Failure},
    },
    podspec::{full_name, name, resources, spec, uid},
};

/// Tolerated lag of the kubelet's copy of its Node behind the scheduler's.
const NODE_LAG: Duration = Duration::from_secs(1);
/// Longest wait for a preempted pod, beyond its grace period.
const TERMINATION_MARGIN: Duration = Duration::from_secs(30);

type Workers = HashMap<String, Handle>;

/// The pods that must terminate before an admitted pod starts, or the reason for a rejection.
type Verdict = Result<Vec<Arc<Pod>>, Failure>;

/// The UIDs of the pods that have a worker, but do not count as usual.
#[derive(Default)]
pub(super) struct Ledger {
    /// Pods that were not admitted.
    rejected: HashSet<String>,
    /// Preempted pods, and static pods without a manifest.
    pub(super) leaving: HashSet<String>,
}

/// Whether a pod needs no admission: it has started before the kubelet restarted, or it will not start.
fn is_settled(pod: &Pod) -> bool {
    let has_started = pod.status.as_ref().is_some_and(|status| status.start_time.is_some());
    has_started || has_ended(pod) || pod.metadata.deletion_timestamp.is_some()
}

fn grace_period(pod: &Pod) -> i64 {
    spec(pod).termination_grace_period_seconds.unwrap_or(30)
}

impl Manager {
    /// Handles the watch events up to the end of the first list. Its pods are admitted after those that already run,
    /// and the oldest first.
    pub fn on_first_changes(&self, mut changes: Vec<Change<Pod>>) {
        let listed = changes.iter().take_while(|change| change.old.is_none()).count();
        changes[..listed].sort_by_key(|change| {
            (!is_settled(change.latest()), change.latest().metadata.creation_timestamp.clone())
        });
        changes.iter().for_each(|change| self.on_change(change));
    }

    /// Passes a pod from the API server to its worker, or starts one.
    pub(super) fn update(&self, pod: Arc<Pod>) {
        let mut pods = self.pods.lock();
        if let Some(fence) = &self.context.fence {
            fence.track(&pod, &self.context.config.cgroups);
        }
        if let Some(handle) = pods.get(uid(&pod)) {
            return handle.send(Input::Event(Event::Pod(pod)));
        }
        let verdict = if is_settled(&pod) { Ok(Vec::new()) } else { self.admit(&pod, &pods) };
        self.start_worker(&mut pods, pod, verdict);
    }

    /// The pods that hold resources, with their allocated amounts.
    fn holders(&self, pods: &Workers) -> Vec<Arc<Pod>> {
        let mut ledger = self.ledger.lock();
        ledger.rejected.retain(|uid| pods.contains_key(uid));
        ledger.leaving.retain(|uid| pods.contains_key(uid));
        // The scheduler gives the resources and host ports of a removed pod to the next one at once.
        let admitted =
            pods.iter().filter(|(uid, handle)| !handle.is_removed && !ledger.rejected.contains(*uid));
        let snapshots = admitted.map(|(_, handle)| handle.snapshot());
        snapshots.filter(|one| !one.terminated && !has_ended(&one.pod)).map(|one| one.allocated).collect()
    }

    /// Decides on a pod, and preempts others if it is critical.
    pub(super) fn admit(&self, pod: &Pod, pods: &Workers) -> Verdict {
        let (context, health) = (&self.context, &self.context.health);
        let shutting_down = health.is_shutting_down().then(admission::shutting_down);
        if let Some(failure) = shutting_down.or_else(|| admission::under_pressure(pod, &health.pressures())) {
            return Err(failure);
        }
        let node = context.node().unwrap_or_else(|| Arc::new(self.unregistered_node(pod)));
        // A pod waits for devices that are unhealthy, or whose plugin is away.
        let allocatable =
            node::resources::with_devices(&context.allocatable, &context.devices.plugins.counts(), |count| {
                count.listed
            });
        let decide = |others: &[Arc<Pod>]| admission::decide(pod, others, &allocatable, &node);
        let holders = self.holders(pods);
        if decide(&holders).is_ok_and(|victims| victims.is_empty()) {
            return Ok(Vec::new());
        }
        let mut ledger = self.ledger.lock();
        let (leaving, staying): (Vec<_>, Vec<_>) =
            holders.into_iter().partition(|one| ledger.leaving.contains(uid(one)));
        let victims = decide(&staying)?;
        for (victim, handle) in victims.iter().filter_map(|victim| Some((victim, pods.get(uid(victim))?))) {
            tracing::warn!(pod = %full_name(victim), critical = %full_name(pod), "preempting a pod");
            let failure = Failure::new("Preempting", "Preempted in order to admit critical pod");
            record_event(context, victim, None, true, &failure.reason, failure.message.clone());
            handle.send(Input::Event(Event::Terminate {
                failure,
                grace: grace_period(victim),
                disruption: true,
            }));
            ledger.leaving.insert(uid(victim).to_owned());
        }
        Ok([leaving, victims].concat())
    }

    /// The Node as far as it is known without the API server. Only static pods arrive that early.
    fn unregistered_node(&self, pod: &Pod) -> Node {
        let mut node = Node::default();
        node.metadata.name = is_static(pod).then(|| self.context.config.node.clone());
        node.metadata.labels = Some(node::status::labels(&self.context));
        node
    }

    pub(super) fn start_worker(&self, pods: &mut Workers, pod: Arc<Pod>, verdict: Verdict) {
        let this = self.this.clone();
        let resize_rejection =
            Arc::new(move |pod: &Pod| this.upgrade().and_then(|manager| manager.resize_rejection(pod)));
        let (handle, driver) = driver::new(self.context.clone(), resize_rejection, pod.clone());
        let mut ledger = self.ledger.lock();
        ledger.leaving.remove(uid(&pod));
        ledger.rejected.extend(verdict.is_err().then(|| uid(&pod).to_owned()));
        drop(ledger);
        pods.insert(uid(&pod).to_owned(), handle);
        self.update_qos_cgroups(pods);
        tracing::debug!(pod = name(&pod), uid = uid(&pod), "starting the pod worker");
        let (this, mut tasks) = (self.this.clone(), self.tasks.lock());
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            if let Some(manager) = this.upgrade() {
                manager.carry_out(&pod, verdict).await;
            }
            Box::pin(driver.run()).await;
        });
    }

    /// Prepares the start of a worker: queues the rejection of its pod, or waits for the pod's room.
    async fn carry_out(&self, pod: &Pod, mut verdict: Verdict) {
        if verdict.as_ref().is_err_and(admission::depends_on_node) {
            tokio::time::sleep(NODE_LAG).await;
            verdict = self.admit_again(pod);
        }
        match verdict {
            Ok(predecessors) => {
                let Some(grace) = predecessors.iter().map(|one| grace_period(one)).max() else { return };
                let uids: Vec<String> = predecessors.iter().map(|one| uid(one).to_owned()).collect();
                let limit = meta::time::seconds(grace) + TERMINATION_MARGIN;
                self.wait_until(&uids, limit, |one| one.terminated).await;
            }
            Err(Failure { reason, message, .. }) => {
                let failure = Failure::new(reason, format!("Pod was rejected: {message}"));
                record_event(&self.context, pod, None, true, &failure.reason, message);
                self.send(uid(pod), Input::Event(Event::Reject(failure)));
            }
        }
    }

    fn admit_again(&self, pod: &Pod) -> Verdict {
        let pods = self.pods.lock();
        let predecessors = self.admit(pod, &pods)?;
        self.ledger.lock().rejected.remove(uid(pod));
        self.update_qos_cgroups(&pods);
        Ok(predecessors)
    }

    fn update_qos_cgroups(&self, pods: &Workers) {
        let holders = self.holders(pods);
        let burstable = holders.iter().filter(|pod| resources::qos(&spec(pod)) == resources::Qos::Burstable);
        let requests = burstable.map(|pod| resources::pod_request(&spec(pod), "cpu"));
        self.burstable.send_replace(requests.fold(0, i64::saturating_add));
    }
}

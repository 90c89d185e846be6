//! The snapshot and the queue together: informer event handlers and one step of the scheduling loop. No I/O;
//! time is a parameter.
//!
//! Invariants:
//! - An unbound pod of this scheduler is either waiting in the queue or assumed, never both.
//! - The queue is notified of every change to the snapshot.

mod devices;
mod nomination;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use client::{Change, NamespacedName};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::scheduling::v1alpha1::Workload;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cycle::{Decision, Options, PreparedPlugins, decide};
use crate::event::Event;
use crate::extender::{Extender, ExtenderResults};
use crate::gang::{self, Gangs};
use crate::pod::{PendingPod, PodInfo};
use crate::preempt::{Candidate, Plan};
use crate::profile::{Profile, Profiles};
use crate::queue::{Backoff, Queue};
use crate::snapshot::Snapshot;
use crate::storage::{Choice, ClaimKey};

/// An action for the driver: the result of one step of the loop.
#[derive(Debug)]
pub(crate) enum Action {
    /// Bind the pod, which is already assumed.
    Bind {
        pod: Arc<PendingPod>,
        node: String,
        /// The volumes selected for the pod's claims, if the binding must wait for them.
        volumes: Option<Vec<(ClaimKey, Choice)>>,
        /// Whether the pod has ResourceClaims to allocate or to reserve first.
        has_devices: bool,
    },
    /// Report the pod as unschedulable, and preempt if there is a plan.
    Refuse { pod: Arc<PendingPod>, message: String, plan: Option<Plan> },
    /// Call the extenders for these nodes. Other pods that need an extender wait until the call returns.
    Consult { pod: Arc<PendingPod>, nodes: Vec<Arc<Node>> },
    /// Let the extenders review the preemption candidates, then report the pod as unschedulable.
    Preempt { pod: Arc<PendingPod>, message: String, candidates: Vec<Candidate> },
    /// Publish the node of a pod that is assumed and waits for its gang.
    Wait { pod: Arc<PendingPod>, node: String },
}

impl Action {
    pub(crate) fn pod(&self) -> &Arc<PendingPod> {
        let (Self::Bind { pod, .. }
        | Self::Refuse { pod, .. }
        | Self::Consult { pod, .. }
        | Self::Preempt { pod, .. }
        | Self::Wait { pod, .. }) = self;
        pod
    }
}

/// The scheduling settings of a configuration.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    pub(crate) profiles: Profiles,
    pub(crate) extenders: Arc<[Extender]>,
    pub(crate) backoff: Backoff,
    /// The `GangScheduling` feature gate.
    pub(crate) gang_scheduling: bool,
}

/// The scheduler's whole in-memory state.
#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) snapshot: Snapshot,
    pub(crate) queue: Queue,
    pub(crate) settings: Settings,
    gangs: Gangs<Action>,
    /// Actions that were decided for pods in gangs, and that the driver has not fetched yet.
    decided: VecDeque<Action>,
    /// Whether an extender call is in progress.
    consulting: bool,
    start: usize,
}

fn name<K: k8s_openapi::Metadata<Ty = ObjectMeta>>(change: &Change<K>) -> String {
    change.latest().metadata().name.clone().unwrap_or_default()
}

fn put<Key: Ord, K>(all: &mut BTreeMap<Key, Arc<K>>, key: Key, change: &Change<K>) {
    match &change.new {
        Some(new) => drop(all.insert(key, new.clone())),
        None => drop(all.remove(&key)),
    }
}

impl State {
    pub(crate) fn new(settings: Settings) -> Self {
        Self { queue: Queue::new(settings.backoff), settings, ..Self::default() }
    }

    /// The pod's profile; `None` if the pod belongs to another scheduler.
    pub(crate) fn profile(&self, pod: &PendingPod) -> Option<&Arc<Profile>> {
        self.settings.profiles.of(pod)
    }

    /// Handles an added, updated or deleted pod.
    pub(crate) fn pod(&mut self, old: Option<&Arc<PodInfo>>, new: Option<&Arc<PodInfo>>, now: Duration) {
        if let Some(old) = old.filter(|old| new.is_none_or(|new| new.uid() != old.uid())) {
            self.leave_gang(old, now);
            self.on_pod_removed(old.uid(), now);
        }
        let Some(info) = new.cloned() else { return };
        if info.finished() || info.terminating() {
            self.leave_gang(&info, now);
        } else {
            self.gangs.join(&info).iter().for_each(|uid| self.queue.activate(uid, gang::NAME, now));
        }
        if info.finished() {
            self.on_pod_removed(info.uid(), now);
        } else if info.node_name().is_some() {
            self.on_pod_bound(info, now);
        } else if info.terminating() {
            self.on_pod_removed(info.uid(), now);
        } else if let Some(pod) = info.pending()
            && self.profile(&pod).is_some()
        {
            self.observe_nomination(&pod, now);
            self.queue.set(Arc::new(pod), now);
        }
    }

    fn leave_gang(&mut self, pod: &PodInfo, now: Duration) {
        if let Some(binding) = self.gangs.leave(pod) {
            self.unreserve(binding, now);
        }
    }

    /// Releases the node reserved by a binding that was waiting for its gang, and returns the pod.
    fn unreserve(&mut self, binding: Action, now: Duration) -> Option<Arc<PendingPod>> {
        let Action::Bind { pod, .. } = binding else { return None };
        self.on_binding_failed(pod.uid(), now);
        Some(pod)
    }

    fn on_pod_removed(&mut self, uid: &str, now: Duration) {
        self.queue.remove(uid);
        self.forget_devices(uid, now);
        self.clear_nomination(uid, now);
        if let Some(pod) = self.snapshot.remove_pod(uid) {
            self.on_room_freed(&pod, now);
            self.queue.event(&Event::PodRemoved(pod), now);
        }
    }

    fn on_pod_bound(&mut self, pod: Arc<PodInfo>, now: Duration) {
        self.queue.bound(pod.uid(), now);
        self.forget_devices(pod.uid(), now);
        self.clear_nomination(pod.uid(), now);
        let before = pod.node_name().and_then(|n| self.snapshot.node(n)?.pods.get(pod.uid()).cloned());
        self.snapshot.set_pod(pod.clone());
        match before {
            None => self.queue.event(&Event::PodAssigned(pod), now),
            Some(before)
                if before.labels() != pod.labels()
                    || before.requests != pod.requests
                    || before.terminating() != pod.terminating() =>
            {
                self.queue.event(&Event::PodChanged(before, pod), now);
            }
            Some(_) => {}
        }
    }

    /// Handles an added, updated or deleted node.
    pub(crate) fn node(&mut self, old: Option<&Arc<Node>>, new: Option<&Arc<Node>>, now: Duration) {
        match (old, new) {
            (_, Some(new)) => {
                self.snapshot.set_node(new.clone());
                if let Some(event) = Event::of_node(old, new) {
                    self.queue.event(&event, now);
                    self.retry_nominated(new.metadata.name.as_deref().unwrap_or_default(), now);
                }
            }
            (Some(old), None) => {
                let name = old.metadata.name.as_deref().unwrap_or_default();
                self.snapshot.remove_node(name);
                self.retry_nominated(name, now);
                for binding in
                    self.gangs.withdraw(|act| matches!(act, Action::Bind { node, .. } if node == name))
                {
                    self.unreserve(binding, now);
                }
                self.queue.event(&Event::Other, now);
            }
            (None, None) => {}
        }
    }

    /// Handles a PersistentVolumeClaim event.
    pub(crate) fn claim(&mut self, change: &Change<PersistentVolumeClaim>, now: Duration) {
        let meta = &change.latest().metadata;
        let key = (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default());
        self.snapshot.storage_mut().set_claim(&key, change.new.as_ref());
        self.queue.event(&Event::Claim(key), now);
    }

    /// Handles a PersistentVolume event.
    pub(crate) fn volume(&mut self, change: &Change<PersistentVolume>, now: Duration) {
        let name = change.latest().metadata.name.clone().unwrap_or_default();
        self.snapshot.storage_mut().set_volume(&name, change.new.as_ref());
        self.queue.event(&Event::Volumes, now);
    }

    /// Handles a StorageClass event.
    pub(crate) fn class(&mut self, change: &Change<StorageClass>, now: Duration) {
        let name = change.latest().metadata.name.clone().unwrap_or_default();
        self.snapshot.storage_mut().set_class(&name, change.new.as_ref());
        self.queue.event(&Event::Volumes, now);
    }

    /// Handles a CSINode event.
    pub(crate) fn csi_node(&mut self, change: &Change<CSINode>, now: Duration) {
        put(&mut self.snapshot.storage_mut().csi.nodes, name(change), change);
        self.queue.event(&Event::Volumes, now);
    }

    /// Handles a CSIDriver event.
    pub(crate) fn csi_driver(&mut self, change: &Change<CSIDriver>, now: Duration) {
        put(&mut self.snapshot.storage_mut().csi.drivers, name(change), change);
        self.queue.event(&Event::Volumes, now);
    }

    /// Handles a CSIStorageCapacity event.
    pub(crate) fn capacity(&mut self, change: &Change<CSIStorageCapacity>, now: Duration) {
        let key = (change.latest().metadata.namespace.clone().unwrap_or_default(), name(change));
        put(&mut self.snapshot.storage_mut().csi.capacities, key, change);
        self.queue.event(&Event::Volumes, now);
    }

    /// Handles a VolumeAttachment event.
    pub(crate) fn attachment(&mut self, change: &Change<VolumeAttachment>, now: Duration) {
        self.snapshot.storage_mut().csi.set_attachment(change.latest(), change.new.is_some());
        if change.new.is_none() {
            self.queue.event(&Event::Volumes, now);
        }
    }

    /// Handles a Workload event.
    pub(crate) fn workload(&mut self, change: &Change<Workload>, now: Duration) {
        let pods = self.gangs.set_workload(NamespacedName::of(&**change.latest()), change.new.clone());
        pods.iter().for_each(|uid| self.queue.activate(uid, gang::NAME, now));
    }

    /// Notifies the queue of another change that plug-ins depend on, such as a Service or a namespace's
    /// labels.
    pub(crate) fn other(&mut self, now: Duration) {
        self.queue.event(&Event::Other, now);
    }

    /// Starts a new leadership term: discards all work that an earlier term left in progress.
    pub(crate) fn recover(&mut self, now: Duration) {
        for uid in self.snapshot.assumed() {
            self.snapshot.forget(&uid);
        }
        self.snapshot.storage_mut().forget_all();
        self.snapshot.devices_mut().recover();
        self.consulting = false;
        self.gangs.expire(Duration::MAX);
        self.decided.clear();
        self.queue.recover(now);
    }

    /// Schedules the next pod.
    pub(crate) fn step(&mut self, tie: u64, now: Duration) -> Option<Action> {
        self.expire_gangs(now);
        if let Some(act) = self.decided.pop_front() {
            return Some(act);
        }
        let extenders = self.settings.extenders.clone();
        let concerned = |pod: &PodInfo| extenders.iter().any(|extender| extender.is_interested(pod));
        let pod = if self.consulting {
            self.queue.pop_if(now, |pod| !concerned(pod))?
        } else {
            self.queue.pop(now)?
        };
        let needs_extenders = concerned(&pod);
        platform::tasks::contain(|| self.schedule(pod.clone(), needs_extenders, tie, now)).unwrap_or_else(
            || {
                self.on_panic(&pod, false, now);
                let message = "the scheduler has failed on this pod because of a bug: see its log".to_owned();
                Some(Action::Refuse { pod, message, plan: None })
            },
        )
    }

    /// Releases and requeues a pod whose attempt has panicked. `was_consulting` says that it was calling extenders.
    pub(crate) fn on_panic(&mut self, pod: &PendingPod, was_consulting: bool, now: Duration) {
        tracing::error!(
            pod = pod.name(),
            namespace = pod.namespace(),
            "scheduling ended in a panic; retrying"
        );
        self.consulting &= !was_consulting;
        self.on_binding_failed(pod.uid(), now);
    }

    fn schedule(
        &mut self,
        pod: Arc<PendingPod>,
        needs_extenders: bool,
        tie: u64,
        now: Duration,
    ) -> Option<Action> {
        let profile = self.profile(&pod)?.clone();
        if self.has_gangs(&profile)
            && let Err(message) = self.gangs.pre_filter(&pod)
        {
            self.queue.unschedulable(pod.uid(), [gang::NAME].into(), now);
            return Some(Action::Refuse { pod, message, plan: None });
        }
        if needs_extenders {
            return Some(self.request_extenders(pod, &profile, now));
        }
        let options = Options { start: self.start, tie };
        let decision = decide(&self.snapshot, &pod, &profile, options);
        Some(self.apply_decision(pod, &profile, decision, now))
    }

    fn has_gangs(&self, profile: &Profile) -> bool {
        self.settings.gang_scheduling && profile.gangs
    }

    fn expire_gangs(&mut self, now: Duration) {
        for binding in self.gangs.expire(now) {
            let Some(pod) = self.unreserve(binding, now) else { continue };
            let message = format!(
                "rejected due to timeout after waiting {:?} at plugin {}",
                gang::PERMIT_TIMEOUT,
                gang::NAME
            );
            self.decided.push_back(Action::Refuse { pod, message, plan: None });
        }
    }

    /// Applies a decision to the state and returns the resulting action.
    fn apply_decision(
        &mut self,
        pod: Arc<PendingPod>,
        profile: &Profile,
        decision: Decision,
        now: Duration,
    ) -> Action {
        match decision {
            Decision::Node { name, evaluated } => {
                self.start = self.start.wrapping_add(evaluated);
                let volumes =
                    if profile.binds_volumes { self.snapshot.choose_volumes(&pod, &name) } else { None };
                let has_devices = profile.allocates_devices && pod.has_device_claims();
                if has_devices {
                    self.promise_devices(&pod, &name);
                }
                self.clear_nomination(pod.uid(), now);
                self.snapshot.assume(&pod, &name);
                self.on_pod_assumed(pod.info(), &name, now);
                let binding = Action::Bind { pod: pod.clone(), node: name.clone(), volumes, has_devices };
                if !self.has_gangs(profile) {
                    return binding;
                }
                self.decided.extend(self.gangs.permit(&pod, binding, |uid| self.snapshot.has_node(uid), now));
                self.decided.pop_front().unwrap_or(Action::Wait { pod, node: name })
            }
            Decision::Unschedulable(diagnosis) => self.on_unschedulable(pod, profile, &diagnosis, now),
        }
    }

    fn request_extenders(&mut self, pod: Arc<PendingPod>, profile: &Profile, now: Duration) -> Action {
        let found = PreparedPlugins::new(&self.snapshot, &pod, profile).find(self.start);
        let found = found.map(|(nodes, _)| nodes.iter().filter_map(|node| node.object().cloned()).collect());
        match found {
            Ok(nodes) => {
                self.consulting = true;
                Action::Consult { pod, nodes }
            }
            Err(diagnosis) => self.on_unschedulable(pod, profile, &diagnosis, now),
        }
    }

    /// Continues with the extenders' result, which is `Err` if a call failed. Returns `None` after a failure
    /// or if the pod has left the queue.
    pub(crate) fn on_extender_results(
        &mut self,
        pod: Arc<PendingPod>,
        results: Result<ExtenderResults, String>,
        tie: u64,
        now: Duration,
    ) -> Option<Action> {
        self.consulting = false;
        let profile = self.profile(&pod)?.clone();
        self.queue.history(pod.uid())?;
        let Ok(results) = results else {
            self.clear_nomination(pod.uid(), now);
            self.queue.failed(pod.uid(), now);
            return None;
        };
        let decision = results.decide(&self.snapshot, &pod, &profile, tie);
        Some(self.apply_decision(pod, &profile, decision, now))
    }

    /// Notifies the queue as soon as a pod is assumed, so that pods with affinity to it need not wait for the
    /// binding.
    fn on_pod_assumed(&mut self, pod: &Arc<PodInfo>, node: &str, now: Duration) {
        let bound = self.snapshot.node(node).and_then(|n| n.pods.get(pod.uid())).cloned();
        self.queue.event(&Event::PodAssigned(bound.unwrap_or_else(|| pod.clone())), now);
    }

    /// Handles a binding that failed because the API server was unavailable.
    pub(crate) fn on_binding_stalled(&mut self, uid: &str, now: Duration) {
        self.on_binding_failed(uid, now);
        self.queue.stall(uid, now);
    }

    /// Handles a failed binding: releases the pod's reservations and requeues it.
    pub(crate) fn on_binding_failed(&mut self, uid: &str, now: Duration) {
        self.queue.failed(uid, now);
        self.forget_devices(uid, now);
        if let Some(pod) = self.snapshot.forget(uid) {
            self.snapshot.storage_mut().forget(&pod);
            self.queue.event(&Event::PodRemoved(pod), now);
        }
    }
}

#[cfg(test)]
mod tests;

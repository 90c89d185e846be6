//! The state of one pod, and the record of the operations that are in progress for it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};

use super::{
    backoff, resize,
    types::{Change, Command, Health, Operation, Retry, Termination},
};
use crate::pod::{
    clock::Now,
    view::{Instance, InstanceState, View},
};

/// The state of one pod.
#[derive(Debug, Clone)]
pub struct State {
    /// The API object.
    pub pod: Arc<Pod>,
    /// The pod's sandboxes and containers in the runtime.
    pub view: View,
    /// Whether a runtime view has been received since this process started.
    pub seen: bool,
    /// Probe results by container ID.
    pub health: BTreeMap<String, Health>,
    /// Failed starts by container name.
    pub retries: BTreeMap<String, Retry>,
    /// Containers in CrashLoopBackOff, with their current delay.
    pub crashing: BTreeMap<String, Duration>,
    /// The actuated resources of running instances, by container ID.
    pub actuated: BTreeMap<String, ResourceRequirements>,
    /// The reason why the resources of the spec cannot be allocated yet (PodResizePending).
    pub resize_rejection: Option<Retry>,
    /// The requested resources that `resize_rejection` refers to, by container.
    pub(super) refused: BTreeMap<String, ResourceRequirements>,
    /// When the resize was first deferred, on the monotonic clock.
    pub(super) deferred_since: Duration,
    /// The reason why allocated resources could not be actuated (PodResizeInProgress).
    pub resize_retry: Option<Retry>,
    /// Whether a resize is allocated and not completed.
    pub is_resizing: bool,
    /// Allocated resources by container.
    pub allocated: BTreeMap<String, ResourceRequirements>,
    /// The pod generation that requested the allocated resources.
    pub allocated_generation: Option<i64>,
    /// Set once the pod is terminating.
    pub termination: Option<Termination>,
    /// When this state was created.
    pub since: Now,
    /// The latest time for the next step, on the monotonic clock.
    pub wake: Option<Duration>,
    /// Whether the volumes are set up.
    pub volumes: bool,
    /// Whether the volumes and cgroups are removed.
    pub torn_down: bool,
    /// Whether the kubelet terminated the pod by eviction or node shutdown (DisruptionTarget).
    pub disrupted: bool,
    /// Whether the node has rejected the pod.
    pub rejected: bool,
    /// The longest delay between two restarts of a container.
    pub max_crash_backoff: Duration,
    /// Whether containers and files are removed as soon as the pod has terminated, not when it is deleted.
    pub(super) reclaim_on_exit: bool,
    pub(super) volume_retry: Option<Retry>,
    pub(super) sandbox_retry: Option<Retry>,
    pub(super) teardown_retry: Option<Retry>,
    pub(super) crashes: BTreeMap<String, backoff::CrashBackoff>,
    /// The pod's active time when this state was created.
    pub(super) age: Duration,
    /// When an instance was first seen exited, by container ID.
    pub(super) exited_at: BTreeMap<String, Duration>,
    /// Instances that are being stopped for a restart, which happens regardless of their exit code.
    pub restarting: BTreeSet<String>,
    /// Instances whose start was interrupted before the end of their postStart hook.
    pub(crate) post_start_due: BTreeSet<String>,
    /// Whether an earlier worker has set the pod up and not torn it down.
    pub(crate) awaits_teardown: bool,
    /// Replaced sandboxes whose removal was requested.
    pub(super) discarded: BTreeSet<String>,
    /// Instances whose preStop hook was started.
    pub(super) pre_stop_started: BTreeSet<String>,
    /// The deadline for SIGKILL of each stopping instance, by container ID.
    pub(super) kills: BTreeMap<String, Duration>,
    /// Failed stops of instances and sandboxes.
    pub(super) kill_retries: BTreeMap<Operation, Retry>,
    /// Sandboxes whose stop succeeded. One that is merely not ready may still have its network.
    pub(super) stopped: BTreeSet<String>,
    /// The restart count and the resources of containers that are being started, by name.
    pub(super) starting: BTreeMap<String, (u32, ResourceRequirements)>,
    /// The changes of the resize in progress.
    pub(super) resizing: Vec<Change>,
    pub(super) busy: BTreeSet<Operation>,
    /// Whether the API object is removed.
    pub(crate) gone: bool,
    pub(super) deleted: bool,
    pub(super) removed: bool,
}

impl State {
    /// The initial state of a pod.
    #[must_use]
    pub fn new(pod: Arc<Pod>, now: Now) -> Self {
        let start = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
        Self {
            age: start.map_or(Duration::ZERO, |start| now.since(start.0)),
            view: View::default(),
            seen: false,
            health: BTreeMap::new(),
            retries: BTreeMap::new(),
            crashing: BTreeMap::new(),
            actuated: BTreeMap::new(),
            resize_rejection: None,
            refused: BTreeMap::new(),
            deferred_since: Duration::ZERO,
            resize_retry: None,
            is_resizing: false,
            allocated: resize::allocated(&pod),
            allocated_generation: pod.metadata.generation,
            termination: None,
            since: now,
            wake: None,
            volumes: false,
            torn_down: false,
            disrupted: false,
            rejected: false,
            max_crash_backoff: backoff::MAX_CRASH_BACKOFF,
            reclaim_on_exit: false,
            volume_retry: None,
            sandbox_retry: None,
            teardown_retry: None,
            crashes: BTreeMap::new(),
            exited_at: BTreeMap::new(),
            restarting: BTreeSet::new(),
            post_start_due: BTreeSet::new(),
            awaits_teardown: false,
            discarded: BTreeSet::new(),
            pre_stop_started: BTreeSet::new(),
            kills: BTreeMap::new(),
            kill_retries: BTreeMap::new(),
            stopped: BTreeSet::new(),
            starting: BTreeMap::new(),
            resizing: Vec::new(),
            busy: BTreeSet::new(),
            gone: false,
            deleted: false,
            removed: false,
            pod,
        }
    }

    /// The state of a worker that starts again. It keeps only the facts that neither the pod nor the runtime has.
    pub(crate) fn restarted(&self, now: Now) -> Self {
        Self {
            termination: self.termination.clone(),
            disrupted: self.disrupted,
            rejected: self.rejected,
            gone: self.gone,
            reclaim_on_exit: self.reclaim_on_exit,
            max_crash_backoff: self.max_crash_backoff,
            ..Self::new(self.pod.clone(), now)
        }
    }

    /// The pod with its allocated resources, which differ from the spec while a resize is pending.
    #[must_use]
    pub fn allocated_pod(&self) -> Arc<Pod> {
        resize::allocated_pod(&self.pod, &self.allocated)
    }

    /// When a pending resize was first deferred, on the monotonic clock.
    #[must_use]
    pub fn deferred_since(&self) -> Option<Duration> {
        self.resize_rejection
            .as_ref()
            .filter(|retry| retry.failure.reason == "Deferred")
            .map(|_| self.deferred_since)
    }

    /// Whether this operation is in progress.
    #[must_use]
    pub fn is_busy(&self, operation: &Operation) -> bool {
        self.busy.contains(operation)
    }

    /// Whether the pod is terminating, has no live process, and has no start in progress.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        let starting =
            self.busy.iter().any(|operation| matches!(operation, Operation::Start(_) | Operation::Sandbox));
        self.termination.is_some() && self.seen && !starting && self.view.alive().next().is_none()
    }

    /// Whether the API server has the terminal phase. Until then, the exited containers are the only record of it.
    #[must_use]
    pub fn is_reported(&self) -> bool {
        let phase = self.pod.status.as_ref().and_then(|status| status.phase.as_deref());
        matches!(phase, Some("Succeeded" | "Failed"))
    }

    /// Whether the API object is deleted or being deleted, so that status updates are pointless.
    #[must_use]
    pub fn is_deleting(&self) -> bool {
        self.deleted || self.gone || self.busy.contains(&Operation::Delete)
    }

    /// The instances of a container whose start has finished, newest first.
    pub fn started_instances<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Instance> {
        let starting = self.starting.get(name).map_or(u32::MAX, |(restarts, _)| *restarts);
        self.view.of(name).filter(move |one| {
            one.restarts < starting
                && one.state != InstanceState::Created
                && !self.post_start_due.contains(&one.id)
        })
    }

    /// Whether an instance is being stopped.
    #[must_use]
    pub fn is_stopping(&self, instance: &Instance) -> bool {
        self.kills.contains_key(&instance.id)
    }

    /// A container's health; one without a startup probe counts as started while it runs.
    #[must_use]
    pub fn health_of(&self, container: &Container, instance: &Instance) -> Health {
        let known = self.health.get(&instance.id).copied().unwrap_or_default();
        let running = instance.state == InstanceState::Running
            && !self.post_start_due.contains(&instance.id)
            && !self.is_busy(&Operation::Start(instance.name.clone()));
        let started = running && (container.startup_probe.is_none() || known.started);
        Health { started, ready: started && (container.readiness_probe.is_none() || known.ready) }
    }

    pub(super) fn wake_at(&mut self, time: Duration) {
        self.wake = Some(self.wake.map_or(time, |wake| wake.min(time)));
    }

    pub(super) fn due(&mut self, retry: &Option<Retry>, now: Now) -> bool {
        match retry {
            Some(retry) if retry.until > now.monotonic => {
                self.wake_at(retry.until);
                false
            }
            _ => true,
        }
    }
}

/// Stops an instance, or repeats an earlier stop with a shorter grace period.
pub(super) fn stop(
    state: &mut State,
    instance: &Instance,
    grace: i64,
    message: String,
    now: Now,
    out: &mut Vec<Command>,
) {
    let kill = now.monotonic + meta::time::seconds(grace);
    if state.kills.get(&instance.id).is_none_or(|known| kill + Duration::from_secs(1) <= *known) {
        state.kills.insert(instance.id.clone(), kill);
        state.busy.insert(Operation::Stop(instance.id.clone()));
        let hook = state.pre_stop_started.insert(instance.id.clone());
        let (name, id) = (instance.name.clone(), instance.id.clone());
        out.push(Command::Stop { name, id, hook, grace, message });
    }
}

pub(super) fn begin(state: &mut State, operation: Operation, command: Command, out: &mut Vec<Command>) {
    if state.busy.insert(operation) {
        out.push(command);
    }
}

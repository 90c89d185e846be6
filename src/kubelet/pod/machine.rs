//! The pod state machine: `step(state, event, now)` returns the commands for `driver`, without I/O or a clock.
//!
//! Invariants:
//! - A container starts only in a ready sandbox with its volumes set up, and never twice at once.
//! - A healthy container is never restarted.
//! - The API object is deleted only after all processes have exited and the volumes are unmounted.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};

use super::{
    clock::Now,
    view::{Instance, InstanceState, View},
};
use crate::podspec::spec;
pub use types::{Cause, Change, Command, Event, Failure, Health, Operation, ProbeResult, Retry, Termination};

mod backoff;
mod containers;
mod kills;
mod resize;
mod sandbox;
mod termination;
mod types;

use backoff::next_retry;
pub(crate) use containers::{restarts_after, restarts_by_rule};
use termination::begin_termination;

/// The state of one pod.
#[derive(Debug, Clone)]
pub struct State {
    /// The API object.
    pub pod: Arc<Pod>,
    /// Its sandboxes and containers in the runtime.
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
    /// Why the resources of the spec cannot be allocated yet (PodResizePending).
    pub resize_rejection: Option<Retry>,
    /// The requested resources that `resize_rejection` refers to, by container.
    refused: BTreeMap<String, ResourceRequirements>,
    /// When the resize was first deferred, on the monotonic clock.
    deferred_since: Duration,
    /// Why allocated resources could not be actuated (PodResizeInProgress).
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
    reclaim_on_exit: bool,
    volume_retry: Option<Retry>,
    sandbox_retry: Option<Retry>,
    teardown_retry: Option<Retry>,
    crashes: BTreeMap<String, backoff::CrashBackoff>,
    /// How long the pod had been active when this state was created.
    age: Duration,
    /// When an instance was first seen exited, by container ID.
    exited_at: BTreeMap<String, Duration>,
    /// Instances that are being stopped for a restart, which happens regardless of their exit code.
    pub restarting: BTreeSet<String>,
    /// Instances whose preStop hook was started.
    pre_stop_started: BTreeSet<String>,
    /// The deadline for SIGKILL of each stopping instance, by container ID.
    kills: BTreeMap<String, Duration>,
    /// Failed stops of instances and sandboxes.
    kill_retries: BTreeMap<Operation, Retry>,
    /// Sandboxes whose stop succeeded. One that is merely not ready may still have its network.
    stopped: BTreeSet<String>,
    /// The restart count and the resources of containers that are being started, by name.
    starting: BTreeMap<String, (u32, ResourceRequirements)>,
    /// The changes of the resize in progress.
    resizing: Vec<Change>,
    busy: BTreeSet<Operation>,
    gone: bool,
    deleted: bool,
    removed: bool,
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
        self.view.of(name).filter(move |one| one.restarts < starting && one.state != InstanceState::Created)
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
            && !self.is_busy(&Operation::Start(instance.name.clone()));
        let started = running && (container.startup_probe.is_none() || known.started);
        Health { started, ready: started && (container.readiness_probe.is_none() || known.ready) }
    }

    fn wake_at(&mut self, time: Duration) {
        self.wake = Some(self.wake.map_or(time, |wake| wake.min(time)));
    }

    fn due(&mut self, retry: &Option<Retry>, now: Now) -> bool {
        match retry {
            Some(retry) if retry.until > now.monotonic => {
                self.wake_at(retry.until);
                false
            }
            _ => true,
        }
    }
}

/// Applies an event to the state and returns the commands to execute.
pub fn step(state: &mut State, event: Event, now: Now) -> Vec<Command> {
    let mut out = Vec::new();
    apply(state, event, now, &mut out);
    state.wake = None;
    if !state.seen {
        return out;
    }
    kills::retry(state, now, &mut out);
    if state.termination.is_none() {
        run(state, now, &mut out);
    }
    if state.termination.is_some() {
        termination::terminate(state, now, &mut out);
    }
    out
}

fn apply(state: &mut State, event: Event, now: Now, out: &mut Vec<Command>) {
    match event {
        Event::Pod(pod) => {
            let old = std::mem::replace(&mut state.pod, pod);
            backoff::on_update(state, &old);
            let grace = state.pod.metadata.deletion_grace_period_seconds;
            if state.pod.metadata.deletion_timestamp.is_some() {
                begin_termination(state, Cause::Deleted, grace, now);
            }
        }
        Event::Gone => {
            state.gone = true;
            begin_termination(state, Cause::Gone, state.pod.metadata.deletion_grace_period_seconds, now);
        }
        Event::Reject(failure) => {
            state.rejected = true;
            begin_termination(state, Cause::Failed(failure), None, now);
        }
        Event::Terminate { failure, grace, disruption } => {
            state.disrupted = disruption;
            begin_termination(state, Cause::Failed(failure), Some(grace), now);
        }
        Event::Reclaim if state.termination.is_some() => state.reclaim_on_exit = true,
        Event::Reclaim => containers::remove_dead_instances(state, &spec(&state.pod), 0, out),
        Event::Allocated(failure) => resize::allocation_done(state, failure, now, out),
        Event::Seen(view) => observe(state, view, now),
        Event::Done(operation, result) => on_done(state, operation, result.err(), now, out),
        Event::Probe(id, verdict) => on_probe(state, &id, verdict, now, out),
        Event::Tick => {}
    }
}

fn observe(state: &mut State, view: View, now: Now) {
    state.view = view;
    if !state.seen {
        state.seen = true;
        restore_from_status(state);
    }
    let known = |id: &String| state.view.containers.iter().any(|instance| instance.id == *id);
    state.health.retain(|id, _| known(id));
    state.actuated.retain(|id, _| known(id));
    state.exited_at.retain(|id, _| known(id));
    state.kills.retain(|id, _| known(id));
    state.restarting.retain(known);
    state.pre_stop_started.retain(known);
    for dead in state.view.containers.iter().filter(|instance| instance.state == InstanceState::Exited) {
        state.exited_at.entry(dead.id.clone()).or_insert(now.monotonic);
    }
}

/// Restores readiness and actuated resources from the pod's status after a kubelet restart. A ready container stays
/// ready until its probe fails, so that the restart does not remove endpoints.
fn restore_from_status(state: &mut State) {
    let status = state.pod.status.clone().unwrap_or_default();
    let known = status.container_statuses.into_iter().flatten();
    for known in known.chain(status.init_container_statuses.into_iter().flatten()) {
        let id = known.container_id.unwrap_or_default();
        let id = id.split_once("://").map_or("", |(_, id)| id).to_owned();
        let health = Health { started: known.started == Some(true), ready: known.ready };
        state.health.insert(id.clone(), health);
        state.actuated.insert(id, known.resources.unwrap_or_default());
    }
    // The status lacks a container whose start had not finished. It was started with its allocated resources.
    for instance in state.view.alive() {
        let allocated = state.allocated.get(&instance.name).cloned().unwrap_or_default();
        state.actuated.entry(instance.id.clone()).or_insert(allocated);
    }
    // The sandboxes of pods that terminated earlier are not stopped again, because a node may have thousands.
    if state.is_reported() && state.pod.metadata.deletion_timestamp.is_none() {
        state.stopped.extend(state.view.sandboxes.iter().filter(|one| !one.ready).map(|one| one.id.clone()));
    }
}

fn on_done(
    state: &mut State,
    operation: Operation,
    failure: Option<Failure>,
    now: Now,
    out: &mut Vec<Command>,
) {
    state.busy.remove(&operation);
    match operation {
        Operation::Volumes => {
            state.volumes = failure.is_none();
            state.volume_retry = failure.map(|failure| next_retry(state.volume_retry.as_ref(), failure, now));
        }
        Operation::Sandbox => {
            state.sandbox_retry =
                failure.map(|failure| next_retry(state.sandbox_retry.as_ref(), failure, now));
        }
        Operation::Start(name) => containers::on_started(state, name, failure, now),
        Operation::Resize => resize::on_done(state, failure, now, out),
        Operation::PreStop(_) => {}
        Operation::Stop(_) | Operation::StopSandbox(_) => kills::on_done(state, operation, failure, now),
        Operation::Teardown => {
            state.torn_down = failure.is_none();
            state.teardown_retry =
                failure.map(|failure| next_retry(state.teardown_retry.as_ref(), failure, now));
        }
        Operation::Delete => {
            state.deleted = failure.is_none();
            state.teardown_retry =
                failure.map(|failure| next_retry(state.teardown_retry.as_ref(), failure, now));
        }
        Operation::Remove => {
            // If the API object is gone, a failure is not retried here: the manager treats whatever remains
            // as an orphaned pod and removes it.
            state.removed = failure.is_none() || state.gone;
            let failure = failure.filter(|_| !state.removed);
            state.teardown_retry =
                failure.map(|failure| next_retry(state.teardown_retry.as_ref(), failure, now));
        }
    }
}

fn on_probe(state: &mut State, id: &str, verdict: ProbeResult, now: Now, out: &mut Vec<Command>) {
    let Some(instance) = state.view.containers.iter().find(|instance| instance.id == id).cloned() else {
        return;
    };
    let health = state.health.entry(id.to_owned()).or_default();
    let (what, grace) = match verdict {
        ProbeResult::Started => return health.started = true,
        ProbeResult::Ready(ready) => return health.ready = ready,
        ProbeResult::Unhealthy(grace) => ("liveness", grace),
        ProbeResult::StartupFailed(grace) => ("startup", grace),
    };
    if instance.state == InstanceState::Running && state.termination.is_none() {
        let message = containers::kill_message(state, &instance.name, &format!("failed {what} probe"));
        containers::restart(state, &instance, grace, message, now, out);
    }
}

/// Stops an instance, or repeats an earlier stop with a shorter grace period.
fn stop(
    state: &mut State,
    instance: &Instance,
    grace: i64,
    message: String,
    now: Now,
    out: &mut Vec<Command>,
) {
    let kill = now.monotonic + Duration::from_secs(grace.unsigned_abs());
    if state.kills.get(&instance.id).is_none_or(|known| kill + Duration::from_secs(1) <= *known) {
        state.kills.insert(instance.id.clone(), kill);
        state.busy.insert(Operation::Stop(instance.id.clone()));
        let hook = state.pre_stop_started.insert(instance.id.clone());
        let (name, id) = (instance.name.clone(), instance.id.clone());
        out.push(Command::Stop { name, id, hook, grace, message });
    }
}

fn begin(state: &mut State, operation: Operation, command: Command, out: &mut Vec<Command>) {
    if state.busy.insert(operation) {
        out.push(command);
    }
}

// The step for a pod that is not terminating.

fn run(state: &mut State, now: Now, out: &mut Vec<Command>) {
    let pod = state.pod.clone();
    let spec = spec(&pod);
    if let Some(failure) = deadline_exceeded(state, &spec, now) {
        let message = failure.message.clone();
        out.push(Command::Event { container: None, warning: false, reason: "DeadlineExceeded", message });
        return begin_termination(state, Cause::Failed(failure), None, now);
    }
    if containers::are_complete(state, &spec) {
        return begin_termination(state, Cause::Completed, None, now);
    }
    let retry = state.volume_retry.clone();
    if !state.volumes && state.due(&retry, now) {
        begin(state, Operation::Volumes, Command::Volumes, out);
    }
    let Some(sandbox) = state.view.ready_sandbox().map(|sandbox| sandbox.id.clone()) else {
        return sandbox::ensure(state, &spec, now, out);
    };
    // cri-dockerd lists a sandbox as ready before it has written the pod's resolv.conf.
    if !state.volumes || state.busy.contains(&Operation::Sandbox) {
        return;
    }
    containers::run(state, &spec, &sandbox, now, out);
    resize::run(state, &spec, now, out);
}

fn deadline_exceeded(state: &mut State, spec: &PodSpec, now: Now) -> Option<Failure> {
    let limit = Duration::from_secs(spec.active_deadline_seconds?.unsigned_abs());
    let active = state.age + now.monotonic.saturating_sub(state.since.monotonic);
    if active < limit {
        state.wake_at(now.monotonic + (limit - active));
        return None;
    }
    let message = "Pod was active on the node longer than the specified deadline".to_owned();
    Some(Failure::new("DeadlineExceeded", message))
}

#[cfg(test)]
mod tests;

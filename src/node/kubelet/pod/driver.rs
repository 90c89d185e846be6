//! The pod worker: one task per pod that executes the commands of its state machine.
//!
//! Invariants:
//! - Different operations of a pod run concurrently, but the same operation never runs twice at once.
//! - The state machine learns that an operation has finished only together with a runtime view that was read
//!   afterwards, so a stale view never looks like a lost container.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use parking_lot::RwLock;
use platform::tasks::first_panic;
use serde_json::Value;
use tokio::{
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    task::JoinSet,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    clock::Now,
    events::record_event,
    machine::{Command, Event, Failure, Operation, State, step},
    probe::Probes,
    status,
    view::{View, inspect},
};
use crate::{
    context::{Context, is_outdated},
    error::Result,
    metrics,
    podspec::{ephemeral, spec, uid},
    runtime,
};
use shared::Shared;
pub use shared::{Input, ResizeAdmission};

mod devices;
mod fencing;
pub(crate) mod orphan;
mod policy_gate;
mod post_start;
mod recovery;
mod resizing;
mod shared;
mod stopping;
mod work;

/// Refresh interval of volumes with content from the API.
const VOLUME_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The same interval during an outage of the API server.
const VOLUME_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Delay after a failed runtime query, and after a status patch that failed or had to be repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A pod's state, as its worker publishes it.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The API object with its newest status.
    pub pod: Arc<Pod>,
    /// The pod with its allocated resources, which differ from the spec during a resize.
    pub allocated: Arc<Pod>,
    /// When its resize was first deferred, on the monotonic clock.
    pub deferred_since: Option<Duration>,
    /// The pod's sandboxes and containers in the runtime.
    pub view: View,
    /// Whether it has terminated and no longer holds resources.
    pub terminated: bool,
    /// Whether the API server has its terminal phase.
    pub reported: bool,
}

/// The handle of a pod worker.
#[derive(Clone)]
pub struct Handle {
    send: UnboundedSender<Input>,
    snapshot: Arc<RwLock<Snapshot>>,
    /// Whether the pod's API object is removed. After a forced deletion, its containers may still run.
    pub(crate) is_removed: bool,
}

impl Handle {
    /// Sends a message to the worker.
    pub fn send(&self, input: Input) {
        // A worker that has finished needs no more input.
        let _ = self.send.send(input);
    }

    /// Whether the worker has finished.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.send.is_closed()
    }

    /// The pod's current state.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        self.snapshot.read().clone()
    }
}

/// Creates a pod worker; start it with [`Driver::run`].
#[must_use]
pub fn new(context: Arc<Context>, resize_rejection: ResizeAdmission, pod: Arc<Pod>) -> (Handle, Driver) {
    let (send, receive) = unbounded_channel();
    let mut state = State::new(pod.clone(), Now::read());
    let watched_version = version(&pod);
    state.max_crash_backoff = context.config.max_restart_period;
    let is_new = pod.status.as_ref().is_none_or(|status| status.start_time.is_none());
    let snapshot = Snapshot {
        pod,
        allocated: state.allocated_pod(),
        deferred_since: None,
        view: View::default(),
        terminated: false,
        reported: false,
    };
    let handle = Handle { send: send.clone(), snapshot: Arc::new(RwLock::new(snapshot)), is_removed: false };
    let driver = Driver {
        shared: Shared {
            context,
            resize_rejection,
            send,
            volumes: Arc::default(),
            termination: CancellationToken::new(),
        },
        receive,
        snapshot: handle.snapshot.clone(),
        state,
        tasks: JoinSet::new(),
        probes: Probes::default(),
        finished: Vec::new(),
        inspecting: false,
        inspect_again: false,
        patching: false,
        watched_version,
        last_patch: None,
        retry_at: None,
        refresh_at: Instant::now() + VOLUME_REFRESH_INTERVAL,
        is_done: false,
        first_seen: is_new.then(Instant::now),
    };
    (handle, driver)
}

/// A pod worker.
pub struct Driver {
    shared: Shared,
    receive: UnboundedReceiver<Input>,
    snapshot: Arc<RwLock<Snapshot>>,
    state: State,
    tasks: JoinSet<()>,
    probes: Probes,
    finished: Vec<(Operation, std::result::Result<(), Failure>)>,
    inspecting: bool,
    inspect_again: bool,
    patching: bool,
    /// The resourceVersion of the pod that the watch delivered last.
    watched_version: u64,
    /// The last status patch, until the API server has applied it.
    last_patch: Option<Value>,
    retry_at: Option<Instant>,
    refresh_at: Instant,
    is_done: bool,
    /// When the kubelet first saw a new pod, for the start latency metric.
    first_seen: Option<Instant>,
}

impl Driver {
    /// Runs until the pod is completely removed, or an operation has panicked.
    async fn work(&mut self) {
        if self.first_seen.is_some() {
            work::admit(&self.shared, &self.state.pod).await;
        }
        let directory = self.shared.context.config.pod_dir(uid(&self.state.pod));
        self.state.post_start_due = post_start::due(&directory);
        self.state.awaits_teardown = crate::volume::awaits_teardown(&directory);
        self.inspect();
        let now = self.state.pod.clone();
        self.event(Event::Pod(now));
        let mut devices = self.shared.context.devices.plugins.changed.subscribe();
        while !self.is_done {
            self.sync_outputs();
            let wake = self.wake();
            tokio::select! {
                Some(input) = self.receive.recv() => self.input(input),
                () = first_panic(&mut self.tasks) => return,
                () = tokio::time::sleep_until(wake) => self.tick(),
                () = tokio::time::sleep_until(self.refresh_at) => self.refresh(),
                _ = devices.changed() => {}
            }
            while let Ok(input) = self.receive.try_recv() {
                self.input(input);
            }
        }
    }

    fn wake(&self) -> Instant {
        let machine = self.state.wake.map(|wake| Instant::now() + wake.saturating_sub(Now::read().monotonic));
        let times = machine.into_iter().chain(self.retry_at);
        times.min().unwrap_or_else(|| Instant::now() + Duration::from_secs(3600))
    }

    fn tick(&mut self) {
        if self.retry_at.is_some_and(|time| time <= Instant::now()) {
            self.retry_at = None;
            if self.inspect_again || !self.finished.is_empty() {
                self.inspect();
            }
        }
        self.event(Event::Tick);
    }

    fn input(&mut self, input: Input) {
        match input {
            Input::Event(Event::Pod(pod)) => {
                let before = std::mem::replace(&mut self.watched_version, version(&pod));
                if !is_outdated(self.watched_version, before, version(&self.state.pod)) {
                    self.event(Event::Pod(pod));
                }
            }
            Input::Event(event) => self.event(event),
            Input::Inspect => self.inspect(),
            Input::Finished(operation, result) => {
                self.finished.push((operation, result));
                self.inspect();
            }
            Input::Inspected(count, view) => self.inspected(count, view),
            Input::RefreshFailed => self.refresh_at = Instant::now() + VOLUME_RETRY_INTERVAL,
            Input::Patched(result) => self.patched(result),
        }
    }

    fn event(&mut self, event: Event) {
        for command in step(&mut self.state, event, Now::read()) {
            self.perform(command);
        }
        if self.state.termination.is_some() {
            self.shared.termination.cancel();
        }
    }

    fn inspect(&mut self) {
        if self.inspecting {
            self.inspect_again = true;
            return;
        }
        self.inspecting = true;
        self.inspect_again = false;
        let shared = self.shared.clone();
        let pod = self.state.pod.clone();
        let count = self.finished.len();
        self.tasks.spawn(async move {
            let host_network = spec(&pod).host_network == Some(true);
            let view = inspect(shared.context.runtime.as_ref(), uid(&pod), host_network).await;
            let _ = shared.send.send(Input::Inspected(count, view));
        });
    }

    fn inspected(&mut self, count: usize, view: runtime::Result<View>) {
        self.inspecting = false;
        match view {
            Ok(view) => {
                self.event(Event::Seen(view));
                let done: Vec<_> = self.finished.drain(..count.min(self.finished.len())).collect();
                for (operation, result) in done {
                    self.event(Event::Done(operation, result));
                }
                if self.inspect_again || !self.finished.is_empty() {
                    self.inspect();
                }
            }
            Err(error) => {
                tracing::warn!(pod = %crate::podspec::full_name(&self.state.pod), %error, "cannot get the pod's state from the runtime");
                self.inspect_again = true;
                self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
            }
        }
    }

    fn refresh(&mut self) {
        self.refresh_at = Instant::now() + VOLUME_REFRESH_INTERVAL;
        let known = self.shared.volumes.lock().clone();
        if self.state.termination.is_some() || !self.state.volumes {
            return;
        }
        let shared = self.shared.clone();
        let pod = self.state.allocated_pod();
        let ips = self.ips();
        self.tasks.spawn(async move {
            let refresh = crate::volume::refresh(&shared.context, &pod, &ips, &known);
            if let Some(Err(error)) = shared.termination.run_until_cancelled(refresh).await {
                record_event(&shared.context, &pod, None, true, "FailedMount", error.chain());
                if error.is_api_outage() {
                    let _ = shared.send.send(Input::RefreshFailed);
                }
            }
        });
    }

    fn ips(&self) -> Vec<String> {
        let own = self.state.view.sandbox().map(|sandbox| sandbox.ips.clone()).unwrap_or_default();
        let host_network = spec(&self.state.pod).host_network == Some(true);
        let host = &self.shared.context.host;
        if host_network { host.ips.clone() } else { host.ordered(own) }
    }

    /// Brings the probes, the snapshot and the API status in line with the state.
    fn sync_outputs(&mut self) {
        let send = self.shared.send.clone();
        self.probes
            .sync(&self.state, &self.shared.context, move |event| drop(send.send(Input::Event(event))));
        let mut new = status::generate(&self.state, &self.shared.context.host, Now::read().wall);
        self.shared.context.devices.add_health(uid(&self.state.pod), &mut new);
        if new.phase.as_deref() == Some("Running")
            && let Some(since) = self.first_seen.take()
        {
            metrics::started(since.elapsed());
        }
        let (was, is) = (self.snapshot.read().allocated.clone(), self.state.allocated_pod());
        if !Arc::ptr_eq(&was, &is) && crate::volume::are_outdated(&was, &is) {
            self.refresh();
        }
        // This precedes the terminal status, after which a controller starts the next pod.
        if self.state.is_dead() && !self.snapshot.read().terminated {
            volume_node::links::release(&self.shared.context.config.pod_dir(uid(&self.state.pod)));
        }
        self.publish(&new);
        self.send_status(&new);
    }

    fn publish(&self, new: &PodStatus) {
        let mut snapshot = self.snapshot.write();
        if snapshot.pod.status.as_ref() != Some(new) || snapshot.pod.metadata != self.state.pod.metadata {
            let mut pod = (*self.state.pod).clone();
            pod.status = Some(new.clone());
            snapshot.pod = Arc::new(pod);
        }
        if snapshot.view != self.state.view {
            snapshot.view = self.state.view.clone();
        }
        snapshot.allocated = self.state.allocated_pod();
        snapshot.deferred_since = self.state.deferred_since();
        snapshot.terminated = self.state.is_dead();
        snapshot.reported = self.state.is_reported();
    }

    fn send_status(&mut self, new: &PodStatus) {
        // No status is sent before the first runtime view, because it would be less accurate than the stored one.
        if self.patching
            || self.state.is_deleting()
            || !self.state.seen
            || self.retry_at.is_some_and(|time| time > Instant::now())
        {
            return;
        }
        let old = self.state.pod.status.clone().unwrap_or_default();
        let patch = status::patch(uid(&self.state.pod), &old, new);
        let last = std::mem::replace(&mut self.last_patch, patch.clone());
        let Some(patch) = patch else { return };
        // If the API server or a webhook normalizes the status, the same patch is due again, so repetitions are
        // delayed.
        if last.as_ref() == Some(&patch) {
            self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
        }
        self.patching = true;
        let shared = self.shared.clone();
        let pod = self.state.pod.clone();
        self.tasks.spawn(async move {
            let result = shared.context.cluster.patch_status(&pod, &patch).await;
            let _ = shared.send.send(Input::Patched(result.map(|pod| pod.map(Box::new))));
        });
    }

    fn patched(&mut self, result: Result<Option<Box<Pod>>>) {
        self.patching = false;
        match result {
            Ok(Some(pod)) if version(&pod) >= version(&self.state.pod) => {
                self.event(Event::Pod(Arc::from(pod)))
            }
            Ok(Some(_)) => {}
            // The pod was deleted, and the watch will report that.
            Ok(None) => self.retry_at = Some(Instant::now() + RETRY_INTERVAL),
            Err(error) => {
                tracing::warn!(pod = %crate::podspec::full_name(&self.state.pod), error = error.chain(), "cannot update the pod status");
                self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
            }
        }
    }

    fn perform(&mut self, command: Command) {
        let shared = self.shared.clone();
        // Containers run with the allocated resources, even if the spec has changed since.
        let pod = self.state.allocated_pod();
        match command {
            Command::Event { container, warning, reason, message } => {
                record_event(&shared.context, &pod, container.as_deref(), warning, reason, message);
            }
            Command::Finished => self.is_done = true,
            Command::RemoveContainer(id) => {
                if let Some(instance) = self.state.view.containers.iter().find(|one| one.id == id) {
                    self.tasks.spawn(work::remove_container(shared, pod, instance.clone()));
                }
            }
            Command::RemoveSandbox(id) => {
                // After a failure, the sandbox is removed with its pod.
                self.tasks.spawn(async move { drop(shared.context.runtime.remove_sandbox(&id).await) });
            }
            Command::Delete => {
                let new = status::generate(&self.state, &shared.context.host, Now::read().wall);
                let old = pod.status.clone().unwrap_or_default();
                let patch = status::patch(uid(&pod), &old, &new);
                self.spawn(Operation::Delete, work::delete(shared, pod, patch));
            }
            Command::Volumes => self.spawn(Operation::Volumes, work::set_up_volumes(shared, pod, self.ips())),
            Command::Sandbox { attempt } => {
                self.spawn(Operation::Sandbox, work::create_sandbox(shared, pod, attempt))
            }
            Command::Start { name, restarts, sandbox } => {
                let ips = self.ips();
                let pod_spec = spec(&pod);
                let target = ephemeral::target(&pod_spec, &name).map(|target| self.state.view.target(target));
                let target = target.transpose();
                let start = work::Start { name: name.clone(), restarts, sandbox, ips, target };
                self.spawn(Operation::Start(name), start.run(shared, pod.clone()));
            }
            Command::PostStart { name, id } => {
                self.spawn(
                    Operation::Start(name.clone()),
                    post_start::run(shared, pod, name, id, self.ips()),
                );
            }
            Command::PreStop { name, id, grace } => {
                let stop = stopping::Stop { name, id: id.clone(), hook: true, grace, ips: self.ips() };
                self.spawn(Operation::PreStop(id), stop.prepare(shared, pod));
            }
            Command::Stop { name, id, hook, grace, message } => {
                let stop = stopping::Stop { name, id: id.clone(), hook, grace, ips: self.ips() };
                self.spawn(Operation::Stop(id), stop.run(shared, pod, message));
            }
            Command::Allocate => {
                let failure = (shared.resize_rejection)(&self.state.pod);
                self.event(Event::Allocated(failure));
            }
            Command::Resize(changes) => self.spawn(Operation::Resize, resizing::run(shared, pod, changes)),
            Command::StopSandbox(id) => {
                self.spawn(Operation::StopSandbox(id.clone()), stopping::stop_sandbox(shared, pod, id));
            }
            Command::Teardown => self.spawn(Operation::Teardown, work::tear_down(shared, pod)),
            Command::Remove => {
                self.spawn(Operation::Remove, work::remove(shared, pod, self.state.view.clone()))
            }
        }
    }

    fn spawn<F>(&mut self, operation: Operation, work: F)
    where
        F: Future<Output = std::result::Result<(), Failure>> + Send + 'static,
    {
        let send = self.shared.send.clone();
        let kind = match operation {
            Operation::Volumes | Operation::Sandbox | Operation::Start(_) | Operation::Resize => "sync",
            _ => "kill",
        };
        self.tasks.spawn(async move {
            let result = metrics::work(kind, work).await;
            let _ = send.send(Input::Finished(operation, result));
        });
    }
}

fn version(pod: &Pod) -> u64 {
    client::version(&pod.metadata)
}

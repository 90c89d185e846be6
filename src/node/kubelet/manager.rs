//! The pod manager: tracks the pods of this node and runs one worker for each.
//!
//! Invariants:
//! - There is one worker per pod UID, and a pod runs only if it passes admission.
//! - Orphaned pods, which the API server does not know, are killed, but only after the initial list of pods.
//! - A change in the runtime reaches the pod's worker within a second, or within ten if the runtime loses its event.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    path::Path,
    sync::{Arc, Weak},
    time::Duration,
};

use client::Change;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use platform::tasks::{contain, contained, spawn_restarting, vital};
use tokio::{
    sync::{Notify, mpsc, watch},
    task::JoinSet,
    time::{Instant, MissedTickBehavior},
};
use tokio_util::sync::CancellationToken;

use crate::{
    Error,
    cluster::mirrors::mirrored_hash,
    context::Context,
    logs, metrics,
    pod::{
        driver::{Handle, Input, Snapshot, orphan},
        machine::Event,
    },
    podspec::{name, namespace, uid},
    runtime::{Runtime, RuntimeError, cri, label},
    volume,
};

pub(crate) mod admission;
mod arrivals;
mod manifest;
pub(crate) mod manifests;
mod pace;
mod resizes;
mod static_pods;

/// Interval of listing all sandboxes and containers (upstream's PLEG).
const RELIST_INTERVAL: Duration = Duration::from_secs(1);
/// Retry interval for removing an orphaned pod.
const ORPHAN_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Interval of [`Manager::wait_until`].
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The pods of this node.
pub struct Manager {
    this: Weak<Self>,
    context: Arc<Context>,
    pods: Mutex<HashMap<String, Handle>>,
    /// Locked after `pods`.
    ledger: Mutex<arrivals::Ledger>,
    tasks: Mutex<JoinSet<()>>,
    /// The sum of the CPU requests of Burstable pods, in millicores.
    burstable: watch::Sender<i64>,
    /// UIDs of the orphaned pods that are being removed.
    killed: Arc<Mutex<HashSet<String>>>,
    /// The mirror pods of this node.
    mirrors: Mutex<Vec<Arc<Pod>>>,
    mirror_changed: Notify,
    /// The last reason for which each static pod was rejected, by UID.
    rejected_static_pods: Mutex<HashMap<String, String>>,
}

impl Manager {
    /// Creates a manager without pods.
    #[must_use]
    pub fn new(context: Arc<Context>) -> Arc<Self> {
        let (burstable, changes) = watch::channel(0);
        let mut tasks = JoinSet::new();
        tasks.spawn(vital(set_qos_shares(context.clone(), changes)));
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            context,
            pods: Mutex::new(HashMap::new()),
            tasks: Mutex::new(tasks),
            burstable,
            killed: Arc::default(),
            ledger: Mutex::default(),
            mirrors: Mutex::default(),
            mirror_changed: Notify::new(),
            rejected_static_pods: Mutex::default(),
        })
    }

    /// The current state of all pods.
    #[must_use]
    pub fn snapshots(&self) -> Vec<Snapshot> {
        self.handles().into_values().map(|handle| handle.snapshot()).collect()
    }

    /// The newest pod of this name. A force-deleted pod may still be terminating next to its replacement.
    #[must_use]
    pub fn find(&self, of: &str, called: &str) -> Option<Snapshot> {
        let named =
            self.snapshots().into_iter().filter(|one| namespace(&one.pod) == of && name(&one.pod) == called);
        named.max_by_key(|one| {
            let metadata = &one.pod.metadata;
            (metadata.creation_timestamp.as_ref().map(|time| time.0), metadata.deletion_timestamp.is_none())
        })
    }

    /// Sends an input to a pod's worker, if it has one.
    pub(crate) fn send(&self, uid: &str, input: Input) {
        if let Some(handle) = self.handles().get(uid) {
            handle.send(input);
        }
    }

    /// Sends an input to all pod workers.
    pub(crate) fn broadcast(&self, input: impl Fn() -> Input) {
        self.handles().values().for_each(|handle| handle.send(input()));
    }

    /// Waits until a condition holds for all of these pods; false when it does not within `limit`.
    pub(crate) async fn wait_until(
        &self,
        uids: &[String],
        limit: Duration,
        holds: fn(&Snapshot) -> bool,
    ) -> bool {
        let begun = Instant::now();
        let waits = |one: &Snapshot| !holds(one) && uids.iter().any(|id| id == uid(&one.pod));
        while self.snapshots().iter().any(waits) {
            if begun.elapsed() >= limit {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        true
    }

    fn handles(&self) -> HashMap<String, Handle> {
        self.pods.lock().clone()
    }

    /// Handles a watch event for a pod that is bound to this node.
    pub fn on_change(&self, change: &Change<Pod>) {
        if contain(|| self.apply_change(change)).is_none() {
            tracing::error!(pod = %change.key(), "a change was not handled because of a panic");
        }
    }

    fn apply_change(&self, change: &Change<Pod>) {
        if mirrored_hash(change.latest()).is_some() {
            return self.on_mirror_change(change);
        }
        let old_uid = change.old.as_ref().map(|pod| uid(pod).to_owned());
        let new_uid = change.new.as_ref().map(|pod| uid(pod).to_owned());
        if let Some(old) = old_uid.filter(|old| Some(old) != new_uid.as_ref())
            && let Some(handle) = self.pods.lock().get_mut(&old)
        {
            handle.is_removed = true;
            handle.send(Input::Event(Event::Gone));
        }
        if let Some(pod) = &change.new {
            self.update(pod.clone());
        }
    }

    /// Follows the runtime's state, drops finished workers, kills orphaned pods and rotates logs until `stop`.
    pub async fn run(self: Arc<Self>, synced: impl Future<Output = ()>, stop: CancellationToken) {
        let mut synced = std::pin::pin!(synced);
        let mut is_synced = false;
        let (send, mut events) = mpsc::channel(256);
        // These tasks are aborted when this function returns.
        let mut beside = JoinSet::new();
        beside.spawn(vital(forward_events(self.context.runtime.clone(), send)));
        spawn_restarting(&mut beside, "log rotation", self.clone(), Self::log_rotation_loop);
        let mut relist = tokio::time::interval(RELIST_INTERVAL);
        let mut pace = pace::Pace::new(Instant::now());
        let mut known = BTreeMap::new();
        let mut orphans = HashSet::new();
        relist.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.context.health.record_sync();
            tokio::select! {
                () = stop.cancelled() => break,
                () = &mut synced, if !is_synced => is_synced = true,
                _ = relist.tick() => {
                    if !is_synced || !orphans.is_empty() || self.pods.lock().values().any(Handle::is_closed) {
                        pace.record_work(Instant::now());
                    }
                    if pace.begin_relist(Instant::now()) {
                        self.relist(&mut known, &mut orphans, is_synced).await;
                    }
                }
                Some(event) = events.recv() => {
                    pace.has_events = event.is_some();
                    pace.record_work(Instant::now());
                    if let Some(uid) = event {
                        self.send(&uid, Input::Inspect);
                    }
                }
            }
        }
        // Only the workers stop; containers keep running.
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
    }

    async fn relist(
        &self,
        known: &mut BTreeMap<String, u64>,
        orphans: &mut HashSet<String>,
        is_synced: bool,
    ) {
        let runtime = &self.context.runtime;
        let lists = async { tokio::try_join!(runtime.list_sandboxes(None), runtime.list_containers(None)) };
        let (sandboxes, containers) = match metrics::relist(lists).await {
            Ok(lists) => lists,
            Err(error) => return tracing::warn!(%error, "cannot list sandboxes and containers"),
        };
        let mut prints = fingerprints(&sandboxes, &containers);
        // After a power loss or a failed unmount, only a pod's directory may be left.
        for uid in volume::pods(&self.context) {
            prints.entry(uid).or_default();
        }
        self.remove_finished_workers();
        if is_synced && let Some(fence) = &self.context.fence {
            // Hold the lock, so that a pod that is being added right now is not dropped from self-fencing.
            let pods = self.pods.lock();
            fence.retain(|uid| pods.contains_key(uid) || prints.contains_key(uid));
        }
        let handles = self.handles();
        for (uid, print) in &prints {
            match handles.get(uid) {
                Some(handle) if known.get(uid) != Some(print) => handle.send(Input::Inspect),
                Some(_) => {}
                // Orphans cannot be identified before the initial list of pods.
                None if !is_synced => {}
                // A pod must be seen without a worker twice in a row, because its worker may have just finished.
                None if !orphans.insert(uid.clone()) => self.kill(uid, &sandboxes, &containers).await,
                None => {}
            }
        }
        for uid in known.keys().filter(|uid| !prints.contains_key(*uid)) {
            if let Some(handle) = handles.get(uid) {
                handle.send(Input::Inspect);
            }
        }
        orphans.retain(|uid| prints.contains_key(uid) && !handles.contains_key(uid));
        *known = prints;
    }

    fn remove_finished_workers(&self) {
        let mut pods = self.pods.lock();
        pods.retain(|_, handle| !handle.is_closed());
    }

    /// Removes the containers, cgroup, logs and volumes of an orphaned pod.
    async fn kill(&self, uid: &str, sandboxes: &[cri::PodSandbox], containers: &[cri::Container]) {
        let killed = self.killed.clone();
        if !killed.lock().insert(uid.to_owned()) {
            return;
        }
        tracing::info!(uid, "killing a pod that is not bound to this node");
        let context = self.context.clone();
        let of = |labels: &HashMap<String, String>| labels.get(label::POD_UID).is_some_and(|of| of == uid);
        let sandboxes: Vec<String> =
            sandboxes.iter().filter(|one| of(&one.labels)).map(|one| one.id.clone()).collect();
        let containers: Vec<cri::Container> =
            containers.iter().filter(|one| of(&one.labels)).cloned().collect();
        let uid = uid.to_owned();
        let mut tasks = self.tasks.lock();
        tasks.spawn(async move {
            let done = async {
                orphan::remove(&context, &sandboxes, &containers).await?;
                let removed = context.cgroups.remove(&uid).await;
                removed.map_err(Error::file("remove the cgroup of pod", Path::new(&uid)))?;
                context.devices.release(&uid).await?;
                logs::remove_pod(&context.config, &uid).await;
                volume::remove_all(&context, &uid).await
            };
            let failure = match contained(done).await {
                Some(result) => result.err().map(|error| error.chain()),
                None => Some("a panic".to_owned()),
            };
            if let Some(error) = failure {
                tracing::warn!(uid, error, "cannot remove the orphaned pod, trying again");
                tokio::time::sleep(ORPHAN_RETRY_INTERVAL).await;
            }
            killed.lock().remove(&uid);
        });
    }

    /// Rotates logs until dropped.
    async fn log_rotation_loop(self: Arc<Self>) {
        let mut rotate = tokio::time::interval(self.context.config.log_monitor_interval);
        rotate.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            rotate.tick().await;
            self.rotate_logs().await;
        }
    }

    async fn rotate_logs(&self) {
        let context = &self.context;
        let config = &self.context.config;
        for snapshot in self.snapshots() {
            for instance in snapshot.view.alive() {
                let path = log_path(context, &snapshot.pod, &instance.name, instance.restarts);
                let reopen = context.runtime.reopen_log(&instance.id);
                if let Err(error) = logs::rotate(&path, config.log_size, config.log_files, reopen).await {
                    tracing::warn!(path = %path.display(), %error, "cannot rotate the log, trying again");
                }
                logs::link(config, &snapshot.pod, &instance.name, instance.restarts, &instance.id);
            }
        }
        logs::remove_dangling_links(config);
    }
}

/// The path of a container instance's log.
#[must_use]
pub fn log_path(context: &Context, pod: &Pod, container: &str, restarts: u32) -> std::path::PathBuf {
    crate::logs::log_dir(&context.config, pod).join(container).join(format!("{restarts}.log"))
}

/// Forwards the pod UIDs of the runtime's container events until dropped, and resubscribes after a runtime restart.
/// `None` is the end of a subscription.
async fn forward_events(runtime: Arc<dyn Runtime>, pods: mpsc::Sender<Option<String>>) {
    loop {
        match runtime.events().await {
            Ok(mut stream) => {
                while let Some(uid) = stream.recv().await {
                    if pods.send(Some(uid)).await.is_err() {
                        return;
                    }
                }
                let _ = pods.send(None).await;
            }
            Err(RuntimeError::Unimplemented { .. }) => return,
            Err(error) => tracing::debug!(%error, "cannot subscribe to container events"),
        }
        tokio::time::sleep(RELIST_INTERVAL).await;
    }
}

/// A hash per pod UID that changes whenever one of its sandboxes or containers changes state.
fn fingerprints(sandboxes: &[cri::PodSandbox], containers: &[cri::Container]) -> BTreeMap<String, u64> {
    use std::hash::{DefaultHasher, Hash, Hasher};
    let one = |id: &str, state: i32| {
        let mut hasher = DefaultHasher::new();
        (id, state).hash(&mut hasher);
        hasher.finish()
    };
    let sandboxes = sandboxes.iter().map(|sandbox| (&sandbox.labels, one(&sandbox.id, sandbox.state)));
    let containers =
        containers.iter().map(|container| (&container.labels, one(&container.id, container.state)));
    let mut prints = BTreeMap::new();
    for (labels, print) in sandboxes.chain(containers) {
        if let Some(uid) = labels.get(label::POD_UID) {
            let sum: &mut u64 = prints.entry(uid.clone()).or_default();
            *sum = sum.wrapping_add(print);
        }
    }
    prints
}

/// Updates the CPU shares of the QoS cgroups when the pods' requests change.
async fn set_qos_shares(context: Arc<Context>, mut burstable: watch::Receiver<i64>) {
    while burstable.changed().await.is_ok() {
        let milli = *burstable.borrow_and_update();
        context.cgroups.set_qos_shares(milli).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_runtime::Fake;

    #[tokio::test]
    async fn events_resume_after_a_runtime_restart() {
        let runtime = Fake::default();
        for uid in ["before", "after"] {
            let (send, events) = mpsc::channel(1);
            send.try_send(uid.to_owned()).unwrap();
            runtime.queue_events(events);
        }
        let (send, mut pods) = mpsc::channel(4);
        forward_events(Arc::new(runtime), send).await;
        for expect in [Some("before"), None, Some("after"), None] {
            assert_eq!(pods.recv().await.unwrap().as_deref(), expect);
        }
    }
}

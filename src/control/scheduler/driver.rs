//! The scheduler's I/O: feeds the state from informers and, while leading, binds pods, reports failures and
//! preempts.
//!
//! Invariants:
//! - Every write of a leadership term uses that term's fenced client.
//! - A standby keeps its state up to date as the leader does.
//! - A pod whose binding failed is no longer assumed and is retried. So is a pod whose status was not written.

mod devices;
mod error;
mod extenders;
mod status;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{
    Change, Client, Decode, EventType, RawObject, Recorder, Store, SyncState, inform, raw_api, reference,
};
use k8s_openapi::api::core::v1::{Binding, Namespace, Node, ObjectReference, Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Api;
use kube::api::PostParams;
use kube::runtime::watcher;
use parking_lot::{Mutex, MutexGuard};
use platform::tasks::{contained, spawn_restarting};
use serde_json::Value;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;

use crate::extender::Extender;
use crate::metrics::Metrics;
use crate::pod::{PendingPod, PodInfo};
use crate::state::{Action, Settings, State};
use error::BindError;
pub(crate) use extenders::Extenders;

/// Maximum number of concurrent API requests.
const MAX_REQUESTS: usize = 100;
/// The loop wakes at least this often, even when idle.
const MAX_SLEEP: Duration = Duration::from_secs(30);

/// The scheduler; cheap to clone.
#[derive(Clone)]
pub(crate) struct Driver {
    inner: Arc<Inner>,
}

struct Inner {
    state: Mutex<State>,
    wake: Notify,
    origin: Instant,
    metrics: Metrics,
    /// By scheduler name.
    recorders: BTreeMap<String, Recorder>,
    extenders: Extenders,
    requests: Arc<Semaphore>,
    /// Signals changes to claims, volumes and other storage objects.
    volumes: watch::Sender<()>,
    /// Only pods with ResourceClaims wait for these informers, because their API may be turned off.
    device_informers: Mutex<Vec<SyncState>>,
}

impl Driver {
    pub(crate) fn new(
        settings: Settings,
        extenders: Extenders,
        recorders: BTreeMap<String, Recorder>,
        metrics: Metrics,
    ) -> Self {
        let inner = Inner {
            state: Mutex::new(State::new(settings)),
            wake: Notify::new(),
            origin: Instant::now(),
            metrics,
            recorders,
            extenders,
            requests: Arc::new(Semaphore::new(MAX_REQUESTS)),
            volumes: watch::Sender::new(()),
            device_informers: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.inner.state.lock()
    }

    fn now(&self) -> Duration {
        self.inner.origin.elapsed()
    }

    /// Changes the state and wakes the loop.
    fn change(&self, change: impl FnOnce(&mut State, Duration)) {
        let now = self.now();
        let lengths = {
            let mut state = self.state();
            change(&mut state, now);
            state.queue.lengths()
        };
        self.inner.metrics.queue(lengths);
        self.inner.wake.notify_one();
    }

    /// Starts the informers.
    pub(crate) fn start_informers(&self, client: &Client, tasks: &mut JoinSet<()>) -> Vec<SyncState> {
        let kube = client.kube();
        let me = self.clone();
        let nodes = inform_all(&kube, tasks, move |c: Change<Node>| {
            me.change(|state, now| state.node(c.old.as_ref(), c.new.as_ref(), now));
        });
        let me = self.clone();
        let keeps_objects = self.state().settings.extenders.iter().any(Extender::reads_victims);
        let profiles = self.state().settings.profiles.clone();
        let store = Store::<PodInfo>::default().with_transform(move |pod| {
            if !keeps_objects {
                pod.trim(|scheduler| profiles.names().any(|name| name == scheduler));
            }
        });
        let pods = inform(store, Api::all(kube.clone()), watcher::Config::default(), tasks, move |c| {
            me.change(|state, now| state.pod(c.old.as_ref(), c.new.as_ref(), now));
        });
        let me = self.clone();
        let namespaces = inform_all(&kube, tasks, move |c: Change<Namespace>| {
            me.change(|state, now| namespace(state, &c, now));
        });
        let me = self.clone();
        let services = inform_all(&kube, tasks, move |c: Change<Service>| {
            me.change(|state, now| service(state, &c, now));
        });
        if self.state().settings.gang_scheduling {
            // Startup does not wait for this informer: if Workloads are not served, only pods that refer to
            // one stay pending.
            let me = self.clone();
            inform_all(&kube, tasks, move |c| {
                me.change(|state, now| state.workload(&c, now));
            });
        }
        self.start_device_informers(&kube, tasks);
        let me = self.clone();
        let claims = self.start_storage_informer(&kube, tasks, State::claim);
        let volumes = self.start_storage_informer(&kube, tasks, State::volume);
        let classes = self.start_storage_informer(&kube, tasks, State::class);
        let csi_nodes = self.start_storage_informer(&kube, tasks, State::csi_node);
        let csi_drivers = self.start_storage_informer(&kube, tasks, State::csi_driver);
        let capacities = self.start_storage_informer(&kube, tasks, State::capacity);
        let attachments = self.start_storage_informer(&kube, tasks, State::attachment);
        let budgets = inform_all(&kube, tasks, move |c: Change<PodDisruptionBudget>| {
            me.change(|state, _| budget(state, &c));
        });
        vec![
            pods,
            nodes,
            namespaces,
            services,
            budgets,
            claims,
            volumes,
            classes,
            csi_nodes,
            csi_drivers,
            capacities,
            attachments,
        ]
    }

    fn start_device_informers(&self, kube: &kube::Client, tasks: &mut JoinSet<()>) {
        let [claims, slices, classes, rules] = [(); 4].map(|()| self.clone());
        *self.inner.device_informers.lock() = vec![
            inform_all(kube, tasks, move |c| claims.change(|state, now| state.resource_claim(&c, now))),
            inform_all(kube, tasks, move |c| slices.change(|state, now| state.slice(&c, now))),
            inform_all(kube, tasks, move |c| classes.change(|state, now| state.device_class(&c, now))),
            inform_all(kube, tasks, move |c| rules.change(|state, now| state.taint_rule(&c, now))).optional(),
        ];
    }

    /// Starts an informer for a storage kind.
    fn start_storage_informer<K>(
        &self,
        kube: &kube::Client,
        tasks: &mut JoinSet<()>,
        change: fn(&mut State, &Change<K>, Duration),
    ) -> SyncState
    where
        K: kube::Resource<DynamicType = ()> + Decode + Clone + Send + Sync + 'static,
    {
        let me = self.clone();
        inform_all(kube, tasks, move |c: Change<K>| {
            me.change(|state, now| change(state, &c, now));
            me.inner.volumes.send_replace(());
        })
    }

    /// Schedules with `client` until dropped.
    pub(crate) async fn lead(self, client: Client) {
        self.change(State::recover);
        let mut requests = JoinSet::new();
        spawn_restarting(&mut requests, "claims", (self.clone(), client.clone()), |(me, client)| {
            me.catch_up_on_claims(client)
        });
        loop {
            while requests.try_join_next().is_some() {}
            let started = Instant::now();
            let now = self.now();
            let act = self.state().step(rand::random(), now);
            match act {
                Some(act) => {
                    self.inner.metrics.decided(started.elapsed().as_secs_f64());
                    self.spawn(act, client.clone(), started, &mut requests);
                    tokio::task::yield_now().await;
                }
                None => self.sleep(&mut requests).await,
            }
        }
    }

    async fn sleep(&self, requests: &mut JoinSet<()>) {
        let next = self.state().queue.next_wake();
        let pause = next.map_or(MAX_SLEEP, |at| at.saturating_sub(self.now())).min(MAX_SLEEP);
        tokio::select! {
            () = self.inner.wake.notified() => {}
            () = tokio::time::sleep(pause) => {}
            Some(_) = requests.join_next() => {}
        }
    }

    fn spawn(&self, act: Action, client: Client, started: Instant, requests: &mut JoinSet<()>) {
        let me = self.clone();
        requests.spawn(async move {
            let pod = act.pod().clone();
            let is_consulting = matches!(act, Action::Consult { .. } | Action::Preempt { .. });
            if contained(me.perform(act, &client, started)).await.is_none() {
                me.change(|state, now| state.on_panic(&pod, is_consulting, now));
            }
        });
    }

    async fn perform(&self, act: Action, client: &Client, started: Instant) {
        match act {
            Action::Bind { pod, node, volumes, has_devices } => {
                if let Some(chosen) = volumes
                    && !self.has_volumes(client, &pod, &node, chosen).await
                {
                    return;
                }
                if !has_devices || self.has_devices(client, &pod, &node).await {
                    self.bind(client, &pod, &node, started).await;
                }
            }
            Action::Refuse { pod, message, plan } => {
                let Ok(_permit) = self.inner.requests.acquire().await else { return };
                let seconds = started.elapsed().as_secs_f64();
                self.inner.metrics.attempt("unschedulable", pod.scheduler_name(), seconds);
                self.report_unschedulable(client, &pod, &message).await;
                match plan {
                    Some(plan) => self.preempt(client, &pod, &plan).await,
                    None => self.free_stranded_claims(client, &pod).await,
                }
            }
            Action::Preempt { pod, message, candidates } => {
                let candidates = self.inner.extenders.process_preemption(&pod, candidates).await;
                let mut next = None;
                self.change(|state, now| next = state.on_preemption_results(pod, message, candidates, now));
                if let Some(next) = next {
                    Box::pin(self.perform(next, client, started)).await;
                }
            }
            Action::Wait { pod, node } => self.report_expected_node(client, &pod, &node).await,
            Action::Consult { pod, nodes } => {
                if let Some(next) = self.call_extenders(client, pod, nodes, started).await {
                    Box::pin(self.perform(next, client, started)).await;
                }
            }
        }
    }

    /// Records an event about the pod `about`, with the scheduler name of the pod `by` as its source.
    fn record_event(
        &self,
        by: &PendingPod,
        about: &PodInfo,
        kind: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        if let Some(recorder) = self.inner.recorders.get(by.scheduler_name()) {
            recorder.event(&reference(about), kind, reason, message);
        }
    }

    async fn bind(&self, client: &Client, pod: &PendingPod, node: &str, started: Instant) {
        let history = self.state().queue.history(pod.uid());
        let (result, stage) = match self.inner.extenders.bind(client, pod, node).await {
            Some(result) => (result.map_err(BindError::from), "binding rejected: "),
            None => (self.create_binding(client, pod, node).await, "running Bind plugin \"DefaultBinder\": "),
        };
        let seconds = started.elapsed().as_secs_f64();
        match result {
            Ok(()) => {
                self.inner.metrics.attempt("scheduled", pod.scheduler_name(), seconds);
                if let Some((added, attempts)) = history {
                    self.inner.metrics.bound(self.now().saturating_sub(added).as_secs_f64(), attempts);
                }
                let message = format!("Successfully assigned {}/{} to {node}", pod.namespace(), pod.name());
                self.record_event(pod, pod, EventType::Normal, "Scheduled", message);
            }
            Err(error) => {
                let why = self.requeue(pod, error);
                tracing::warn!(pod = pod.name(), namespace = pod.namespace(), node, why, "binding failed");
                self.inner.metrics.attempt("error", pod.scheduler_name(), seconds);
                self.report_error(client, pod, &format!("{stage}{why}")).await;
            }
        }
    }

    /// Requeues a pod that could not be bound, and returns the reason.
    fn requeue(&self, pod: &PodInfo, error: BindError) -> String {
        let handle = if error.is_outage { State::on_binding_stalled } else { State::on_binding_failed };
        self.change(|state, now| handle(state, pod.uid(), now));
        error.why
    }

    async fn create_binding(&self, client: &Client, pod: &PendingPod, node: &str) -> Result<(), BindError> {
        let _permit = self.inner.requests.acquire().await;
        let api = pods_api(client, pod);
        let binding = binding(pod, node);
        let parameters = PostParams::default();
        let created = api.create_subresource::<_, Value>("binding", pod.name(), &parameters, &binding).await;
        created.map(drop).map_err(BindError::from)
    }
}

fn namespace(state: &mut State, change: &Change<Namespace>, now: Duration) {
    let labels = |n: &Arc<Namespace>| n.metadata.labels.clone().unwrap_or_default();
    let name = change.latest().metadata.name.clone().unwrap_or_default();
    let new = change.new.as_ref().map(labels);
    let changed = change.old.as_ref().map(labels) != new;
    state.snapshot.set_namespace(&name, new);
    if changed && change.old.is_some() {
        state.other(now);
    }
}

fn service(state: &mut State, change: &Change<Service>, now: Duration) {
    let meta = &change.latest().metadata;
    match &change.new {
        Some(service) => state.snapshot.set_service(service),
        None => state.snapshot.remove_service(
            meta.namespace.as_deref().unwrap_or_default(),
            meta.name.as_deref().unwrap_or_default(),
        ),
    }
    state.other(now);
}

fn budget(state: &mut State, change: &Change<PodDisruptionBudget>) {
    let meta = &change.latest().metadata;
    match &change.new {
        Some(budget) => state.snapshot.set_budget(budget),
        None => state.snapshot.remove_budget(
            meta.namespace.as_deref().unwrap_or_default(),
            meta.name.as_deref().unwrap_or_default(),
        ),
    }
}

fn binding(pod: &PendingPod, node: &str) -> Binding {
    Binding {
        metadata: ObjectMeta {
            name: Some(pod.name().to_owned()),
            namespace: Some(pod.namespace().to_owned()),
            uid: Some(pod.uid().to_owned()),
            ..ObjectMeta::default()
        },
        target: ObjectReference {
            kind: Some("Node".to_owned()),
            name: Some(node.to_owned()),
            ..ObjectReference::default()
        },
    }
}

/// Starts an informer for all objects of a kind.
fn inform_all<K>(
    kube: &kube::Client,
    tasks: &mut JoinSet<()>,
    on_change: impl Fn(Change<K>) + Send + 'static,
) -> SyncState
where
    K: kube::Resource<DynamicType = ()> + Decode + Clone + Send + Sync + 'static,
{
    inform(Store::<K>::default(), Api::all(kube.clone()), watcher::Config::default(), tasks, on_change)
}

/// The pods of `pod`'s namespace. Responses are not decoded.
fn pods_api(client: &Client, pod: &PodInfo) -> Api<RawObject> {
    raw_api(Api::<Pod>::namespaced(client.kube(), pod.namespace()))
}

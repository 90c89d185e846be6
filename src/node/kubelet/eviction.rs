//! Node-pressure eviction: terminates pods before the node runs out of memory, disk space or process IDs.
//!
//! Invariants:
//! - Deleted local volumes, dead containers and unused images are removed before a pod is evicted for disk space.
//! - Pods are evicted for pressure one at a time; the next check waits until the pod's containers are removed.
//! - Pods that exceed their own storage limits are evicted regardless of node pressure.

pub(crate) mod image_gc;
mod limits;
mod observation;
mod rank;
mod unlinked;
mod usage;

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use client::EventType;

use crate::{
    config::thresholds::{Pressure, Threshold},
    context::Context,
    manager::Manager,
    pod::{
        clock::Now,
        driver::{Input, Snapshot},
        machine::{Event, Failure},
    },
    podspec::{full_name, spec, uid},
};
use image_gc::ImageGc;
use observation::{Observations, Tracker};
use rank::{Candidate, Disks};
pub(crate) use rank::{PodUsage, Space};
pub(crate) use usage::measure_pods as pod_usage;

/// Interval of checks.
const MONITORING_INTERVAL: Duration = Duration::from_secs(10);
/// Longest pause between two measurements of pods' storage. One slow answer of the runtime must not suspend them.
const MAX_MEASUREMENT_PAUSE: Duration = Duration::from_secs(60);
/// Longest wait for an evicted pod to terminate before the next check, beyond its grace period.
const POD_CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that the runtime takes to free the space of removed containers and images.
const RECLAIM_DELAY: Duration = Duration::from_secs(2);
/// Reason of evicted pods and of their events.
const EVICTED_REASON: &str = "Evicted";

struct Evictor {
    context: Arc<Context>,
    manager: Arc<Manager>,
    images: Arc<ImageGc>,
    thresholds: Vec<Threshold>,
    tracker: Tracker,
    /// UIDs of evicted pods that are still terminating.
    evicted: HashSet<String>,
    /// Time of the next check of pods' storage limits. To spare the disk, measuring takes at most a tenth of the
    /// time.
    count_at: Instant,
}

/// Runs the checks until dropped.
pub(crate) async fn run(context: Arc<Context>, manager: Arc<Manager>, images: Arc<ImageGc>) {
    let thresholds = context.config.thresholds.list(context.config.enforce_allocatable);
    let (tracker, evicted, count_at) = (Tracker::default(), HashSet::new(), Instant::now());
    let mut evictor = Evictor { context, manager, images, thresholds, tracker, evicted, count_at };
    loop {
        let (gone, grace) = evictor.check().await;
        if gone.is_empty() {
            tokio::time::sleep(MONITORING_INTERVAL).await;
        } else {
            let limit = Duration::from_secs(grace.unsigned_abs()).saturating_add(POD_CLEANUP_TIMEOUT);
            let is_cleaned_up = |one: &Snapshot| one.terminated && one.view.containers.is_empty();
            evictor.manager.wait_until(&gone, limit, is_cleaned_up).await;
        }
    }
}

impl Evictor {
    fn pods(&self) -> Vec<Snapshot> {
        let mut pods = self.manager.snapshots();
        pods.retain(|one| !one.terminated && !self.evicted.contains(uid(&one.pod)));
        pods
    }

    async fn observe(&mut self) -> (Observations, Disks, Option<Threshold>) {
        let (levels, disks) = usage::observe(&self.context, &self.manager.snapshots()).await;
        let transition = self.context.config.pressure_transition;
        let found = self.tracker.check(&self.thresholds, &levels, transition, Now::read().monotonic);
        self.context.health.set_pressures(found.pressures);
        (levels, disks, found.due)
    }

    /// Runs one check. Returns the UIDs of the pods that it evicted, and their grace period.
    async fn check(&mut self) -> (Vec<String>, i64) {
        let known: HashSet<String> =
            self.manager.snapshots().iter().map(|one| uid(&one.pod).to_owned()).collect();
        self.evicted.retain(|uid| known.contains(uid));
        let (mut levels, mut disks, mut due) = self.observe().await;
        let over_limit = self.evict_over_limit().await;
        if !over_limit.is_empty() {
            return (over_limit, 0);
        }
        let Some(threshold) = due else { return (Vec::new(), 0) };
        self.report_threshold(&threshold);
        if threshold.signal.pressure() == Pressure::Disk {
            self.reclaim().await;
            (levels, disks, due) = self.observe().await;
        }
        let Some(threshold) = due else { return (Vec::new(), 0) };
        let pods = usage::measure_pods(&self.context, self.pods()).await;
        let Some(first) = rank::rank(pods, threshold.signal, disks).into_iter().next() else {
            tracing::warn!(
                resource = threshold.signal.resource(),
                "an eviction threshold is met, and there is no pod to evict"
            );
            return (Vec::new(), 0);
        };
        let (message, annotations) =
            rank::explain(&first, &threshold, levels.get(&threshold.signal).copied());
        let grace = match threshold.grace {
            None => 0,
            Some(_) => {
                let own = spec(&first.pod).termination_grace_period_seconds.unwrap_or(30);
                own.min(self.context.config.eviction_grace)
            }
        };
        self.context.health.evicted(threshold.signal.name());
        (vec![self.evict(&first, message, Some(annotations), grace)], grace)
    }

    fn report_threshold(&self, threshold: &Threshold) {
        let resource = threshold.signal.resource();
        tracing::warn!(resource, signal = ?threshold.signal, "an eviction threshold is met, reclaiming the resource");
        let message = format!("Attempting to reclaim {resource}");
        self.context.node_event(EventType::Warning, "EvictionThresholdMet", message);
    }

    /// Removes deleted local volumes, dead containers and unused images.
    async fn reclaim(&self) {
        crate::node::volumes::tidy(&self.context).await;
        self.manager.broadcast(|| Input::Event(Event::Reclaim));
        tokio::time::sleep(RECLAIM_DELAY).await;
        if let Err(error) = self.images.remove_unused().await {
            tracing::warn!(%error, "cannot remove unused images");
        }
        tokio::time::sleep(RECLAIM_DELAY).await;
    }

    /// Evicts the pods that exceed their own ephemeral storage limits.
    async fn evict_over_limit(&mut self) -> Vec<String> {
        let begun = Instant::now();
        if begun < self.count_at || !self.context.config.storage_isolation {
            return Vec::new();
        }
        let limited: Vec<Snapshot> =
            self.pods().into_iter().filter(|one| limits::is_limited(&one.pod)).collect();
        if limited.is_empty() {
            return Vec::new();
        }
        let pods = usage::measure_pods(&self.context, limited).await;
        self.count_at = Instant::now() + (begun.elapsed() * 10).min(MAX_MEASUREMENT_PAUSE);
        let excess = |one: &Candidate| limits::exceeded(&one.pod, one.used.as_ref()?);
        let over_limit = pods.iter().filter(|one| !crate::manager::admission::is_critical(&one.pod));
        let over_limit: Vec<_> = over_limit.filter_map(|one| Some((one, excess(one)?))).collect();
        let mut evicted = Vec::new();
        for (one, (signal, message)) in over_limit {
            self.context.health.evicted(signal);
            evicted.push(self.evict(one, message, None, 0));
        }
        evicted
    }

    /// `pressure` has the annotations of the Event if the node is at fault, and not the pod's own limit.
    fn evict(
        &mut self,
        one: &Candidate,
        message: String,
        pressure: Option<BTreeMap<String, String>>,
        grace: i64,
    ) -> String {
        let id = uid(&one.pod).to_owned();
        tracing::warn!(pod = %full_name(&one.pod), why = message, "evicting a pod");
        let (about, disruption) = (client::reference(one.pod.as_ref()), pressure.is_some());
        let (reason, annotations) = (EVICTED_REASON.to_owned(), pressure.unwrap_or_default());
        self.context.recorder.annotated_event(
            &about,
            EventType::Warning,
            reason,
            message.clone(),
            annotations,
        );
        let failure = Failure::new(EVICTED_REASON, message);
        self.manager.send(&id, Input::Event(Event::Terminate { failure, grace, disruption }));
        self.manager.send(&id, Input::Event(Event::Reclaim));
        self.evicted.insert(id.clone());
        id
    }
}

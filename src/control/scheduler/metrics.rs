//! Metrics under upstream's names.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::queue::Lengths;

/// Labels of an attempt.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub(crate) struct Attempt {
    result: &'static str,
    profile: String,
}

/// Label that names a sub-queue.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub(crate) struct Part {
    queue: &'static str,
}

type Durations = Family<Attempt, Histogram, fn() -> Histogram>;

/// All of the scheduler's metrics.
#[derive(Clone)]
pub(crate) struct Metrics {
    attempts: Family<Attempt, Counter>,
    durations: Durations,
    algorithm: Histogram,
    pending: Family<Part, Gauge>,
    sli: Histogram,
    tries: Histogram,
    preemptions: Counter,
    victims: Histogram,
}

fn seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 15))
}

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            attempts: Family::default(),
            durations: Family::new_with_constructor(seconds),
            algorithm: seconds(),
            pending: Family::default(),
            sli: Histogram::new(exponential_buckets(0.01, 2.0, 20)),
            tries: Histogram::new(exponential_buckets(1.0, 2.0, 5)),
            preemptions: Counter::default(),
            victims: Histogram::new(exponential_buckets(1.0, 2.0, 7)),
        };
        let registry_of = |r: &mut Registry, m: &Self| {
            r.register(
                "scheduler_schedule_attempts",
                "Attempts to schedule pods, by the result",
                m.attempts.clone(),
            );
            let help = "Scheduling attempt latency in seconds (algorithm and, if scheduled, binding)";
            r.register("scheduler_scheduling_attempt_duration_seconds", help, m.durations.clone());
            let help = "Scheduling algorithm latency in seconds";
            r.register("scheduler_scheduling_algorithm_duration_seconds", help, m.algorithm.clone());
            r.register("scheduler_pending_pods", "Pending pods, by the queue", m.pending.clone());
            let help = "Time from a pod's first arrival in the queue until it is bound";
            r.register("scheduler_pod_scheduling_sli_duration_seconds", help, m.sli.clone());
            r.register("scheduler_pod_scheduling_attempts", "Attempts until a pod is bound", m.tries.clone());
            r.register("scheduler_preemption_attempts", "Preemptions planned", m.preemptions.clone());
            r.register("scheduler_preemption_victims", "Pods deleted by a preemption", m.victims.clone());
        };
        registry_of(registry, &metrics);
        metrics
    }

    /// Records a finished scheduling attempt.
    pub(crate) fn attempt(&self, result: &'static str, profile: &str, seconds: f64) {
        let labels = Attempt { result, profile: profile.to_owned() };
        self.attempts.get_or_create(&labels).inc();
        self.durations.get_or_create(&labels).observe(seconds);
    }

    /// Records the duration of a scheduling decision.
    pub(crate) fn decided(&self, seconds: f64) {
        self.algorithm.observe(seconds);
    }

    /// Records a bound pod: the time since it was first queued, and its number of attempts.
    pub(crate) fn bound(&self, seconds: f64, attempts: u32) {
        self.sli.observe(seconds);
        self.tries.observe(f64::from(attempts));
    }

    /// Records a planned preemption.
    #[expect(clippy::cast_precision_loss, reason = "a node holds few pods")]
    pub(crate) fn preempted(&self, victims: usize) {
        self.preemptions.inc();
        self.victims.observe(victims as f64);
    }

    /// Records the lengths of the sub-queues.
    pub(crate) fn queue(&self, lengths: Lengths) {
        let parts = [
            ("active", lengths.active),
            ("backoff", lengths.backoff),
            ("unschedulable", lengths.unschedulable),
            ("gated", lengths.gated),
        ];
        for (queue, length) in parts {
            self.pending.get_or_create(&Part { queue }).set(i64::try_from(length).unwrap_or(i64::MAX));
        }
    }
}

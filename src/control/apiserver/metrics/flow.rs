//! Metrics of priority and fairness.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Flow {
    priority_level: String,
    flow_schema: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RejectionLabels {
    priority_level: String,
    flow_schema: String,
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Level {
    priority_level: String,
}

/// Request counts, queue lengths and seat limits.
#[derive(Clone, Default)]
pub(crate) struct Counts {
    dispatched: Family<Flow, Counter>,
    rejected: Family<RejectionLabels, Counter>,
    limits: Family<Level, Gauge>,
    waiting: Family<Level, Gauge>,
}

impl Counts {
    /// Registers the metrics.
    pub(crate) fn register(&self, registry: &mut Registry) {
        // The library adds `_total` to counters.
        registry.register(
            "apiserver_flowcontrol_dispatched_requests",
            "Number of requests executed by API Priority and Fairness subsystem",
            self.dispatched.clone(),
        );
        registry.register(
            "apiserver_flowcontrol_rejected_requests",
            "Number of requests rejected by API Priority and Fairness subsystem",
            self.rejected.clone(),
        );
        registry.register(
            "apiserver_flowcontrol_nominal_limit_seats",
            "Nominal number of execution seats configured for each priority level",
            self.limits.clone(),
        );
        registry.register(
            "apiserver_flowcontrol_current_inqueue_requests",
            "Number of requests currently pending in queues of the API Priority and Fairness subsystem",
            self.waiting.clone(),
        );
    }

    /// The counter of a schema's dispatched requests.
    pub(crate) fn dispatched(&self, level: &str, schema: &str) -> Counter {
        self.dispatched
            .get_or_create(&Flow { priority_level: level.into(), flow_schema: schema.into() })
            .clone()
    }

    /// The gauge of a level's queued requests.
    pub(crate) fn waiting(&self, level: &str) -> Gauge {
        self.waiting.get_or_create(&Level { priority_level: level.into() }).clone()
    }

    pub(crate) fn rejected(&self, level: &str, schema: &str, reason: &'static str) {
        let labels = RejectionLabels { priority_level: level.into(), flow_schema: schema.into(), reason };
        self.rejected.get_or_create(&labels).inc();
    }

    pub(crate) fn limit(&self, level: &str, seats: usize) {
        let seats = i64::try_from(seats).unwrap_or(i64::MAX);
        self.limits.get_or_create(&Level { priority_level: level.into() }).set(seats);
    }
}

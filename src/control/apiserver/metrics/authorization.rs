//! Metrics of authorization.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{
        counter::Counter,
        family::Family,
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DecisionLabels {
    r#type: &'static str,
    name: String,
    decision: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct WebhookLabels {
    name: String,
    result: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Condition {
    r#type: &'static str,
    name: String,
}

/// Counters and latencies of authorization decisions and webhooks.
#[derive(Clone)]
pub(crate) struct Counts {
    decisions: Family<DecisionLabels, Counter>,
    evaluations: Family<WebhookLabels, Counter>,
    durations: Family<WebhookLabels, Histogram>,
    fail_open: Family<WebhookLabels, Counter>,
    exclusions: Family<Condition, Counter>,
    errors: Family<Condition, Counter>,
}

impl Default for Counts {
    fn default() -> Self {
        let durations = Family::<WebhookLabels, Histogram>::new_with_constructor(|| {
            Histogram::new(exponential_buckets(0.005, 2.0, 13))
        });
        Self {
            decisions: Family::default(),
            evaluations: Family::default(),
            durations,
            fail_open: Family::default(),
            exclusions: Family::default(),
            errors: Family::default(),
        }
    }
}

impl Counts {
    /// Registers the metrics.
    pub(crate) fn register(&self, registry: &mut Registry) {
        // The library adds `_total` to counters.
        registry.register(
            "apiserver_authorization_decisions",
            "Requests that an authorizer allowed or denied, by its type and name",
            self.decisions.clone(),
        );
        registry.register(
            "apiserver_authorization_webhook_evaluations",
            "Requests to authorization webhooks by result",
            self.evaluations.clone(),
        );
        registry.register(
            "apiserver_authorization_webhook_duration_seconds",
            "Seconds that requests to authorization webhooks took",
            self.durations.clone(),
        );
        registry.register(
            "apiserver_authorization_webhook_evaluations_fail_open",
            "Failed requests to authorization webhooks after which other authorizers could allow the request",
            self.fail_open.clone(),
        );
        registry.register(
            "apiserver_authorization_match_condition_exclusions",
            "Requests that an authorizer was not asked about because of its matchConditions",
            self.exclusions.clone(),
        );
        registry.register(
            "apiserver_authorization_match_condition_evaluation_errors",
            "Requests for which an authorizer's matchConditions could not be evaluated",
            self.errors.clone(),
        );
    }

    /// An authorizer's counters of allowed and denied requests.
    pub(crate) fn decisions(&self, kind: &'static str, name: &str) -> [Counter; 2] {
        ["allowed", "denied"].map(|decision| {
            let labels = DecisionLabels { r#type: kind, name: name.to_owned(), decision };
            self.decisions.get_or_create(&labels).clone()
        })
    }

    /// Records a webhook call. `fails_open` is whether later authorizers decide after a failure.
    pub(crate) fn observe_webhook(&self, name: &str, result: &'static str, took: Duration, fails_open: bool) {
        let labels = WebhookLabels { name: name.to_owned(), result };
        self.evaluations.get_or_create(&labels).inc();
        self.durations.get_or_create(&labels).observe(took.as_secs_f64());
        if result != "success" && fails_open {
            self.fail_open.get_or_create(&labels).inc();
        }
    }

    /// Records that a webhook was skipped because its matchConditions were false or, with `failed`, could not
    /// be evaluated.
    pub(crate) fn excluded(&self, name: &str, failed: bool) {
        let labels = Condition { r#type: "Webhook", name: name.to_owned() };
        let counters = if failed { &self.errors } else { &self.exclusions };
        counters.get_or_create(&labels).inc();
    }
}

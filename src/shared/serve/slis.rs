//! `/metrics/slis`: the results of a component's health checks as metrics, under upstream's names.

use axum::response::Response;
use prometheus_client::{
    metrics::{
        counter::Counter,
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};

use crate::metrics;

/// The path at which components serve [`Slis`].
pub const PATH: &str = "/metrics/slis";
/// The health endpoints, which are the values of the label `type`.
pub const ENDPOINTS: [&str; 3] = ["healthz", "livez", "readyz"];

type Labels<const N: usize> = [(&'static str, &'static str); N];

/// The last result of each health check, and the number of its results.
#[derive(Default)]
pub struct Slis {
    last: Family<Labels<2>, Gauge>,
    results: Family<Labels<3>, Counter>,
}

impl Slis {
    /// Records a result of the check `name` of one of the [`ENDPOINTS`].
    pub fn record(&self, endpoint: &'static str, name: &'static str, passed: bool) {
        self.last.get_or_create(&[("name", name), ("type", endpoint)]).set(passed.into());
        let status = if passed { "success" } else { "error" };
        self.results.get_or_create(&[("name", name), ("status", status), ("type", endpoint)]).inc();
    }

    /// The response for a scrape. Run all checks first: no kubelet probes these components, so the results
    /// would be missing or old.
    #[must_use]
    pub fn render(&self) -> Response {
        let mut registry = Registry::default();
        registry.register("kubernetes_healthcheck", "The last result of a health check", self.last.clone());
        registry.register("kubernetes_healthchecks", "Results of health checks", self.results.clone());
        if let Some(start) = metrics::start_time() {
            registry.register("process_start_time_seconds", metrics::START_HELP, ConstGauge::new(start));
        }
        metrics::render(&registry)
    }
}

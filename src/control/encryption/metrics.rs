//! Metrics of encryption at rest.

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
struct Transformation {
    resource: String,
    status: &'static str,
    transformation_type: &'static str,
    transformer_prefix: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Direction {
    transformation_type: &'static str,
    transformer_prefix: String,
}

/// Counters and latencies of value transformations.
#[derive(Clone)]
pub struct Metrics {
    transformations: Family<Transformation, Counter>,
    durations: Family<Direction, Histogram>,
}

impl Default for Metrics {
    fn default() -> Self {
        let durations = Family::<Direction, Histogram>::new_with_constructor(|| {
            Histogram::new(exponential_buckets(0.000_005, 2.0, 25))
        });
        Self { transformations: Family::default(), durations }
    }
}

fn status(is_ok: bool) -> &'static str {
    if is_ok { "success" } else { "failure" }
}

impl Metrics {
    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        // The library adds `_total` to counters.
        registry.register(
            "apiserver_storage_transformation_operations",
            "Total number of transformations. Successful transformation will have a status 'success' and a varied status string when the transformation fails",
            self.transformations.clone(),
        );
        registry.register(
            "apiserver_storage_transformation_duration_seconds",
            "Latencies in seconds of value transformation operations",
            self.durations.clone(),
        );
    }

    /// Records a transformation. The `transformer_prefix` label omits the key name.
    pub(crate) fn record(
        &self,
        transformation_type: &'static str,
        (group, plural): (&str, &str),
        prefix: &[u8],
        is_ok: bool,
        took: Duration,
    ) {
        let prefix = String::from_utf8_lossy(prefix);
        let transformer_prefix: String =
            if prefix.is_empty() { "identity".into() } else { prefix.split_inclusive(':').take(4).collect() };
        let resource = if group.is_empty() { plural.to_owned() } else { format!("{plural}.{group}") };
        self.durations
            .get_or_create(&Direction { transformation_type, transformer_prefix: transformer_prefix.clone() })
            .observe(took.as_secs_f64());
        let labels =
            Transformation { resource, status: status(is_ok), transformation_type, transformer_prefix };
        self.transformations.get_or_create(&labels).inc();
    }
}

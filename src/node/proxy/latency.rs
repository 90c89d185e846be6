//! The network programming latency: the time from a change of a pod's readiness until the rules follow it.

use std::collections::VecDeque;
use std::sync::Arc;

use client::Change;
use jiff::Timestamp;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::{Histogram, linear_buckets};
use prometheus_client::registry::Registry;

/// The annotation with the time of the change that caused an EndpointSlice's last write.
const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";
/// The most changes whose latency is measured while syncs fail.
const MAX_PENDING: usize = 10_000;

/// Measures the latency; cheap to clone.
#[derive(Clone)]
pub(crate) struct Latency {
    programming: Histogram,
    /// The trigger times of the changes that are not applied yet.
    pending: Arc<Mutex<VecDeque<Timestamp>>>,
    started: Timestamp,
}

/// Upstream's buckets for the network programming latency, in seconds.
fn programming_buckets() -> impl Iterator<Item = f64> {
    let ranges = [(0.25, 0.25, 2), (1.0, 1.0, 59), (60.0, 5.0, 12), (120.0, 30.0, 7)];
    ranges.into_iter().flat_map(|(start, width, count)| linear_buckets(start, width, count))
}

impl Latency {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let programming = Histogram::new(programming_buckets());
        let help = "Time from a change of a pod's readiness until the rules follow it";
        registry.register("kubeproxy_network_programming_duration_seconds", help, programming.clone());
        Self { programming, pending: Arc::default(), started: Timestamp::now() }
    }

    /// Remembers the trigger time of a changed slice. Changes from before the proxy's start are not measured.
    pub(crate) fn slice_changed(&self, change: &Change<EndpointSlice>) {
        let [old, new] = [&change.old, &change.new].map(|slice| {
            slice.as_ref()?.metadata.annotations.as_ref()?.get(TRIGGER_TIME)?.parse::<Timestamp>().ok()
        });
        let mut pending = self.pending.lock();
        if new != old && pending.len() < MAX_PENDING {
            pending.extend(new.filter(|time| *time >= self.started));
        }
    }

    /// The number of changes that a sync applies if it starts now.
    pub(crate) fn pending_changes(&self) -> usize {
        self.pending.lock().len()
    }

    /// Records a successful sync, which started when `changes` changes were pending.
    pub(crate) fn synced(&self, changes: usize, now: Timestamp) {
        for time in self.pending.lock().drain(..changes) {
            self.programming.observe(now.duration_since(time).as_secs_f64().max(0.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;
    use serde_json::json;

    use super::*;

    #[test]
    fn latency_counts_from_the_trigger_time() {
        let mut registry = Registry::default();
        let metrics = Latency::new(&mut registry);
        let at = |seconds| metrics.started + SignedDuration::from_secs(seconds);
        let slice = |seconds| {
            let metadata = json!({"annotations": {TRIGGER_TIME: at(seconds).to_string()}});
            let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": []});
            Arc::new(serde_json::from_value(slice).unwrap())
        };
        for (old, new) in [(None, Some(-5)), (Some(-5), Some(1)), (Some(1), Some(1)), (Some(1), None)] {
            metrics.slice_changed(&Change { old: old.map(slice), new: new.map(slice) });
        }
        let changes = metrics.pending_changes();
        metrics.slice_changed(&Change { old: None, new: Some(slice(2)) });
        metrics.synced(changes, at(4));
        let text = serve::metrics::text(&registry).unwrap();
        for end in ["sum 3.0", "count 1"] {
            assert!(
                text.contains(&format!("kubeproxy_network_programming_duration_seconds_{end}")),
                "{text}"
            );
        }
        assert_eq!(metrics.pending_changes(), 1);
    }
}

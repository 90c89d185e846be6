//! `/healthz` and `/livez` for load balancers and probes, and the metrics server.
//!
//! Invariants: the proxy is healthy while no change has waited [`MAX_SYNC_DELAY`] or longer to be applied.
//! `/healthz`, unlike `/livez`, also fails while the node is being deleted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use serde_json::json;

use crate::latency::Latency;

/// The proxy is unhealthy once a change has been pending for this long.
const MAX_SYNC_DELAY: Duration = Duration::from_secs(60);
/// Taint of the cluster autoscaler on nodes that it is about to delete.
const DELETION_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

#[derive(Debug)]
struct HealthState {
    /// When the oldest pending change arrived.
    waiting: Option<Instant>,
    updated: Option<Timestamp>,
    eligible: bool,
}

/// The state behind the health endpoints; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Health(Arc<Mutex<HealthState>>);

impl Health {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(HealthState {
            waiting: Some(Instant::now()),
            updated: None,
            eligible: true,
        })))
    }

    fn with<T>(&self, f: impl FnOnce(&mut HealthState) -> T) -> T {
        f(&mut self.0.lock())
    }

    /// Records that a change is pending.
    pub(crate) fn queued(&self) {
        self.with(|f| f.waiting = f.waiting.or_else(|| Some(Instant::now())));
    }

    /// Records that all changes have been applied.
    pub(crate) fn updated(&self) {
        self.with(|f| (f.waiting, f.updated) = (None, Some(Timestamp::now())));
    }

    /// Records whether this node is being deleted.
    pub(crate) fn node(&self, node: Option<&Node>) {
        let taints = |n: &Node| n.spec.as_ref().and_then(|s| s.taints.clone()).unwrap_or_default();
        let is_being_deleted = |n: &Node| {
            n.metadata.deletion_timestamp.is_some() || taints(n).iter().any(|t| t.key == DELETION_TAINT)
        };
        self.with(|f| f.eligible = !node.is_some_and(is_being_deleted));
    }

    /// Whether no change has been pending for too long.
    pub(crate) fn is_healthy(&self) -> bool {
        self.with(|facts| facts.waiting.is_none_or(|since| since.elapsed() < MAX_SYNC_DELAY))
    }

    pub(crate) fn router(&self) -> Router {
        let (all, live) = (self.clone(), self.clone());
        Router::new()
            .route("/healthz", get(move || std::future::ready(all.answer(true))))
            .route("/livez", get(move || std::future::ready(live.answer(false))))
    }

    fn answer(&self, with_node: bool) -> Response {
        let now = Timestamp::now();
        let healthy = self.is_healthy();
        let (updated, eligible) = self.with(|f| (f.updated, f.eligible));
        let ok = healthy && (eligible || !with_node);
        let code = if ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let updated = updated.map_or_else(String::new, |t| t.to_string());
        let mut body = json!({"lastUpdated": updated, "currentTime": now.to_string()});
        if with_node {
            body["nodeEligible"] = eligible.into();
        }
        (code, [(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response()
    }
}

/// Metrics under upstream's names, and our own for NetworkPolicies.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) sync: Histogram,
    pub(crate) last: Gauge<f64, std::sync::atomic::AtomicU64>,
    pub(crate) latency: Latency,
    pub(crate) failures: Counter,
    pub(crate) services: Gauge,
    pub(crate) endpoints: Gauge,
    pub(crate) stale: Counter,
    pub(crate) policies: Histogram,
    pub(crate) policy_failures: Counter,
}

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let registry = registry.sub_registry_with_label(("ip_family".into(), "IPv4".into()));
        let metrics = Self {
            latency: Latency::new(registry),
            sync: Histogram::new(exponential_buckets(0.001, 2.0, 15)),
            last: Gauge::default(),
            failures: Counter::default(),
            services: Gauge::default(),
            endpoints: Gauge::default(),
            stale: Counter::default(),
            policies: Histogram::new(exponential_buckets(0.001, 2.0, 15)),
            policy_failures: Counter::default(),
        };
        let m = metrics.clone();
        registry.register(
            "kubeproxy_sync_proxy_rules_duration_seconds",
            "Duration of a sync of the proxy rules",
            m.sync,
        );
        registry.register(
            "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
            "Time of the last sync of the proxy rules",
            m.last,
        );
        registry.register(
            "kubeproxy_sync_proxy_rules_nftables_sync_failures",
            "Failed syncs of the proxy rules",
            m.failures,
        );
        registry.register("kubeproxy_sync_proxy_rules_services", "Number of Services", m.services);
        registry.register(
            "kubeproxy_sync_proxy_rules_endpointslices",
            "Number of EndpointSlices",
            m.endpoints,
        );
        registry.register(
            "kubeproxy_conntrack_reconciler_deleted_entries",
            "Stale conntrack entries deleted",
            m.stale,
        );
        registry.register(
            "trireme_network_policy_sync_duration_seconds",
            "Duration of a sync of the NetworkPolicy rules",
            m.policies,
        );
        registry.register(
            "trireme_network_policy_sync_failures",
            "Failed syncs of the NetworkPolicy rules",
            m.policy_failures,
        );
        metrics
    }
}

/// `/metrics`, `/metrics/slis` and `/proxyMode`.
pub(crate) fn metrics_router(registry: Registry, health: Health) -> Router {
    let synced = move || if health.is_healthy() { Ok(()) } else { Err("changes are not applied".into()) };
    let slis = serve::health::slis_router(Arc::new(serve::health::Checks::new().live("sync", synced)));
    serve::metrics::router(registry).merge(slis).route("/proxyMode", get(|| std::future::ready("nftables")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Health;

    #[test]
    fn a_node_being_deleted_fails_healthz_but_not_livez() {
        let health = Health::new();
        let node = |spec| serde_json::from_value(json!({"metadata": {"name": "n"}, "spec": spec})).unwrap();
        health.updated();
        health.node(Some(&node(json!({}))));
        assert_eq!(health.answer(true).status(), 200);
        health.node(Some(&node(json!({"taints": [{"key": super::DELETION_TAINT, "effect": "NoSchedule"}]}))));
        assert_eq!(health.answer(true).status(), 503);
        assert_eq!(health.answer(false).status(), 200);
    }
}

//! The server's Prometheus metrics, under upstream's names.

pub(crate) mod authorization;
pub(crate) mod flow;
mod objects;
pub(crate) mod requests;

use crate::{audit, flags::reload::Reloads};
use api::catalog::Resource;
use authorization::Counts as Authorization;
use axum::response::Response;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};
use requests::Requests;
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct InFlightLabels {
    request_kind: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct NameLabels {
    name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Unavailable {
    name: String,
    reason: &'static str,
}

/// Histogram buckets for the remaining lifetime of client certificates, in seconds: half an hour to a year.
const EXPIRATION_BUCKETS: [f64; 14] = [
    0.0,
    1_800.0,
    3_600.0,
    7_200.0,
    21_600.0,
    43_200.0,
    86_400.0,
    172_800.0,
    345_600.0,
    604_800.0,
    2_592_000.0,
    7_776_000.0,
    15_552_000.0,
    31_104_000.0,
];

/// The server's metrics.
pub(crate) struct Metrics {
    /// Locked during a scrape, which first sets the gauges that are not kept up to date.
    registry: parking_lot::Mutex<Registry>,
    /// Completed requests.
    pub(crate) requests: Requests,
    /// Requests in flight: mutating, then read-only.
    inflight: [(AtomicUsize, Gauge); 2],
    objects: objects::Counts,
    /// The results of health checks.
    pub(crate) slis: serve::slis::Slis,
    expirations: Histogram,
    /// Whether each APIService is unavailable now; `lost` counts the transitions to unavailable.
    unavailable: Family<NameLabels, Gauge>,
    lost: Family<Unavailable, Counter>,
    /// Watches being served.
    pub(crate) watchers: Gauge,
    /// Events of the audit log.
    pub(crate) audit: audit::Counts,
    /// Authorization.
    pub(crate) authorization: Authorization,
    /// Reloads of the authentication, authorization and encryption configuration files.
    pub(crate) files: [Reloads; 3],
    /// Encryption at rest.
    pub(crate) encryption: encryption::Metrics,
    /// Priority and fairness.
    pub(crate) flow: flow::Counts,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let mut registry = serve::metrics::registry();
        let requests = Requests::new(&mut registry);
        let expirations = Histogram::new(EXPIRATION_BUCKETS);
        let (unavailable, lost) = (Family::default(), Family::default());
        let inflight = Family::<InFlightLabels, Gauge>::default();
        let watchers = Gauge::default();
        let help = "Remaining lifetime of the certificates that authenticated requests";
        registry.register("apiserver_client_certificate_expiration_seconds", help, expirations.clone());
        let help = "APIServices which are marked as unavailable";
        registry.register("aggregator_unavailable_apiservice", help, unavailable.clone());
        let help = "Number of times APIServices became unavailable, by reason";
        registry.register("aggregator_unavailable_apiservice", help, lost.clone());
        registry.register("apiserver_current_inflight_requests", "Requests in flight", inflight.clone());
        registry.register("apiserver_longrunning_requests", "Watches being served", watchers.clone());
        let audit = audit::Counts::default();
        audit.register(&mut registry);
        let authorization = Authorization::default();
        authorization.register(&mut registry);
        let encryption = encryption::Metrics::default();
        encryption.register(&mut registry);
        let files = ["authentication", "authorization", "encryption"].map(|what| {
            let reloads = Reloads::default();
            reloads.register(&mut registry, what);
            reloads
        });
        let objects = objects::Counts::default();
        objects.register(&mut registry);
        let flow = flow::Counts::default();
        flow.register(&mut registry);
        let registry = registry.into();
        let inflight = ["mutating", "readOnly"].map(|kind| {
            let labels = InFlightLabels { request_kind: kind.into() };
            (AtomicUsize::new(0), inflight.get_or_create(&labels).clone())
        });
        Metrics {
            registry,
            requests,
            inflight,
            objects,
            slis: serve::slis::Slis::default(),
            expirations,
            unavailable,
            lost,
            watchers,
            audit,
            authorization,
            files,
            encryption,
            flow,
        }
    }

    /// Records the expiry (`end`, Unix seconds) of a client certificate that authenticated a request.
    pub(crate) fn certificate(&self, end: i64) {
        self.expirations.observe((end - jiff::Timestamp::now().as_second()) as f64);
    }

    /// Records the state of all APIServices. Each item is the name, the reason if it is unavailable, and
    /// whether it was available before.
    pub(crate) fn api_services<'a>(&self, all: impl Iterator<Item = (&'a str, Option<&'static str>, bool)>) {
        self.unavailable.clear();
        for (name, reason, was_available) in all {
            let name = name.to_owned();
            self.unavailable.get_or_create(&NameLabels { name: name.clone() }).set(reason.is_some().into());
            if let Some(reason) = reason.filter(|_| was_available) {
                self.lost.get_or_create(&Unavailable { name, reason }).inc();
            }
        }
    }

    /// The number of read-only or of mutating requests in flight.
    pub(crate) fn inflight(&self, reads: bool) -> &AtomicUsize {
        &self.inflight[usize::from(reads)].0
    }

    /// The response for `/metrics`. Each item of `objects` is a resource, the number of its objects, and that
    /// of its damaged ones.
    pub(crate) fn render<'a>(&self, objects: impl Iterator<Item = (&'a Resource, usize, usize)>) -> Response {
        let registry = self.registry.lock();
        self.objects.set(objects);
        // The scrape is a read-only request, and does not count itself.
        for ((count, gauge), own) in self.inflight.iter().zip([0, 1]) {
            gauge.set(count.load(Ordering::Relaxed).saturating_sub(own) as i64);
        }
        serve::metrics::render(&registry)
    }
}

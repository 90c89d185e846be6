//! The metrics of DNS queries, with the names and labels of CoreDNS.

use std::time::Duration;

use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::ResponseCode;
use hickory_server::server::Request;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// The record types that have their own series. All others count as `other`.
const TYPES: [&str; 17] = [
    "A", "AAAA", "ANY", "AXFR", "CNAME", "DNSKEY", "DS", "HTTPS", "IXFR", "MX", "NS", "NSEC", "PTR", "RRSIG",
    "SOA", "SRV", "TXT",
];
/// CoreDNS's buckets for message sizes, in bytes.
const SIZE_BUCKETS: [f64; 14] =
    [0.0, 100.0, 200.0, 300.0, 400.0, 511.0, 1023.0, 2047.0, 4095.0, 8291.0, 16e3, 32e3, 48e3, 64e3];

type Labels<const N: usize> = [(&'static str, &'static str); N];
type Sizes = Family<Labels<1>, Histogram, fn() -> Histogram>;

/// The server's metrics; cheap to clone.
#[derive(Clone)]
pub(crate) struct Metrics {
    requests: Family<Labels<3>, Counter>,
    dnssec: Counter,
    responses: Family<[(&'static str, String); 1], Counter>,
    duration: Histogram,
    request_sizes: Sizes,
    response_sizes: Sizes,
    pub(crate) forwarded: Counter,
}

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        // The labels of a CoreDNS server for all zones.
        let labels = [("server".into(), "dns://:53".into()), ("zone".into(), ".".into())];
        let registry = registry.sub_registry_with_labels(labels.into_iter());
        let sizes = || Sizes::new_with_constructor(|| Histogram::new(SIZE_BUCKETS));
        let metrics = Self {
            requests: Family::default(),
            dnssec: Counter::default(),
            responses: Family::default(),
            duration: Histogram::new(exponential_buckets(0.000_25, 2.0, 16)),
            request_sizes: sizes(),
            response_sizes: sizes(),
            forwarded: Counter::default(),
        };
        let m = metrics.clone();
        registry.register("coredns_dns_requests", "DNS requests by protocol and record type", m.requests);
        registry.register("coredns_dns_do_requests", "DNS requests with the DNSSEC OK bit", m.dnssec);
        registry.register("coredns_dns_responses", "DNS responses by response code", m.responses);
        registry.register("coredns_dns_request_duration_seconds", "Request latency", m.duration);
        registry.register("coredns_dns_request_size_bytes", "Size of requests", m.request_sizes);
        registry.register("coredns_dns_response_size_bytes", "Size of responses", m.response_sizes);
        registry.register(
            "coredns_forward_requests",
            "Requests forwarded to upstream resolvers",
            m.forwarded,
        );
        metrics
    }

    /// Records a request, and its response of `size` bytes.
    pub(crate) fn record_response(&self, request: &Request, code: ResponseCode, size: usize, took: Duration) {
        let proto = ("proto", if request.protocol() == Protocol::Udp { "udp" } else { "tcp" });
        let family = if request.src().ip().to_canonical().is_ipv4() { "1" } else { "2" };
        let kind = request.request_info().ok().map(|info| <&str>::from(info.query.query_type()));
        let kind = kind.filter(|kind| TYPES.contains(kind)).unwrap_or("other");
        self.requests.get_or_create(&[("family", family), proto, ("type", kind)]).inc();
        if request.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok) {
            self.dnssec.inc();
        }
        self.responses.get_or_create(&[("rcode", format!("{code:?}").to_uppercase())]).inc();
        self.duration.observe(took.as_secs_f64());
        self.request_sizes.get_or_create(&[proto]).observe(request.as_slice().len() as f64);
        self.response_sizes.get_or_create(&[proto]).observe(size as f64);
    }
}

#[cfg(test)]
mod tests {
    use hickory_server::proto::op::{Message, Query};
    use hickory_server::proto::rr::{Name, RecordType};

    use super::*;

    #[test]
    fn metrics_have_coredns_names_and_labels() {
        let mut registry = Registry::default();
        let metrics = Metrics::new(&mut registry);
        for kind in [RecordType::A, RecordType::Unknown(4711)] {
            let mut message = Message::query();
            message.add_query(Query::query(Name::root(), kind));
            let source = "10.0.0.1:9".parse().unwrap();
            let request = Request::from_bytes(message.to_vec().unwrap(), source, Protocol::Udp).unwrap();
            metrics.record_response(&request, ResponseCode::NXDomain, 150, Duration::ZERO);
        }
        let text = serve::metrics::text(&registry).unwrap().replace(r#"server="dns://:53",zone=".","#, "…");
        for line in [
            r#"coredns_dns_requests_total{…family="1",proto="udp",type="A"} 1"#,
            r#"coredns_dns_requests_total{…family="1",proto="udp",type="other"} 1"#,
            r#"coredns_dns_responses_total{…rcode="NXDOMAIN"} 2"#,
            r#"coredns_dns_request_size_bytes_sum{…proto="udp"} 34"#,
            r#"coredns_dns_response_size_bytes_sum{…proto="udp"} 300"#,
        ] {
            assert!(text.contains(line), "no {line} in {text}");
        }
    }
}

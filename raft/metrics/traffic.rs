//! The `etcd_network_peer_*` metrics: the traffic with each other member.

use parking_lot::Mutex;
use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder},
    metrics::{
        MetricType, TypedMetric,
        counter::Counter,
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};
use std::collections::BTreeMap;

/// The traffic with all peers, by member ID.
#[derive(Default)]
pub(crate) struct Traffic(Mutex<BTreeMap<u64, Peer>>);

/// The traffic with one peer, on all connections in both directions. Clones share the values.
#[derive(Clone)]
pub(crate) struct Peer {
    pub(crate) sent: Counter,
    pub(crate) received: Counter,
    /// Requests that could not be sent, or whose connection broke.
    pub(crate) failures: Counter,
    /// The round-trip times of pings, in seconds.
    pub(crate) round_trips: Histogram,
}

impl Traffic {
    pub(crate) fn with(&self, member: u64) -> Peer {
        let new = || Peer {
            sent: Counter::default(),
            received: Counter::default(),
            failures: Counter::default(),
            // etcd's buckets.
            round_trips: Histogram::new(exponential_buckets(0.0001, 2.0, 16)),
        };
        self.0.lock().entry(member).or_insert_with(new).clone()
    }

    /// Each peer's ID, and the bytes that were received from it.
    pub(crate) fn received(&self) -> Vec<(u64, u64)> {
        self.0.lock().iter().map(|(id, peer)| (*id, peer.received.get())).collect()
    }

    /// Registers the series of `members`. Those of removed members are left out.
    pub(crate) fn register(&self, registry: &mut Registry, members: &[u64]) {
        let mut peers = self.0.lock().clone();
        peers.retain(|id, _| members.contains(id));
        let by = |label| peers.iter().map(move |(id, peer)| ([(label, format!("{id:x}"))], peer));
        let mut counters = |name, help, label, of: fn(&Peer) -> &Counter| {
            let family = by(label).map(|(labels, peer)| (labels, of(peer).clone())).collect();
            registry.register(name, help, ByPeer::<Counter>(family));
        };
        counters("etcd_network_peer_sent_bytes", "Bytes sent to peers", "To", |peer| &peer.sent);
        counters("etcd_network_peer_received_bytes", "Bytes from peers", "From", |peer| &peer.received);
        counters("etcd_network_peer_sent_failures", "Failures to send to peers", "To", |peer| &peer.failures);
        let family = by("To").map(|(labels, peer)| (labels, peer.round_trips.clone())).collect();
        let help = "Round-trip time to peers";
        registry.register("etcd_network_peer_round_trip_time_seconds", help, ByPeer::<Histogram>(family));
    }
}

/// A metric with one series for each peer.
#[derive(Debug)]
struct ByPeer<M>(Vec<([(&'static str, String); 1], M)>);

impl<M: EncodeMetric + TypedMetric> EncodeMetric for ByPeer<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|(labels, metric)| metric.encode(encoder.encode_family(labels)?))
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_have_series_under_their_hexadecimal_id() {
        let (traffic, mut registry) = (Traffic::default(), Registry::default());
        for id in [0xab, 0xab, 0xcd] {
            traffic.with(id).sent.inc_by(5);
        }
        traffic.register(&mut registry, &[0xab]);
        let text = serve::metrics::text(&registry).unwrap();
        assert!(text.contains("etcd_network_peer_sent_bytes_total{To=\"ab\"} 10"), "{text}");
        assert!(text.contains("etcd_network_peer_received_bytes_total{From=\"ab\"} 0"), "{text}");
        assert!(!text.contains("\"cd\""), "{text}");
    }
}

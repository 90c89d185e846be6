//! Finds the nodes that are dead or cut off from this one, by ICMP echo requests.
//!
//! A node's kernel answers, so the result depends neither on the masters nor on the components of that node.
//!
//! Invariant: a node that has never answered is not called silent, because a firewall may be in the way.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use meta::network::Family;
use probe::Echo;
use tokio::sync::watch;
use tokio::time::Instant;

/// The time between two requests to one node.
const ROUND: Duration = Duration::from_millis(300);
/// The shortest time between any two requests. With more than 60 nodes, a round takes longer.
const MIN_PAUSE: Duration = Duration::from_millis(5);
/// The number of unanswered requests in a row after which a node is silent.
const MAX_MISSES: u8 = 4;
/// The time for which a node that answers again still counts as silent: after a reboot, its kubelet must first report
/// that the pods are not ready.
const HOLD_DOWN: Duration = Duration::from_secs(10);

/// The addresses of the silent nodes.
pub(crate) type Silent = BTreeSet<IpAddr>;

/// The answers of one node.
#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    /// The number of requests since its last answer; `None` if it has never answered.
    requests: Option<u8>,
    /// The end of its hold-down.
    trusted_at: Option<Instant>,
}

impl Peer {
    fn record_request(&mut self) {
        self.requests = self.requests.map(|count| count.saturating_add(1));
    }

    fn record_answer(&mut self, now: Instant) {
        if self.has_missed() {
            self.trusted_at = Some(now + HOLD_DOWN);
        }
        self.requests = Some(0);
    }

    /// The latest request is not a miss yet.
    fn has_missed(&self) -> bool {
        self.requests.is_some_and(|count| count > MAX_MISSES)
    }

    fn is_silent(&self, now: Instant) -> bool {
        self.has_missed() || self.trusted_at.is_some_and(|at| now < at)
    }
}

/// Probes the addresses that `nodes` returns, and keeps `silent` current. Returns only if it cannot open its socket.
pub(crate) async fn run(
    family: Family,
    nodes: impl Fn() -> Vec<IpAddr>,
    silent: &watch::Sender<Silent>,
) -> io::Error {
    let echo = match Echo::open(family.unspecified()) {
        Ok(echo) => echo,
        Err(error) => return error,
    };
    let mut peers: BTreeMap<IpAddr, Peer> = BTreeMap::new();
    loop {
        let known = |address| (address, peers.get(&address).copied().unwrap_or_default());
        peers = nodes().into_iter().map(known).collect();
        silent.send_if_modified(|all| all.extract_if(.., |address| !peers.contains_key(address)).count() > 0);
        let pause = MIN_PAUSE.max(ROUND / u32::try_from(peers.len().max(1)).unwrap_or(u32::MAX));
        if peers.is_empty() {
            tokio::time::sleep(ROUND).await;
        }
        for address in Vec::from_iter(peers.keys().copied()) {
            let peer = peers.entry(address).or_default();
            if echo.send(address, probe::SMALL) {
                peer.record_request();
            }
            publish(silent, address, peer.is_silent(Instant::now()));
            let next = Instant::now() + pause;
            while let Some((from, _)) = echo.receive_until(next).await {
                peers.entry(from).and_modify(|peer| peer.record_answer(Instant::now()));
            }
        }
    }
}

fn publish(silent: &watch::Sender<Silent>, node: IpAddr, is_silent: bool) {
    match (
        is_silent,
        silent.send_if_modified(|all| if is_silent { all.insert(node) } else { all.remove(&node) }),
    ) {
        (true, true) => {
            tracing::warn!(%node, "a node no longer answers pings, so its pods get no new connections")
        }
        (false, true) => tracing::info!(%node, "a node answers pings again"),
        (_, false) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_silent_from_its_fourth_miss_until_it_has_answered_for_a_while() {
        let (mut peer, now) = (Peer::default(), Instant::now());
        let ask = |peer: &mut Peer, times: u16| {
            (0..times).for_each(|_| peer.record_request());
            peer.is_silent(now)
        };
        assert!(!ask(&mut peer, 300), "it has never answered");
        peer.record_answer(now);
        assert!(!ask(&mut peer, 4));
        peer.record_answer(now);
        assert!(ask(&mut peer, 5) && ask(&mut peer, 300));
        peer.record_answer(now);
        assert_eq!([now, now + HOLD_DOWN].map(|time| peer.is_silent(time)), [true, false]);
    }
}

//! The ways between nodes that are behind NAT. Pure.
//!
//! Such a node opens its tunnels itself. Masters publish the addresses and ports from which it came, and two such nodes
//! try each other there. Unless that works, a master relays their packets.
//!
//! Invariant: both ends decide by what both observe, because WireGuard accepts a packet only the way that it would reply.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use meta::network::is_behind_nat;
use meta::rules::hosts::is_master;

/// The annotation of a master's Node with the endpoints of the nodes behind NAT, as a JSON object.
pub(super) const ENDPOINTS_ANNOTATION: &str = "trireme.io/wireguard-endpoints";
/// WireGuard gives up a session at this age, in seconds. It renews one that works after two minutes.
const SESSION_SECONDS: i64 = 180;

/// WireGuard's state of a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Session {
    pub(super) endpoint: Option<SocketAddr>,
    /// The Unix time of the latest handshake; 0 if there was none.
    pub(super) handshake: i64,
}

/// The latest period in which a node did not answer pings.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Silence {
    /// The Unix time of its beginning.
    pub(super) since: i64,
    pub(super) lasts: bool,
}

/// The observations of this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observed {
    pub(super) now: i64,
    /// By public key.
    pub(super) sessions: BTreeMap<String, Session>,
    /// By tunnel address.
    pub(super) silences: BTreeMap<IpAddr, Silence>,
}

impl Observed {
    fn of(&self, key: &str, address: Option<IpAddr>) -> (i64, Silence) {
        let silence = address.and_then(|address| self.silences.get(&address).copied());
        (self.sessions.get(key).map_or(0, |session| session.handshake), silence.unwrap_or_default())
    }

    /// Whether a node has a session, and answers.
    pub(super) fn is_alive(&self, key: &str, address: Option<IpAddr>) -> bool {
        let (handshake, silence) = self.of(key, address);
        self.now - handshake < SESSION_SECONDS && !silence.lasts
    }

    /// Whether the direct way to a node works. After a silence, answers may come through the relay, so only a new
    /// handshake proves that.
    pub(super) fn is_direct(&self, key: &str, address: Option<IpAddr>) -> bool {
        let (handshake, silence) = self.of(key, address);
        self.now - handshake < SESSION_SECONDS && handshake > silence.since
    }
}

pub(super) fn can_relay(node: &Node) -> bool {
    is_master(node) && !is_behind_nat(node)
}

/// The endpoints that a master has published, by node.
pub(super) fn endpoints_seen_by(relay: &Node) -> BTreeMap<String, SocketAddr> {
    let text = relay.annotations().get(ENDPOINTS_ANNOTATION);
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// The interface's public key and its sessions, from the output of `wg show DEVICE dump`.
pub(super) fn parse_dump(dump: &str) -> (&str, BTreeMap<String, Session>) {
    let mut lines = dump.lines().map(|line| line.split('\t').collect::<Vec<_>>());
    let key = lines.next().and_then(|own| own.get(1).copied()).unwrap_or_default();
    let session = |fields: Vec<&str>| {
        let [key, _, endpoint, _, handshake, ..] = fields[..] else { return None };
        Some((
            key.to_owned(),
            Session { endpoint: endpoint.parse().ok(), handshake: handshake.parse().ok()? },
        ))
    };
    (key, lines.filter_map(session).collect())
}

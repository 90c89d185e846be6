//! The peers of the WireGuard interface. Pure.
//!
//! Invariants: a key or an address that several nodes publish belongs to this node, else to the node that has the key
//! already, else to the oldest. Nothing that a node publishes reaches the configuration unparsed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use base64::{Engine, prelude::BASE64_STANDARD};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use meta::network::{
    BEHIND_NAT, Family, WIREGUARD_PORT, internal_ip, is_behind_nat, node_addresses, tunnel_address,
};
use meta::rules::hosts::WIREGUARD_KEY_ANNOTATION;

use super::nat::{ENDPOINTS_ANNOTATION, Observed, can_relay, endpoints_seen_by};
use crate::routes::ip::{KernelRoute, is_on_link};
use crate::routes::peers::Peer;

/// All annotations that a node publishes.
pub(crate) const ANNOTATIONS: [&str; 3] = [WIREGUARD_KEY_ANNOTATION, BEHIND_NAT, ENDPOINTS_ANNOTATION];
/// The values of [`ANNOTATIONS`].
pub(crate) type Annotations = [Option<String>; 3];
/// The interval of packets that keep a mapping of NAT or of a firewall open, in seconds.
const KEEPALIVE: u8 = 25;

/// A node at the other end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    name: String,
    key: String,
    /// `None` leaves it to WireGuard, which answers where packets come from.
    endpoint: Option<SocketAddr>,
    /// WireGuard's allowed IPs: the pod CIDRs and addresses of the peer, and of the nodes for which it relays.
    allowed: Vec<IpNet>,
}

/// A Node's values of [`ANNOTATIONS`].
pub(crate) fn published(node: &Node) -> [Option<&String>; 3] {
    ANNOTATIONS.map(|name| node.annotations().get(name))
}

/// The values of [`ANNOTATIONS`] that this node must have.
pub(super) fn to_publish(own: Option<&Node>, this: &End<'_>, peers: &[Peer<'_>]) -> Annotations {
    let endpoint =
        |node: &Node| Some((node.name_any(), this.observed.sessions.get(published_key(node)?)?.endpoint?));
    let hidden =
        peers.iter().map(|peer| peer.node).filter(|node| own.is_some_and(can_relay) && is_behind_nat(node));
    let endpoints: BTreeMap<String, SocketAddr> = hidden.filter_map(endpoint).collect();
    let endpoints = serde_json::to_string(&endpoints).ok().filter(|_| !endpoints.is_empty());
    [Some(this.key.to_owned()), this.is_behind_nat.then(|| "true".into()), endpoints]
}

fn published_key(node: &Node) -> Option<&String> {
    node.annotations().get(WIREGUARD_KEY_ANNOTATION)
}

/// A node's own addresses in the families of the pod networks, unless they are in those networks.
pub(crate) fn own_addresses<'a>(node: &'a Node, pods: &'a [IpNet]) -> impl Iterator<Item = IpNet> + 'a {
    let of = |all: &IpNet| internal_ip(node, Family::of(*all)).filter(|address| !all.contains(address));
    pods.iter().filter_map(of).map(IpNet::from)
}

/// The local Node, the pod networks and the kernel's routes, from which the links are planned.
pub(crate) struct Local<'a> {
    pub(crate) node: Option<&'a Node>,
    pub(crate) pods: &'a [IpNet],
    pub(crate) routes: &'a [KernelRoute],
}

/// This node's end of the links.
pub(super) struct End<'a> {
    /// The public key.
    pub(super) key: &'a str,
    pub(super) is_behind_nat: bool,
    pub(super) observed: &'a Observed,
}

/// The links to `peers`, for a node that has these `known` links.
pub(super) fn links(
    local: &Local<'_>,
    this: &End<'_>,
    peers: &[Peer<'_>],
    known: &[Link],
    warnings: &mut BTreeSet<String>,
) -> Vec<Link> {
    let mut keys = BTreeSet::from([this.key.to_owned()]);
    let mut addresses: BTreeSet<IpNet> =
        local.node.iter().flat_map(|own| own_addresses(own, local.pods)).collect();
    let mut keyed: Vec<_> = peers
        .iter()
        .filter_map(|peer| Some((peer.node.name_any(), published_key(peer.node)?, peer)))
        .collect();
    let held: BTreeSet<_> = known.iter().map(|link| (&link.name, &link.key)).collect();
    keyed.sort_by_key(|(name, key, peer)| (!held.contains(&(name, *key)), is_behind_nat(peer.node)));
    let mut links = Vec::new();
    for (name, key, peer) in keyed {
        // The decoder accepts only the one spelling of each key.
        if !BASE64_STANDARD.decode(key).is_ok_and(|bytes| bytes.len() == 32) {
            warnings.insert(format!(
                "the pods of node {name} are unreachable: its annotation {WIREGUARD_KEY_ANNOTATION} is no key"
            ));
        } else if !keys.insert(key.clone()) {
            warnings.insert(format!(
                "the pods of node {name} are unreachable: it publishes the WireGuard key of another node"
            ));
        } else {
            let own = own_addresses(peer.node, local.pods).filter(|address| addresses.insert(*address));
            let allowed = peer.ranges.iter().copied().chain(own).collect();
            let endpoint = endpoint(peer.node, local.routes).filter(|_| !is_behind_nat(peer.node));
            links.push((Link { name, key: key.clone(), endpoint, allowed }, peer.node));
        }
    }
    links.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
    if this.is_behind_nat {
        relay(&mut links, &local.node.map(ResourceExt::name_any).unwrap_or_default(), this.observed);
    }
    links.into_iter().map(|(link, _)| link).collect()
}

/// Leads the traffic for other nodes behind NAT through the first live master, unless the direct way works, and lets
/// WireGuard keep trying that way.
fn relay(links: &mut [(Link, &Node)], own: &str, observed: &Observed) {
    let relays = links.iter().enumerate().filter(|(_, (_, node))| can_relay(node));
    let relay = relays.min_by_key(|(_, (link, node))| !observed.is_alive(&link.key, tunnel_address(node)));
    let Some((index, seen)) = relay.map(|(index, (_, node))| (index, endpoints_seen_by(node))) else {
        return;
    };
    let mut relayed = Vec::new();
    for (link, node) in links.iter_mut() {
        if is_behind_nat(node) && !observed.is_direct(&link.key, tunnel_address(node)) {
            relayed.append(&mut link.allowed);
            link.endpoint = match (seen.get(own), seen.get(&link.name)) {
                // Few routers pass packets from their own network to their public address.
                (Some(ours), Some(theirs)) if ours.ip() == theirs.ip() => node_addresses(node, "InternalIP")
                    .next()
                    .map(|address| SocketAddr::new(address, WIREGUARD_PORT)),
                (_, theirs) => theirs.copied(),
            };
        }
    }
    links[index].0.allowed.append(&mut relayed);
}

/// The address at which a node is reached: from another subnet, its `ExternalIP` if it has one.
fn endpoint(node: &Node, routes: &[KernelRoute]) -> Option<SocketAddr> {
    let internal = node_addresses(node, "InternalIP").next();
    let near = internal.filter(|address| is_on_link(*address, routes));
    near.or_else(|| node_addresses(node, "ExternalIP").next())
        .or(internal)
        .map(|address| SocketAddr::new(address, WIREGUARD_PORT))
}

/// The configuration, as `wg syncconf` reads it.
pub(super) fn configuration(private_key: &str, links: &[Link]) -> String {
    let peer = |Link { key, endpoint, allowed, .. }: &Link| {
        let endpoint = endpoint.map(|address| format!("Endpoint = {address}\n"));
        let allowed = allowed.iter().map(|range| format!("AllowedIPs = {range}\n"));
        format!(
            "[Peer]\nPublicKey = {key}\nPersistentKeepalive = {KEEPALIVE}\n{}",
            allowed.chain(endpoint).collect::<String>()
        )
    };
    format!(
        "[Interface]\nPrivateKey = {private_key}\nListenPort = {WIREGUARD_PORT}\n{}",
        links.iter().map(peer).collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::routes::peers::peers;
    use crate::routes::wireguard::nat::{Session, Silence};

    fn key(number: u8) -> String {
        BASE64_STANDARD.encode([number; 32])
    }

    fn node(number: u8, key: &str, addresses: &[&str]) -> Arc<Node> {
        let addresses = ["InternalIP", "ExternalIP"]
            .iter()
            .zip(addresses)
            .map(|(kind, ip)| json!({"type": kind, "address": ip}));
        let node = json!({"metadata": {"name": format!("w{number}"), "annotations": {WIREGUARD_KEY_ANNOTATION: key}},
            "spec": {"podCIDR": format!("10.244.{number}.0/24")}, "status": {"addresses": addresses.collect::<Vec<_>>()}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    /// The links and warnings of w0, which is in 10.0.0.0/24 and has the key 0.
    fn plan(nodes: &[Arc<Node>], known: &[Link]) -> (Vec<Link>, Vec<String>) {
        plan_for(&End { key: &key(0), is_behind_nat: false, observed: &Observed::default() }, nodes, known)
    }

    fn plan_for(this: &End<'_>, nodes: &[Arc<Node>], known: &[Link]) -> (Vec<Link>, Vec<String>) {
        let (pods, own, mut warnings) =
            (["10.244.0.0/16".parse().unwrap()], node(0, "", &["10.0.0.9"]), BTreeSet::new());
        let routes =
            [serde_json::from_value(json!({"dst": "10.0.0.0/24", "dev": "eth0", "scope": "link"})).unwrap()];
        let peers = peers(nodes, "w0", &pods, &mut warnings);
        let links = links(
            &Local { node: Some(&own), pods: &pods, routes: &routes },
            this,
            &peers,
            known,
            &mut warnings,
        );
        (links, warnings.into_iter().collect())
    }

    #[test]
    fn a_node_in_another_subnet_is_reached_at_its_external_address() {
        let nodes =
            [node(1, &key(1), &["10.0.0.1", "192.0.2.1"]), node(2, &key(2), &["10.0.1.2", "2001:db8::2"])];
        let text = configuration("secret", &plan(&nodes, &[]).0);
        assert!(
            text.contains(
                "AllowedIPs = 10.244.1.0/24\nAllowedIPs = 10.0.0.1/32\nEndpoint = 10.0.0.1:51820\n"
            ),
            "{text}"
        );
        assert!(text.ends_with("Endpoint = [2001:db8::2]:51820\n"), "{text}");
    }

    #[test]
    fn a_live_master_relays_until_the_direct_way_works() {
        let mut nodes =
            [1, 2, 3, 4].map(|n| Arc::unwrap_or_clone(node(n, &key(n), &[&format!("10.0.{n}.1")])));
        for master in &mut nodes[..2] {
            let seen = json!({"w0": "192.0.2.9:1", "w3": "192.0.2.3:3", "w4": "192.0.2.9:4"});
            master.labels_mut().insert("node-role.kubernetes.io/control-plane".into(), String::new());
            master.annotations_mut().insert(ENDPOINTS_ANNOTATION.into(), seen.to_string());
        }
        nodes[2..]
            .iter_mut()
            .for_each(|node| drop(node.annotations_mut().insert(BEHIND_NAT.into(), "true".into())));
        let nodes = nodes.map(Arc::new);
        let ways = |is_behind_nat, handshakes: [i64; 4], silent: &[(u8, bool)]| {
            let sessions =
                (1..).zip(handshakes).map(|(n, handshake)| (key(n), Session { endpoint: None, handshake }));
            let silences =
                silent.iter().map(|&(n, lasts)| ([10, 244, n, 0].into(), Silence { since: 990, lasts }));
            let observed = Observed { now: 1000, sessions: sessions.collect(), silences: silences.collect() };
            let links = plan_for(&End { key: &key(0), is_behind_nat, observed: &observed }, &nodes, &[]).0;
            let hints =
                links[2..].iter().filter_map(|link| link.endpoint.map(|endpoint| endpoint.to_string()));
            (
                links.iter().map(|link| link.allowed.len() / 2).collect::<Vec<_>>(),
                hints.collect::<Vec<_>>().join(" "),
            )
        };
        assert_eq!(ways(false, [0; 4], &[]), (vec![1, 1, 1, 1], String::new()));
        assert_eq!(
            ways(true, [900, 900, 0, 0], &[]),
            (vec![3, 1, 0, 0], "192.0.2.3:3 10.0.4.1:51820".into())
        );
        assert_eq!(
            ways(true, [900, 900, 900, 800], &[(1, true)]),
            (vec![1, 2, 1, 0], "10.0.4.1:51820".into())
        );
        assert_eq!(ways(true, [900, 900, 900, 995], &[(1, false), (3, false), (4, true)]).0, [2, 1, 0, 1]);
    }

    #[test]
    fn a_node_that_publishes_what_is_not_its_own_harms_only_itself() {
        let honest = node(2, &key(2), &["10.0.0.2"]);
        let (known, _) = plan(std::slice::from_ref(&honest), &[]);
        for (key, why) in
            [(key(2), "key of another"), (key(0), "key of another"), (key(1) + "\n[Peer]", "is no key")]
        {
            let (links, warnings) = plan(&[node(1, &key, &["10.0.0.1"]), honest.clone()], &known);
            assert_eq!(links, known);
            assert!(warnings[0].contains("node w1") && warnings[0].contains(why), "{warnings:?}");
        }
        for address in ["10.0.0.2", "10.0.0.9", "10.244.2.7"] {
            let (links, _) = plan(&[node(1, &key(1), &[address]), honest.clone()], &known);
            assert_eq!((links[0].allowed.len(), &links[1]), (1, &known[0]), "{address}");
        }
    }
}

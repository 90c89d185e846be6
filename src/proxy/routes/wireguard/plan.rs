//! The peers of the WireGuard interface. Pure.
//!
//! Invariants: a key or an address that several nodes publish belongs to this node, else to the node that has the key
//! already, else to the oldest. Nothing that a node publishes reaches the configuration unparsed.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use base64::{Engine, prelude::BASE64_STANDARD};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use meta::network::{Family, internal_ip, node_addresses};

use crate::routes::ip::{KernelRoute, is_on_link};
use crate::routes::peers::Peer;

/// The annotation of a Node with its public key.
pub(super) const KEY_ANNOTATION: &str = "trireme.io/wireguard-public-key";
const PORT: u16 = 51820;
/// The interval of packets that keep a mapping of NAT or of a firewall open, in seconds.
const KEEPALIVE: u8 = 25;

/// A node at the other end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    name: String,
    key: String,
    endpoint: Option<IpAddr>,
    /// Its pod CIDRs and its own addresses.
    allowed: Vec<IpNet>,
}

/// The text of a Node's annotation.
pub(crate) fn published_key(node: &Node) -> Option<&String> {
    node.annotations().get(KEY_ANNOTATION)
}

/// A node's own addresses in the families of the pod networks, unless they are in those networks.
pub(crate) fn own_addresses<'a>(node: &'a Node, pods: &'a [IpNet]) -> impl Iterator<Item = IpNet> + 'a {
    let of = |all: &IpNet| internal_ip(node, Family::of(*all)).filter(|address| !all.contains(address));
    pods.iter().filter_map(of).map(IpNet::from)
}

/// What this node knows before it plans its links.
pub(crate) struct Local<'a> {
    pub(crate) node: Option<&'a Node>,
    pub(crate) pods: &'a [IpNet],
    pub(crate) routes: &'a [KernelRoute],
}

/// The links to `peers`, for a node with this public `key` and these `known` links.
pub(super) fn links(
    local: &Local<'_>,
    key: &str,
    peers: &[Peer<'_>],
    known: &[Link],
    warnings: &mut BTreeSet<String>,
) -> Vec<Link> {
    let mut keys = BTreeSet::from([key.to_owned()]);
    let mut addresses: BTreeSet<IpNet> =
        local.node.iter().flat_map(|own| own_addresses(own, local.pods)).collect();
    let mut keyed: Vec<_> = peers
        .iter()
        .filter_map(|peer| Some((peer.node.name_any(), published_key(peer.node)?, peer)))
        .collect();
    let held: BTreeSet<_> = known.iter().map(|link| (&link.name, &link.key)).collect();
    keyed.sort_by_key(|(name, key, _)| !held.contains(&(name, *key)));
    let mut links = Vec::new();
    for (name, key, peer) in keyed {
        // The decoder accepts only the one spelling of each key.
        if !BASE64_STANDARD.decode(key).is_ok_and(|bytes| bytes.len() == 32) {
            warnings.insert(format!(
                "the pods of node {name} are unreachable: its annotation {KEY_ANNOTATION} is no key"
            ));
        } else if !keys.insert(key.clone()) {
            warnings.insert(format!(
                "the pods of node {name} are unreachable: it publishes the WireGuard key of another node"
            ));
        } else {
            let own = own_addresses(peer.node, local.pods).filter(|address| addresses.insert(*address));
            let allowed = peer.ranges.iter().copied().chain(own).collect();
            links.push(Link { name, key: key.clone(), endpoint: endpoint(peer.node, local.routes), allowed });
        }
    }
    links.sort_by(|a, b| a.name.cmp(&b.name));
    links
}

/// The address at which a node is reached: from another subnet, its `ExternalIP` if it has one.
fn endpoint(node: &Node, routes: &[KernelRoute]) -> Option<IpAddr> {
    let internal = node_addresses(node, "InternalIP").next();
    let near = internal.filter(|address| is_on_link(*address, routes));
    near.or_else(|| node_addresses(node, "ExternalIP").next()).or(internal)
}

/// The configuration, as `wg syncconf` reads it.
pub(super) fn configuration(private_key: &str, links: &[Link]) -> String {
    let peer = |Link { key, endpoint, allowed, .. }: &Link| {
        let endpoint = endpoint.map(|address| format!("Endpoint = {}\n", SocketAddr::new(address, PORT)));
        let allowed = allowed.iter().map(|range| format!("AllowedIPs = {range}\n"));
        format!(
            "[Peer]\nPublicKey = {key}\nPersistentKeepalive = {KEEPALIVE}\n{}",
            allowed.chain(endpoint).collect::<String>()
        )
    };
    format!(
        "[Interface]\nPrivateKey = {private_key}\nListenPort = {PORT}\n{}",
        links.iter().map(peer).collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::routes::peers::peers;

    fn key(number: u8) -> String {
        BASE64_STANDARD.encode([number; 32])
    }

    fn node(number: u8, key: &str, addresses: &[&str]) -> Arc<Node> {
        let addresses = ["InternalIP", "ExternalIP"]
            .iter()
            .zip(addresses)
            .map(|(kind, ip)| json!({"type": kind, "address": ip}));
        let node = json!({"metadata": {"name": format!("w{number}"), "annotations": {KEY_ANNOTATION: key}},
            "spec": {"podCIDR": format!("10.244.{number}.0/24")}, "status": {"addresses": addresses.collect::<Vec<_>>()}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    /// The links and warnings of w0, which is in 10.0.0.0/24 and has the key 0.
    fn plan(nodes: &[Arc<Node>], known: &[Link]) -> (Vec<Link>, Vec<String>) {
        let (pods, own, mut warnings) =
            (["10.244.0.0/16".parse().unwrap()], node(0, "", &["10.0.0.9"]), BTreeSet::new());
        let routes =
            [serde_json::from_value(json!({"dst": "10.0.0.0/24", "dev": "eth0", "scope": "link"})).unwrap()];
        let peers = peers(nodes, "w0", &pods, &mut warnings);
        let links = links(
            &Local { node: Some(&own), pods: &pods, routes: &routes },
            &key(0),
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

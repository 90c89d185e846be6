//! The matches for an `ipBlock`. Pure.
//!
//! Invariant: a node's tunnel address counts as the node's own address, so a tunnel does not change what a policy allows.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::IPBlock;
use meta::network::{Family, internal_ip};
use meta::rules::hosts::is_master;

use crate::routes::pod_ranges;
use crate::table::network_set;

/// The addresses from which a node reaches the pods of other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeAddresses {
    /// Without a tunnel.
    pub own: IpAddr,
    /// Through a tunnel.
    pub tunnel: IpAddr,
}

/// The nodes' addresses in the family of the pod network `pods`. A node reports its own address, so a worker that names a
/// master's is left out.
pub(super) fn node_addresses(nodes: &[Arc<Node>], pods: IpNet) -> Vec<NodeAddresses> {
    let address = |node: &Node| internal_ip(node, Family::of(pods));
    let masters: BTreeSet<IpAddr> =
        nodes.iter().filter(|node| is_master(node)).filter_map(|node| address(node)).collect();
    let of = |(node, range): (&Node, IpNet)| {
        let own = address(node).filter(|own| !pods.contains(own))?;
        (is_master(node) || !masters.contains(&own)).then_some(NodeAddresses { own, tunnel: range.network() })
    };
    pod_ranges(nodes, "", &[pods]).into_iter().filter_map(of).collect()
}

/// An `ipBlock` in one family.
pub(super) struct Block {
    cidr: IpNet,
    except: Vec<IpNet>,
}

impl Block {
    /// `None` if the block matches nothing in this family. The API accepts spellings that cannot be parsed here, such as
    /// `0010.0.0.0/8`. A block with such an exception allows nothing, because without the exception it would allow too much.
    pub(super) fn read(block: &IPBlock, family: Family) -> Option<Self> {
        let mut except: Vec<IpNet> =
            block.except.iter().flatten().map(|text| text.parse().ok()).collect::<Option<_>>()?;
        except.retain(|network| Family::of(*network) == family);
        Some(Self { cidr: family.network(&block.cidr)?.trunc(), except })
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.cidr.contains(&address) && !self.excludes(address)
    }

    fn excludes(&self, address: IpAddr) -> bool {
        self.except.iter().any(|network| network.contains(&address))
    }

    /// The exceptions as an anonymous set, if there are any.
    pub(super) fn exceptions(&self) -> Option<String> {
        network_set(self.except.iter().copied())
    }

    /// The matches for an address `field` of the packet. One of them must hold.
    pub(super) fn matches(&self, field: &str, nodes: &[NodeAddresses]) -> Vec<String> {
        let mut except = self.except.clone();
        let mut admitted = Vec::new();
        for &NodeAddresses { own, tunnel } in nodes {
            // An exception for the pod network is meant for pods, but one for this address alone is meant for the node.
            if self.contains(tunnel) && self.excludes(own) {
                except.push(tunnel.into());
            } else if !self.contains(tunnel) && self.contains(own) && !self.except.contains(&tunnel.into()) {
                admitted.push(IpNet::from(tunnel));
            }
        }
        let outside = network_set(except).map(|set| format!(" {field} != {set}")).unwrap_or_default();
        let tunnels = network_set(admitted).map(|set| format!("{field} {set}"));
        [format!("{field} {}{outside}", self.cidr)].into_iter().chain(tunnels).collect()
    }
}

#[cfg(test)]
mod tests {
    use meta::rules::hosts::MASTER_LABEL;
    use serde_json::json;

    use super::*;

    /// A master, a worker, a worker that names the master's address, and one with a podCIDR inside the master's.
    fn nodes() -> Vec<Arc<Node>> {
        let node = |(name, host, range): (&str, u8, &str)| {
            let labels = if name == "m" { json!({MASTER_LABEL: ""}) } else { json!({}) };
            let addresses = json!([{"type": "InternalIP", "address": format!("10.0.0.{host}")},
                {"type": "InternalIP", "address": format!("fd00::{host}")}, {"type": "ExternalIP", "address": "192.0.2.1"}]);
            let node = json!({"metadata": {"name": name, "labels": labels}, "status": {"addresses": addresses},
                "spec": {"podCIDRs": [range, format!("fd00:244:0:{host}::/64")]}});
            Arc::new(serde_json::from_value(node).unwrap())
        };
        [
            ("m", 1, "10.244.1.0/24"),
            ("w", 2, "10.244.2.0/24"),
            ("x", 1, "10.244.3.0/24"),
            ("y", 4, "10.244.1.4/30"),
        ]
        .map(node)
        .into()
    }

    #[track_caller]
    fn check(cidr: &str, except: &[&str], expect: &str) {
        let family = Family::of(cidr.parse::<IpNet>().unwrap());
        let pods = ["10.244.0.0/16", "fd00:244::/56"].iter().find_map(|text| family.network(text)).unwrap();
        let block = serde_json::from_value(json!({"cidr": cidr, "except": except})).unwrap();
        let matches = Block::read(&block, family).unwrap().matches("f", &node_addresses(&nodes(), pods));
        assert_eq!(matches.join(" or "), expect);
    }

    #[test]
    fn a_tunnel_address_counts_as_its_node() {
        check("10.0.0.1/32", &[], "f 10.0.0.1/32 or f { 10.244.1.0/32 }");
        check("fd00::1/128", &[], "f fd00::1/128 or f { fd00:244:0:1::/128 }");
        check("10.0.0.0/24", &[], "f 10.0.0.0/24 or f { 10.244.1.0/32, 10.244.2.0/32 }");
        check("10.0.0.0/24", &["10.0.0.2/32"], "f 10.0.0.0/24 f != { 10.0.0.2/32 } or f { 10.244.1.0/32 }");
        check(
            "0.0.0.0/0",
            &["10.244.0.0/16"],
            "f 0.0.0.0/0 f != { 10.244.0.0/16 } or f { 10.244.1.0/32, 10.244.2.0/32 }",
        );
        check("0.0.0.0/0", &["10.0.0.1/32"], "f 0.0.0.0/0 f != { 10.0.0.1/32, 10.244.1.0/32 }");
    }

    #[test]
    fn other_blocks_stay_as_they_are() {
        for cidr in ["0.0.0.0/0", "10.244.1.0/32", "192.0.2.0/24"] {
            check(cidr, &[], &format!("f {cidr}"));
        }
        for except in ["10.0.0.0/8", "10.244.1.0/32"] {
            check("0.0.0.0/0", &[except], &format!("f 0.0.0.0/0 f != {{ {except} }}"));
        }
    }
}

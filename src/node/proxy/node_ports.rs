//! The addresses of this host at which node ports are open. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use meta::network::{Family, internal_ip, pod_cidr};

use crate::{Config, Options, interfaces::is_link_local};

/// The effective options for this node. A host without a Node object (a master) opens node ports on all its
/// addresses. Any other opens none in a family for which it has no address or range.
pub(crate) fn options(config: &Config, own: Option<&Node>) -> BTreeMap<Family, Options> {
    let complete = |mut options: Options| {
        let family = options.family;
        let networks = &mut options.node_port_networks;
        if config.primary {
            networks.extend(own.and_then(|own| internal_ip(own, family)).map(IpNet::from));
        }
        if networks.is_empty() && (own.is_some() || !config.primary) {
            networks.push(family.unspecified().into());
        }
        let is_changing = config.tunnels.standby.is_some();
        options.changing_range = if is_changing { own.and_then(|own| pod_cidr(own, family)) } else { None };
        (family, options)
    };
    config.options.iter().cloned().map(complete).collect()
}

/// The local addresses on which node ports are open. An unspecified address means all; that of IPv6 includes IPv4.
pub(crate) fn node_port_addresses(
    options: &BTreeMap<Family, Options>,
    local: &BTreeSet<IpAddr>,
) -> Vec<IpAddr> {
    let networks = || options.values().flat_map(|options| &options.node_port_networks);
    let open =
        |address: &IpAddr| !is_link_local(address) && networks().any(|network| network.contains(address));
    let found: Vec<IpAddr> = local.iter().copied().filter(open).collect();
    // The address of a node behind NAT is not a local address.
    if found.is_empty() {
        Vec::from_iter(options.keys().max().map(|family| family.unspecified()))
    } else {
        found
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        flags: crate::Flags,
    }

    #[test]
    fn node_ports_are_open_on_the_nodes_address() {
        let node: Node = serde_json::from_value(serde_json::json!({"metadata": {"name": "w1"},
            "status": {"addresses": [{"type": "InternalIP", "address": "10.90.0.21"}]}}))
        .unwrap();
        let local =
            ["127.0.0.1", "10.90.0.21", "10.90.0.100", "192.168.1.1"].map(|ip| ip.parse().unwrap()).into();
        let check = |flag: &str, node: Option<&Node>, expect: &[&str]| {
            let line = Cli::parse_from(["kube-proxy", &format!("--nodeport-addresses={flag}")]);
            let config = Config::new(line.flags).unwrap();
            let found = node_port_addresses(&options(&config, node), &local);
            assert_eq!(found.iter().map(ToString::to_string).collect::<Vec<_>>(), expect, "{flag}");
        };
        check("primary", Some(&node), &["10.90.0.21"]);
        check("primary", None, &["0.0.0.0"]);
        check("10.90.0.0/24", Some(&node), &["10.90.0.21", "10.90.0.100"]);
        check("192.168.0.0/16,primary", Some(&node), &["10.90.0.21", "192.168.1.1"]);
        check("0.0.0.0/0", None, &["10.90.0.21", "10.90.0.100", "127.0.0.1", "192.168.1.1"]);
        let dual =
            Config::new(Cli::parse_from(["kube-proxy", "--cluster-cidr=10.244.0.0/16,fd00::/56"]).flags)
                .unwrap();
        assert_eq!(options(&dual, Some(&node))[&Family::V6].node_port_networks, ["::/128".parse().unwrap()]);
    }
}

//! The cluster's hosts, and the ports at their addresses that no Service gets. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use meta::network::{Family, node_addresses, nth, pod_cidr};
use meta::rules::hosts::{OwnPort, SSH, UsedOn, is_master, own_ports};

use crate::Config;
use crate::frontends::{Frontend, Protocol, ingress};
use crate::routes::{own_addresses, pod_ranges};

/// The places in which hosts' addresses are found.
#[derive(Default)]
pub struct HostSources<'a> {
    /// All Nodes, and those that stand for masters without one.
    pub nodes: &'a [Arc<Node>],
    /// All Services.
    pub services: &'a [Arc<Service>],
    /// All EndpointSlices. That of the Service `kubernetes` has the API servers, also in a cluster without cluster-info.
    pub slices: &'a [Arc<EndpointSlice>],
    /// The masters, witnesses and virtual IPs in cluster-info.
    pub masters: Vec<IpAddr>,
    /// The addresses of the API's endpoint.
    pub endpoints: BTreeSet<SocketAddr>,
    /// The addresses of this host's interfaces.
    pub local: BTreeSet<IpAddr>,
}

/// The hosts, as this one knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts {
    /// All addresses of hosts, each with whether it is a master's.
    addresses: BTreeMap<IpAddr, bool>,
    endpoints: BTreeSet<SocketAddr>,
    /// The ports of a master, which include those of a worker.
    ports: Vec<OwnPort>,
    is_master: bool,
    /// The addresses of the other Nodes, to which WireGuard carries the packets of pods.
    pub(crate) tunneled: Vec<IpAddr>,
    /// The pod CIDRs of the other Nodes.
    pub(crate) pod_ranges: Vec<IpNet>,
    /// The addresses by which the other hosts know this one, at most one of each family.
    pub(crate) known_as: Vec<IpAddr>,
}

impl Hosts {
    /// Collects the hosts.
    #[must_use]
    pub fn new(config: &Config, sources: HostSources<'_>) -> Self {
        let known_as = known_as(&config.hostname, &sources);
        let mut endpoints = sources.endpoints;
        let mut addresses: BTreeMap<IpAddr, bool> =
            sources.masters.iter().map(|address| (*address, true)).collect();
        for server in api_servers(sources.slices) {
            addresses.insert(server.ip(), true);
            endpoints.insert(server);
        }
        // A node reports its own addresses, and must not disturb a Service by naming its cluster IP.
        let is_plausible =
            |address: &IpAddr| !config.service_cidr.is_some_and(|range| range.contains(*address));
        for node in sources.nodes {
            for address in addresses_of(node).filter(is_plausible) {
                *addresses.entry(address).or_default() |= is_master(node);
            }
        }
        let is_master = sources.local.iter().any(|address| addresses.get(address) == Some(&true));
        // Some load balancers, such as kube-vip, put a Service's address on an interface.
        let balanced = sources.services.iter().flat_map(|service| ingress(service));
        let balanced: BTreeSet<IpAddr> = balanced.filter_map(|one| one.ip.as_ref()?.parse().ok()).collect();
        for address in sources.local.difference(&balanced) {
            *addresses.entry(*address).or_default() |= is_master;
        }
        let ssh = config.ssh_ports.iter().map(|&number| OwnPort { number, ..SSH });
        let ports = own_ports(true, config.tunnels.has_wireguard()).filter(|port| *port != SSH).chain(ssh);
        let pods: Vec<_> = config.options.iter().filter_map(|options| options.cluster_cidr).collect();
        let others =
            sources.nodes.iter().filter(|node| node.metadata.name.as_ref() != Some(&config.hostname));
        let tunneled = others.flat_map(|node| own_addresses(node, &pods)).map(|own| own.addr()).collect();
        let pod_ranges =
            pod_ranges(sources.nodes, &config.hostname, &pods).into_iter().map(|(_, range)| range).collect();
        Self { addresses, endpoints, ports: ports.collect(), is_master, tunneled, pod_ranges, known_as }
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.keys().copied()
    }

    pub(crate) fn has(&self, address: IpAddr) -> bool {
        self.addresses.contains_key(&address) || self.endpoints.iter().any(|one| one.ip() == address)
    }

    /// The ports of this host.
    pub(crate) fn local_ports(&self) -> impl Iterator<Item = &OwnPort> {
        self.ports_of(self.is_master)
    }

    fn ports_of(&self, is_master: bool) -> impl Iterator<Item = &OwnPort> {
        self.ports.iter().filter(move |port| is_master || port.used_on != UsedOn::Masters)
    }

    /// The listener of a host that a frontend would hide. A frontend without an address is on this host.
    fn user(&self, Frontend { address, protocol, port }: Frontend) -> Option<&'static str> {
        let is_master = match address {
            Some(ip) if protocol == Protocol::Tcp && self.endpoints.contains(&(ip, port).into()) => {
                return Some("the API");
            }
            Some(ip) => *self.addresses.get(&ip)?,
            None => self.is_master,
        };
        let is_same = |own: &&OwnPort| own.number == port && Protocol::named(own.protocol) == Some(protocol);
        self.ports_of(is_master).find(is_same).map(|own| own.user)
    }

    /// The message for a frontend that a host needs; `None` if it is free.
    pub(crate) fn refusal(&self, frontend: Frontend) -> Option<String> {
        let user = self.user(frontend)?;
        let place = match frontend.address {
            Some(address) => address.to_string(),
            None => "the node".into(),
        };
        Some(format!(
            "Port {}/{} of {place} is not forwarded, because it is reserved for {user}. Choose another port, or an \
             address of the load balancers' pool",
            frontend.port,
            frontend.protocol.name().to_uppercase()
        ))
    }
}

/// The first local address of each family that is published: in this host's Node, else as that of a master.
fn known_as(name: &str, sources: &HostSources<'_>) -> Vec<IpAddr> {
    let own = sources.nodes.iter().filter(|node| node.metadata.name.as_deref() == Some(name));
    let published = own
        .flat_map(|node| node_addresses(node, "InternalIP"))
        .chain(sources.masters.iter().copied())
        .chain(api_servers(sources.slices).map(|server| server.ip()));
    let local: Vec<IpAddr> =
        published.filter(|address| sources.local.contains(address) && !address.is_loopback()).collect();
    let first = |family: Family| local.iter().copied().find(|address| Family::of(*address) == family);
    Family::ALL.into_iter().filter_map(first).collect()
}

/// The addresses that a Node reports, and those of its tunnel and its bridge.
fn addresses_of(node: &Node) -> impl Iterator<Item = IpAddr> {
    let ranges = Family::ALL.into_iter().filter_map(|family| pod_cidr(node, family));
    let reported = node_addresses(node, "InternalIP").chain(node_addresses(node, "ExternalIP"));
    reported.chain(ranges.flat_map(|range| [nth(range, 0), nth(range, 1)]))
}

fn api_servers(slices: &[Arc<EndpointSlice>]) -> impl Iterator<Item = SocketAddr> {
    let is_api = |slice: &&Arc<EndpointSlice>| {
        slice.metadata.namespace.as_deref() == Some("default")
            && slice.metadata.name.as_deref() == Some("kubernetes")
    };
    slices.iter().filter(is_api).flat_map(|slice| {
        let port = slice.ports.iter().flatten().find_map(|port| u16::try_from(port.port?).ok());
        let addresses = slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses);
        addresses.filter_map(move |address| Some(SocketAddr::new(address.parse().ok()?, port?)))
    })
}

#[cfg(test)]
mod tests;

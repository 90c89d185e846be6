//! Computes nftables rules from Services and their endpoints. Pure.
//!
//! One map lookup sends a packet for a Service's address and port to the Service's chain. That chain does the DNAT to
//! an endpoint at random. Only with session affinity does an endpoint have a chain, because nft reads and the kernel
//! checks all chains at each change.
//! ```text
//! hooks ─► services ─► map service-ips ───────────► service-… (dnat)
//!                  └─► map service-nodeports ─► external-… ─┘
//! hooks ─► no-endpoint-services ─► reject        postrouting ─► masquerade what is marked, and hairpins
//! ```
//!
//! Each IP family has a table of its own, with the addresses of that family.
//!
//! Invariants: only node ports are open on the node's own addresses, and never on loopback. Connections to a
//! Service without endpoints are rejected at once.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use client::NamespacedName;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, PortStatus, Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use meta::network::Family;

use crate::base_chains::base;
use crate::endpoints::{NodeView, Targets, choose};
use crate::frontends::{Frontend, Protocol, ingress};
use crate::hosts::Hosts;
use crate::quarantine::Source;
use crate::ruleset::{Map, Ruleset};
use crate::table::{network_set, unique_name};

/// Mark of packets to masquerade.
pub(crate) const MASQUERADE_MARK: &str = "0x4000";
const REJECT: &str = "goto reject-chain";
/// The older form of `loadBalancerSourceRanges`, with commas between the ranges.
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// The prefix of the classes of Trireme's load balancers, and of the conditions that they give a Service.
const OWN_PREFIX: &str = "trireme.io/";
const DEFAULT_AFFINITY_SECONDS: i32 = 10800;
/// Maximum number of external address and port combinations in one Service. Each takes memory on every node.
const MAX_FRONTENDS: usize = 65_536;

/// The settings that affect the rules of one IP family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The family of the rules, and of the ranges below.
    pub family: Family,
    /// CIDR range of the cluster's pods.
    pub cluster_cidr: Option<IpNet>,
    /// Local networks on which node ports are open; empty means all.
    pub node_port_networks: Vec<IpNet>,
    /// Masquerade all traffic to services.
    pub masquerade_all: bool,
    /// Masquerade traffic of pods that leaves the cluster.
    pub masquerade_pods: bool,
    /// This node's pod CIDR, while the cluster changes its tunnel.
    pub changing_range: Option<IpNet>,
    /// Prefer the endpoint on the same node for all services.
    pub prefer_same_node: bool,
}

/// The rules for this node. An address and port that several Services name go to a cluster IP, else to a load
/// balancer IP, else to an external IP. Among equals, the first Service gets them.
#[must_use]
pub fn plan(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    node: &NodeView,
    options: &Options,
) -> Ruleset {
    let mut by_service: HashMap<(&str, &str), Vec<&EndpointSlice>> = HashMap::new();
    for slice in slices {
        if let Some(service) = service_of(slice) {
            by_service.entry(service).or_default().push(slice);
        }
    }
    let assigned = AssignedAddresses::to(services, options.family);
    let mut rules = Ruleset::new(options.family, base(options));
    for service in services.iter().filter(|s| is_proxied(s)) {
        let mine = by_service.get(&key_of(service)).map(Vec::as_slice).unwrap_or_default();
        let Some(spec) = service.spec.as_ref().filter(|spec| cluster_ip(spec, options.family).is_some())
        else {
            continue;
        };
        for port in spec.ports.iter().flatten() {
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            let wanted = (port.name.as_deref().unwrap_or_default(), protocol);
            let targets = choose(service, mine, options.family, wanted, node, options.prefer_same_node);
            if let Some(port) = Port::new(service, options.family, port, targets, &assigned, node) {
                port.emit(&mut rules, options);
            }
        }
    }
    rules
}

/// The namespace and the name of a Service.
pub(crate) fn key_of(service: &Service) -> (&str, &str) {
    let metadata = &service.metadata;
    (metadata.namespace.as_deref().unwrap_or_default(), metadata.name.as_deref().unwrap_or_default())
}

/// The [`key_of`] a slice's Service.
pub(crate) fn service_of(slice: &EndpointSlice) -> Option<(&str, &str)> {
    let name = slice.metadata.labels.as_ref()?.get("kubernetes.io/service-name")?;
    Some((slice.metadata.namespace.as_deref().unwrap_or_default(), name))
}

impl Source for Service {
    const CONSEQUENCE: &str = "The Service is not proxied on this node";

    fn size_error(&self) -> Option<String> {
        let spec = self.spec.as_ref()?;
        let addresses = spec.external_ips.as_ref().map_or(0, Vec::len) + ingress(self).len();
        let ports = spec.ports.as_ref()?.len();
        (addresses.saturating_mul(ports) > MAX_FRONTENDS).then(|| {
            format!("{addresses} external addresses with {ports} ports exceed {MAX_FRONTENDS} combinations")
        })
    }
}

/// The length of the longest prefix and suffix of a name.
fn name_affix_length(family: Family) -> usize {
    format!("endpoint-__{}/65535", family.everything().broadcast()).len()
}

fn cluster_ip(spec: &ServiceSpec, family: Family) -> Option<IpAddr> {
    spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip).find_map(|text| family.address(text))
}

/// Whether this proxy serves the Service: it is not an alias, and is not assigned to another proxy.
pub(crate) fn is_proxied(service: &Service) -> bool {
    let foreign = service
        .metadata
        .labels
        .iter()
        .flatten()
        .any(|(k, _)| k == "service.kubernetes.io/service-proxy-name");
    let external = service.spec.as_ref().and_then(|s| s.type_.as_deref()) == Some("ExternalName");
    !foreign && !external
}

/// The addresses that the cluster has assigned to Services. An external IP cannot take them.
struct AssignedAddresses {
    cluster_ips: BTreeSet<IpAddr>,
    load_balancer_ips: BTreeSet<(IpAddr, Option<Protocol>, i32)>,
}

impl AssignedAddresses {
    fn to(services: &[Arc<Service>], family: Family) -> Self {
        let cluster_ips =
            services.iter().filter_map(|service| cluster_ip(service.spec.as_ref()?, family)).collect();
        let mut load_balancer_ips = BTreeSet::new();
        for service in services.iter().filter(|service| is_proxied(service)) {
            for port in service.spec.iter().flat_map(|spec| spec.ports.iter().flatten()) {
                let addresses = balancer_ips(service, family, port).into_iter();
                load_balancer_ips.extend(addresses.map(|address| (address, Protocol::of(port), port.port)));
            }
        }
        Self { cluster_ips, load_balancer_ips }
    }
}

/// One port of one service, with its targets.
struct Port<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
    hosts: &'a Hosts,
    family: Family,
    targets: Targets,
    /// `HASH-NAMESPACE/NAME/PROTOCOL/PORT`, unique and within nft's length limit.
    id: String,
    protocol: Protocol,
    address: IpAddr,
    port: u16,
    node_port: Option<u16>,
    /// External IPs.
    external: BTreeSet<IpAddr>,
    /// Load balancer IPs.
    load_balancer_ips: BTreeSet<IpAddr>,
    /// The clients of the load balancer IPs; empty means all.
    source_ranges: Vec<&'a str>,
    /// Whether they apply to the node port too. Another load balancer may connect to it from its own address.
    limits_node_port: bool,
}

impl<'a> Port<'a> {
    fn new(
        service: &'a Service,
        family: Family,
        port: &ServicePort,
        targets: Targets,
        assigned: &AssignedAddresses,
        node: &'a NodeView,
    ) -> Option<Self> {
        let spec = service.spec.as_ref()?;
        let address = cluster_ip(spec, family)?;
        let number = u16::try_from(port.port).ok()?;
        let protocol = Protocol::of(port)?;
        let name = format!(
            "{}/{}/{}/{}",
            service.metadata.namespace.as_deref().unwrap_or_default(),
            service.metadata.name.as_deref().unwrap_or_default(),
            protocol.name(),
            port.name.as_deref().unwrap_or_default()
        );
        let node_port = port.node_port.and_then(|p| u16::try_from(p).ok()).filter(|p| *p != 0);
        let id = unique_name(&name, name_affix_length(family));
        let mut external = addresses(family, spec.external_ips.iter().flatten().map(String::as_str));
        external
            .retain(|address| !assigned.load_balancer_ips.contains(&(*address, Some(protocol), port.port)));
        let mut load_balancer_ips = balancer_ips(service, family, port);
        for addresses in [&mut external, &mut load_balancer_ips] {
            addresses.retain(|address| !assigned.cluster_ips.contains(address));
        }
        let source_ranges = source_ranges(service);
        Some(Self {
            service,
            spec,
            hosts: &node.hosts,
            family,
            targets,
            id,
            protocol,
            address,
            port: number,
            node_port,
            external,
            load_balancer_ips,
            source_ranges,
            limits_node_port: node_port.is_some() && has_own_balancer(service, node),
        })
    }

    fn emit(&self, rules: &mut Ruleset, options: &Options) {
        // The other ports of an address in this set are closed, and a ServiceCIDR may cover a host.
        if !self.hosts.has(self.address) {
            rules.put(Map::ClusterIps, self.address.to_string(), "");
        }
        for endpoint in self.targets.serving.iter() {
            rules.put(Map::Hairpins, format!("{0} . {0}", endpoint.ip()), "");
        }
        let internal_local = self.spec.internal_traffic_policy.as_deref() == Some("Local");
        let external_local = self.spec.external_traffic_policy.as_deref() == Some("Local");
        let internal = if internal_local { &self.targets.local } else { &self.targets.cluster };
        let has_endpoints = !self.targets.serving.is_empty();
        let cluster_ip = (Some(self.address), self.port);
        if internal.is_empty() {
            self.element(
                rules,
                Map::NoEndpointServices,
                cluster_ip,
                if has_endpoints { "drop" } else { REJECT },
            );
        } else {
            let verdict = format!("goto {}", self.balance_chain(rules, internal_local));
            self.element(rules, Map::ServiceIps, cluster_ip, &verdict);
        }
        if self.node_port.is_none() && self.external.is_empty() && self.load_balancer_ips.is_empty() {
            return;
        }
        let (map, node_map, verdict) = if has_endpoints {
            let chain = self.external_chain(rules, options, external_local);
            (Map::ServiceIps, Map::ServiceNodePorts, format!("goto {chain}"))
        } else {
            (Map::NoEndpointServices, Map::NoEndpointNodePorts, REJECT.to_owned())
        };
        let guarded = if has_endpoints { self.firewall_chain(rules, &verdict) } else { None };
        let load_balancer_ips =
            self.load_balancer_ips.iter().map(|address| (address, guarded.as_ref().unwrap_or(&verdict)));
        for (&address, verdict) in
            load_balancer_ips.chain(self.external.iter().map(|address| (address, &verdict)))
        {
            self.element(rules, map, (Some(address), self.port), verdict);
        }
        if let Some(port) = self.node_port {
            let guarded = guarded.filter(|_| self.limits_node_port);
            self.element(rules, node_map, (None, port), &guarded.unwrap_or(verdict));
        }
    }

    /// Adds a frontend to a map, unless a host or another Service has it.
    fn element(&self, rules: &mut Ruleset, map: Map, (address, port): (Option<IpAddr>, u16), verdict: &str) {
        let frontend = Frontend { address, protocol: self.protocol, port };
        if let Some(message) = self.hosts.refusal(frontend) {
            rules.refusals.entry(NamespacedName::of(self.service)).or_insert(message);
            // With the host as the only endpoint, flows that earlier rules have led to pods are deleted as stale.
            if let Some(address) = address {
                rules.frontends.claim(frontend, &Arc::new([SocketAddr::new(address, port)].into()));
            }
        } else if rules.frontends.claim(frontend, &self.targets.serving) {
            rules.put(map, frontend.key(), verdict);
        }
    }

    /// The chain for packets to node ports and external addresses.
    fn external_chain(&self, rules: &mut Ruleset, options: &Options, local: bool) -> String {
        let name = format!("external-{}", self.id);
        let ip = self.family.keyword();
        let mut lines = Vec::new();
        if local {
            // Traffic from pods and from the node itself is internal, so it may go to endpoints on any node.
            if !self.targets.cluster.is_empty() {
                let anywhere = self.balance_chain(rules, false);
                lines.extend(options.cluster_cidr.map(|pods| format!("{ip} saddr {pods} goto {anywhere}")));
                lines.push("fib saddr type local jump mark-for-masquerade".to_owned());
                lines.push(format!("fib saddr type local goto {anywhere}"));
            }
            lines.push(if self.targets.local.is_empty() {
                "drop".to_owned()
            } else {
                format!("goto {}", self.balance_chain(rules, true))
            });
        } else {
            lines.push("jump mark-for-masquerade".to_owned());
            lines.push(format!("goto {}", self.balance_chain(rules, false)));
        }
        rules.table.chains.insert(name.clone(), lines);
        name
    }

    /// The chain that enforces `loadBalancerSourceRanges`. A load balancer IP is also an allowed source,
    /// because a node that holds the IP connects to it from that address.
    fn firewall_chain(&self, rules: &mut Ruleset, verdict: &str) -> Option<String> {
        if self.source_ranges.is_empty() || self.load_balancer_ips.is_empty() && !self.limits_node_port {
            return None;
        }
        let ranges = self.source_ranges.iter().filter_map(|range| self.family.network(range.trim()));
        let sources = network_set(ranges.chain(self.load_balancer_ips.iter().copied().map(IpNet::from)));
        let name = format!("firewall-{}", self.id);
        let ip = self.family.keyword();
        let lines = match sources {
            Some(sources) => vec![format!("{ip} saddr != {sources} drop"), verdict.to_owned()],
            None => vec!["drop".to_owned()],
        };
        rules.table.chains.insert(name.clone(), lines);
        Some(format!("goto {name}"))
    }

    /// The chain that picks an endpoint; created on first use.
    fn balance_chain(&self, rules: &mut Ruleset, local: bool) -> String {
        let (prefix, targets) =
            if local { ("local", &self.targets.local) } else { ("service", &self.targets.cluster) };
        let name = format!("{prefix}-{}", self.id);
        let ip = self.family.keyword();
        if rules.table.chains.contains_key(&name) {
            return name;
        }
        let lines = match self.affinity() {
            Some(seconds) => self.rules_with_affinity(rules, targets, seconds),
            None if targets.len() == 1 => targets.iter().map(|only| self.dnat(*only)).collect(),
            None => {
                let choice = at_random(
                    "map",
                    targets.iter().map(|target| format!("{} . {}", target.ip(), target.port())),
                );
                vec![format!("meta l4proto {} dnat {ip} addr . port to {choice}", self.protocol.name())]
            }
        };
        rules.table.chains.insert(name.clone(), lines);
        name
    }

    fn dnat(&self, target: SocketAddr) -> String {
        format!("meta l4proto {} dnat to {target}", self.protocol.name())
    }

    /// The rules that send a known client to its endpoint's chain, and any other to one at random, which remembers it.
    fn rules_with_affinity(
        &self,
        rules: &mut Ruleset,
        targets: &BTreeSet<SocketAddr>,
        seconds: u32,
    ) -> Vec<String> {
        let ip = self.family.keyword();
        let mut lines = Vec::new();
        let mut verdicts = Vec::new();
        for &target in targets {
            let [chain, set] = ["endpoint", "affinity"].map(|prefix| self.endpoint_name(prefix, target));
            lines.push(format!("{ip} saddr @{set} goto {chain}"));
            verdicts.push(format!("goto {chain}"));
            let remember = format!("update @{set} {{ {ip} saddr timeout {seconds}s }}");
            rules.table.chains.insert(chain, vec![remember, self.dnat(target)]);
            rules.table.declare_clients(set, seconds);
        }
        lines.push(at_random("vmap", verdicts.into_iter()));
        lines
    }

    /// The name of an endpoint's chain or set. nft allows no colons in it.
    fn endpoint_name(&self, prefix: &str, target: SocketAddr) -> String {
        format!("{prefix}-{}__{}/{}", self.id, target.ip(), target.port()).replace(':', ".")
    }

    /// The session affinity timeout in seconds; `None` without session affinity.
    fn affinity(&self) -> Option<u32> {
        if self.spec.session_affinity.as_deref() != Some("ClientIP") {
            return None;
        }
        let config = self.spec.session_affinity_config.as_ref().and_then(|c| c.client_ip.as_ref());
        let seconds = config.and_then(|c| c.timeout_seconds).unwrap_or(DEFAULT_AFFINITY_SECONDS);
        u32::try_from(seconds).ok()
    }
}

/// The expression that looks up one of the values at random, in a `map` or a `vmap`.
fn at_random(form: &str, values: impl Iterator<Item = String>) -> String {
    let choices: Vec<String> =
        values.enumerate().map(|(index, value)| format!("{index} : {value}")).collect();
    format!("numgen random mod {} {form} {{ {} }}", choices.len(), choices.join(", "))
}

/// The source ranges in the spec, else those in the annotation. Upstream leaves the annotation to the cloud's load
/// balancer, but here the nodes are the load balancer.
fn source_ranges(service: &Service) -> Vec<&str> {
    let listed = service.spec.as_ref().and_then(|spec| spec.load_balancer_source_ranges.as_ref());
    if let Some(listed) = listed.filter(|listed| !listed.is_empty()) {
        return listed.iter().map(String::as_str).collect();
    }
    let annotation = service.metadata.annotations.as_ref().and_then(|all| all.get(SOURCE_RANGES));
    annotation.into_iter().flat_map(|text| text.split(',')).filter(|range| !range.trim().is_empty()).collect()
}

/// Whether one of Trireme's load balancers serves the Service, or is to serve it.
fn has_own_balancer(service: &Service, node: &NodeView) -> bool {
    let Some(spec) = &service.spec else { return false };
    let mut conditions = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    spec.type_.as_deref() == Some("LoadBalancer")
        && spec.load_balancer_class.as_ref().is_none_or(|class| class.starts_with(OWN_PREFIX))
        && (node.has_own_balancers || conditions.any(|condition| condition.type_.starts_with(OWN_PREFIX)))
}

/// The load balancer IPs of a port. Traffic to an IP with `ipMode: Proxy` must go to the load balancer. An IP
/// whose status lists ports has only those: a port that was just added to the Service may belong to another.
fn balancer_ips(service: &Service, family: Family, port: &ServicePort) -> BTreeSet<IpAddr> {
    let is_port =
        |one: &PortStatus| one.port == port.port && one.protocol == port.protocol.as_deref().unwrap_or("TCP");
    let serves = |ingress: &&LoadBalancerIngress| {
        let ports = ingress.ports.as_deref().unwrap_or_default();
        ingress.ip_mode.as_deref() != Some("Proxy") && (ports.is_empty() || ports.iter().any(is_port))
    };
    addresses(family, ingress(service).iter().filter(serves).filter_map(|ingress| ingress.ip.as_deref()))
}

fn addresses<'a>(family: Family, texts: impl Iterator<Item = &'a str>) -> BTreeSet<IpAddr> {
    texts.filter_map(|text| family.address(text)).filter(|address| !address.is_loopback()).collect()
}

#[cfg(test)]
mod tests;

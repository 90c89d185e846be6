//! Computes nftables rules from Services and their endpoints. Pure.
//!
//! One map lookup sends a packet for a Service's address and port to the Service's chain. That chain picks an
//! endpoint's chain at random, or by session affinity, and the endpoint's chain does the DNAT:
//! ```text
//! hooks ─► services ─► map service-ips ───────────► service-… ─► endpoint-… (dnat)
//!                  └─► map service-nodeports ─► external-… ─┘
//! hooks ─► no-endpoint-services ─► reject        postrouting ─► masquerade what is marked
//! ```
//!
//! IPv4 only: a dual-stack Service is served on its IPv4 address.
//!
//! Invariants: only node ports are open on the node's own addresses, and never on loopback. Connections to a
//! Service without endpoints are rejected at once.

use std::collections::{BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::base::base;
use crate::endpoints::{NodeView, Targets, choose};
use crate::quarantine::Source;
use crate::ruleset::{Map, Ruleset};
use crate::table::{network_set, unique};

/// Mark of packets to masquerade.
pub(crate) const MARK: &str = "0x4000";
const DEFAULT_AFFINITY_SECONDS: i32 = 10800;
/// Length of the longest prefix and suffix of a name: "endpoint-", "__255.255.255.255/65535".
const REST_OF_NAME: usize = 9 + 23;
/// Maximum number of external address and port combinations in one Service. Each takes memory on every node.
const MOST_FRONTENDS: usize = 65_536;

/// The settings that affect the rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// CIDR range of the cluster's pods.
    pub cluster_cidr: Option<Ipv4Net>,
    /// Local networks on which node ports are open; empty means all.
    pub node_port_networks: Vec<Ipv4Net>,
    /// Masquerade all traffic to services.
    pub masquerade_all: bool,
    /// Masquerade traffic of pods that leaves the cluster.
    pub masquerade_pods: bool,
    /// Prefer the endpoint on the same node for all services.
    pub prefer_same_node: bool,
}

/// The rules for this node. Of two Services with the same external address and port, the first one gets them.
#[must_use]
pub fn plan(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    node: &NodeView,
    options: &Options,
) -> Ruleset {
    let mut by_service: HashMap<(&str, &str), Vec<&EndpointSlice>> = HashMap::new();
    for slice in slices {
        let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
        let labels = slice.metadata.labels.as_ref();
        if let Some(name) = labels.and_then(|l| l.get("kubernetes.io/service-name")) {
            by_service.entry((namespace, name)).or_default().push(slice);
        }
    }
    let cluster_ips = services.iter().filter_map(|service| cluster_ip(service.spec.as_ref()?)).collect();
    let mut rules = Ruleset::new(base(options));
    for service in services.iter().filter(|s| ours(s)) {
        let key = (
            service.metadata.namespace.as_deref().unwrap_or_default(),
            service.metadata.name.as_deref().unwrap_or_default(),
        );
        let mine = by_service.get(&key).map(Vec::as_slice).unwrap_or_default();
        let Some(spec) = &service.spec else { continue };
        for port in spec.ports.iter().flatten() {
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            let wanted = (port.name.as_deref().unwrap_or_default(), protocol);
            let targets = choose(service, mine, wanted, node, options.prefer_same_node);
            if let Some(port) = Port::new(service, port, targets, &cluster_ips) {
                port.emit(&mut rules, options);
            }
        }
    }
    rules
}

impl Source for Service {
    const CONSEQUENCE: &str = "The Service is not proxied on this node";

    fn excess(&self) -> Option<String> {
        let spec = self.spec.as_ref()?;
        let addresses = spec.external_ips.as_ref().map_or(0, Vec::len) + balancer_ips(self).len();
        let ports = spec.ports.as_ref()?.len();
        (addresses.saturating_mul(ports) > MOST_FRONTENDS).then(|| {
            format!("{addresses} external addresses with {ports} ports exceed {MOST_FRONTENDS} combinations")
        })
    }
}

fn cluster_ip(spec: &ServiceSpec) -> Option<Ipv4Addr> {
    spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip).find_map(|address| address.parse().ok())
}

/// Whether this proxy serves the Service: it has a cluster IP, and is not assigned to another proxy.
fn ours(service: &Service) -> bool {
    let foreign = service
        .metadata
        .labels
        .iter()
        .flatten()
        .any(|(k, _)| k == "service.kubernetes.io/service-proxy-name");
    let external = service.spec.as_ref().and_then(|s| s.type_.as_deref()) == Some("ExternalName");
    !foreign && !external
}

/// One port of one service, with its targets.
struct Port<'a> {
    spec: &'a ServiceSpec,
    targets: Targets,
    /// `HASH-NAMESPACE/NAME/PROTOCOL/PORT`, unique and within nft's length limit.
    id: String,
    protocol: String,
    address: Ipv4Addr,
    port: u16,
    node_port: Option<u16>,
    /// External IPs.
    external: BTreeSet<Ipv4Addr>,
    /// Load balancer IPs.
    balanced: BTreeSet<Ipv4Addr>,
}

impl<'a> Port<'a> {
    /// `cluster_ips` holds the cluster IPs of all Services, which no Service may use as an external IP.
    fn new(
        service: &'a Service,
        port: &ServicePort,
        targets: Targets,
        cluster_ips: &BTreeSet<Ipv4Addr>,
    ) -> Option<Self> {
        let spec = service.spec.as_ref()?;
        let address = cluster_ip(spec)?;
        let number = u16::try_from(port.port).ok()?;
        let protocol = port.protocol.as_deref().unwrap_or("TCP").to_ascii_lowercase();
        if !matches!(protocol.as_str(), "tcp" | "udp" | "sctp") {
            return None;
        }
        let name = format!(
            "{}/{}/{protocol}/{}",
            service.metadata.namespace.as_deref().unwrap_or_default(),
            service.metadata.name.as_deref().unwrap_or_default(),
            port.name.as_deref().unwrap_or_default()
        );
        let node_port = port.node_port.and_then(|p| u16::try_from(p).ok()).filter(|p| *p != 0);
        let id = unique(&name, REST_OF_NAME);
        let mut external = addresses(spec.external_ips.iter().flatten().map(String::as_str));
        let mut balanced = balancer_ips(service);
        for addresses in [&mut external, &mut balanced] {
            addresses.retain(|address| !cluster_ips.contains(address));
        }
        Some(Self { spec, targets, id, protocol, address, port: number, node_port, external, balanced })
    }

    fn emit(&self, rules: &mut Ruleset, options: &Options) {
        rules.put(Map::ClusterIps, self.address.to_string(), "");
        let internal_local = self.spec.internal_traffic_policy.as_deref() == Some("Local");
        let external_local = self.spec.external_traffic_policy.as_deref() == Some("Local");
        let internal = if internal_local { &self.targets.local } else { &self.targets.cluster };
        let is_external = self.node_port.is_some() || !self.external.is_empty() || !self.balanced.is_empty();
        let refusal = |local: bool| if local && self.targets.any { "drop" } else { "goto reject-chain" };

        if internal.is_empty() {
            self.element(rules, Map::NoEndpointServices, self.address, refusal(internal_local));
        } else {
            let verdict = format!("goto {}", self.cluster_ip_chain(rules, options, internal_local));
            self.element(rules, Map::ServiceIps, self.address, &verdict);
        }
        self.note_udp(rules, self.address, internal);
        if !is_external {
            return;
        }
        let external = if external_local { &self.targets.local } else { &self.targets.cluster };
        let (map, node_map, verdict) = if external.is_empty() && (!external_local || !self.targets.any) {
            (Map::NoEndpointServices, Map::NoEndpointNodePorts, refusal(false).to_owned())
        } else {
            let chain = self.external_chain(rules, options, external_local);
            (Map::ServiceIps, Map::ServiceNodePorts, format!("goto {chain}"))
        };
        let guarded = match map {
            Map::ServiceIps => self.guard_chain(rules, &verdict),
            _ => None,
        };
        let balanced = self.balanced.iter().map(|address| (address, guarded.as_ref().unwrap_or(&verdict)));
        for (&address, verdict) in balanced.chain(self.external.iter().map(|address| (address, &verdict))) {
            self.element(rules, map, address, verdict);
            self.note_udp(rules, address, external);
        }
        if let Some(port) = self.node_port {
            rules.put(node_map, format!("{} . {port}", self.protocol), &verdict);
            if self.protocol == "udp" {
                rules.udp.node_ports.insert(port, external.clone());
            }
        }
    }

    fn element(&self, rules: &mut Ruleset, map: Map, address: Ipv4Addr, verdict: &str) {
        let key = format!("{address} . {} . {}", self.protocol, self.port);
        rules.put(map, key, verdict);
    }

    fn note_udp(&self, rules: &mut Ruleset, address: Ipv4Addr, targets: &BTreeSet<SocketAddrV4>) {
        if self.protocol == "udp" {
            rules
                .udp
                .services
                .entry(SocketAddrV4::new(address, self.port))
                .or_insert_with(|| targets.clone());
        }
    }

    /// The chain for packets to the cluster IP. It masquerades those from outside the pod network.
    fn cluster_ip_chain(&self, rules: &mut Ruleset, options: &Options, local: bool) -> String {
        let balance = self.balance_chain(rules, local);
        let condition = match (options.masquerade_all, options.cluster_cidr) {
            (true, _) => format!("ip daddr {}", self.address),
            (false, Some(pods)) => format!("ip daddr {} ip saddr != {pods}", self.address),
            (false, None) => return balance,
        };
        let name = format!("cluster-ip-{}", self.id);
        let lines = vec![format!("{condition} jump mark-for-masquerade"), format!("goto {balance}")];
        rules.table.chains.insert(name.clone(), lines);
        name
    }

    /// The chain for packets to node ports and external addresses.
    fn external_chain(&self, rules: &mut Ruleset, options: &Options, local: bool) -> String {
        let name = format!("external-{}", self.id);
        let mut lines = Vec::new();
        if local {
            // Traffic from pods and from the node itself is internal, so it may go to endpoints on any node.
            if !self.targets.cluster.is_empty() {
                let anywhere = self.balance_chain(rules, false);
                lines.extend(options.cluster_cidr.map(|pods| format!("ip saddr {pods} goto {anywhere}")));
                lines.push("fib saddr type local jump mark-for-masquerade".to_owned());
                lines.push(format!("fib saddr type local goto {anywhere}"));
            }
            lines.push(match self.targets.local.is_empty() {
                true => "drop".to_owned(),
                false => format!("goto {}", self.balance_chain(rules, true)),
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
    fn guard_chain(&self, rules: &mut Ruleset, verdict: &str) -> Option<String> {
        let ranges = self.spec.load_balancer_source_ranges.as_ref().filter(|ranges| !ranges.is_empty())?;
        self.balanced.first()?;
        let ranges = ranges.iter().filter_map(|range| range.trim().parse().ok());
        let sources = network_set(ranges.chain(self.balanced.iter().copied().map(Ipv4Net::from)))?;
        let name = format!("firewall-{}", self.id);
        let lines = vec![format!("ip saddr != {sources} drop"), verdict.to_owned()];
        rules.table.chains.insert(name.clone(), lines);
        Some(format!("goto {name}"))
    }

    /// The chain that picks an endpoint; created on first use.
    fn balance_chain(&self, rules: &mut Ruleset, local: bool) -> String {
        let (prefix, targets) =
            if local { ("local", &self.targets.local) } else { ("service", &self.targets.cluster) };
        let name = format!("{prefix}-{}", self.id);
        if rules.table.chains.contains_key(&name) {
            return name;
        }
        let chains: Vec<String> = targets.iter().map(|target| self.endpoint_chain(rules, *target)).collect();
        let mut lines: Vec<String> = Vec::new();
        if self.affinity().is_some() {
            let remembered = targets.iter().zip(&chains);
            lines.extend(
                remembered.map(|(t, chain)| format!("ip saddr @{} goto {chain}", self.affinity_set(*t))),
            );
        }
        let choices: Vec<String> =
            chains.iter().enumerate().map(|(i, c)| format!("{i} : goto {c}")).collect();
        lines.push(match chains.as_slice() {
            [only] => format!("goto {only}"),
            several => format!("numgen random mod {} vmap {{ {} }}", several.len(), choices.join(", ")),
        });
        rules.table.chains.insert(name.clone(), lines);
        name
    }

    /// The chain that sends a packet to one endpoint; a pod that reaches itself is masqueraded.
    fn endpoint_chain(&self, rules: &mut Ruleset, target: SocketAddrV4) -> String {
        let name = format!("endpoint-{}__{}/{}", self.id, target.ip(), target.port());
        let mut lines = vec![format!("ip saddr {} jump mark-for-masquerade", target.ip())];
        if let Some(seconds) = self.affinity() {
            let set = self.affinity_set(target);
            lines.push(format!("update @{set} {{ ip saddr timeout {seconds}s }}"));
            let declaration = format!("{{ type ipv4_addr ; flags dynamic, timeout ; timeout {seconds}s ; }}");
            // A changed timeout flushes the set; the rules that use it change in the same transaction.
            rules.table.declare(set, "set", &declaration);
        }
        lines.push(format!("meta l4proto {} dnat to {target}", self.protocol));
        rules.table.chains.insert(name.clone(), lines);
        name
    }

    fn affinity_set(&self, target: SocketAddrV4) -> String {
        format!("affinity-{}__{}/{}", self.id, target.ip(), target.port())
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

/// The Service's load balancer IPs, except those with `ipMode: Proxy`, whose traffic must go to the load
/// balancer.
fn balancer_ips(service: &Service) -> BTreeSet<Ipv4Addr> {
    let balancer = service.status.as_ref().and_then(|s| s.load_balancer.as_ref());
    let ingress = balancer.into_iter().flat_map(|b| b.ingress.iter().flatten());
    addresses(ingress.filter(|i| i.ip_mode.as_deref() != Some("Proxy")).filter_map(|i| i.ip.as_deref()))
}

fn addresses<'a>(texts: impl Iterator<Item = &'a str>) -> BTreeSet<Ipv4Addr> {
    texts.filter_map(|a| a.parse().ok()).filter(|a: &Ipv4Addr| !a.is_loopback()).collect()
}

#[cfg(test)]
mod tests;

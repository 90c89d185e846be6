//! Computes the rules of one node from NetworkPolicies, pods and namespaces. Pure.
//!
//! Two chains see every forwarded packet: one for the policies of the sending pod, one for those of the receiving pod.
//! A copy of the first one sees the packets for the node itself.
//! ```text
//! egress  ─► map egress-pods (sender) ────► egress-all-… (its policies, else drop) ──► egress-POLICY (accept)
//! ingress ─► map ingress-pods (receiver) ─► ingress-all-… ──────────────────────────► ingress-POLICY
//! ```
//! Pods that are selected by the same policies share a chain. The peers of a rule are a set, shared by all rules with the
//! same selectors.
//!
//! Invariants: a packet passes if both chains accept it. The chains see the pods' own addresses, after the
//! DNAT of a Service and before masquerading. Replies always pass, and so does traffic that the node
//! sends, such as probes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as Written;
use meta::network::Family;
use meta::selector::LabelSelector;

use super::blocks::{Block, NodeAddresses};
use super::pod::{NamedPort, Pod};
use super::ports;
use crate::quarantine::Source;
use crate::table::{Table, unique_name};

/// Name of the table with all rules for policies.
pub(crate) const TABLE: &str = "trireme-network-policy";
/// Set of addresses whose traffic is dropped until the addresses of new pods are known.
const BLOCKED_SET: &str = "held";
/// Set that pairs the address of each isolated pod with itself, because a pod can always reach itself.
const HAIRPIN_SET: &str = "selves";
/// Maximum number of peer and port combinations that a rule is expanded to. Above it the ports get their own
/// chain, so that the table grows with the sum of both numbers and not with their product.
const MAX_COMBINATIONS: usize = 16;

/// Neighbor discovery must pass, as ARP does. Apart from it, pods may not use their link-local addresses, which no policy
/// knows.
const ON_THE_LINK: [&str; 3] = [
    "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } ip6 hoplimit 255 accept",
    "iifname cni0 ip6 saddr fe80::/10 drop",
    "iifname cni0 ip6 daddr { fe80::/10, ff00::/8 } drop",
];

/// The port of the Service `kubernetes`.
const API_PORT: u16 = 443;

/// The node whose rules are planned, in one IP family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNode {
    /// The family of the rules, and of the addresses below.
    pub family: Family,
    /// Name of the node.
    pub name: String,
    /// Its podCIDR.
    pub pods: Option<IpNet>,
    /// The cluster IP of the Service `kubernetes`.
    pub api: Option<IpAddr>,
    /// The addresses of all nodes.
    pub nodes: Vec<NodeAddresses>,
}

/// Peers and ports of a rule.
type Rule<'a> = (&'a [NetworkPolicyPeer], Option<&'a [NetworkPolicyPort]>);

/// Direction of traffic, as in policyTypes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    const ALL: [Self; 2] = [Self::Egress, Self::Ingress];

    fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }

    /// The packet's address fields for the selected pod and for its peer.
    fn fields(self, family: Family) -> (String, String) {
        let [source, destination] = ["saddr", "daddr"].map(|field| format!("{} {field}", family.keyword()));
        match self {
            Self::Ingress => (destination, source),
            Self::Egress => (source, destination),
        }
    }

    fn map(self) -> String {
        format!("{}-pods", self.name())
    }

    /// Whether a policy applies to this direction. The API server sets policyTypes; if they are missing,
    /// upstream's defaults apply.
    fn applies_to(self, policy: &NetworkPolicy) -> bool {
        let Some(spec) = &policy.spec else { return false };
        match (spec.policy_types.as_deref().unwrap_or_default(), self) {
            ([], Self::Ingress) => true,
            ([], Self::Egress) => spec.egress.as_ref().is_some_and(|rules| !rules.is_empty()),
            (types, direction) => types.iter().any(|one| one.eq_ignore_ascii_case(direction.name())),
        }
    }

    /// Peers and ports of each rule.
    fn rules(self, policy: &NetworkPolicy) -> Vec<Rule<'_>> {
        let Some(spec) = &policy.spec else { return Vec::new() };
        let ingress = spec
            .ingress
            .iter()
            .flatten()
            .map(|r| (r.from.as_deref().unwrap_or_default(), r.ports.as_deref()));
        let egress =
            spec.egress.iter().flatten().map(|r| (r.to.as_deref().unwrap_or_default(), r.ports.as_deref()));
        match self {
            Self::Ingress => ingress.collect(),
            Self::Egress => egress.collect(),
        }
    }
}

impl Source for NetworkPolicy {
    const CONSEQUENCE: &str = "The NetworkPolicy isolates its pods on this node and allows nothing";
}

/// Returns all policies, but strips the rules from each policy that is not in `admitted`. Omitting such a
/// policy altogether would end the isolation of its pods.
pub(crate) fn restricted(
    all: &[Arc<NetworkPolicy>],
    admitted: &[Arc<NetworkPolicy>],
) -> Vec<Arc<NetworkPolicy>> {
    let admitted: BTreeSet<_> = admitted.iter().map(Arc::as_ptr).collect();
    let mut policies = all.to_vec();
    for policy in policies.iter_mut().filter(|policy| !admitted.contains(&Arc::as_ptr(policy))) {
        if let Some(spec) = &mut Arc::make_mut(policy).spec {
            (spec.ingress, spec.egress) = (None, None);
        }
    }
    policies
}

/// Plans the table of a node.
#[must_use]
pub fn plan(
    policies: &[Arc<NetworkPolicy>],
    pods: &[Arc<Pod>],
    namespaces: &[Arc<Namespace>],
    here: &LocalNode,
) -> Table {
    let mut table = Table {
        family: here.family,
        name: TABLE,
        main: "ingress",
        base: base(here.family),
        has_backstop: true,
        ..Table::default()
    };
    table.declare(BLOCKED_SET, "set", "{ type ADDRESS ; flags interval ; }");
    table.declare(HAIRPIN_SET, "set", "{ type ADDRESS . ADDRESS ; }");
    for direction in Direction::ALL {
        table.declare(direction.map(), "map", "{ type ADDRESS : verdict ; }");
    }
    let cluster = Cluster::new(pods, namespaces, here);
    let (placed, coming): (Vec<&Pod>, Vec<&Pod>) =
        on_node(pods, here).partition(|pod| !pod.facts.addresses.is_empty());
    for direction in Direction::ALL {
        let policies: Vec<Policy<'_>> = policies
            .iter()
            .filter(|policy| direction.applies_to(policy))
            .map(|policy| Policy::new(policy))
            .collect();
        for (address, pod) in owners(&placed, here.family) {
            let selecting: Vec<&Policy<'_>> = policies.iter().filter(|policy| policy.selects(pod)).collect();
            let verdict = if selecting.is_empty() {
                "accept".to_owned()
            } else {
                table.put(HAIRPIN_SET, format!("{address} . {address}"), "");
                format!("goto {}", common_chain(&mut table, &cluster, direction, &selecting))
            };
            table.put(&direction.map(), address.to_string(), &verdict);
        }
        // The containers of a new pod may run before its address is known here.
        if coming.iter().any(|pod| policies.iter().any(|policy| policy.selects(pod))) {
            here.pods.iter().for_each(|pods| table.put(BLOCKED_SET, pods.trunc().to_string(), ""));
        }
    }
    table
}

/// The UIDs of the node's pods that the table of [`plan`] treats correctly: those that no policy selects, and
/// those that have rules, with the address in these rules.
pub(crate) fn enforced_pods<'a>(
    policies: &[Arc<NetworkPolicy>],
    pods: &'a [Arc<Pod>],
    here: &LocalNode,
) -> Vec<(&'a str, Option<IpAddr>)> {
    let policies: Vec<Policy<'_>> = policies.iter().map(|policy| Policy::new(policy)).collect();
    let is_selected = |pod: &Pod| policies.iter().any(|policy| policy.selects(pod));
    let pods: Vec<&'a Pod> = on_node(pods, here).collect();
    let free = pods.iter().filter(|pod| !is_selected(pod)).map(|pod| (*pod, None));
    let ruled = owners(&pods, here.family).into_iter().filter(|(_, pod)| is_selected(pod));
    let all = free.chain(ruled.map(|(address, pod)| (pod, Some(address))));
    all.filter_map(|(pod, address)| Some((pod.metadata.uid.as_deref()?, address))).collect()
}

/// The node's pods that have or will get an address of their own.
fn on_node<'a>(pods: &'a [Arc<Pod>], here: &LocalNode) -> impl Iterator<Item = &'a Pod> {
    let is_here =
        |pod: &&Pod| pod.facts.has_own_address && pod.facts.node.as_deref() == Some(here.name.as_str());
    pods.iter().map(Arc::as_ref).filter(is_here)
}

/// Base chains. The priorities of the two forward chains differ, so that a packet has to pass both.
fn base(family: Family) -> Vec<String> {
    let ip = family.keyword();
    let chain = |(name, direction, hook): (&'static str, Direction, &str)| {
        let ((own, _), map) = (direction.fields(family), direction.map());
        // The node has addresses in its pod range, on the bridge and on the overlay.
        let loopback = hook.starts_with("input").then(|| "iif lo accept".to_owned());
        let always = ["ct direction reply accept", "ct state related accept"].into_iter();
        let always = always.chain(ON_THE_LINK.into_iter().filter(|_| family == Family::V6));
        let rules = [
            format!("{ip} saddr . {ip} daddr @{HAIRPIN_SET} accept"),
            format!("{own} vmap @{map}"),
            // The kernel empties the maps of a deleted table before it detaches the chains, but not the sets.
            format!("{own} . {own} @{HAIRPIN_SET} drop"),
            format!("{own} @{BLOCKED_SET} drop"),
        ];
        let rules = loopback.into_iter().chain(always.map(str::to_owned)).chain(rules);
        let hook = format!("add chain {ip} {TABLE} {name} {{ type filter hook {hook} ; }}");
        std::iter::once(hook).chain(rules.map(move |rule| format!("add rule {ip} {TABLE} {name} {rule}")))
    };
    let chains = [
        ("egress", Direction::Egress, "forward priority filter"),
        ("ingress", Direction::Ingress, "forward priority filter + 1"),
        ("egress-to-node", Direction::Egress, "input priority filter"),
    ];
    chains.into_iter().flat_map(chain).collect()
}

/// Pods by address. If two pods have the same address, the one that is not terminating wins: the other has
/// released the address.
fn owners<'a>(placed: &[&'a Pod], family: Family) -> BTreeMap<IpAddr, &'a Pod> {
    let mut sorted = placed.to_vec();
    sorted.sort_by_key(|pod| (!pod.facts.is_terminating, &pod.metadata.namespace, &pod.metadata.name));
    sorted.into_iter().filter_map(|pod| Some((pod.address(family)?, pod))).collect()
}

/// Pods by namespace, without hostNetwork pods and terminated pods.
struct Cluster<'a> {
    pods: BTreeMap<&'a str, Vec<&'a Pod>>,
    namespaces: &'a [Arc<Namespace>],
    here: &'a LocalNode,
}

impl<'a> Cluster<'a> {
    fn new(pods: &'a [Arc<Pod>], namespaces: &'a [Arc<Namespace>], here: &'a LocalNode) -> Self {
        let mut by_namespace: BTreeMap<&str, Vec<&Pod>> = BTreeMap::new();
        for pod in pods.iter().filter(|pod| pod.facts.has_own_address) {
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            by_namespace.entry(namespace).or_default().push(pod);
        }
        Self { pods: by_namespace, namespaces, here }
    }

    fn all(&self) -> impl Iterator<Item = &'a Pod> + '_ {
        self.pods.values().flatten().copied()
    }

    fn within(&self, namespace: &str) -> &[&'a Pod] {
        self.pods.get(namespace).map(Vec::as_slice).unwrap_or_default()
    }

    /// Names of the namespaces that a selector matches.
    fn namespaces(&self, selector: &LabelSelector) -> Vec<&'a str> {
        let selected = |namespace: &&Arc<Namespace>| {
            let labels = namespace.metadata.labels.as_ref();
            selector.matches_by(|key| labels.and_then(|all| all.get(key)).map(String::as_str))
        };
        let selected = self.namespaces.iter().filter(selected);
        selected.filter_map(|namespace| namespace.metadata.name.as_deref()).collect()
    }
}

/// A policy with its compiled podSelector.
struct Policy<'a> {
    object: &'a NetworkPolicy,
    namespace: &'a str,
    name: &'a str,
    selector: LabelSelector,
}

impl<'a> Policy<'a> {
    fn new(object: &'a NetworkPolicy) -> Self {
        let selector = object.spec.as_ref().and_then(|spec| spec.pod_selector.as_ref());
        Self {
            object,
            namespace: object.metadata.namespace.as_deref().unwrap_or_default(),
            name: object.metadata.name.as_deref().unwrap_or_default(),
            selector: compiled(selector).unwrap_or_else(LabelSelector::nothing),
        }
    }

    fn selects(&self, pod: &Pod) -> bool {
        pod.metadata.namespace.as_deref().unwrap_or_default() == self.namespace
            && self.selector.matches_by(|key| pod.label(key))
    }
}

/// Compiles a selector; an absent one selects everything. `None` if it is invalid.
fn compiled(written: Option<&Written>) -> Option<LabelSelector> {
    let Some(written) = written else { return Some(LabelSelector::everything()) };
    LabelSelector::from_value(Some(&serde_json::to_value(written).ok()?)).ok()
}

/// Returns the name of the chain for pods that are selected by exactly these `policies`. On first use, adds
/// that chain and the chain of each policy to `table`.
fn common_chain(
    table: &mut Table,
    cluster: &Cluster<'_>,
    direction: Direction,
    policies: &[&Policy<'_>],
) -> String {
    let mut names: Vec<&str> = policies.iter().map(|policy| policy.name).collect();
    names.sort_unstable();
    let namespace = policies.first().map_or("", |policy| policy.namespace);
    let (side_name, room) = (direction.name(), "ingress-all-".len());
    let name = format!("{side_name}-all-{}", unique_name(&format!("{namespace}/{}", names.join("_")), room));
    if !table.chains.contains_key(&name) {
        let each = policies.iter().map(|policy| format!("jump {}", chain(table, cluster, direction, policy)));
        let rules = each.chain(["drop".to_owned()]).collect();
        table.chains.insert(name.clone(), rules);
    }
    name
}

/// Returns the name of the chain that accepts the traffic that `policy` allows. On first use, adds that chain
/// to `table`.
fn chain(table: &mut Table, cluster: &Cluster<'_>, direction: Direction, policy: &Policy<'_>) -> String {
    let room = "ingress--ports-9999999".len();
    let name = format!(
        "{}-{}",
        direction.name(),
        unique_name(&format!("{}/{}", policy.namespace, policy.name), room)
    );
    if table.chains.contains_key(&name) {
        return name;
    }
    let mut lines = Vec::new();
    for (index, (peers, ports)) in direction.rules(policy.object).into_iter().enumerate() {
        if let Some(api) = cluster.here.api.filter(|_| direction == Direction::Egress) {
            lines.extend(api_rules(api, (peers, ports)));
        }
        let ports = port_matches(table, cluster, ports);
        let peers = match peers {
            [] => BTreeSet::from([String::new()]),
            some => {
                some.iter().flat_map(|peer| peer_matches(table, cluster, direction, policy, peer)).collect()
            }
        };
        let mut verdicts: Vec<String> = ports.iter().map(|port| rule(port, "accept")).collect();
        if peers.len() > 1 && peers.len() * ports.len() > MAX_COMBINATIONS {
            let chain = format!("{name}-ports-{index}");
            let rules = std::mem::replace(&mut verdicts, vec![format!("jump {chain}")]);
            table.chains.insert(chain, rules);
        }
        lines.extend(peers.iter().flat_map(|peer| verdicts.iter().map(|verdict| rule(peer, verdict))));
    }
    table.chains.insert(name.clone(), lines);
    name
}

/// Rules that accept connections to the Service `kubernetes` if an egress rule allows its address and port.
/// All other matches see the endpoint, a master's port 6443, but charts often allow only port 443. The endpoint must
/// still be outside the rule's exceptions.
fn api_rules(api: IpAddr, (peers, ports): Rule<'_>) -> BTreeSet<String> {
    if !ports::allow_tcp(ports, API_PORT) {
        return BTreeSet::new();
    }
    let family = Family::of(api);
    let ip = family.keyword();
    let accept =
        format!("meta l4proto tcp ct original {ip} daddr {api} ct original proto-dst {API_PORT} accept");
    let of_block = |block: &IPBlock| {
        let block = Block::read(block, family).filter(|block| block.contains(api))?;
        let outside = block.exceptions().map(|except| format!("{ip} daddr != {except}"));
        Some(rule(&outside.unwrap_or_default(), &accept))
    };
    match peers {
        [] => BTreeSet::from([accept.clone()]),
        some => some.iter().filter_map(|peer| of_block(peer.ip_block.as_ref()?)).collect(),
    }
}

/// Joins a match, which is empty to match all packets, and the rest of a rule.
fn rule(condition: &str, rest: &str) -> String {
    if condition.is_empty() { rest.to_owned() } else { format!("{condition} {rest}") }
}

/// Builds the nftables matches for a rule's ports: one for all numeric ports together, and one for each named
/// port.
fn port_matches(
    table: &mut Table,
    cluster: &Cluster<'_>,
    ports: Option<&[NetworkPolicyPort]>,
) -> Vec<String> {
    let Some(ports) = ports::read(ports, table.family) else { return vec![String::new()] };
    let named = ports.names.iter().map(|(name, protocol)| {
        let set = format!("port-{name}/{protocol}");
        if !table.sets.contains_key(set.as_str()) {
            table.declare(set.clone(), "set", "{ type ADDRESS . inet_proto . inet_service ; }");
            for pod in cluster.all() {
                let Some(address) = pod.address(table.family) else { continue };
                let same = |port: &&NamedPort| *port.0 == **name && port.1.eq_ignore_ascii_case(protocol);
                for (.., number) in pod.facts.ports.iter().filter(same) {
                    table.put(&set, format!("{address} . {protocol} . {number}"), "");
                }
            }
        }
        format!("{} daddr . meta l4proto . th dport @{set}", table.family.keyword())
    });
    let named: Vec<String> = named.collect();
    ports.numbers.into_iter().chain(named).collect()
}

/// Builds the nftables matches for a peer, of which one must hold.
fn peer_matches(
    table: &mut Table,
    cluster: &Cluster<'_>,
    direction: Direction,
    policy: &Policy<'_>,
    peer: &NetworkPolicyPeer,
) -> Vec<String> {
    let (_, field) = direction.fields(table.family);
    match &peer.ip_block {
        Some(block) => Block::read(block, table.family)
            .map(|block| block.matches(&field, &cluster.here.nodes))
            .unwrap_or_default(),
        None => Vec::from_iter(peer_set(table, cluster, policy, peer).map(|set| format!("{field} @{set}"))),
    }
}

/// Returns the name of the set of the pods that a peer selects, and adds the set on first use; `None` if a selector is
/// invalid.
fn peer_set(
    table: &mut Table,
    cluster: &Cluster<'_>,
    policy: &Policy<'_>,
    peer: &NetworkPolicyPeer,
) -> Option<String> {
    let family = table.family;
    let pods = compiled(peer.pod_selector.as_ref())?;
    let namespaces = match &peer.namespace_selector {
        Some(selector) => Some(compiled(Some(selector))?),
        None => None,
    };
    let whence = namespaces.as_ref().map_or(policy.namespace.to_owned(), |all| format!("_{all}"));
    let set = format!("peers-{}", unique_name(&format!("{whence}/{pods}"), "peers-".len()));
    if !table.sets.contains_key(set.as_str()) {
        table.declare(set.clone(), "set", "{ type ADDRESS ; }");
        let names = namespaces.map_or_else(|| vec![policy.namespace], |all| cluster.namespaces(&all));
        let within = names.into_iter().flat_map(|name| cluster.within(name));
        let selected = within.filter(|pod| pods.matches_by(|key| pod.label(key)));
        for address in selected.filter_map(|pod| pod.address(family)) {
            table.put(&set, address.to_string(), "");
        }
    }
    Some(set)
}

#[cfg(test)]
mod tests;

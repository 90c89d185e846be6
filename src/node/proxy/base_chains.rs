//! The nftables base chains, which attach to netfilter hooks, and the common chains that they jump to. These
//! rules depend only on the options, not on Services. Pure.
//!
//! Invariants: node ports are open only on the configured addresses, and never on loopback.

use meta::network::Family;

use crate::rules::{MASQUERADE_MARK, Options};
use crate::table::{Table, network_set};

/// Name of the table that replaces the Service table when another program proxies Services.
pub(crate) const POD_TABLE: &str = "trireme-pod-network";
/// A chain that identifies our Service table: the table of upstream's kube-proxy has the same name, but not
/// this chain.
pub(crate) const MARKER_CHAIN: &str = "unknown-ports";

/// Clamps the TCP MSS to the MTU of the route, including the overlay's, regardless of the pod's MTU. Path MTU
/// discovery is unreliable: its ICMP messages are often filtered or never sent.
const CLAMP_MSS: &str = "tcp flags syn tcp option maxseg size set rt mtu";

/// The commands that create the base chains and the chains that they share.
pub(crate) fn base(options: &Options) -> Vec<String> {
    let ip = options.family.keyword();
    let loopback = if options.family == Family::V4 { "127.0.0.0/8" } else { "::1" };
    let local = format!("fib daddr type local {ip} daddr != {loopback}");
    let networks = network_set(options.node_port_networks.iter().copied());
    let on_node = networks.map_or_else(|| local.clone(), |networks| format!("{local} {ip} daddr {networks}"));
    let mut lines = Vec::new();
    let mut chain = |name: &str, hook: &str, rules: &[String]| {
        let hook = if hook.is_empty() { String::new() } else { format!(" {{ type {hook} ; }}") };
        lines.push(format!("add chain {ip} {} {name}{hook}", crate::ruleset::TABLE));
        lines.extend(rules.iter().map(|r| format!("add rule {ip} {} {name} {r}", crate::ruleset::TABLE)));
    };
    let text = |rules: &[&str]| rules.iter().map(|r| (*r).to_owned()).collect::<Vec<_>>();
    chain("mark-for-masquerade", "", &text(&[&format!("meta mark set meta mark or {MASQUERADE_MARK}")]));
    chain("reject-chain", "", &text(&["reject"]));
    let lookups = [
        format!("{ip} daddr . meta l4proto . th dport vmap @service-ips"),
        format!("{on_node} meta l4proto . th dport vmap @service-nodeports"),
    ];
    chain("services", "", &cluster_ip_marking(options).into_iter().chain(lookups).collect::<Vec<_>>());
    chain(
        "no-endpoints",
        "",
        &text(&[
            &format!("{ip} daddr . meta l4proto . th dport vmap @no-endpoint-services"),
            &format!("{on_node} meta l4proto . th dport vmap @no-endpoint-nodeports"),
        ]),
    );
    chain(MARKER_CHAIN, "", &[format!("{ip} daddr @cluster-ips reject")]);
    chain("masquerading", "", &masquerading(options));
    // The rules for hostPorts have priority -100. A Service that has the same port comes first, whichever rules are newer.
    chain("nat-prerouting", "nat hook prerouting priority -101", &text(&["jump services"]));
    chain("nat-output", "nat hook output priority -101", &text(&["jump services"]));
    chain("nat-postrouting", "nat hook postrouting priority srcnat", &text(&["jump masquerading"]));
    chain("filter-input", "filter hook input priority filter", &text(&["ct state new jump no-endpoints"]));
    let forward = [CLAMP_MSS, "ct state new jump no-endpoints", "ct state new jump unknown-ports"];
    chain("filter-forward", "filter hook forward priority filter", &text(&forward));
    chain("filter-output", "filter hook output priority -110", &text(&["ct state new jump no-endpoints"]));
    let after = ["ct state new jump unknown-ports"];
    chain("filter-output-post-dnat", "filter hook output priority -90", &text(&after));
    lines
}

/// The rule that masquerades the packets to cluster IPs from outside the pod network.
fn cluster_ip_marking(options: &Options) -> Option<String> {
    let ip = options.family.keyword();
    let sources = if options.masquerade_all {
        String::new()
    } else {
        format!("{ip} saddr != {} ", options.cluster_cidr?)
    };
    Some(format!("{ip} daddr @cluster-ips {sources}jump mark-for-masquerade"))
}

fn masquerading(options: &Options) -> Vec<String> {
    let ip = options.family.keyword();
    let marked = format!(
        "meta mark & {MASQUERADE_MARK} == {MASQUERADE_MARK} meta mark set meta mark xor {MASQUERADE_MARK}"
    );
    let hairpin = format!("ct status dnat {ip} saddr . {ip} daddr @hairpins");
    // The kernel ends a masqueraded connection whose route moves to another interface, but not one with a fixed source.
    let lasting = options.cluster_cidr.zip(options.changing_range).map(|(pods, own)| {
        format!("{ip} daddr {pods} {ip} daddr != {own} {marked} snat to {} fully-random", own.network())
    });
    lasting
        .into_iter()
        .chain([marked, hairpin].map(|packets| format!("{packets} masquerade fully-random")))
        .chain(pod_masquerading(options))
        .collect()
}

fn pod_masquerading(options: &Options) -> Option<String> {
    let pods = options.cluster_cidr.filter(|_| options.masquerade_pods)?;
    let ip = options.family.keyword();
    Some(format!("{ip} saddr {pods} {ip} daddr != {pods} masquerade fully-random"))
}

/// The table with the rules that pods need even when another program proxies Services.
#[must_use]
pub fn pod_table(options: &Options) -> Table {
    let ip = options.family.keyword();
    let chain = |name: &str, hook: &str, rule: &str| {
        let declaration = format!("add chain {ip} {POD_TABLE} {name} {{ type {hook} ; }}");
        [declaration, format!("add rule {ip} {POD_TABLE} {name} {rule}")]
    };
    let nat = |rule: String| chain("nat-postrouting", "nat hook postrouting priority srcnat", &rule);
    let mut base = Vec::from(chain("filter-forward", "filter hook forward priority filter", CLAMP_MSS));
    base.extend(pod_masquerading(options).into_iter().flat_map(nat));
    Table { family: options.family, name: POD_TABLE, main: "filter-forward", base, ..Table::default() }
}

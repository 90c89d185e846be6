//! The rules that protect this host's ports and the ways into the pod network. Pure.
//!
//! They are part of the proxy's own table, so that an earlier release removes them when it replaces that table.
//!
//! Invariants:
//! - No pod's hostPort gets a port of this host, and only this host reaches its loopback addresses.
//! - Only hosts send into the VXLAN overlay.
//! - With WireGuard as the only tunnel, other machines reach pods only through it, or through a published port.
//!   Packets that belong into it leave by no uplink, even while a route or a routing rule is missing.

use ipnet::IpNet;
use meta::network::{Family, VXLAN_PORT};
use meta::rules::hosts::API;

use crate::routes::{FROM_NODE_MARK, Tunnel, VNI};
use crate::{Config, Hosts, Options, Table};

/// The bridge of this node's pods.
const BRIDGE: &str = "cni0";
/// The interfaces behind which there is only this host, with its pods and its containers.
const LOCAL_INTERFACES: [&str; 3] = ["lo", BRIDGE, "docker0"];

/// Adds the rules to the table of Services, or to the table that replaces it.
pub fn guard(table: &mut Table, config: &Config, hosts: &Hosts) {
    let Some(options) = config.options.iter().find(|options| options.family == table.family) else { return };
    if table.family == Family::V4 {
        close_loopback(table);
    }
    if config.proxy_services {
        keep_own_ports(table, hosts);
    }
    let Some(pods) = options.cluster_cidr.filter(|_| config.manage_routes) else { return };
    limit_overlay(table, pods, hosts);
    // During a change of the tunnel, other nodes still send beside WireGuard.
    if config.tunnels.active == Tunnel::Wireguard && config.tunnels.standby.is_none() {
        close_uplinks(table, pods, config, options);
        forbid_clear_text(table, pods, config, hosts);
        if table.family == Family::V4 {
            mark_nodes(table, pods);
        }
    }
}

/// The plugin for hostPorts sets `route_localnet` on the bridge, which would open these addresses to pods (CVE-2020-8558).
fn close_loopback(table: &mut Table) {
    add_chain(table, "loopback", "input priority filter");
    add_rule(
        table,
        "loopback",
        r#"ip daddr 127.0.0.0/8 iifname != "lo" ct state != { established, related } ct status & dnat == 0 drop"#,
    );
}

/// A connection is translated only once, so translating it to its own destination hides it from the rules of hostPorts.
fn keep_own_ports(table: &mut Table, hosts: &Hosts) {
    let ip = table.family.keyword();
    table.declare("own-ports", "set", "{ type inet_proto . inet_service ; }");
    for port in hosts.local_ports() {
        table.put("own-ports", format!("{} . {}", port.protocol.to_lowercase(), port.number), "");
    }
    for chain in ["nat-prerouting", "nat-output"] {
        add_rule(
            table,
            chain,
            &format!("meta l4proto . th dport @own-ports fib daddr type local dnat to {ip} daddr"),
        );
    }
    // A worker's load balancer for the API listens there.
    if table.family == Family::V4 {
        add_rule(
            table,
            "nat-output",
            &format!("ip daddr 127.0.0.1 tcp dport {} dnat to ip daddr", API.number),
        );
    }
}

fn limit_overlay(table: &mut Table, pods: IpNet, hosts: &Hosts) {
    let family = table.family;
    let ip = family.keyword();
    table.declare("hosts", "set", "{ type ADDRESS ; }");
    for address in
        hosts.addresses().filter(|address| Family::of(*address) == family && !pods.contains(address))
    {
        table.put("hosts", address.to_string(), "");
    }
    // Other overlays may share the port. The identifier begins at byte 12 of the UDP packet.
    let ours = format!("udp dport {VXLAN_PORT} @th,96,24 {VNI}");
    // A forwarded packet counts too, because masquerading would give it this node's address.
    for (hook, ours) in [("forward", format!("{ours} {ip} daddr != {pods}")), ("input", ours)] {
        let chain = format!("overlay-{hook}");
        add_chain(table, &chain, &format!("{hook} priority filter"));
        add_rule(table, &chain, &format!("{ours} {ip} saddr != @hosts drop"));
        add_rule(table, &chain, &format!("{ours} iifname {BRIDGE:?} drop"));
    }
}

/// The chain runs before NAT, where a packet for a published port does not have a pod's address yet.
fn close_uplinks(table: &mut Table, pods: IpNet, config: &Config, options: &Options) {
    let ip = table.family.keyword();
    let mut rules = accept_trusted("iif", config);
    if options.masquerade_pods {
        rules.push(format!("{ip} saddr {pods} drop"));
    } else {
        rules.push("ct direction reply accept".into());
    }
    rules.push(format!("{ip} daddr {pods} drop"));
    if config.proxy_services {
        rules.push(format!("{ip} daddr @cluster-ips drop"));
    } else if let Some(services) = config.service_cidr.and_then(|ranges| ranges.of(table.family)) {
        rules.push(format!("{ip} daddr {services} drop"));
    }
    add_chain(table, "uplinks", "prerouting priority mangle");
    rules.iter().for_each(|rule| add_rule(table, "uplinks", rule));
}

/// The chain runs before masquerading, so it sees the addresses by which the packet was routed.
fn forbid_clear_text(table: &mut Table, pods: IpNet, config: &Config, hosts: &Hosts) {
    let family = table.family;
    let ip = family.keyword();
    table.declare("tunneled", "set", "{ type ADDRESS ; }");
    for address in hosts.tunneled.iter().filter(|address| Family::of(**address) == family) {
        table.put("tunneled", address.to_string(), "");
    }
    let mut rules = accept_trusted("oif", config);
    rules.push(format!("{ip} daddr {pods} drop"));
    rules.push(format!("{ip} saddr {pods} {ip} daddr @tunneled drop"));
    add_chain(table, "clear-text", "postrouting priority mangle");
    rules.iter().for_each(|rule| add_rule(table, "clear-text", rule));
}

/// Marks the packets from other nodes to published ports while they are routed; see `routes::reverse_path`.
fn mark_nodes(table: &mut Table, pods: IpNet) {
    let packets = format!("ip saddr @tunneled ip daddr {pods} ct status dnat");
    for (chain, hook, change) in [
        ("mark-nodes", "prerouting priority filter", format!("or {FROM_NODE_MARK}")),
        ("unmark-nodes", "forward priority mangle", format!("xor {FROM_NODE_MARK}")),
    ] {
        add_chain(table, chain, hook);
        add_rule(table, chain, &format!("{packets} meta mark set meta mark {change}"));
    }
}

/// The rules that accept the packets of all interfaces but the uplinks. `side` is `iif` or `oif`.
fn accept_trusted(side: &str, config: &Config) -> Vec<String> {
    let trusted = LOCAL_INTERFACES.into_iter().chain(config.trusted_interfaces.iter().map(String::as_str));
    // These kinds are our tunnel and the operator's own VPNs, which authenticate their peers too.
    let tunnels = format!(r#"meta {side}kind {{ "tun", "wireguard" }} accept"#);
    trusted.map(|name| format!("{side}name {name:?} accept")).chain([tunnels]).collect()
}

fn add_chain(table: &mut Table, name: &str, hook: &str) {
    table.base.push(format!("add chain {} {name} {{ type filter hook {hook} ; }}", table.id()));
}

fn add_rule(table: &mut Table, chain: &str, rule: &str) {
    table.base.push(format!("add rule {} {chain} {rule}", table.id()));
}

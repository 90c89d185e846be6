//! The rules that protect this host's ports and the ways into the pod network. Pure.
//!
//! They are part of the proxy's own table, so that they go when that is replaced.
//!
//! Invariants:
//! - No pod's hostPort gets a port of this host, and only this host reaches its loopback addresses.
//! - Only hosts send into the VXLAN overlay.
//! - Other machines reach pods only through a published port. Without WireGuard, a host is known by its source address.
//! - With WireGuard as the only tunnel, packets that belong into it leave by no uplink, even while a route or a routing
//!   rule is missing.

use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use meta::network::{Family, VXLAN_PORT};
use meta::rules::hosts::API;

use crate::routes::{FROM_NODE_MARK, OVERLAY_DEVICE, Tunnel, VNI, WIREGUARD_DEVICE};
use crate::rules::MASQUERADE_MARK;
use crate::{Config, Hosts, NodeView, Options, Ruleset, Table, plan, pod_table};

/// The bridge of this node's pods.
const BRIDGE: &str = "cni0";
/// The interfaces behind which there is only this host, with its pods and its containers.
const LOCAL_INTERFACES: [&str; 3] = ["lo", BRIDGE, "docker0"];

/// The table of Services, or the table that replaces it, with the rules of [`guard`].
pub(crate) fn guarded_rules(
    config: &Config,
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    node: &NodeView,
    options: &Options,
) -> Ruleset {
    let mut rules = if config.proxy_services {
        plan(services, slices, node, options)
    } else {
        Ruleset { table: pod_table(options), ..Ruleset::default() }
    };
    guard(&mut rules.table, config, &node.hosts);
    rules
}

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
    table.has_backstop = true;
    limit_overlay(table, pods, hosts);
    close_uplinks(table, pods, config, options, hosts);
    if config.tunnels.active == Tunnel::None {
        send_as_known(table, pods, config, hosts);
    }
    if config.tunnels.has_wireguard() {
        send_as_master(table, pods, config);
    }
    if has_only_wireguard(config) {
        forbid_clear_text(table, pods, config, hosts);
        if table.family == Family::V4 {
            mark_nodes(table, pods);
        }
    }
}

/// During a change of the tunnel, other nodes still send beside WireGuard.
fn has_only_wireguard(config: &Config) -> bool {
    config.tunnels.active == Tunnel::Wireguard && config.tunnels.standby.is_none()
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
fn close_uplinks(table: &mut Table, pods: IpNet, config: &Config, options: &Options, hosts: &Hosts) {
    let ip = table.family.keyword();
    let mut rules = accept_trusted("iif", config);
    // Without masquerading, replies are addressed to pods. A pod's reply to a host's own address passes beside VXLAN.
    if !options.masquerade_pods || !has_only_wireguard(config) {
        rules.push("ct direction reply accept".into());
    }
    if !has_only_wireguard(config) {
        rules.extend([format!("iifname {OVERLAY_DEVICE:?} accept"), "ct state related accept".into()]);
    }
    if config.tunnels.active == Tunnel::None || config.tunnels.standby == Some(Tunnel::None) {
        rules.extend(accept_cluster(table, hosts));
    }
    if options.masquerade_pods {
        rules.push(format!("{ip} saddr {pods} drop"));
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

/// The rules that accept the packets of hosts and of their pods. The rest of the pod network is left out, because replies
/// to it follow the default route.
fn accept_cluster(table: &mut Table, hosts: &Hosts) -> [String; 2] {
    let family = table.family;
    table.declare("pod-ranges", "set", "{ type ADDRESS ; flags interval ; }");
    for range in hosts.pod_ranges.iter().filter(|range| Family::of(**range) == family) {
        table.put("pod-ranges", range.to_string(), "");
    }
    ["pod-ranges", "hosts"].map(|set| format!("{} saddr @{set} accept", family.keyword()))
}

/// Gives the packets for other nodes' pods a source that [`accept_cluster`] accepts there. The kernel may choose any
/// address of the interface, also for masquerading.
fn send_as_known(table: &mut Table, pods: IpNet, config: &Config, hosts: &Hosts) {
    let Some(own) = hosts.known_as.iter().find(|address| Family::of(**address) == table.family) else {
        return;
    };
    let ip = table.family.keyword();
    let marked = format!("meta mark & {MASQUERADE_MARK} == {MASQUERADE_MARK}");
    let mut rules =
        vec![format!("{ip} daddr != {pods} accept"), format!("oifname {OVERLAY_DEVICE:?} accept")];
    rules.extend(accept_trusted("oif", config));
    rules.push(match config.tunnels.standby {
        // The next chain gives these packets the tunnel's address.
        Some(_) => format!("{marked} accept"),
        None => format!("{marked} meta mark set meta mark xor {MASQUERADE_MARK} snat to {own} fully-random"),
    });
    rules.push(format!("{ip} saddr != {pods} {ip} saddr != {own} snat to {own} fully-random"));
    let hook = "type nat hook postrouting priority srcnat - 1";
    table.base.push(format!("add chain {} known-source {{ {hook} ; }}", table.id()));
    rules.iter().for_each(|rule| add_rule(table, "known-source", rule));
}

/// A master that is not a Node has no address in the pod network, and the nodes accept only its own through WireGuard.
fn send_as_master(table: &mut Table, pods: IpNet, config: &Config) {
    let addresses = &config.tunnels.master_addresses;
    let Some(own) = addresses.iter().find(|address| Family::of(**address) == table.family) else { return };
    let ip = table.family.keyword();
    let hook = "type nat hook postrouting priority srcnat - 2";
    table.base.push(format!("add chain {} master-source {{ {hook} ; }}", table.id()));
    let rule = format!("oifname {WIREGUARD_DEVICE:?} {ip} saddr != {pods} snat to {own} fully-random");
    add_rule(table, "master-source", &rule);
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

//! The host's firewall: finds the cluster's traffic that it blocks, and lets pod traffic through a FORWARD
//! chain that drops by policy, as Docker's and ufw's do.
//!
//! Invariants:
//! - iptables is changed only if the policy of FORWARD is DROP.
//! - Rules are appended to the chain, so the operator's own rules take precedence.
//! - Nothing else is changed: the operator gets the commands.

use host_base::{Error, Result, os::address};
use host_config::setup::Setup;
use ipnet::IpNet;
use meta::network::{Family, Ranges};
use process::{Limit, Program};
use serde_json::Value;

mod flows;
mod generation;
mod iptables;
mod nftables;
mod rules;

pub use flows::Blocked;
use flows::{Flow, Manager};
pub use generation::generation;
use rules::Table;

/// The interface that exists while the cluster has nodes in another subnet.
const OVERLAY_DEVICE: &str = "trireme-vxlan";
/// The tables that hold none of the host's firewall, and grow with the cluster.
const LARGE_TABLES: [&str; 3] = ["kube-proxy", "trireme-network-policy", "nat"];
/// The beginning of the name of the table by which kube-proxy closes the pods during a reload, on a host without iptables-legacy.
pub const OWNED_BACKSTOP: &str = "trireme-backstop-owned";
/// The line in `iptables -S FORWARD` for the policy DROP.
const DROP_POLICY: &str = "-P FORWARD DROP";

/// Appends the missing rules. A reboot or a restart of the firewall loses them.
pub fn open(pods: Ranges) -> Result<()> {
    edit(pods, additions)
}

/// Removes the rules that [`open`] added.
pub fn close(pods: Ranges) -> Result<()> {
    edit(pods, removals)
}

fn edit(pods: Ranges, plan: fn(&str, IpNet) -> Vec<String>) -> Result<()> {
    let of = |range| {
        plan(&forward_chain(range), range).iter().try_for_each(|words| iptables(range, words).map(drop))
    };
    pods.iter().try_for_each(of)
}

/// The changes that [`open`] makes.
pub fn pending_changes(pods: Ranges) -> impl Iterator<Item = String> {
    pods.iter().filter_map(|range| announcement(&forward_chain(range), range))
}

fn announcement(listing: &str, pods: IpNet) -> Option<String> {
    (!additions(listing, pods).is_empty()).then(|| {
        format!(
            "iptables drops forwarded packets, so those from and to pods ({pods}) will be accepted at the end of its \
             chain FORWARD, until trireme reset"
        )
    })
}

/// Warnings for a host that is being set up, each with the commands that allow the blocked traffic.
pub fn warnings(setup: &Setup) -> Vec<String> {
    let pods = setup.cluster.settings.pod_network;
    let warning = |one: &Blocked| {
        let remedy = one.remedy(pods).replace("that host", "this host").replace('\n', "\n        ");
        format!("{}, which the cluster needs: {remedy}", one.description())
    };
    match find_blocked(setup, true) {
        Ok(blocked) => blocked.iter().map(warning).collect(),
        Err(error) => vec![format!("the firewall was not checked: {}", error.with_cause())],
    }
}

/// The traffic that a running host needs and its firewall blocks.
pub fn blocked(setup: &Setup) -> Result<Vec<Blocked>> {
    find_blocked(setup, false)
}

fn find_blocked(setup: &Setup, is_new: bool) -> Result<Vec<Blocked>> {
    let flows = flows::needed(setup, is_new, nix::net::if_::if_nametoindex(OVERLAY_DEVICE).is_ok());
    let (interface, mut found) = (address::interface(setup.host.address).ok(), Vec::new());
    for pods in setup.cluster.settings.pod_network.iter() {
        found.extend(evaluate(&read_tables(pods)?, &flows, setup, pods, interface.as_deref()));
    }
    Ok(found)
}

/// The flows that `tables` block in the family of `pods`, grouped by the commands' target. `interface` has the host's address.
fn evaluate(
    tables: &[(Manager, Table)],
    flows: &[Flow],
    setup: &Setup,
    pods: IpNet,
    interface: Option<&str>,
) -> Vec<Blocked> {
    let (mut found, is_ipv6): (Vec<Blocked>, _) = (Vec::new(), Family::of(pods) == Family::V6);
    // Hosts use only the primary family with each other.
    let is_used = |flow: &&Flow| {
        pods == setup.cluster.settings.pod_network.primary() || matches!(flow, Flow::FromPods | Flow::ToPods)
    };
    for (manager, table) in tables {
        for &flow in flows.iter().filter(is_used) {
            let Some(trail) = table.blocks(&flow.packet(setup, pods, interface)) else { continue };
            let manager = match manager.clone() {
                Manager::Nftables([family, table, _]) => Manager::Nftables([family, table, trail[0].into()]),
                Manager::Firewalld { .. } => {
                    let inbound = table.blocks(&Flow::Tcp(0).packet(setup, pods, interface));
                    Manager::Firewalld { zone: zone(&inbound.unwrap_or_default()) }
                }
                other => other,
            };
            match found.iter_mut().find(|one| one.manager == manager) {
                Some(one) => one.flows.push(flow),
                None => found.push(Blocked { manager, flows: vec![flow], is_ipv6 }),
            }
        }
    }
    found
}

/// The zone of firewalld among the chains that an incoming packet passes.
fn zone(trail: &[&str]) -> Option<String> {
    let mut names = trail.iter().filter_map(|chain| chain.trim_start_matches("filter_").strip_prefix("IN_"));
    names.find(|name| !name.starts_with("policy_")).map(str::to_owned)
}

/// Reads the tables that may filter the family of `pods`.
fn read_tables(pods: IpNet) -> Result<Vec<(Manager, Table)>> {
    let listing = iptables(pods, "-S").unwrap_or_default();
    let own = Family::of(pods).keyword();
    let mut tables = vec![iptables_table(&listing, pods)];
    for table in nftables::objects(&nft(&["tables"])?, "table") {
        let (family, name) = (nftables::text(&table["family"]), nftables::text(&table["name"]));
        if LARGE_TABLES.contains(&name)
            || name.starts_with(OWNED_BACKSTOP)
            || ![own, "inet"].contains(&family)
        {
            continue;
        }
        let (manager, mut table) = nftables_table(family, name, &nft(&["table", family, name])?);
        if (family, name) == (own, "filter") && !listing.is_empty() {
            table.0.retain(|chain, _| !["INPUT", "FORWARD"].contains(&chain.as_str()));
        }
        tables.push((manager, table));
    }
    Ok(tables)
}

/// The rules of `iptables -S`, with those that [`open`] adds. ufw's own commands are preferred to these,
/// because they outlast a reload.
fn iptables_table(listing: &str, pods: IpNet) -> (Manager, Table) {
    // A disabled ufw leaves its first chains behind, but not this one.
    let ufw = if Family::of(pods) == Family::V4 { "ufw" } else { "ufw6" };
    if has(listing, &format!("-N {ufw}-user-input")) {
        let mut own = listing
            .lines()
            .filter(|line| line.starts_with(&format!("-A {ufw}-user-")) && !line.contains("-limit "));
        let has_denials = own.any(|rule| rule.contains("-j DROP") || rule.contains("-j REJECT"));
        return (Manager::Ufw { has_denials }, iptables::parse(listing));
    }
    let is_firewalld = has(listing, "-N INPUT_ZONES");
    let table = iptables::parse(&format!("{listing}\n{}", additions(listing, pods).join("\n")));
    (if is_firewalld { Manager::Firewalld { zone: None } } else { Manager::Iptables }, table)
}

fn nftables_table(family: &str, name: &str, listing: &Value) -> (Manager, Table) {
    let manager = match name {
        "firewalld" => Manager::Firewalld { zone: None },
        _ => Manager::Nftables([family, name, ""].map(str::to_owned)),
    };
    (manager, nftables::parse(listing))
}

fn nft(what: &[&str]) -> Result<Value> {
    let listing = process::run("nft", &[&["--json", "list"], what].concat(), Limit::BRIEF)?;
    serde_json::from_str(&listing)
        .map_err(Error::api(format!("parse the output of nft list {}", what.join(" "))))
}

/// Runs the program for the family of `pods`.
fn iptables(pods: IpNet, words: &str) -> Result<String> {
    let program = Program::new(format!("{}tables", Family::of(pods).keyword()), Limit::BRIEF);
    Ok(program.args(["--wait", "5"]).args(words.split(' ')).run()?)
}

/// The chain FORWARD; empty on a host without iptables.
fn forward_chain(pods: IpNet) -> String {
    iptables(pods, "-S FORWARD").unwrap_or_default()
}

/// The rules as iptables lists them. The comment distinguishes them from the operator's rules.
fn rules(pods: IpNet) -> [String; 2] {
    ["-s", "-d"].map(|side| format!("-A FORWARD {side} {pods} -m comment --comment trireme -j ACCEPT"))
}

fn has(listing: &str, rule: &str) -> bool {
    listing.lines().any(|line| line.replace('"', "") == rule)
}

fn additions(listing: &str, pods: IpNet) -> Vec<String> {
    rules(pods).into_iter().filter(|rule| has(listing, DROP_POLICY) && !has(listing, rule)).collect()
}

fn removals(listing: &str, pods: IpNet) -> Vec<String> {
    rules(pods).iter().filter(|rule| has(listing, rule)).map(|rule| rule.replacen("-A", "-D", 1)).collect()
}

#[cfg(test)]
mod tests;

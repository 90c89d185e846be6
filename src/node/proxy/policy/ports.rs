//! Converts the ports of a NetworkPolicy rule to nftables matches. Pure.
//!
//! Invariants: the ranges of one match do not overlap, because the kernel rejects such sets.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::NetworkPolicyPort;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use meta::network::Family;

/// The ports of a rule.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Ports {
    /// The match for all numeric ports, if there are any.
    pub(crate) numbers: Option<String>,
    /// Name and protocol of named ports.
    pub(crate) names: BTreeSet<(String, String)>,
}

/// Parses the ports of a rule; `None` if the rule has none and allows all of them.
pub(crate) fn read(ports: Option<&[NetworkPolicyPort]>, family: Family) -> Option<Ports> {
    let ports = ports.filter(|ports| !ports.is_empty())?;
    let mut ranges: BTreeMap<String, Vec<(u16, u16)>> = BTreeMap::new();
    let mut names = BTreeSet::new();
    for port in ports {
        let protocol = port.protocol.as_deref().unwrap_or("TCP").to_ascii_lowercase();
        if !matches!(protocol.as_str(), "tcp" | "udp" | "sctp") {
            continue;
        }
        let number = |number: i32| u16::try_from(number).ok();
        let range = match &port.port {
            None => Some((0, u16::MAX)),
            Some(IntOrString::Int(first)) => number(*first).zip(number(port.end_port.unwrap_or(*first))),
            Some(IntOrString::String(name)) => {
                names.extend(is_port_name(name).then(|| (name.clone(), protocol.clone())));
                None
            }
        };
        ranges.entry(protocol).or_default().extend(range.filter(|(first, last)| first <= last));
    }
    let written = |protocol: &str, (first, last): (u16, u16)| {
        if first == last { format!("{protocol} . {first}") } else { format!("{protocol} . {first}-{last}") }
    };
    let all: Vec<String> = ranges
        .into_iter()
        .flat_map(|(protocol, ranges)| merged(ranges).into_iter().map(move |range| written(&protocol, range)))
        .collect();
    // Avoid `meta l4proto`: in ranges, nft 1.0 adds a byte order conversion of this one-byte field, which
    // Linux 7.3 rejects. So a packet with an extension header of IPv6 matches no numeric port.
    let protocol = if family == Family::V4 { "ip protocol" } else { "ip6 nexthdr" };
    let numbers = (!all.is_empty()).then(|| format!("{protocol} . th dport {{ {} }}", all.join(", ")));
    Some(Ports { numbers, names })
}

/// Whether the ports of a rule include a TCP port by its number.
pub(crate) fn allow_tcp(ports: Option<&[NetworkPolicyPort]>, number: u16) -> bool {
    let includes = |port: &NetworkPolicyPort| match &port.port {
        None => true,
        Some(IntOrString::Int(first)) => {
            (*first..=port.end_port.unwrap_or(*first)).contains(&i32::from(number))
        }
        Some(IntOrString::String(_)) => false,
    };
    let ports = ports.unwrap_or_default();
    ports.is_empty()
        || ports.iter().any(|port| port.protocol.as_deref().unwrap_or("TCP") == "TCP" && includes(port))
}

/// Whether this is a valid name for a container port. The name becomes part of a set's name.
fn is_port_name(name: &str) -> bool {
    name.len() <= 15 && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Merges overlapping and adjacent ranges.
fn merged(mut ranges: Vec<(u16, u16)>) -> Vec<(u16, u16)> {
    ranges.sort_unstable();
    let mut all: Vec<(u16, u16)> = Vec::new();
    for (first, last) in ranges {
        match all.last_mut() {
            Some(before) if first <= before.1.saturating_add(1) => before.1 = before.1.max(last),
            _ => all.push((first, last)),
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn ports_become_one_match() {
        let check = |ports: Value, numbers: Option<&str>, names: &[(&str, &str)]| {
            let ports: Vec<NetworkPolicyPort> = serde_json::from_value(ports).unwrap();
            let got = read(Some(&ports), Family::V4).unwrap();
            let numbers = numbers.map(|text| format!("ip protocol . th dport {{ {text} }}"));
            let names = names.iter().map(|(name, protocol)| ((*name).into(), (*protocol).into())).collect();
            assert_eq!(got, Ports { numbers, names });
        };
        check(json!([{"port": 80}, {"port": 53, "protocol": "UDP"}]), Some("tcp . 80, udp . 53"), &[]);
        check(
            json!([{"port": 90, "endPort": 99}, {"port": 80, "endPort": 95}, {"port": 443}, {"port": 443}]),
            Some("tcp . 80-99, tcp . 443"),
            &[],
        );
        check(json!([{"protocol": "SCTP"}, {"port": 7, "protocol": "SCTP"}]), Some("sctp . 0-65535"), &[]);
        check(json!([{"port": "http"}, {"port": 1}]), Some("tcp . 1"), &[("http", "tcp")]);
        // Invalid ports match nothing.
        check(json!([{"port": 90, "endPort": 80}, {"port": 70000}, {"port": 1, "protocol": "X"}]), None, &[]);
        check(json!([{"port": "a; b"}, {"port": "x".repeat(300)}]), None, &[]);
        assert_eq!(read(None, Family::V4), None);
        assert_eq!(read(Some(&[]), Family::V4), None);
    }
}

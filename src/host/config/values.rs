//! The checks of single values, for the table of keys. Each returns the reason why a value is invalid. Pure.

use std::{net::IpAddr, ops::RangeInclusive};

use meta::{
    name::{dns1123_subdomain, label_value, qualified_name, wildcard_subdomain},
    network::{Family, Ranges},
    rules::load_balancer::AddressRange,
};

/// The label prefixes in Kubernetes' namespaces that a kubelet may set on its own Node.
const ALLOWED_LABEL_PREFIXES: [&str; 6] = [
    "kubelet.kubernetes.io/",
    "node.kubernetes.io/",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/",
    "beta.kubernetes.io/instance-type",
];

fn unless(is_valid: bool, why: &str) -> Option<String> {
    (!is_valid).then(|| why.to_owned())
}

pub(crate) fn absolute_path(text: &str) -> Option<String> {
    unless(text.starts_with('/'), "must be an absolute path")
}

pub(crate) fn socket(url: &str) -> Option<String> {
    let is_path = url.trim_start_matches("unix://").starts_with('/');
    unless(is_path, "must be a Unix socket, such as unix:///run/crio/crio.sock")
}

pub(crate) fn address_range(text: &str) -> Option<String> {
    text.parse::<AddressRange>().err()
}

pub(crate) fn domain(text: &str) -> Option<String> {
    dns1123_subdomain(text).into_iter().next()
}

pub(crate) fn certificate_name(text: &str) -> Option<String> {
    unless(is_certificate_name(text), "must be a DNS name or an IP address, without a port")
}

/// Whether a server's certificate can have this name.
pub fn is_certificate_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.parse::<IpAddr>().is_ok()
        || dns1123_subdomain(&name).is_empty()
        || wildcard_subdomain(&name).is_empty()
}

pub(crate) fn label(text: &str) -> Option<String> {
    let Some((key, value)) = text.split_once('=') else { return Some("must be KEY=VALUE".into()) };
    let namespace = format!(".{}", key.split_once('/').map_or("", |(namespace, _)| namespace));
    let is_reserved = namespace.ends_with(".kubernetes.io") || namespace.ends_with(".k8s.io");
    if is_reserved && !ALLOWED_LABEL_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
        return Some("a node may not give itself this label: use kubectl label node".into());
    }
    qualified_name(key).into_iter().chain(label_value(value)).next()
}

pub(crate) fn taint(text: &str) -> Option<String> {
    let effects = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
    let Some((pair, _)) = text.rsplit_once(':').filter(|(_, effect)| effects.contains(effect)) else {
        return Some(format!("must be KEY[=VALUE]:EFFECT, with one of the effects {}", effects.join(", ")));
    };
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    qualified_name(key).into_iter().chain(label_value(value)).next()
}

/// Why ranges cannot be used. `lengths` are the allowed prefix lengths of IPv4 and of IPv6.
fn network(ranges: Ranges, lengths: [RangeInclusive<u8>; 2]) -> Option<String> {
    ranges.iter().find_map(|range| {
        let (family, allowed) = (Family::of(range), &lengths[usize::from(range.addr().is_ipv6())]);
        let is_special = match range.network() {
            IpAddr::V4(first) => first.is_loopback() || first.is_link_local() || first.octets()[0] == 0,
            IpAddr::V6(first) => first.is_unicast_link_local() || first.octets()[0] == 0,
        };
        if !allowed.contains(&range.prefix_len()) {
            Some(format!(
                "the prefix length must be from {} to {} for {family}",
                allowed.start(),
                allowed.end()
            ))
        } else if range != range.trunc() {
            Some(format!("is not the first address of its range: use {}", range.trunc()))
        } else {
            (is_special || range.addr().is_multicast())
                .then(|| "is a reserved range: use a private one".into())
        }
    })
}

pub(crate) fn pod_network(text: &str) -> Option<String> {
    network(text.parse().ok()?, [8..=22, 48..=62])
}

pub(crate) fn service_network(text: &str) -> Option<String> {
    network(text.parse().ok()?, [12..=27, 64..=123])
}

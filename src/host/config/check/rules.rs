//! Validation rules for option values. They do no I/O, except for reading the files that registries refer to.

use std::{fmt::Display, net::IpAddr, ops::RangeInclusive, path::Path};

use ipnet::IpNet;
use meta::{
    name::{dns1123_subdomain, label_value, qualified_name, wildcard_subdomain},
    network::{Family, Ranges},
    rules::load_balancer::AddressRange,
};
use serde_json::Value;

use crate::{
    config::{
        components::Role,
        options::{Options, failover_seconds},
        settings::{NetworkPlugin, Settings, Tunnel},
        setup::Setup,
    },
    machine::registries,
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

/// Why the value of an option cannot be used.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct InvalidOption {
    pub(crate) key: &'static str,
    pub(crate) value: String,
    pub(crate) why: String,
}

fn invalid_option(key: &'static str, value: impl Display, why: impl Into<String>) -> InvalidOption {
    InvalidOption { key, value: value.to_string(), why: why.into() }
}

/// Applies `rule` to each value of an option, and collects the invalid ones.
pub(super) fn validate_each<'a, T: Display + 'a>(
    key: &'static str,
    values: impl IntoIterator<Item = &'a T>,
    rule: impl Fn(&T) -> Option<String>,
) -> Vec<InvalidOption> {
    values.into_iter().filter_map(|value| Some(invalid_option(key, value, rule(value)?))).collect()
}

/// The values that are invalid on any host.
pub(super) fn validate_values(options: &Options) -> Vec<InvalidOption> {
    let data_dir = options.data_dir.as_ref().map(|path| path.display().to_string());
    let hook = options.load_balancer_hook.as_ref().map(|path| path.display().to_string());
    let unless = |is_valid: bool, why: &str| (!is_valid).then(|| why.to_owned());
    [
        validate_each("node-label", &options.node_label, |text| label(text)),
        validate_each("node-taint", &options.node_taint, |text| taint(text)),
        validate_each("data-dir", &data_dir, |path| {
            unless(Path::new(path).is_absolute(), "must be an absolute path")
        }),
        validate_each("load-balancer-hook", &hook, |path| {
            unless(Path::new(path).is_absolute(), "must be an absolute path")
        }),
        validate_each("load-balancer-addresses", &options.load_balancer_addresses, |text| {
            text.parse::<AddressRange>().err()
        }),
        validate_each("container-runtime-endpoint", &options.container_runtime_endpoint, |url| {
            unless(
                url.trim_start_matches("unix://").starts_with('/'),
                "must be a Unix socket, such as unix:///run/crio/crio.sock",
            )
        }),
        validate_each("pod-network", &options.pod_network, |ranges| network(*ranges, [8..=22, 48..=62])),
        validate_each("service-network", &options.service_network, |ranges| {
            network(*ranges, [12..=27, 64..=123])
        }),
        validate_each("cluster-domain", &options.cluster_domain, |domain| {
            dns1123_subdomain(domain).into_iter().next()
        }),
        validate_each("tls-san", &options.tls_san, |name| {
            unless(is_certificate_name(name), "must be a DNS name or an IP address, without a port")
        }),
        validate_each("pod-failover", &options.pod_failover, |text| failover_seconds(text).err()),
        options
            .backup
            .invalid_values()
            .into_iter()
            .map(|(value, why)| invalid_option("backup", value, why))
            .collect(),
    ]
    .concat()
}

/// Whether a server's certificate can have this name.
pub(crate) fn is_certificate_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.parse::<IpAddr>().is_ok()
        || dns1123_subdomain(&name).is_empty()
        || wildcard_subdomain(&name).is_empty()
}

fn label(text: &str) -> Option<String> {
    let Some((key, value)) = text.split_once('=') else { return Some("must be KEY=VALUE".into()) };
    let namespace = format!(".{}", key.split_once('/').map_or("", |(namespace, _)| namespace));
    let is_reserved = namespace.ends_with(".kubernetes.io") || namespace.ends_with(".k8s.io");
    if is_reserved && !ALLOWED_LABEL_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
        return Some("a node may not give itself this label: use kubectl label node".into());
    }
    qualified_name(key).into_iter().chain(label_value(value)).next()
}

fn taint(text: &str) -> Option<String> {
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

fn other_families(pods: Ranges, services: Ranges) -> Option<String> {
    let wanted: Vec<&str> = pods.families().map(Family::name).collect();
    let why = || format!("must have the families of pod-network, in its order: {}", wanted.join(", then "));
    (!pods.families().eq(services.families())).then(why)
}

/// Why this host cannot use the cluster's tunnel.
fn unusable_tunnel(options: &Options, Setup { cluster, host }: &Setup) -> Option<String> {
    match (cluster.settings.pod_tunnel, options.apply_to(&cluster.settings).network_plugin) {
        (Tunnel::Auto, _) => None,
        (_, NetworkPlugin::None) => {
            Some("is a part of Trireme's pod network, which network-plugin turns off".into())
        }
        _ => (!host.is_node() && !host.witness)
            .then(|| "reaches only Nodes: use dedicated instead of no-kubelet".into()),
    }
}

/// Why this host cannot be behind NAT.
fn unusable_behind_nat(Setup { cluster, host }: &Setup) -> Option<String> {
    if host.role == Role::Master {
        return Some("is an option of workers: all hosts must be able to connect to a master".into());
    }
    (cluster.settings.pod_tunnel != Tunnel::Wireguard)
        .then(|| "needs a cluster with pod-tunnel wireguard: trireme change turns that on".into())
}

/// The options that conflict with settings that were fixed when the host or its cluster was set up.
pub(super) fn validate_against_setup(options: &Options, setup: &Setup) -> Vec<InvalidOption> {
    let (host, settings) = (&setup.host, &setup.cluster.settings);
    let wanted = options.host(host.role, host.name.clone(), host.address);
    let rejoin = |now: &dyn Display| {
        format!("this host was set up with {now}. To change that, run trireme leave and join again")
    };
    let fixed = |now: &dyn Display| {
        format!("the cluster has {now}, which cannot change: correct or remove this option")
    };
    let other = |now: &dyn Display| {
        format!("the cluster has {now}: correct or remove this option, or see trireme change")
    };
    let (store, socket) = (host.paths.store.display(), host.paths.runtime.display());
    let data_dir = options
        .data_dir
        .as_ref()
        .filter(|_| host.role == Role::Master)
        .map(|path| path.display().to_string());
    let runtime = options.container_runtime.map(|runtime| format!("{runtime:?}").to_lowercase());
    let other_socket =
        |_: &String| (host.is_node() && wanted.paths.runtime != host.paths.runtime).then(|| rejoin(&socket));
    let (pods, services) = (settings.pod_network, settings.service_network);
    [
        validate_each("name", &options.name, |name| {
            (!name.trim().eq_ignore_ascii_case(&host.name)).then(|| rejoin(&host.name))
        }),
        validate_each("data-dir", &data_dir, |_| {
            (wanted.paths.store != host.paths.store).then(|| rejoin(&store))
        }),
        validate_each("container-runtime", &runtime, other_socket),
        validate_each("container-runtime-endpoint", &options.container_runtime_endpoint, other_socket),
        validate_each("no-kubelet", &options.no_kubelet, |none| {
            (*none && host.is_node()).then(|| rejoin(&"a kubelet"))
        }),
        validate_each("pod-network", &options.pod_network, |range| (*range != pods).then(|| other(&pods))),
        validate_each("service-network", &options.service_network, |range| {
            (*range != services).then(|| other(&services))
        }),
        validate_each("cluster-domain", &options.cluster_domain, |domain| {
            (*domain != settings.cluster_domain).then(|| fixed(&settings.cluster_domain))
        }),
        registries::invalid_entries(&options.registries, host.runtime)
            .into_iter()
            .map(|(name, why)| invalid_option("registries", name, why))
            .collect(),
        validate_each("pod-network", [&pods], |_| {
            let other = services.iter().find(|other| pods.iter().any(|own| overlap(own, *other)))?;
            Some(format!("overlaps with the Service network {other}"))
        }),
        validate_each("service-network", [&services], |_| other_families(pods, services)),
        validate_each("pod-tunnel", &options.pod_tunnel.map(Tunnel::name), |name| {
            (*name != settings.pod_tunnel.name()).then(|| other(&settings.pod_tunnel.name()))
        }),
        validate_each("pod-tunnel", [&settings.pod_tunnel.name()], |_| unusable_tunnel(options, setup)),
        validate_each("behind-nat", &options.behind_nat.filter(|is_set| *is_set), |_| {
            unusable_behind_nat(setup)
        }),
    ]
    .concat()
}

/// Reports each cluster-wide option that can be changed later and whose value in `options` differs from
/// the cluster's `settings`.
pub(crate) fn validate_against_settings(options: &Options, settings: &Settings) -> Vec<InvalidOption> {
    let wanted = options.apply_to(settings);
    let differs = |is_different: bool| is_different.then(|| "the cluster has another value".to_owned());
    let ingress = options.ingress.map(|ingress| format!("{ingress:?}").to_lowercase());
    let hardening = options.hardening.map(|level| format!("{level:?}").to_lowercase());
    let plugin = options.network_plugin.map(|plugin| format!("{plugin:?}").to_lowercase());
    [
        validate_each("pod-failover", &options.pod_failover, |_| {
            differs(wanted.pod_failover_seconds != settings.pod_failover_seconds)
        }),
        validate_each("network-plugin", &plugin, |_| {
            differs(wanted.network_plugin != settings.network_plugin)
        }),
        validate_each("load-balancer-addresses", options.load_balancer_addresses.first(), |_| {
            differs(wanted.load_balancer_addresses != settings.load_balancer_addresses)
        }),
        validate_each("ingress", &ingress, |_| differs(wanted.ingress != settings.ingress)),
        validate_each("hardening", &hardening, |_| differs(wanted.hardening != settings.hardening)),
        validate_each("service-proxy", &options.service_proxy, |_| {
            differs(wanted.service_proxy != settings.service_proxy)
        }),
    ]
    .concat()
}

/// The networks of the cluster that collide with a route of the host. `routes` is the output of `ip -json route`.
///
/// A wider route through a gateway does not collide: like the default route, it is only a fallback.
pub(crate) fn validate_against_routes(settings: &Settings, routes: &Value) -> Vec<InvalidOption> {
    let collision = |range: &IpNet| {
        routes.as_array()?.iter().find_map(|route| {
            let (to, device) = (route["dst"].as_str()?, route["dev"].as_str().unwrap_or_default());
            let to = meta::network::range_or_address(to)?;
            let is_direct = route["gateway"].is_null() && to.prefix_len() >= 8;
            let collides = device != "cni0" && (range.contains(&to) || is_direct && to.contains(range));
            collides.then(|| format!(
                "overlaps with this host's route to {to} (device {device:?}). Choose another range at trireme init, or remove the route"
            ))
        })
    };
    [
        validate_each("pod-network", &Vec::from_iter(settings.pod_network.iter()), collision),
        validate_each("service-network", &Vec::from_iter(settings.service_network.iter()), collision),
    ]
    .concat()
}

fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

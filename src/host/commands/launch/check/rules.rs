//! Validation rules for option values. They do no I/O, except for reading the files that registries refer to.

use std::fmt::Display;

use host_config::{
    components::is_master_address,
    options::{Options, endpoint_url},
    settings::{NetworkPlugin, Settings, Tunnel},
    setup::Setup,
    sources::set_keys,
    table::{self, Change, KEYS, Key},
};
use ipnet::IpNet;
use machine::registries;
use meta::network::{Family, Ranges};
use serde_json::Value;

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

/// TLS clients refuse a certificate above 64 KiB. Each name takes two more bytes there.
const MAX_NAMES_BYTES: usize = 64_000;

/// The values that are invalid on any host.
pub(super) fn validate_values(options: &Options) -> Vec<InvalidOption> {
    let given = set_keys(options);
    let of_table =
        KEYS.iter().flat_map(|key| validate_each(key.name, &key.items(&given), |text| (key.check)(text)));
    let of_backup = options.backup.invalid_values().into_iter();
    let names_bytes: usize = options.tls_san.iter().map(|name| name.len() + 2).sum();
    let too_many = (names_bytes > MAX_NAMES_BYTES).then(|| {
        let why = "do not fit into a certificate of 64 KiB: use wildcards, such as *.example.com";
        invalid_option("tls-san", format!("{} names", options.tls_san.len()), why)
    });
    of_table
        .chain(of_backup.map(|(value, why)| invalid_option("backup", value, why)))
        .chain(too_many)
        .collect()
}

fn other_families(pods: Ranges, services: Ranges) -> Option<String> {
    let wanted: Vec<&str> = pods.families().map(Family::name).collect();
    let why = || format!("must have the families of pod-network, in its order: {}", wanted.join(", then "));
    (!pods.families().eq(services.families())).then(why)
}

/// Why this host cannot use the cluster's tunnel.
fn unusable_tunnel(options: &Options, Setup { cluster, host }: &Setup) -> Option<String> {
    let settings = options.apply_to(&cluster.settings);
    match (settings.pod_tunnel, settings.network_plugin) {
        (Tunnel::None, _) => None,
        (_, NetworkPlugin::None) => {
            Some("is a part of Trireme's pod network, which network-plugin turns off".into())
        }
        (Tunnel::Wireguard, _) => None,
        (Tunnel::Vxlan, _) => (!host.is_node() && !host.is_witness())
            .then(|| "reaches only Nodes: use wireguard, or dedicated instead of no-kubelet".into()),
    }
}

/// Why this host cannot be behind NAT.
fn unusable_behind_nat(Setup { cluster, host }: &Setup) -> Option<String> {
    if host.is_master() {
        return Some("is an option of workers: all hosts must be able to connect to a master".into());
    }
    (cluster.settings.pod_tunnel != Tunnel::Wireguard)
        .then(|| "needs a cluster with pod-tunnel wireguard: trireme change turns that on".into())
}

/// The options that conflict with settings that were fixed when the host or its cluster was set up.
pub(super) fn validate_against_setup(options: &Options, setup: &Setup) -> Vec<InvalidOption> {
    let (host, settings) = (&setup.host, &setup.cluster.settings);
    let wanted = options.host(host.role(), host.name.clone(), host.address);
    let rejoin = |now: &dyn Display| {
        format!("this host was set up with {now}. To change that, run trireme leave and join again")
    };
    let (store, socket) = (host.paths.store.display(), host.paths.runtime.display());
    let data_dir =
        options.data_dir.as_ref().filter(|_| host.is_master()).map(|path| path.display().to_string());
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
        contradictions(options, settings, |key| !key.is_published()),
        registries::invalid_entries(&options.registries, host.runtime)
            .into_iter()
            .map(|(name, why)| invalid_option("registries", name, why))
            .collect(),
        validate_each("pod-network", [&pods], |_| {
            let other = services.iter().find(|other| pods.iter().any(|own| overlap(own, *other)))?;
            Some(format!("overlaps with the Service network {other}"))
        }),
        validate_each("service-network", [&services], |_| other_families(pods, services)),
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
    // A master's certificate also has the names of its own file.
    contradictions(options, settings, |key| key.is_published() && key.name != "tls-san")
}

/// The options among the chosen keys whose values differ from the cluster's.
fn contradictions(options: &Options, settings: &Settings, is_chosen: fn(&Key) -> bool) -> Vec<InvalidOption> {
    let wanted = table::overlay(settings, options, table::given(options).filter(|key| is_chosen(key)));
    let invalid =
        table::differences(settings, &wanted).into_iter().filter(|one| is_chosen(one.key)).map(|one| {
            let remedy = match one.key.change {
                Change::Never => ", which cannot change: correct or remove this option".into(),
                Change::ByCommand(command) => format!(": correct or remove this option, or see {command}"),
                _ => String::new(),
            };
            invalid_option(one.key.name, one.new, format!("the cluster has {}{remedy}", one.old))
        });
    invalid.collect()
}

/// The options that only a command can change, and that a start ignores. `endpoint` is the cluster's.
pub(crate) fn validate_addresses(
    options: &Options,
    setup: &Setup,
    endpoint: Option<&str>,
) -> Vec<InvalidOption> {
    let Setup { cluster, host } = setup;
    let other_endpoint = |text: &String| match endpoint_url(text) {
        Err(error) => Some(error.to_string()),
        Ok(url)
            if endpoint == Some(&url) || endpoint.is_none() && is_master_address(&url, &cluster.masters) =>
        {
            None
        }
        Ok(_) => Some(format!(
            "the cluster has {}: correct or remove this option, or see trireme change",
            endpoint.unwrap_or(table::NONE)
        )),
    };
    let moved = options.address.filter(|address| host.is_master() && *address != host.address);
    [
        validate_each("endpoint", &options.endpoint, other_endpoint),
        validate_each("address", &moved, |_| {
            Some(format!("this master has {}: see trireme move", host.address))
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

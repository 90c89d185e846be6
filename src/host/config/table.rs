//! The table of all keys of `config.yaml`, which are also flags: each one's scope, default and check, and how it may
//! change. Pure.

use std::fmt::Debug;

use Change::{ByCommand, Live, Never, Registration, Restart};
use Scope::{AnyHost, Master, Node, Server};
use serde_json::{Map, Value};

use crate::{
    components::Host,
    options::{Options, failover_seconds},
    settings::{Hardening, NetworkPlugin, SafeDefault, Settings, Tunnel},
    sources::set_keys,
    values,
};

/// The text of a key without a value.
pub const NONE: &str = "none";

/// The hosts on which a key has an effect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Scope {
    /// All hosts share one value.
    Cluster,
    AnyHost,
    Master,
    /// Masters that are no witnesses.
    Server,
    Node,
}

/// The way in which a new value takes effect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Change {
    /// With `trireme config apply`. Other hosts need no restart.
    Live,
    /// With `trireme config apply`, and a restart of each host in the scope.
    Restart,
    /// When the Node registers.
    Registration,
    ByCommand(&'static str),
    Never,
}

/// The place that has a key's effective value.
#[derive(Clone, Copy)]
pub enum Home {
    /// `config.yaml`, or else this default.
    File(&'static str),
    /// `host.json`.
    Host(fn(&Host) -> String),
    /// The host's kubeconfigs.
    Endpoint,
    /// The cluster's settings. The default is that of [`Settings::of_new_cluster`].
    Settings { get: fn(&Settings) -> String, set: fn(&mut Settings, &Options) },
}

pub struct Key {
    pub name: &'static str,
    pub scope: Scope,
    pub change: Change,
    pub home: Home,
    /// Says why a value, or an item of a list, is invalid on any host.
    pub check: fn(&str) -> Option<String>,
    /// Whether its flag is added to `config.yaml`.
    pub is_saved: bool,
    /// The component and the flag that get the value, or each item of a list.
    flag: Option<(&'static str, &'static str)>,
}

pub static KEYS: &[Key] = &[
    host("name", AnyHost, Never).kept_in(Home::Host(|host| host.name.clone())).saved(false),
    host("address", AnyHost, ByCommand("trireme move")).kept_in(Home::Host(|host| host.address.to_string())),
    host("external-address", Node, Restart).passed_to("kubelet", "--node-external-ip"),
    host("behind-nat", Node, Restart).kept_in(Home::File("false")).passed_to("kube-proxy", "--behind-nat"),
    host("dedicated", Node, Registration).kept_in(Home::File("false")),
    host("no-kubelet", Server, ByCommand("trireme node enable"))
        .kept_in(Home::Host(|host| (!host.is_node()).to_string()))
        .saved(false),
    host("node-label", Node, Restart).checked(values::label).passed_to("kubelet", "--node-labels"),
    host("node-taint", Node, Registration)
        .checked(values::taint)
        .passed_to("kubelet", "--register-with-taints"),
    host("data-dir", Master, Never)
        .kept_in(Home::Host(|host| {
            host.paths.store.parent().unwrap_or(&host.paths.store).display().to_string()
        }))
        .checked(values::absolute_path),
    host("container-runtime", Node, Never).kept_in(Home::Host(|host| word(host.runtime))),
    host("container-runtime-endpoint", Node, Never)
        .kept_in(Home::Host(|host| format!("unix://{}", host.paths.runtime.display())))
        .checked(values::socket),
    host("http-proxy", AnyHost, Restart),
    host("https-proxy", AnyHost, Restart),
    host("no-proxy", AnyHost, Restart),
    host("registries", Node, Restart),
    host("load-balancer-hook", Node, Restart)
        .checked(values::absolute_path)
        .passed_to("kube-proxy", "--load-balancer-hook"),
    host("store-arg", Master, Restart),
    host("kube-apiserver-arg", Server, Restart),
    host("kube-scheduler-arg", Server, Restart),
    host("kube-controller-manager-arg", Server, Restart),
    host("kubelet-arg", Node, Restart),
    host("kube-proxy-arg", AnyHost, Restart),
    host("backup", Master, Restart).kept_in(Home::File("{}")),
    host("setup", AnyHost, Never).kept_in(Home::File("{}")),
    host("endpoint", Scope::Cluster, IN_STAGES).kept_in(Home::Endpoint).saved(false),
    cluster(
        "pod-network",
        IN_STAGES,
        |s| s.pod_network.to_string(),
        |s, o| set(&mut s.pod_network, o.pod_network),
    )
    .checked(values::pod_network),
    cluster(
        "service-network",
        IN_STAGES,
        |s| s.service_network.to_string(),
        |s, o| set(&mut s.service_network, o.service_network),
    )
    .checked(values::service_network),
    cluster("pod-tunnel", IN_STAGES, |s| word(s.pod_tunnel), set_tunnel),
    cluster(
        "cluster-domain",
        Never,
        |s| s.cluster_domain.clone(),
        |s, o| set(&mut s.cluster_domain, o.cluster_domain.clone()),
    )
    .checked(values::domain),
    cluster("tls-san", Live, |s| list(&s.tls_san), |s, o| s.tls_san.clone_from(&o.tls_san))
        .checked(values::certificate_name),
    cluster(
        "pod-failover",
        Restart,
        |s| s.pod_failover_seconds.map_or("kubernetes".into(), |seconds| format!("{seconds}s")),
        |s, o| {
            set(&mut s.pod_failover_seconds, o.pod_failover.as_ref().and_then(|t| failover_seconds(t).ok()))
        },
    )
    .checked(|text| failover_seconds(text).err()),
    cluster("network-plugin", Restart, |s| word(s.network_plugin), set_network_plugin),
    cluster(
        "service-proxy",
        Restart,
        |s| word(s.service_proxy),
        |s, o| set(&mut s.service_proxy, o.service_proxy),
    ),
    cluster(
        "load-balancer-addresses",
        Live,
        |s| list(&s.load_balancer_addresses),
        |s, o| s.load_balancer_addresses.clone_from(&o.load_balancer_addresses),
    )
    .checked(values::address_range),
    cluster("ingress", Live, |s| word(s.ingress), |s, o| set(&mut s.ingress, o.ingress)),
    cluster(
        "disable",
        Live,
        |s| list(&Vec::from_iter(s.disable.iter().map(|part| part.name()))),
        |s, o| s.disable = o.disable.iter().copied().collect(),
    ),
    // `hardening: none` in the file tells `trireme doctor` that the operator has chosen it.
    cluster("hardening", Restart, |s| word(s.hardening), set_hardening).saved(true),
];

const IN_STAGES: Change = ByCommand("trireme change");

const fn host(name: &'static str, scope: Scope, change: Change) -> Key {
    Key { name, scope, change, home: Home::File(NONE), check: |_| None, is_saved: true, flag: None }
}

const fn cluster(
    name: &'static str,
    change: Change,
    get: fn(&Settings) -> String,
    set: fn(&mut Settings, &Options),
) -> Key {
    host(name, Scope::Cluster, change).kept_in(Home::Settings { get, set }).saved(false)
}

fn set<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

fn set_tunnel(settings: &mut Settings, options: &Options) {
    if let Some(tunnel) = options.pod_tunnel {
        settings.choose_tunnel(tunnel);
    }
}

/// The default tunnel is a part of Trireme's pod network, and ends with it.
fn set_network_plugin(settings: &mut Settings, options: &Options) {
    set(&mut settings.network_plugin, options.network_plugin);
    let has_default_tunnel = settings.pod_tunnel == Tunnel::Wireguard && options.pod_tunnel.is_none();
    if settings.network_plugin == NetworkPlugin::None && has_default_tunnel {
        settings.pod_tunnel = Tunnel::None;
    }
}

fn set_hardening(settings: &mut Settings, options: &Options) {
    set(&mut settings.hardening, options.hardening);
    settings.declined.extend((options.hardening == Some(Hardening::None)).then_some(SafeDefault::Hardening));
}

fn word(value: impl Debug) -> String {
    format!("{value:?}").to_lowercase()
}

pub fn list(items: &[String]) -> String {
    if items.is_empty() { NONE.into() } else { items.join(",") }
}

impl Key {
    const fn kept_in(self, home: Home) -> Self {
        Self { home, ..self }
    }

    const fn checked(self, check: fn(&str) -> Option<String>) -> Self {
        Self { check, ..self }
    }

    const fn passed_to(self, program: &'static str, flag: &'static str) -> Self {
        Self { flag: Some((program, flag)), ..self }
    }

    const fn saved(self, is_saved: bool) -> Self {
        Self { is_saved, ..self }
    }

    pub fn applies_to(&self, host: &Host) -> bool {
        match self.scope {
            Scope::Cluster | AnyHost => true,
            Master => host.is_master(),
            Server => host.is_server(),
            Node => host.is_node(),
        }
    }

    /// Whether `trireme config apply` on a master changes it for the cluster.
    pub fn is_published(&self) -> bool {
        self.scope == Scope::Cluster && matches!(self.change, Live | Restart)
    }

    /// The key's value among the `given` keys as text, or the items of its list.
    pub fn items(&self, given: &Map<String, Value>) -> Vec<String> {
        let text =
            |value: &Value| if let Value::String(text) = value { text.clone() } else { value.to_string() };
        match given.get(self.name) {
            Some(Value::Array(items)) => items.iter().map(text).collect(),
            value => value.into_iter().map(text).collect(),
        }
    }
}

/// `settings` with the values that `options` has for these keys.
pub fn overlay<'a>(
    settings: &Settings,
    options: &Options,
    keys: impl IntoIterator<Item = &'a Key>,
) -> Settings {
    let mut result = settings.clone();
    for key in keys {
        if let Home::Settings { set, .. } = key.home {
            set(&mut result, options);
        }
    }
    result
}

/// The keys that have a value in `options`.
pub fn given(options: &Options) -> impl Iterator<Item = &'static Key> {
    let given = set_keys(options);
    KEYS.iter().filter(move |key| given.contains_key(key.name))
}

impl Options {
    /// The flags of a component that options stand for.
    pub fn passed_flags(&self, program: &str) -> Vec<String> {
        let given = set_keys(self);
        let of_key = |key: &Key| {
            let (_, flag) = key.flag.filter(|(to, _)| *to == program)?;
            Some(key.items(&given).into_iter().map(move |item| format!("{flag}={item}")))
        };
        KEYS.iter().filter_map(of_key).flatten().collect()
    }

    /// The entries of a component's `…-arg` option. The dashes in front of a flag are optional.
    pub fn arguments(&self, program: &str) -> Vec<String> {
        let keys = KEYS.iter().filter(|key| key.name.strip_suffix("-arg") == Some(program));
        let flags = keys.flat_map(|key| key.items(&set_keys(self)));
        flags.map(|flag| if flag.starts_with('-') { flag } else { format!("--{flag}") }).collect()
    }

    /// The settings of a new cluster with these options.
    pub fn new_cluster_settings(&self) -> Settings {
        overlay(&Settings::of_new_cluster(), self, given(self))
    }

    /// `settings` with the options that `trireme config apply` can change.
    pub fn apply_to(&self, settings: &Settings) -> Settings {
        overlay(settings, self, given(self).filter(|key| key.is_published()))
    }
}

/// A setting with two values.
pub struct Difference {
    pub key: &'static Key,
    pub old: String,
    pub new: String,
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} from {} to {}", self.key.name, self.old, self.new)
    }
}

pub fn differences(old: &Settings, new: &Settings) -> Vec<Difference> {
    let compare = |key: &'static Key| match key.home {
        Home::Settings { get, .. } => Some(Difference { key, old: get(old), new: get(new) }),
        _ => None,
    };
    KEYS.iter().filter_map(compare).filter(|one| one.old != one.new).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_option_has_one_row_and_is_in_the_manual() {
        let mut rows: Vec<&str> = KEYS.iter().map(|key| key.name).collect();
        let options = serde_json::to_value(Options::default()).unwrap();
        let mut fields: Vec<&str> = options.as_object().unwrap().keys().map(String::as_str).collect();
        rows.sort_unstable();
        fields.sort_unstable();
        assert_eq!(rows, fields);
        let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/configuration.md");
        let manual = std::fs::read_to_string(manual).unwrap();
        for name in rows {
            assert!(manual.contains(&format!("`{}`", name.trim_end_matches("-arg"))), "{name}");
        }
    }

    #[test]
    fn options_become_the_flags_of_their_components() {
        let text = "external-address: 192.0.2.1\nbehind-nat: true\nnode-label: a=1,b=2\nnode-taint: c:NoSchedule\n\
            load-balancer-hook: /hook\nstore-arg: [v=4, -x]\n";
        let options: Options = serde_saphyr::from_str(text).unwrap();
        assert_eq!(
            options.passed_flags("kubelet").join(" "),
            "--node-external-ip=192.0.2.1 --node-labels=a=1 --node-labels=b=2 --register-with-taints=c:NoSchedule"
        );
        assert_eq!(options.passed_flags("kube-proxy"), ["--behind-nat=true", "--load-balancer-hook=/hook"]);
        assert_eq!(options.arguments("store"), ["--v=4", "-x"]);
        assert!(options.passed_flags("store").is_empty() && options.arguments("kubelet").is_empty());
    }

    #[test]
    fn every_setting_takes_its_own_option_and_shows_it_again() {
        let text = "pod-network: 10.1.0.0/16\nservice-network: 10.2.0.0/16\npod-tunnel: vxlan\ncluster-domain: a.test\n\
            tls-san: a,b\npod-failover: 60s\nnetwork-plugin: none\nservice-proxy: false\n\
            load-balancer-addresses: 10.3.0.1\ningress: traefik\ndisable: dns,local-path\nhardening: cis\n";
        let options: Options = serde_saphyr::from_str(text).unwrap();
        let usual = Settings::of_new_cluster();
        let shown = KEYS.iter().filter(|key| matches!(key.home, Home::Settings { .. })).map(|key| {
            let found = differences(&usual, &overlay(&usual, &options, [key]));
            assert_eq!(found.len(), 1, "{}", key.name);
            format!("{}: {}\n", found[0].key.name, found[0].new)
        });
        assert_eq!(shown.collect::<String>(), text);
    }
}

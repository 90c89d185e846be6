//! The settings that are equal on all hosts of a cluster. `init` chooses them, the cluster keeps them in
//! `kube-public/cluster-info`, and every host has a copy.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use clap::ValueEnum;
use ipnet::IpNet;
use meta::network::{Ranges, nth};
use serde::{Deserialize, Serialize};

/// The provider of the pod network.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum NetworkPlugin {
    /// Trireme's CNI configuration, routes, overlay and network policies.
    Trireme,
    /// A CNI plug-in that you install.
    None,
}

/// The tunnel for the traffic of pods between nodes.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Tunnel {
    /// None within a subnet, and VXLAN between subnets.
    #[serde(rename = "auto", alias = "none")]
    #[value(alias = "auto")]
    None,
    /// VXLAN, also within a subnet, for networks that drop packets with the addresses of pods.
    Vxlan,
    /// WireGuard, which encrypts.
    Wireguard,
}

impl Tunnel {
    pub fn is_none(&self) -> bool {
        *self == Self::None
    }

    /// The value of the option.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The part of a `trireme change` that is in force only while hosts differ.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Transition {
    /// Nodes also receive through this tunnel.
    Tunnel(Tunnel),
    /// Nodes are ready for the second IP family, but the control plane does not assign its addresses yet.
    Family,
    /// The masters serve these virtual IPs.
    Endpoint(Vec<IpAddr>),
}

/// The built-in Ingress controller.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Ingress {
    /// Traefik, for Ingresses and the Gateway API.
    Traefik,
    /// None, or one that you install.
    #[default]
    None,
}

/// A built-in part that an add-on can replace.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Part {
    /// The Deployment and the Service kube-dns.
    Dns,
    /// The mark that makes the StorageClass local the default.
    DefaultStorageClass,
    /// The StorageClass local-path.
    LocalPath,
    /// The addresses of LoadBalancer Services.
    LoadBalancer,
}

impl Part {
    /// The value of the option.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

/// The level of the measures that could stop a legitimate workload.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Hardening {
    /// No hardening.
    None,
    /// An audit log, limits for pods and units, no externalIPs for tenants, and Traefik only on trusted nodes.
    Default,
    /// Those, and the checks of the CIS Kubernetes Benchmark. Pods must meet the restricted Pod Security Standard.
    Cis,
}

/// A default of new clusters that an earlier cluster gets with the upgrade.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum SafeDefault {
    Wireguard,
    /// The encryption of Secrets at rest. An EncryptionConfiguration of the operator declines it.
    Encryption,
    /// It cannot be declined, because a master's own interval of backups takes precedence.
    ScheduledBackups,
    Hardening,
}

impl SafeDefault {
    /// The key of `config.yaml` and the value that decline it, also before the upgrade.
    pub fn declined_by(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Wireguard => Some(("pod-tunnel", "auto")),
            Self::Encryption | Self::ScheduledBackups => None,
            Self::Hardening => Some(("hardening", "none")),
        }
    }
}

/// The progress of a cluster that gets encryption at rest after its creation.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum EncryptionStage {
    /// The masters get the key, and only decrypt with it.
    Accept,
    /// They encrypt with it, and the Secrets are written again.
    Use,
    Done,
}

/// The cluster-wide settings. The defaults are the values of fields that stored settings lack, not those of a new cluster.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Settings {
    /// The address ranges of pods.
    pub pod_network: Ranges,
    /// The address ranges of Services.
    pub service_network: Ranges,
    /// The tunnel for the traffic of pods between nodes.
    #[serde(skip_serializing_if = "Tunnel::is_none")]
    pub pod_tunnel: Tunnel,
    /// The DNS domain of Services and pods.
    pub cluster_domain: String,
    /// Additional names and addresses in the API servers' certificates.
    pub tls_san: Vec<String>,
    /// The time within which the pods of a dead node are replaced; `None` for Kubernetes' defaults.
    pub pod_failover_seconds: Option<u64>,
    /// The provider of the pod network.
    pub network_plugin: NetworkPlugin,
    /// Whether kube-proxy writes the rules of Services.
    pub service_proxy: bool,
    /// The pool of addresses for LoadBalancer Services. The controller manager reads it from cluster-info.
    pub load_balancer_addresses: Vec<String>,
    /// The built-in Ingress controller.
    pub ingress: Ingress,
    /// The built-in parts that are off.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub disable: BTreeSet<Part>,
    /// The level of hardening.
    pub hardening: Hardening,
    /// Whether masters make backups unless their configuration says otherwise.
    pub scheduled_backups: bool,
    /// The flags that all masters keep from the control plane that was taken over, by component.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub inherited_flags: BTreeMap<String, Vec<String>>,
    /// The names of the masters that run only the store.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub witnesses: BTreeSet<String>,
    /// The safe defaults that the operator has turned off.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub declined: BTreeSet<SafeDefault>,
    /// Set in a cluster that was created without encryption at rest, once it begins to get that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionStage>,
    /// The master that has taken over the cluster, for as long as it keeps the way back. The safe defaults wait for that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub way_back: Option<String>,
    /// Set during a `trireme change`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transition: Option<Transition>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            pod_network: IpNet::new_assert([10, 244, 0, 0].into(), 16).into(),
            service_network: IpNet::new_assert([10, 96, 0, 0].into(), 12).into(),
            pod_tunnel: Tunnel::None,
            cluster_domain: "cluster.local".into(),
            tls_san: Vec::new(),
            pod_failover_seconds: None,
            network_plugin: NetworkPlugin::Trireme,
            service_proxy: true,
            load_balancer_addresses: Vec::new(),
            ingress: Ingress::None,
            disable: BTreeSet::new(),
            hardening: Hardening::None,
            scheduled_backups: false,
            inherited_flags: BTreeMap::new(),
            witnesses: BTreeSet::new(),
            declined: BTreeSet::new(),
            encryption: None,
            way_back: None,
            transition: None,
        }
    }
}

/// The two timers that make up the failover time of pods, in seconds.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Failover {
    /// How long a node may miss heartbeats before it is marked unreachable.
    pub(crate) grace: u64,
    /// How long pods tolerate an unreachable node.
    pub(crate) toleration: u64,
}

impl Settings {
    /// The defaults for a new cluster.
    #[must_use]
    pub fn of_new_cluster() -> Self {
        Self {
            pod_tunnel: Tunnel::Wireguard,
            pod_failover_seconds: Some(40),
            scheduled_backups: true,
            hardening: Hardening::Default,
            ..Self::default()
        }
    }

    /// The safe defaults that the cluster lacks, although nobody has turned them off. Only a master's files show that
    /// encryption at rest has not begun.
    pub fn lacking_defaults(&self) -> BTreeSet<SafeDefault> {
        let is_clear_text = self.network_plugin == NetworkPlugin::Trireme && self.has_tunnel(Tunnel::None);
        let all = [
            (SafeDefault::Wireguard, is_clear_text),
            (SafeDefault::Encryption, self.encryption.is_some_and(|stage| stage != EncryptionStage::Done)),
            (SafeDefault::Hardening, self.hardening == Hardening::None),
            (SafeDefault::ScheduledBackups, !self.scheduled_backups),
        ];
        let lacking = all.into_iter().filter_map(|(default, lacks)| lacks.then_some(default));
        lacking.filter(|default| !self.declined.contains(default)).collect()
    }

    /// Sets the tunnel that an operator has named.
    pub fn choose_tunnel(&mut self, tunnel: Tunnel) {
        self.pod_tunnel = tunnel;
        self.declined.extend((tunnel != Tunnel::Wireguard).then_some(SafeDefault::Wireguard));
    }

    /// The tunnel through which nodes only receive.
    pub fn standby_tunnel(&self) -> Option<Tunnel> {
        if let Some(Transition::Tunnel(tunnel)) = self.transition { Some(tunnel) } else { None }
    }

    /// Whether nodes receive through this tunnel.
    pub fn has_tunnel(&self, tunnel: Tunnel) -> bool {
        self.pod_tunnel == tunnel || self.standby_tunnel() == Some(tunnel)
    }

    /// Those of the ranges from which the control plane assigns addresses.
    pub(crate) fn assignable(&self, ranges: Ranges) -> Ranges {
        if self.transition == Some(Transition::Family) { ranges.primary().into() } else { ranges }
    }

    /// The address of the Service `kubernetes`.
    pub fn api_address(&self) -> IpAddr {
        nth(self.service_network.primary(), 1)
    }

    /// The address of the Service `kube-dns`.
    pub fn dns_address(&self) -> IpAddr {
        nth(self.service_network.primary(), 10)
    }

    /// Splits the failover time into timers. A quarter is reserved for electing a new controller manager, in
    /// case the dead node ran the active one, and for starting the replacement pods.
    pub fn failover(&self) -> Option<Failover> {
        self.pod_failover_seconds.map(|seconds| Failover { grace: seconds / 2, toleration: seconds / 4 })
    }
}

#[cfg(test)]
mod tests {
    use super::{SafeDefault::*, *};
    use crate::options::Options;

    fn options(text: &str) -> Options {
        serde_saphyr::from_str(text).unwrap()
    }

    #[test]
    fn a_new_cluster_encrypts_unless_its_options_say_otherwise() {
        for (text, expect) in [
            ("{}", Tunnel::Wireguard),
            ("pod-tunnel: none", Tunnel::None),
            ("pod-tunnel: auto\nhardening: none", Tunnel::None),
            ("pod-tunnel: vxlan", Tunnel::Vxlan),
            ("network-plugin: none", Tunnel::None),
        ] {
            let settings = options(text).new_cluster_settings();
            assert_eq!((settings.pod_tunnel, settings.lacking_defaults()), (expect, [].into()), "{text}");
        }
    }

    #[test]
    fn stored_settings_lack_the_defaults_that_they_do_not_name() {
        for (stored, expect) in [
            ("{}", &[Wireguard, ScheduledBackups, Hardening][..]),
            (r#"{"hardening": "default", "scheduledBackups": true}"#, &[Wireguard]),
            (r#"{"podTunnel": "vxlan", "scheduledBackups": true}"#, &[Hardening]),
            (r#"{"networkPlugin": "none", "hardening": "cis"}"#, &[ScheduledBackups]),
            (
                r#"{"podTunnel": "wireguard", "transition": {"tunnel": "auto"}, "hardening": "cis"}"#,
                &[Wireguard, ScheduledBackups],
            ),
        ] {
            let settings: Settings = serde_json::from_str(stored).unwrap();
            assert_eq!(Vec::from_iter(settings.lacking_defaults()), expect, "{stored}");
        }
    }

    #[test]
    fn the_tunnel_leaves_and_returns_with_the_pod_network() {
        let without = options("network-plugin: none").apply_to(&Settings::of_new_cluster());
        assert_eq!((without.pod_tunnel, without.lacking_defaults()), (Tunnel::None, [].into()));
        assert_eq!(
            options("network-plugin: trireme").apply_to(&without).lacking_defaults(),
            [Wireguard].into()
        );
    }
}

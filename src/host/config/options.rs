//! The options of a host. One struct is both `/etc/trireme/config.yaml` and the flags of `init`, `join` and `restore`,
//! so every key of the file is a flag of the same name.

use std::{net::IpAddr, path::PathBuf};

use clap::ArgAction;
use host_base::Error;
use meta::network::{Ranges, bracketed};
use serde::{Deserialize, Serialize};

use crate::{
    backup::BackupOptions,
    components::{API_PORT, Host, HostKind, Role},
    list::{comma_separated, one_or_many},
    paths::HostPaths,
    registries::Registry,
    runtime::Runtime,
    settings::{Hardening, Ingress, NetworkPlugin, Part, Tunnel},
    time::Period,
};

const HOST_HEADING: &str = "Options of this host (also keys of /etc/trireme/config.yaml)";
const CLUSTER_HEADING: &str = "Options of the cluster (set by init; join reads them from the cluster)";
const COMPONENT_HEADING: &str = "Flags of components (repeatable, as in --kubelet-arg=--v=4)";

/// The options of a host. `None` and an empty list mean that the option is not set.
#[derive(clap::Args, Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Options {
    /// Name of this host in the cluster [default: the host name].
    #[arg(long, help_heading = HOST_HEADING)]
    pub name: Option<String>,
    /// IP address at which other hosts reach this one [default: the source address of the route to the
    /// cluster].
    #[arg(long, help_heading = HOST_HEADING)]
    pub address: Option<IpAddr>,
    /// Public IP address that NAT translates to this host's address. It becomes the Node's ExternalIP.
    #[arg(long, help_heading = HOST_HEADING, value_name = "ADDRESS")]
    pub external_address: Option<IpAddr>,
    /// Other hosts cannot connect to this worker. They reach it through WireGuard, which the cluster must have.
    #[arg(long, help_heading = HOST_HEADING, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub behind_nat: Option<bool>,
    /// Taint this master's Node, so that only pods that tolerate the control-plane taint run on it.
    #[arg(long, help_heading = HOST_HEADING, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub dedicated: Option<bool>,
    /// Run no kubelet on this master: it is not a Node and needs no container runtime.
    #[arg(long, help_heading = HOST_HEADING, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub no_kubelet: Option<bool>,
    /// Label of this host's Node (repeatable).
    #[arg(long, help_heading = HOST_HEADING, value_name = "KEY=VALUE")]
    #[serde(deserialize_with = "comma_separated")]
    pub node_label: Vec<String>,
    /// Taint with which this host's Node registers (repeatable).
    #[arg(long, help_heading = HOST_HEADING, value_name = "KEY[=VALUE]:EFFECT")]
    #[serde(deserialize_with = "comma_separated")]
    pub node_taint: Vec<String>,
    /// Directory for the store's data on a master [default: /var/lib/trireme].
    #[arg(long, help_heading = HOST_HEADING, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Container runtime for pods. Docker needs cri-dockerd [default: containerd].
    #[arg(long, help_heading = HOST_HEADING, value_enum)]
    pub container_runtime: Option<Runtime>,
    /// Socket of a CRI runtime, such as unix:///run/crio/crio.sock.
    #[arg(long, help_heading = HOST_HEADING, value_name = "URL")]
    pub container_runtime_endpoint: Option<String>,
    /// Proxy for HTTP requests to registries and buckets.
    #[arg(long, help_heading = HOST_HEADING, value_name = "URL")]
    pub http_proxy: Option<String>,
    /// Proxy for HTTPS requests to registries and buckets.
    #[arg(long, help_heading = HOST_HEADING, value_name = "URL")]
    pub https_proxy: Option<String>,
    /// Host, domain or CIDR to reach without the proxy (repeatable).
    #[arg(long, help_heading = HOST_HEADING, value_name = "HOST", value_delimiter = ',')]
    #[serde(deserialize_with = "comma_separated")]
    pub no_proxy: Vec<String>,
    /// Settings for an image registry (repeatable; `registries` in config.yaml): its name, then any of
    /// mirror=URL, ca-file=FILE, username=NAME, password-file=FILE and plain-http, separated by commas.
    #[arg(long = "registry", help_heading = HOST_HEADING, value_name = "HOST[:PORT],…")]
    #[serde(deserialize_with = "one_or_many")]
    pub registries: Vec<Registry>,
    /// Program that routes a load balancer address to this node, for networks that ignore ARP. Its arguments are the
    /// address and the node's name.
    #[arg(long, help_heading = HOST_HEADING, value_name = "FILE")]
    pub load_balancer_hook: Option<PathBuf>,

    /// Name or address at which hosts and users reach the API. If you give an unused
    /// address in the hosts' subnet, the masters serve it as a virtual IP. Any other address must point to a
    /// load balancer that you run. If omitted, each worker runs a local load balancer for the masters.
    #[arg(long, help_heading = CLUSTER_HEADING, value_name = "HOST[:PORT]")]
    pub endpoint: Option<String>,
    /// Address range of pods; each node gets a /24 of it, or a /64 with IPv6. For a dual-stack cluster, give a range of
    /// each family, with a comma [default: 10.244.0.0/16].
    #[arg(long, help_heading = CLUSTER_HEADING, value_name = "CIDR")]
    pub pod_network: Option<Ranges>,
    /// Address ranges of Services, of the same families and in the same order [default: 10.96.0.0/12].
    #[arg(long, help_heading = CLUSTER_HEADING, value_name = "CIDR")]
    pub service_network: Option<Ranges>,
    /// Tunnel for the traffic of pods between nodes [default: wireguard].
    #[arg(long, help_heading = CLUSTER_HEADING, value_enum)]
    pub pod_tunnel: Option<Tunnel>,
    /// DNS domain of Services and pods. It cannot change later [default: cluster.local].
    #[arg(long, help_heading = CLUSTER_HEADING, value_name = "DOMAIN")]
    pub cluster_domain: Option<String>,
    /// Additional name or address in the API servers' certificates (repeatable).
    #[arg(long, help_heading = CLUSTER_HEADING, value_name = "NAME", value_delimiter = ',')]
    #[serde(deserialize_with = "comma_separated")]
    pub tls_san: Vec<String>,
    /// Time within which the pods of a dead node are replaced. Give a duration of at least 30s, or
    /// "kubernetes" to use the default timing of upstream Kubernetes, which takes 350s [default: 40s].
    #[arg(long, help_heading = CLUSTER_HEADING, value_name = "DURATION")]
    pub pod_failover: Option<String>,
    /// Network plug-in for pods [default: trireme].
    #[arg(long, help_heading = CLUSTER_HEADING, value_enum)]
    pub network_plugin: Option<NetworkPlugin>,
    /// Whether kube-proxy implements Services. Turn it off if the network plug-in implements them [default:
    /// true].
    #[arg(long, help_heading = CLUSTER_HEADING, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub service_proxy: Option<bool>,
    /// Free addresses for LoadBalancer Services, which move between the nodes (repeatable): an address, FIRST-LAST or a
    /// CIDR, optionally after the name of a pool and "=" [default: none; Services get the nodes' own addresses].
    #[arg(long, help_heading = CLUSTER_HEADING, value_name = "RANGE", value_delimiter = ',')]
    #[serde(deserialize_with = "comma_separated")]
    pub load_balancer_addresses: Vec<String>,
    /// Ingress controller that the cluster runs and upgrades [default: none].
    #[arg(long, help_heading = CLUSTER_HEADING, value_enum)]
    pub ingress: Option<Ingress>,
    /// Built-in part to turn off, so that an add-on can replace it (repeatable).
    #[arg(long, help_heading = CLUSTER_HEADING, value_name = "PART", value_delimiter = ',')]
    #[serde(deserialize_with = "comma_separated")]
    pub disable: Vec<Part>,
    /// Level of the security measures that could stop a legitimate workload [default: default].
    #[arg(long, help_heading = CLUSTER_HEADING, value_enum)]
    pub hardening: Option<Hardening>,

    /// Extra flag for the store.
    #[arg(long, help_heading = COMPONENT_HEADING, value_name = "FLAG", allow_hyphen_values = true)]
    #[serde(deserialize_with = "one_or_many")]
    pub store_arg: Vec<String>,
    /// Extra flag for the API server.
    #[arg(long, help_heading = COMPONENT_HEADING, value_name = "FLAG", allow_hyphen_values = true)]
    #[serde(deserialize_with = "one_or_many")]
    pub kube_apiserver_arg: Vec<String>,
    /// Extra flag for the scheduler.
    #[arg(long, help_heading = COMPONENT_HEADING, value_name = "FLAG", allow_hyphen_values = true)]
    #[serde(deserialize_with = "one_or_many")]
    pub kube_scheduler_arg: Vec<String>,
    /// Extra flag for the controller manager.
    #[arg(long, help_heading = COMPONENT_HEADING, value_name = "FLAG", allow_hyphen_values = true)]
    #[serde(deserialize_with = "one_or_many")]
    pub kube_controller_manager_arg: Vec<String>,
    /// Extra flag for the kubelet.
    #[arg(long, help_heading = COMPONENT_HEADING, value_name = "FLAG", allow_hyphen_values = true)]
    #[serde(deserialize_with = "one_or_many")]
    pub kubelet_arg: Vec<String>,
    /// Extra flag for kube-proxy.
    #[arg(long, help_heading = COMPONENT_HEADING, value_name = "FLAG", allow_hyphen_values = true)]
    #[serde(deserialize_with = "one_or_many")]
    pub kube_proxy_arg: Vec<String>,

    /// Scheduled backups and the archive.
    #[command(flatten)]
    pub backup: BackupOptions,
    /// The cluster that `trireme setup` creates or joins. It has no flags, because other users can read command lines.
    #[arg(skip)]
    pub setup: SetupOptions,
}

/// The options of `trireme setup`.
#[derive(clap::Args, Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct SetupOptions {
    /// Addresses of the masters, in the same order on all hosts. The first creates the cluster.
    #[serde(deserialize_with = "comma_separated")]
    pub masters: Vec<IpAddr>,
    /// Addresses of further masters that run only the store.
    #[serde(deserialize_with = "comma_separated")]
    pub witnesses: Vec<IpAddr>,
    /// Secret of masters or of workers, as printed by `trireme token generate`.
    pub secret: Option<String>,
}

impl SetupOptions {
    /// The masters in the order in which they join, with the witnesses last.
    pub fn all_masters(&self) -> Vec<IpAddr> {
        [&self.masters[..], &self.witnesses].concat()
    }
}

/// The shortest failover time of pods, in seconds. With less, an ordinary restart of a kubelet would evict its pods.
const MIN_FAILOVER_SECONDS: u64 = 30;

/// Parses `pod-failover` into seconds; `None` for Kubernetes' defaults.
pub(crate) fn failover_seconds(text: &str) -> Result<Option<u64>, String> {
    match text.parse::<Period>().map(|period| period.duration.as_secs()) {
        _ if text == "kubernetes" => Ok(None),
        Ok(seconds @ MIN_FAILOVER_SECONDS..=86_400) => Ok(Some(seconds)),
        _ => Err(format!("must be a duration from {MIN_FAILOVER_SECONDS}s to 24h, or \"kubernetes\"")),
    }
}

/// Parses an endpoint's `HOST[:PORT]` into its URL.
pub fn endpoint_url(given: &str) -> host_base::Result<String> {
    let text = bracketed(given.trim_start_matches("https://").trim_end_matches('/'));
    let wrong = || Error::Refused(format!("{text:?} is not HOST or HOST:PORT, such as k8s.example.com:6443"));
    let uri: http::Uri = format!("https://{text}").parse().map_err(|_| wrong())?;
    let host =
        uri.host().filter(|host| !host.is_empty() && matches!(uri.path(), "" | "/")).ok_or_else(wrong)?;
    Ok(format!("https://{host}:{}", uri.port_u16().unwrap_or(API_PORT)))
}

impl Options {
    /// A host with these options.
    pub fn host(&self, role: Role, name: String, address: IpAddr) -> Host {
        let given = self.container_runtime_endpoint.as_deref().map(|url| url.trim_start_matches("unix://"));
        let by_socket = |socket: &str| {
            let mut known = [Runtime::Containerd, Runtime::Docker].into_iter();
            known
                .find(|one| one.socket() == Some(socket.trim_start_matches("/var")))
                .unwrap_or(Runtime::Other)
        };
        let runtime = self.container_runtime.or(given.map(by_socket)).unwrap_or_default();
        let standard = HostPaths::standard();
        let paths = HostPaths {
            store: self.data_dir.as_ref().map_or(standard.store.clone(), |dir| dir.join("store")),
            runtime: given.or(runtime.socket()).map_or(standard.runtime.clone(), PathBuf::from),
            ..standard
        };
        let kind = match role {
            Role::Worker => HostKind::Worker,
            Role::Master if self.no_kubelet == Some(true) => HostKind::Master,
            Role::Master => HostKind::MasterNode,
        };
        Host { name, address, kind, runtime, paths }
    }

    pub fn is_behind_nat(&self) -> bool {
        self.behind_nat == Some(true)
    }
}

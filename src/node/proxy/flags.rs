//! Merges and validates kube-proxy's flags and configuration file.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::ArgAction;
use ipnet::IpNet;
use meta::network::{Family, Ranges};
use meta::rules::hosts::SSH;
use serde::Deserialize;

use serve::flags::{ConfigError, invalid};

use crate::routes::{Tunnel, Tunnels};
use crate::sysctl::{self, Conntrack, Parameter};

/// Flags of kube-proxy. They have upstream's names unless marked "Trireme only", and override the
/// configuration file.
#[derive(clap::Args, Debug, Clone)]
pub struct Flags {
    /// Path to the kubeconfig file for connecting to the API server.
    #[arg(long)]
    pub kubeconfig: Option<PathBuf>,
    /// Configuration file (kind KubeProxyConfiguration, kubeproxy.config.k8s.io/v1alpha1).
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Node name to use instead of the hostname.
    #[arg(long)]
    pub hostname_override: Option<String>,
    /// CIDR range of the cluster's pods, or one of each IP family with a comma. Traffic to a cluster IP from outside this range is masqueraded.
    #[arg(long)]
    pub cluster_cidr: Option<String>,
    /// Trireme only: CIDR ranges of the Services' cluster IPs, for which the proxy maintains a route.
    #[arg(long)]
    pub service_cluster_ip_range: Option<Ranges>,
    /// Proxy mode; only nftables is supported.
    #[arg(long)]
    pub proxy_mode: Option<String>,
    /// CIDR ranges of the local addresses that accept NodePort connections, or `primary` for the node's
    /// primary address (default).
    #[arg(long, value_delimiter = ',')]
    pub nodeport_addresses: Vec<String>,
    /// IP address and port for the health check server to listen on.
    #[arg(long)]
    pub healthz_bind_address: Option<String>,
    /// IP address and port for the metrics server to listen on, without authentication. If unset, the server
    /// listens on 0.0.0.0:10249, and clients on other hosts need a bearer token that the API server authorizes.
    #[arg(long)]
    pub metrics_bind_address: Option<String>,
    /// Maximum interval between two syncs of the rules (default 30s).
    #[arg(long, alias = "nftables-sync-period", value_parser = serve::flags::duration)]
    pub iptables_sync_period: Option<Duration>,
    /// Minimum interval between two syncs of the rules; the first change is applied at once (default: the time
    /// that the last sync took).
    #[arg(long, alias = "nftables-min-sync-period", value_parser = serve::flags::duration)]
    pub iptables_min_sync_period: Option<Duration>,
    /// Masquerade (SNAT) all traffic to Services.
    #[arg(long, num_args = 0..=1, default_missing_value = "true", default_value = "false", require_equals = true, action = ArgAction::Set)]
    pub masquerade_all: bool,
    /// Trireme only: masquerade pod traffic that leaves the cluster.
    #[arg(long, num_args = 0..=1, default_missing_value = "true", default_value = "false", require_equals = true, action = ArgAction::Set)]
    pub masquerade_pods: bool,
    /// Trireme only: prefer ready endpoints on the same node for all Services.
    #[arg(long, num_args = 0..=1, default_missing_value = "true", default_value = "false", require_equals = true, action = ArgAction::Set)]
    pub prefer_same_node: bool,
    /// Trireme only: maintain routes to the pods of other nodes. Disable it if a network plugin does this.
    #[arg(long, num_args = 0..=1, default_missing_value = "true", default_value = "true", require_equals = true, action = ArgAction::Set)]
    pub manage_routes: bool,
    /// Trireme only: the tunnel for the traffic of pods between nodes.
    #[arg(long, value_enum, default_value_t)]
    pub pod_tunnel: Tunnel,
    /// Trireme only: another tunnel, through which this node only receives. It lets nodes change their tunnel one by one.
    #[arg(long, value_enum)]
    pub standby_pod_tunnel: Option<Tunnel>,
    /// Trireme only: other hosts cannot connect to this node, so it opens its WireGuard tunnels itself.
    #[arg(long, num_args = 0..=1, default_missing_value = "true", default_value = "false", require_equals = true, action = ArgAction::Set)]
    pub behind_nat: bool,
    /// Trireme only: file with this node's private WireGuard key. A new key is made whenever it is missing.
    #[arg(long, default_value = "/var/lib/kubelet/pki/wireguard.key")]
    pub wireguard_key_file: PathBuf,
    /// Trireme only: kubeconfig file with which the proxy publishes the public key (default: --kubeconfig).
    #[arg(long)]
    pub node_kubeconfig: Option<PathBuf>,
    /// Trireme only: this host's address in each IP family, if it is a master that is not a Node. The proxy publishes them
    /// with its public key in the ConfigMap kube-public/cluster-info.
    #[arg(long, value_delimiter = ',')]
    pub master_addresses: Vec<IpAddr>,
    /// Trireme only: maintain the nftables rules for Services. Disable it if another program implements
    /// Services, such as Cilium or upstream's kube-proxy. When it is disabled, the health check and metrics
    /// servers start only if you set their addresses (--healthz-bind-address, --metrics-bind-address).
    #[arg(long, num_args = 0..=1, default_missing_value = "true", default_value = "true", require_equals = true, action = ArgAction::Set)]
    pub proxy_services: bool,
    /// Trireme only: enforce NetworkPolicies. Disable it if a network plugin does this (Calico, Cilium).
    #[arg(long, num_args = 0..=1, default_missing_value = "true", default_value = "true", require_equals = true, action = ArgAction::Set)]
    pub enforce_network_policy: bool,
    /// Trireme only: file in which the proxy lists the pods whose NetworkPolicies are enforced, for the kubelet's
    /// flag of the same name. It is created once Services and routes work. It must be in a directory that a reboot
    /// clears, such as /run.
    #[arg(long)]
    pub network_policy_gate_file: Option<PathBuf>,
    /// Trireme only: after a failure, start again instead of exiting, and keep the reason in this file meanwhile. The
    /// other components of the process then keep running.
    #[arg(long)]
    pub failure_file: Option<PathBuf>,
    /// Trireme only: ping the other nodes, and send no new connections to the pods of a node that has stopped answering.
    #[arg(long, num_args = 0..=1, default_missing_value = "true", default_value = "true", require_equals = true, action = ArgAction::Set)]
    pub probe_nodes: bool,
    /// Trireme only: program that routes a load balancer address to this node, in the place of ARP. Its arguments are
    /// the address and the node's name.
    #[arg(long, value_name = "FILE")]
    pub load_balancer_hook: Option<PathBuf>,
    /// Trireme only: the hosts' TCP ports for SSH, which no Service or hostPort gets.
    #[arg(long, value_delimiter = ',', default_values_t = [SSH.number])]
    pub ssh_ports: Vec<u16>,
    /// Trireme only: further interfaces through which any machine can reach pods and cluster IPs. A name may end with `*`.
    #[arg(long, value_delimiter = ',', value_parser = interface)]
    pub trusted_interfaces: Vec<String>,
    /// Trireme only: file in which the proxy keeps the cluster IPs, so that it can close them after a boot until the API
    /// answers.
    #[arg(long)]
    pub cluster_ips_file: Option<PathBuf>,
    /// Trireme only: close the pod network and those cluster IPs, unless the rules of an earlier run exist, and exit.
    #[arg(long)]
    pub close_and_exit: bool,
    /// Remove all rules and routes of this proxy, and exit.
    #[arg(long, num_args = 0..=1, default_missing_value = "true", default_value = "false", require_equals = true, action = ArgAction::Set)]
    pub cleanup: bool,
    /// Connection tracking.
    #[command(flatten)]
    pub conntrack: Conntrack,
}

/// The validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) kubeconfig: Option<PathBuf>,
    pub(crate) hostname: String,
    /// One for each IP family of the cluster, the primary first.
    pub(crate) options: Vec<crate::Options>,
    /// Whether node ports are open on the node's primary address, in addition to the networks in `options`.
    pub(crate) primary: bool,
    pub(crate) service_cidr: Option<Ranges>,
    pub(crate) healthz: Option<SocketAddr>,
    pub(crate) metrics: Option<SocketAddr>,
    /// Whether only loopback clients may read metrics without a token.
    pub(crate) metrics_need_token: bool,
    pub(crate) sync_period: Duration,
    pub(crate) min_sync_period: Option<Duration>,
    pub(crate) sysctls: Vec<Parameter>,
    pub(crate) manage_routes: bool,
    pub(crate) tunnels: Tunnels,
    pub(crate) proxy_services: bool,
    pub(crate) enforce_network_policy: bool,
    pub(crate) gate: Option<PathBuf>,
    pub(crate) probe_nodes: bool,
    pub(crate) hook: Option<PathBuf>,
    pub(crate) ssh_ports: Vec<u16>,
    pub(crate) trusted_interfaces: Vec<String>,
    pub(crate) cluster_ips_file: Option<PathBuf>,
}

/// The supported fields of a KubeProxyConfiguration.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct File {
    bind_address: Option<String>,
    client_connection: ConnectionFile,
    #[serde(rename = "clusterCIDR")]
    cluster_cidr: Option<String>,
    conntrack: Conntrack,
    detect_local_mode: Option<String>,
    hostname_override: Option<String>,
    iptables: Option<ModeFile>,
    nftables: Option<ModeFile>,
    mode: Option<String>,
    healthz_bind_address: Option<String>,
    metrics_bind_address: Option<String>,
    node_port_addresses: Option<Vec<String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ConnectionFile {
    kubeconfig: Option<PathBuf>,
}

/// The section of a proxy mode.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ModeFile {
    masquerade_all: Option<bool>,
}

impl File {
    fn check_effect(&self) -> Result<(), String> {
        let (field, why) = if !matches!(self.detect_local_mode.as_deref(), None | Some("" | "ClusterCIDR")) {
            ("detectLocalMode", "the cluster's CIDR decides which traffic is that of pods")
        } else if !matches!(self.bind_address.as_deref(), None | Some("" | "0.0.0.0" | "::")) {
            ("bindAddress", "the Node has the primary address, and nodePortAddresses chooses others")
        } else {
            return Ok(());
        };
        Err(format!("--config: {field} has no effect, because {why}: remove it"))
    }
}

impl Flags {
    /// Fails if the configuration file asks for a behavior that the proxy lacks. A file that cannot be read asks for none.
    pub fn check_effect(&self) -> Result<(), String> {
        serve::flags::file::<File>(self.config.as_deref()).unwrap_or_default().check_effect()
    }
}

impl Config {
    /// Reads the configuration file, if there is one, and validates all settings.
    pub fn new(flags: Flags) -> Result<Self, ConfigError> {
        let file: File = serve::flags::file(flags.config.as_deref())?;
        if let Err(mistake) = file.check_effect() {
            tracing::warn!("{mistake}");
        }
        check_mode(flags.proxy_mode.or(file.mode))?;
        let cluster = non_empty(flags.cluster_cidr.or(file.cluster_cidr)).map(|text| text.parse::<Ranges>());
        let pods = cluster.transpose().map_err(|why| invalid("invalid --cluster-cidr", &why))?;
        let kubeconfig = flags.kubeconfig.or(file.client_connection.kubeconfig);
        let tunnels = Tunnels {
            active: flags.pod_tunnel,
            standby: flags.standby_pod_tunnel,
            key_file: flags.wireguard_key_file,
            kubeconfig: flags.node_kubeconfig.or(kubeconfig.clone()),
            master_addresses: flags.master_addresses,
            is_behind_nat: flags.behind_nat,
        };
        check_tunnels(&tunnels, pods)?;
        let node_ports = if flags.nodeport_addresses.is_empty() {
            file.node_port_addresses.unwrap_or_default()
        } else {
            flags.nodeport_addresses
        };
        let networks = networks(&node_ports)?;
        let options = |family| crate::Options {
            family,
            cluster_cidr: pods.and_then(|pods| pods.of(family)),
            node_port_networks: networks
                .iter()
                .copied()
                .filter(|network| Family::of(*network) == family)
                .collect(),
            masquerade_all: flags.masquerade_all
                || file.iptables.iter().chain(&file.nftables).any(|mode| mode.masquerade_all == Some(true)),
            masquerade_pods: flags.masquerade_pods,
            changing_range: None,
            prefer_same_node: flags.prefer_same_node,
        };
        let families = families(flags.service_cluster_ip_range.into_iter().chain(pods));
        let any = families[0].unspecified();
        // Leave the default ports to the other proxy, so that load balancers check its health and not ours.
        let wanted = |text: Option<String>| Some(text).filter(|text| flags.proxy_services || text.is_some());
        let healthz = wanted(flags.healthz_bind_address.or(file.healthz_bind_address));
        let metrics = wanted(flags.metrics_bind_address.or(file.metrics_bind_address));
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        Ok(Self {
            kubeconfig,
            hostname: non_empty(flags.hostname_override.or(file.hostname_override)).unwrap_or_else(host_name),
            options: families.into_iter().map(options).collect(),
            primary: node_ports.is_empty() || node_ports.iter().any(|text| text == "primary"),
            service_cidr: flags.service_cluster_ip_range,
            healthz: healthz.map_or(Ok(None), |text| address(text, any, 10256))?,
            metrics_need_token: metrics.iter().flatten().all(String::is_empty),
            metrics: metrics.map_or(Ok(None), |text| address(text, any, 10249))?,
            sync_period: flags.iptables_sync_period.unwrap_or(Duration::from_secs(30)),
            min_sync_period: flags.iptables_min_sync_period,
            sysctls: if flags.proxy_services {
                sysctl::plan(&flags.conntrack, &file.conntrack, cores)
            } else {
                Vec::new()
            },
            manage_routes: flags.manage_routes,
            tunnels,
            proxy_services: flags.proxy_services,
            enforce_network_policy: flags.enforce_network_policy,
            gate: flags.network_policy_gate_file,
            probe_nodes: flags.probe_nodes && flags.proxy_services,
            hook: flags.load_balancer_hook,
            ssh_ports: flags.ssh_ports,
            trusted_interfaces: flags.trusted_interfaces,
            cluster_ips_file: flags.cluster_ips_file,
        })
    }

    /// The cluster's IP families, the primary first.
    pub(crate) fn families(&self) -> Vec<Family> {
        self.options.iter().map(|options| options.family).collect()
    }
}

fn check_mode(mode: Option<String>) -> Result<(), ConfigError> {
    match non_empty(mode).filter(|mode| mode != "nftables") {
        Some(mode) => Err(invalid(&format!("--proxy-mode {mode} is not supported"), "use nftables")),
        None => Ok(()),
    }
}

/// Checks the name of an interface, which becomes part of a rule.
fn interface(text: &str) -> Result<String, &'static str> {
    let name = text.strip_suffix('*').unwrap_or(text);
    let is_plain = name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter));
    if is_plain && !name.is_empty() && text.len() < nix::libc::IFNAMSIZ {
        Ok(text.to_owned())
    } else {
        Err("expected the name of an interface, such as eth1 or br-*")
    }
}

fn check_tunnels(tunnels: &Tunnels, pods: Option<Ranges>) -> Result<(), ConfigError> {
    if pods.is_none() && tunnels.has_wireguard() {
        Err(invalid(
            "--cluster-cidr is required",
            "--pod-tunnel=wireguard encrypts the traffic to that range",
        ))
    } else if tunnels.is_behind_nat && tunnels.active != Tunnel::Wireguard {
        Err(invalid("--behind-nat needs --pod-tunnel=wireguard", "no other tunnel passes NAT"))
    } else {
        Ok(())
    }
}

fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|t| !t.is_empty())
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_lowercase()
}

/// The families of the ranges, each once and in their order; IPv4 if there are none.
fn families(ranges: impl Iterator<Item = Ranges>) -> Vec<Family> {
    let all: Vec<Family> = ranges.flat_map(Ranges::families).collect();
    let first = all.first().copied().unwrap_or_default();
    [first].into_iter().chain(all.into_iter().find(|family| *family != first)).collect()
}

/// Parses the networks of a list. Skips `primary`, which is resolved later from the Node object.
fn networks(texts: &[String]) -> Result<Vec<IpNet>, ConfigError> {
    let wanted = texts.iter().filter(|t| *t != "primary");
    let parsed = wanted.map(|text| {
        text.parse().map_err(|_| {
            invalid(&format!("invalid --nodeport-addresses {text}"), "expected networks such as 10.0.0.0/8")
        })
    });
    parsed.collect()
}

/// Parses `ADDRESS` or `ADDRESS:PORT`. Port 0 disables the server.
fn address(text: Option<String>, default: IpAddr, port: u16) -> Result<Option<SocketAddr>, ConfigError> {
    let text = non_empty(text).unwrap_or_else(|| default.to_string());
    let whole = text.parse::<SocketAddr>().ok();
    let parsed = whole.or_else(|| Some(SocketAddr::new(text.parse::<IpAddr>().ok()?, port)));
    let parsed =
        parsed.ok_or_else(|| invalid(&format!("invalid bind address {text}"), "expected ADDRESS:PORT"))?;
    Ok(Some(parsed).filter(|a| a.port() != 0))
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::Parser;

    use super::{Config, Family, Flags};

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        flags: Flags,
    }

    pub(crate) fn config(args: &[&str]) -> Result<Config, String> {
        let line =
            Cli::try_parse_from(std::iter::once(&"kube-proxy").chain(args)).map_err(|e| e.to_string())?;
        Config::new(line.flags).map_err(|e| e.to_string())
    }

    #[test]
    fn a_files_setting_takes_effect_or_fails_the_check() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let flag = format!("--config={}", file.path().display());
        let check = |text: &str| {
            std::fs::write(&file, text).unwrap();
            let mistake = Cli::parse_from(["x", &flag]).flags.check_effect().err();
            (config(&[&flag]).unwrap().options[0].masquerade_all, mistake)
        };
        assert_eq!(
            check("{bindAddress: 0.0.0.0, detectLocalMode: '', nftables: {syncPeriod: 0s}}"),
            (false, None)
        );
        let empty = "bindAddress:\ndetectLocalMode: null\niptables:\nnftables: {masqueradeAll: null}";
        assert_eq!(check(empty), (false, None));
        assert_eq!(check("nftables: {masqueradeAll: true}"), (true, None));
        assert!(check("detectLocalMode: NodeCIDR").1.unwrap().contains("detectLocalMode"));
        assert!(check("bindAddress: 192.0.2.1").1.unwrap().contains("bindAddress"));
    }

    #[test]
    fn flags_as_upstream_writes_them() {
        let plain = config(&["--hostname-override", "w1", "--cluster-cidr=10.244.0.0/16"]).unwrap();
        assert_eq!(plain.hostname, "w1");
        assert_eq!(plain.healthz.unwrap().to_string(), "0.0.0.0:10256");
        assert_eq!(plain.metrics.unwrap().to_string(), "0.0.0.0:10249");
        assert!(plain.metrics_need_token);
        assert!(!config(&["--metrics-bind-address=0.0.0.0"]).unwrap().metrics_need_token);
        assert_eq!(plain.options[0].cluster_cidr.unwrap().to_string(), "10.244.0.0/16");
        assert!(!plain.options[0].prefer_same_node);
        let odd = config(&[
            "--prefer-same-node",
            "--healthz-bind-address=127.0.0.1",
            "--metrics-bind-address=0.0.0.0:0",
        ]);
        let odd = odd.unwrap();
        assert!(odd.options[0].prefer_same_node && odd.metrics.is_none());
        assert_eq!(odd.healthz.unwrap().to_string(), "127.0.0.1:10256");
        let idle = config(&["--proxy-services=false", "--metrics-bind-address=127.0.0.1:9"]).unwrap();
        assert_eq!((idle.healthz, idle.metrics.map(|address| address.port())), (None, Some(9)));
        assert!(config(&["--proxy-mode=ipvs"]).unwrap_err().contains("nftables"));
        assert!(config(&["--cluster-cidr=wrong"]).is_err());
        assert!(config(&["--trusted-interfaces=eth0 eth1"]).unwrap_err().contains("name of an interface"));
        assert!(config(&["--pod-tunnel=wireguard"]).unwrap_err().contains("--cluster-cidr is required"));
        let dual = config(&["--cluster-cidr=fd00::/56,10.244.0.0/16"]).unwrap();
        assert_eq!(dual.families(), [Family::V6, Family::V4]);
        assert_eq!(dual.healthz.unwrap().to_string(), "[::]:10256");
        for (list, primary, networks) in
            [("", true, 0), ("primary", true, 0), ("10.0.0.0/8", false, 1), ("10.0.0.0/8,primary", true, 1)]
        {
            let flag = (!list.is_empty()).then(|| format!("--nodeport-addresses={list}"));
            let found = config(&flag.iter().map(String::as_str).collect::<Vec<_>>()).unwrap();
            assert_eq!(
                (found.primary, found.options[0].node_port_networks.len()),
                (primary, networks),
                "{list}"
            );
        }
    }
}

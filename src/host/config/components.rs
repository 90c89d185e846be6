//! The table of a host's components: program, roles and flags.
//!
//! The sandbox and real hosts use the same table, so tests cover the flags that real hosts run with. Flags
//! have their upstream names, and are omitted where upstream's default fits.

mod kind;
mod node;

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

pub use self::kind::{HostKind, Role};
use crate::{
    paths::{HostPaths, KUBELET_CA_BUNDLE},
    runtime::Runtime,
    settings::{Failover, Settings, Transition},
};

/// The port of the API on every master.
pub const API_PORT: u16 = 6443;

/// A host's local view of its cluster.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Cluster {
    /// The store's `--initial-cluster-token`, which distinguishes this cluster's members from another's.
    pub token: String,
    /// The masters, which are the store's `--initial-cluster`. A worker has this list only if it runs a local
    /// load balancer.
    pub masters: Vec<Master>,
    /// Whether to use failure timeouts of a few seconds for nodes and leaders. Suitable when all hosts share
    /// a machine.
    #[serde(rename = "hasty")]
    pub short_timers: bool,
    /// Whether this host joined an existing cluster (`--initial-cluster-state=existing`).
    #[serde(default)]
    pub joined: bool,
    /// The masters' virtual IP, if the endpoint is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub virtual_address: Option<IpAddr>,
    /// Whether this master has had an encryption configuration, without which it then does not start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypts_secrets: bool,
    /// This host's copy of the cluster-wide settings.
    #[serde(default)]
    pub settings: Settings,
}

impl Cluster {
    /// The masters that serve the API: all but the witnesses. A witness that was restored as the only master serves it.
    pub fn servers(&self) -> Vec<Master> {
        let all = self.masters.iter().filter(|master| !self.settings.witnesses.contains(&master.name));
        Some(all.cloned().collect::<Vec<_>>())
            .filter(|all| !all.is_empty())
            .unwrap_or_else(|| self.masters.clone())
    }

    /// The virtual IPs that the masters serve. During a change of the endpoint, these are the old and the new one.
    pub fn virtual_addresses(&self) -> Vec<IpAddr> {
        match &self.settings.transition {
            Some(Transition::Endpoint(both)) => both.clone(),
            _ => Vec::from_iter(self.virtual_address),
        }
    }
}

/// The name and address of a master.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Master {
    /// Its name.
    pub name: String,
    /// Its address.
    pub address: IpAddr,
}

/// A host of the cluster.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Host {
    /// The host's name, which is also its Node's name.
    pub name: String,
    /// The address at which other hosts reach this one.
    pub address: IpAddr,
    #[serde(flatten)]
    pub kind: HostKind,
    /// Its container runtime.
    #[serde(default)]
    pub runtime: Runtime,
    /// The host's paths.
    #[serde(rename = "places")]
    pub paths: HostPaths,
}

/// The files and devices of a machine on which its components' flags depend.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    pub has_rotated_token_keys: bool,
    pub has_encryption_config: bool,
    /// Whether the kubelets' serving certificates have a CA of their own, in [`KUBELET_CA_BUNDLE`].
    pub has_kubelet_ca: bool,
    /// A worker that joined with a token has only the kubelet's kubeconfig.
    pub has_proxy_conf: bool,
    pub has_nvidia: bool,
    /// In a dual-stack cluster, the address of the other family on the host's interface.
    pub second_address: Option<IpAddr>,
}

impl Inventory {
    /// The file with the CAs of the kubelets' serving certificates.
    pub fn kubelet_authority(&self, host: &Host) -> PathBuf {
        if self.has_kubelet_ca { host.paths.pki().join(KUBELET_CA_BUNDLE) } else { host.paths.ca_cert() }
    }
}

/// A row of the component table.
pub struct Component {
    /// The name of its program, as `ps` shows it.
    pub program: &'static str,
    /// The roles that run it.
    pub roles: &'static [Role],
    /// Its flags on a host.
    pub flags: fn(&Cluster, &Host, &Inventory) -> Vec<String>,
}

impl Component {
    /// Whether `host` runs this component. A master that is also a Node runs the workers' components too.
    #[must_use]
    pub fn runs_on(&self, host: &Host) -> bool {
        if host.is_witness() {
            return self.program == "store";
        }
        host.kind.roles().iter().any(|role| self.roles.contains(role))
    }
}

/// All components, in start order.
pub const COMPONENTS: [Component; 6] = [
    Component { program: "store", roles: &[Role::Master], flags: store },
    Component { program: "kube-apiserver", roles: &[Role::Master], flags: apiserver },
    Component { program: "kube-scheduler", roles: &[Role::Master], flags: scheduler },
    Component { program: "kube-controller-manager", roles: &[Role::Master], flags: controller_manager },
    Component { program: "kubelet", roles: &[Role::Worker], flags: node::kubelet },
    Component { program: "kube-proxy", roles: &[Role::Master, Role::Worker], flags: node::proxy },
];

/// `--name=value` for each pair.
fn flags(pairs: &[(&str, String)]) -> Vec<String> {
    pairs.iter().map(|(name, value)| format!("--{name}={value}")).collect()
}

/// The flag that makes a server listen on IPv6 too, if that is the family of the host's address.
fn wildcard(flag: &str, host: &Host) -> Option<String> {
    host.address.is_ipv6().then(|| format!("--{flag}=::"))
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

impl Host {
    pub fn role(&self) -> Role {
        if self.is_worker() { Role::Worker } else { Role::Master }
    }

    pub fn is_worker(&self) -> bool {
        self.kind == HostKind::Worker
    }

    /// Whether it runs a member of the store.
    pub fn is_master(&self) -> bool {
        !self.is_worker()
    }

    pub fn is_master_node(&self) -> bool {
        self.kind == HostKind::MasterNode
    }

    pub fn is_witness(&self) -> bool {
        self.kind == HostKind::Witness
    }

    /// Whether it runs a kubelet.
    pub fn is_node(&self) -> bool {
        matches!(self.kind, HostKind::Worker | HostKind::MasterNode)
    }

    /// Whether it runs an API server.
    pub fn is_server(&self) -> bool {
        matches!(self.kind, HostKind::Master | HostKind::MasterNode)
    }

    /// The kubeconfig with the most rights that this host has.
    pub fn kubeconfig(&self) -> PathBuf {
        if self.is_worker() { self.paths.kubelet_conf() } else { self.paths.admin_conf() }
    }

    pub(super) fn pki(&self, file: &str) -> String {
        text(&self.paths.pki().join(file))
    }

    /// The file with the keys of service account tokens, which is `first` until they are rotated.
    fn token_keys(&self, found: &Inventory, first: &str) -> String {
        self.pki(if found.has_rotated_token_keys { pki::TOKEN_KEYS_FILE } else { first })
    }
}

/// The HTTPS URL of an address and port. An IPv6 address is put in brackets.
pub fn url(address: IpAddr, port: u16) -> String {
    format!("https://{}", std::net::SocketAddr::new(address, port))
}

/// Builds `Master` entries for addresses whose host names are unknown. The address serves as the name.
pub fn unnamed_masters(addresses: &[IpAddr]) -> Vec<Master> {
    addresses.iter().map(|address| Master { name: address.to_string(), address: *address }).collect()
}

/// Whether the endpoint is a master's own address, which means that the cluster has no shared load balancer.
pub fn is_master_address(endpoint: &str, masters: &[Master]) -> bool {
    masters.iter().any(|master| endpoint == url(master.address, API_PORT))
}

/// The name or address in a URL.
pub fn host_of(url: &str) -> Option<String> {
    let uri: http::Uri = url.parse().ok()?;
    uri.host().map(|host| host.trim_matches(['[', ']']).to_owned())
}

fn store(cluster: &Cluster, host: &Host, _: &Inventory) -> Vec<String> {
    let member = |master: &Master| format!("{}={}", master.name, url(master.address, 2380));
    let mut words = flags(&[
        ("name", host.name.clone()),
        ("data-dir", text(&host.paths.store)),
        ("listen-client-urls", format!("{},https://127.0.0.1:2379", url(host.address, 2379))),
        ("advertise-client-urls", url(host.address, 2379)),
        ("listen-peer-urls", url(host.address, 2380)),
        ("initial-advertise-peer-urls", url(host.address, 2380)),
        ("initial-cluster", cluster.masters.iter().map(member).collect::<Vec<_>>().join(",")),
        ("initial-cluster-state", if cluster.joined { "existing" } else { "new" }.into()),
        ("initial-cluster-token", cluster.token.clone()),
        ("cert-file", host.pki("etcd/server.crt")),
        ("key-file", host.pki("etcd/server.key")),
        ("trusted-ca-file", host.pki("etcd/ca.crt")),
        ("client-cert-auth", "true".into()),
        ("peer-cert-file", host.pki("etcd/peer.crt")),
        ("peer-key-file", host.pki("etcd/peer.key")),
        ("peer-trusted-ca-file", host.pki("etcd/ca.crt")),
        ("peer-client-cert-auth", "true".into()),
        ("listen-metrics-urls", "http://127.0.0.1:2381".into()),
        ("metrics-bind-address", std::net::SocketAddr::new(host.address, 2381).to_string()),
        ("metrics-kubeconfig", text(&host.paths.proxy_conf())),
    ]);
    words.extend(host.is_witness().then(|| "--witness=true".into()));
    words
}

fn apiserver(cluster: &Cluster, host: &Host, found: &Inventory) -> Vec<String> {
    // The local store member comes first; the others are fallbacks.
    let mut masters = cluster.servers();
    masters.sort_by_key(|master| master.name != host.name);
    let stores: Vec<_> = masters.iter().map(|master| url(master.address, 2379)).collect();
    let pki = |file: &str| host.pki(file);
    let mut words = flags(&[
        ("advertise-address", host.address.to_string()),
        ("secure-port", API_PORT.to_string()),
        ("etcd-servers", stores.join(",")),
        ("etcd-cafile", pki("etcd/ca.crt")),
        ("etcd-certfile", pki("apiserver-etcd-client.crt")),
        ("etcd-keyfile", pki("apiserver-etcd-client.key")),
        ("client-ca-file", pki("ca.crt")),
        ("tls-cert-file", pki("apiserver.crt")),
        ("tls-private-key-file", pki("apiserver.key")),
        ("kubelet-client-certificate", pki("apiserver-kubelet-client.crt")),
        ("kubelet-client-key", pki("apiserver-kubelet-client.key")),
        ("kubelet-certificate-authority", text(&found.kubelet_authority(host))),
        (
            "service-account-issuer",
            format!("https://kubernetes.default.svc.{}", cluster.settings.cluster_domain),
        ),
        ("service-account-key-file", host.token_keys(found, "sa.pub")),
        ("service-account-signing-key-file", host.token_keys(found, "sa.key")),
        (
            "service-cluster-ip-range",
            cluster.settings.assignable(cluster.settings.service_network).to_string(),
        ),
        ("service-node-port-range", "30000-32767".into()),
        ("enable-admission-plugins", "NodeRestriction".into()),
        ("enable-bootstrap-token-auth", "true".into()),
        ("requestheader-client-ca-file", pki("front-proxy-ca.crt")),
        ("requestheader-allowed-names", "front-proxy-client".into()),
        ("proxy-client-cert-file", pki("front-proxy-client.crt")),
        ("proxy-client-key-file", pki("front-proxy-client.key")),
    ]);
    if found.has_encryption_config {
        words.extend(flags(&[
            ("encryption-provider-config", pki(pki::ENCRYPTION_CONFIG_FILE)),
            ("encryption-provider-config-automatic-reload", "true".into()),
        ]));
    }
    if !cluster.short_timers {
        // The delay gives a load balancer time for three health checks.
        words.extend(flags(&[("shutdown-delay-duration", "2s".into())]));
    }
    if !cluster.virtual_addresses().is_empty() {
        // The relay listens on the same port at the virtual IP.
        words.extend(flags(&[("bind-address", host.address.to_string())]));
    } else {
        words.extend(wildcard("bind-address", host));
    }
    if let Some(Failover { toleration, .. }) = failover(cluster) {
        words.extend(flags(&[
            ("default-not-ready-toleration-seconds", toleration.to_string()),
            ("default-unreachable-toleration-seconds", toleration.to_string()),
        ]));
    }
    words
}

/// The timers for evicting pods from a dead node; `None` for Kubernetes' defaults.
fn failover(cluster: &Cluster) -> Option<Failover> {
    if cluster.short_timers {
        Some(Failover { grace: 10, toleration: 5 })
    } else {
        cluster.settings.failover()
    }
}

/// The flags that the scheduler and the controller manager share.
fn leader_election_flags(cluster: &Cluster, host: &Host, kubeconfig: &Path) -> Vec<String> {
    let mut words = flags(&[
        ("kubeconfig", text(kubeconfig)),
        ("authentication-kubeconfig", text(kubeconfig)),
        ("authorization-kubeconfig", text(kubeconfig)),
        ("leader-elect", "true".into()),
    ]);
    words.extend(wildcard("bind-address", host));
    if cluster.short_timers {
        words.extend(flags(&[
            ("leader-elect-lease-duration", "2s".into()),
            ("leader-elect-renew-deadline", "1500ms".into()),
            ("leader-elect-retry-period", "500ms".into()),
        ]));
    }
    words
}

fn scheduler(cluster: &Cluster, host: &Host, _: &Inventory) -> Vec<String> {
    leader_election_flags(cluster, host, &host.paths.scheduler_conf())
}

fn controller_manager(cluster: &Cluster, host: &Host, found: &Inventory) -> Vec<String> {
    let mut words = leader_election_flags(cluster, host, &host.paths.controller_manager_conf());
    words.extend(flags(&[
        ("root-ca-file", host.pki("ca.crt")),
        ("client-ca-file", host.pki("ca.crt")),
        ("service-account-private-key-file", host.token_keys(found, "sa.key")),
        ("allocate-node-cidrs", "true".into()),
        ("cluster-cidr", cluster.settings.assignable(cluster.settings.pod_network).to_string()),
        (
            "service-cluster-ip-range",
            cluster.settings.assignable(cluster.settings.service_network).to_string(),
        ),
    ]));
    if let Some(Failover { grace, .. }) = failover(cluster) {
        words.extend(flags(&[
            ("node-monitor-grace-period", format!("{grace}s")),
            ("node-monitor-period", "1s".into()),
        ]));
    }
    // Every signer is set explicitly: upstream rejects `--cluster-signing-cert-file` together with per-signer
    // flags.
    let serving = if found.has_kubelet_ca { "kubelet-ca" } else { "ca" };
    let signers = [
        ("kubelet-serving", serving),
        ("kubelet-client", "ca"),
        ("kube-apiserver-client", "ca"),
        ("legacy-unknown", "ca"),
    ];
    for (signer, ca) in signers {
        words.push(format!("--cluster-signing-{signer}-cert-file={}", host.pki(&format!("{ca}.crt"))));
        words.push(format!("--cluster-signing-{signer}-key-file={}", host.pki(&format!("{ca}.key"))));
    }
    words
}

#[cfg(test)]
mod tests;

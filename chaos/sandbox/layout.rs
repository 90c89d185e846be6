//! The names, addresses and folders of a sandbox. They are computed without I/O, so that `down` can also remove a
//! partly created sandbox.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use host_config::components::{API_PORT, HostKind};
use serde::{Deserialize, Serialize};

use super::disk::Disk;
use crate::{ChaosConfig, Error, Result, Upstream};

/// The name suffix of the namespace that holds the bridge.
pub const SWITCH: &str = "net";

/// The kind of pod network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
pub struct PodNetwork {
    /// Give pods and Services IPv6 addresses too.
    #[arg(long)]
    pub dual_stack: bool,
    /// Encrypt the traffic of pods with WireGuard. This needs --workers 0.
    #[arg(long)]
    pub wireguard: bool,
}

impl PodNetwork {
    /// The flags that select it, each after a space.
    pub fn flags(self) -> String {
        let all = [(self.dual_stack, " --dual-stack"), (self.wireguard, " --wireguard")];
        all.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect()
    }

    fn apply_to(self, settings: &mut host_config::settings::Settings) {
        use host_config::settings::Tunnel;
        if self.dual_stack {
            settings.pod_network = "10.244.0.0/16,fd00:244::/56".parse().expect("these are ranges");
            settings.service_network = "10.96.0.0/12,fd00:96::/112".parse().expect("these are ranges");
        }
        settings.pod_tunnel = if self.wireguard { Tunnel::Wireguard } else { Tunnel::None };
    }
}

/// The options of a sandbox, stored in `sandbox.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    /// The number of masters.
    pub masters: u8,
    /// The number of workers.
    pub workers: u8,
    /// The balancer's port on the machine's loopback address.
    pub port: u16,
    /// The binary that all components run.
    pub binary: PathBuf,
    /// The binary of the load balancer, if that is another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay: Option<PathBuf>,
    /// Whether the Trireme components of a host share one process, as on real hosts. A master's kubelet has its own.
    #[serde(default)]
    pub one_process: bool,
    /// Whether the masters are also Nodes and run pods.
    #[serde(default)]
    pub master_nodes: bool,
    /// Whether the hosts have the timers of real ones, and Trireme's store members an archive.
    #[serde(default)]
    pub host_settings: bool,
    /// The kind of pod network.
    #[serde(default)]
    pub network: PodNetwork,
    /// Kubernetes' own programs, which replace some components.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upstream: Option<Upstream>,
    /// Additional flags: the component's name and the flag.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub flags: Vec<(String, String)>,
    /// The program that runs the [gateway](crate::gateway) of an open sandbox. A closed one has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<PathBuf>,
    /// The extra settings of a sandbox that is used for a chaos run.
    #[serde(default, rename = "rig", skip_serializing_if = "Option::is_none")]
    pub chaos: Option<ChaosConfig>,
}

impl Spec {
    /// A closed sandbox with one process per component, whose masters are not Nodes.
    pub fn new(masters: u8, workers: u8, port: u16, binary: PathBuf) -> Self {
        Self {
            masters,
            workers,
            port,
            binary,
            relay: None,
            one_process: false,
            master_nodes: false,
            host_settings: false,
            network: PodNetwork::default(),
            upstream: None,
            flags: Vec::new(),
            gateway: None,
            chaos: None,
        }
    }

    /// Whether failures are detected with the timers of real hosts.
    pub(crate) fn has_host_timers(&self) -> bool {
        self.host_settings || self.chaos.is_some()
    }

    /// Describes the options that cannot change while the sandbox exists.
    pub(crate) fn describe(&self) -> String {
        let processes = if self.one_process { ", one process each" } else { "" };
        let pods = if self.master_nodes { " that run pods" } else { "" };
        let upstream = self.upstream.as_ref().map(|one| format!(", Kubernetes' {}", one.describe()));
        let (Self { masters, workers, port, .. }, upstream) = (self, upstream.unwrap_or_default());
        let network = self.network.flags();
        format!("{masters} masters{pods}, {workers} workers{network}{processes}{upstream} and port {port}")
    }
}

/// The role of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The relay in front of the API servers.
    Balancer,
    /// Store, API server, scheduler, controller manager.
    Master,
    /// Runs pods.
    Worker,
}

/// One host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// `lb`, `m1`, `w1` …
    pub name: String,
    /// The host's role.
    pub role: Role,
    /// Whether it runs containerd and a kubelet.
    pub node: bool,
    /// Its address in 10.90.0.0/24.
    pub address: Ipv4Addr,
    /// The folder with the host's configuration, data and logs.
    pub folder: PathBuf,
    /// Its network namespace's name in /run/netns.
    pub namespace: String,
    /// The parent cgroup of the host's containers. The path is the same in every hierarchy.
    pub cgroup: String,
    /// See [`Spec::one_process`].
    pub one_process: bool,
    /// Whether its store member has a disk of its own.
    pub has_disk: bool,
    /// Whether the sandbox has a gateway.
    pub(crate) is_open: bool,
    /// The components that Kubernetes' own programs replace.
    pub(crate) replaced: Vec<&'static str>,
}

impl Host {
    /// Whether a program of Kubernetes replaces this component, here or on the hosts that run it.
    pub(crate) fn replaces(&self, component: &str) -> bool {
        self.replaced.contains(&component)
    }

    /// The disk of its store member.
    pub fn disk(&self) -> Option<Disk> {
        self.has_disk.then(|| Disk::at(self.folder.join("disk")))
    }

    /// The data directory of its store member.
    pub fn store_data(&self) -> PathBuf {
        self.disk().map_or_else(|| self.folder.clone(), |disk| disk.mount_point).join("store")
    }

    /// The URL at which the other store members reach its member.
    pub fn peer_url(&self) -> String {
        format!("https://{}:2380", self.address)
    }

    /// The file that exists if its store member was added to a running cluster.
    pub fn joined_marker(&self) -> PathBuf {
        self.folder.join("joined")
    }

    /// Whether the host runs the components of this role. A master that is a Node is also a worker.
    pub(crate) fn acts_as(&self, role: Role) -> bool {
        self.role == role || self.node && role == Role::Worker
    }

    /// A file in the host's folder, as text for flags and configuration files.
    pub fn path(&self, file: &str) -> String {
        self.folder.join(file).display().to_string()
    }

    /// This host as the `host` crate describes it, for generating flags and configuration.
    pub(crate) fn to_config(&self) -> host_config::components::Host {
        let file = |name: &str| self.folder.join(name);
        host_config::components::Host {
            name: self.name.clone(),
            address: self.address.into(),
            kind: match self.role {
                Role::Worker => HostKind::Worker,
                _ if self.node => HostKind::MasterNode,
                _ => HostKind::Master,
            },
            runtime: host_config::runtime::Runtime::Containerd,
            paths: host_config::paths::HostPaths {
                config: self.folder.clone(),
                store: self.store_data(),
                kubelet: file("kubelet"),
                runtime: file("containerd.sock"),
                cni: file("cni/net.d"),
                cni_data: file("cni/data"),
                shared_machine: Some(host_config::paths::SharedMachine {
                    cgroup: self.cgroup.clone(),
                    boot_id: file("boot-id"),
                    logs: file("pods-log"),
                }),
            },
        }
    }

    /// The bridge's port for this host.
    pub fn port(&self) -> String {
        format!("p-{}", self.name)
    }
}

/// The names and paths of one sandbox.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The sandbox's name.
    pub name: String,
    /// The folder of all its files.
    pub folder: PathBuf,
    pub(crate) spec: Spec,
}

impl Layout {
    /// The layout of the sandbox `name` in `root/.sandbox`. Fails if the name is invalid.
    pub fn new(root: &Path, name: &str, spec: Spec) -> Result<Self> {
        let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        let good = (1..=20).contains(&name.len())
            && name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.chars().all(plain);
        if !good {
            return Err(Error::BadName { name: name.into() });
        }
        Ok(Self { name: name.into(), folder: root.join(".sandbox").join(name), spec })
    }

    /// All hosts: the balancer, the masters, the workers.
    pub fn hosts(&self) -> Vec<Host> {
        let masters = (1..=self.spec.masters).map(|n| self.host(&format!("m{n}"), Role::Master, 10 + n));
        let workers = (1..=self.spec.workers).map(|n| self.host(&format!("w{n}"), Role::Worker, 20 + n));
        std::iter::once(self.balancer()).chain(masters).chain(workers).collect()
    }

    pub(crate) fn with_role(&self, role: Role) -> Vec<Host> {
        self.hosts().into_iter().filter(|h| h.role == role).collect()
    }

    /// The hosts that run pods.
    pub fn nodes(&self) -> Vec<Host> {
        self.hosts().into_iter().filter(|host| host.node).collect()
    }

    pub(crate) fn balancer(&self) -> Host {
        self.host("lb", Role::Balancer, 2)
    }

    fn host(&self, name: &str, role: Role, number: u8) -> Host {
        let node = role == Role::Worker || role == Role::Master && self.spec.master_nodes;
        Host {
            name: name.into(),
            role,
            node,
            address: Ipv4Addr::new(10, 90, 0, number),
            folder: self.folder.join(name),
            namespace: self.namespace(name),
            cgroup: format!("{}/{name}", self.cgroup()),
            one_process: self.spec.one_process,
            has_disk: role == Role::Master && self.spec.chaos.is_some(),
            is_open: self.spec.gateway.is_some(),
            replaced: self.spec.upstream.as_ref().map(|one| one.on_host(node)).unwrap_or_default(),
        }
    }

    /// The name of a network namespace. The prefix distinguishes this sandbox's namespaces from others on the machine.
    pub fn namespace(&self, name: &str) -> String {
        format!("trireme-{}-{name}", self.name)
    }

    /// The control group of all containers of this sandbox.
    pub(crate) fn cgroup(&self) -> String {
        format!("/trireme-{}", self.name)
    }

    /// The cluster as the `host` crate describes it, for generating flags and configuration.
    pub(crate) fn cluster(&self) -> host_config::components::Cluster {
        let master =
            |host: Host| host_config::components::Master { name: host.name, address: host.address.into() };
        let masters = self.with_role(Role::Master).into_iter().map(master).collect();
        let mut settings = match &self.spec.chaos {
            Some(chaos) => chaos.settings(),
            // kubeadm leaves Kubernetes' default timers.
            None if self.spec.host_settings && self.spec.upstream.is_none() => {
                host_config::settings::Settings::of_new_cluster()
            }
            None => host_config::settings::Settings::default(),
        };
        self.spec.network.apply_to(&mut settings);
        host_config::components::Cluster {
            token: self.name.clone(),
            masters,
            short_timers: !self.spec.has_host_timers(),
            settings,
            ..host_config::components::Cluster::default()
        }
    }

    /// The folder of the files that all hosts share: the CAs and the bootstrap token.
    pub(crate) fn shared(&self) -> PathBuf {
        self.folder.join("pki")
    }

    /// The folder of symlinks to the binary, named after the components.
    pub(crate) fn programs(&self) -> PathBuf {
        self.folder.join("bin")
    }

    /// The folder of symlinks to Kubernetes' programs, named as ours are.
    pub(crate) fn upstream_programs(&self) -> PathBuf {
        self.programs().join("upstream")
    }

    /// The path of the admin kubeconfig, for use from outside the sandbox.
    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.folder.join("admin.conf")
    }

    /// The arguments of `trireme` that restore the store member of `host` from a snapshot.
    pub fn restore_command(&self, host: &Host, snapshot: &str) -> Vec<String> {
        let member = |master: &Host| format!("{}={}", master.name, master.peer_url());
        let members: Vec<String> = self.with_role(Role::Master).iter().map(member).collect();
        let flags = [
            format!("--data-dir={}", host.store_data().display()),
            format!("--name={}", host.name),
            format!("--initial-cluster={}", members.join(",")),
            format!("--initial-cluster-token={}", self.name),
            format!("--initial-advertise-peer-urls={}", host.peer_url()),
        ];
        ["store", "snapshot", "restore", snapshot].map(String::from).into_iter().chain(flags).collect()
    }

    /// The API endpoint that the hosts use.
    pub fn endpoint(&self) -> String {
        format!("https://{}:{API_PORT}", self.balancer().address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(name: &str) -> Result<Layout> {
        let spec = Spec::new(3, 2, 6443, "/trireme".into());
        Layout::new(Path::new("/repo"), name, spec)
    }

    #[test]
    fn sandbox_names_are_validated() {
        let check = |name: &str, good: bool| assert_eq!(layout(name).is_ok(), good, "{name}");
        check("default", true);
        check("a-1", true);
        check("", false);
        check("1a", false);
        check("../x", false);
        check("A", false);
        check("abcdefghijklmnopqrstuvwxyz", false);
    }

    #[test]
    fn hosts_have_their_own_addresses_and_short_ports() {
        let hosts = layout("default").unwrap().hosts();
        assert_eq!(
            hosts.iter().map(|h| h.name.as_str()).collect::<Vec<_>>(),
            ["lb", "m1", "m2", "m3", "w1", "w2"]
        );
        let addresses: std::collections::BTreeSet<_> = hosts.iter().map(|h| h.address).collect();
        assert_eq!(addresses.len(), hosts.len());
        assert!(hosts.iter().all(|h| h.port().len() <= 15));
    }
}

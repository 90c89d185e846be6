//! Preflight checks: whether a machine can become a host of a cluster. They change nothing.

mod selinux;
#[cfg(test)]
mod tests;

use std::{
    fs,
    net::{Ipv4Addr, TcpListener, UdpSocket},
    path::Path,
};

use host_base::{
    Consent, Error, Result, StepProgress, manual,
    os::{address, exec, packages},
};
use host_config::{
    components::{API_PORT, Cluster, Host, Role},
    paths::{APISERVER_MANIFEST, FORMER_CLUSTER_FILE},
    settings::{NetworkPlugin, Tunnel},
    setup::Setup,
};
use meta::network::{Family, WIREGUARD_PORT};
use nix::{net::if_::if_nametoindex, sys::statvfs::statvfs, unistd::geteuid};
use process::Limit;

use crate::{
    drop_ins, firewall, kernel,
    records::{journal::Entry, setup},
    requirements,
    runtime::{Findings, NodeRuntime},
    tunables,
};

/// The required programs: roles, program, and its package as Debian names it.
const REQUIRED_PROGRAMS: &[(&[Role], &str, &str)] = &[
    (&[Role::Master, Role::Worker], "nft", "nftables"),
    (&[Role::Master, Role::Worker], "ip", "iproute2"),
    (&[Role::Master, Role::Worker], "modprobe", "kmod"),
    (&[Role::Master, Role::Worker], "conntrack", "conntrack"),
    (&[Role::Worker], "busybox", "busybox-static"),
];

/// The ports that must be free, by role.
const PORTS: &[(&[Role], &[u16])] = &[
    (&[Role::Master], &[2379, 2380, 2381, 6443, 10257, 10259]),
    (&[Role::Worker], &[10248, 10250]),
    (&[Role::Master, Role::Worker], &PROXY_PORTS),
];
const PROXY_PORTS: [u16; 2] = [10249, 10256];

/// The minimum free disk space in MB. With less, a host fills up within days.
const MIN_FREE_MB: u64 = 2048;

const K3S_CONFIG: &str = "/etc/rancher/k3s";
/// The folder of a k3s agent. The removal of k3s may leave it, so it counts only together with the agent's data.
const K3S_NODE: &str = "/etc/rancher/node";
const K3S_AGENT_DATA: &str = "/var/lib/rancher/k3s/agent";
const KUBELET_CONFIG: &str = "/var/lib/kubelet/config.yaml";

/// Files that show another Kubernetes installation, each with the command that removes it.
const OTHER_INSTALLATIONS: [(&str, &str); 6] = [
    (APISERVER_MANIFEST, "kubeadm reset"),
    (KUBELET_CONFIG, "kubeadm reset"),
    // This drop-in would make our `kubelet.service` run kubeadm's kubelet.
    ("/usr/lib/systemd/system/kubelet.service.d/10-kubeadm.conf", "purge the packages kubeadm and kubelet"),
    (K3S_CONFIG, ""),
    (K3S_NODE, ""),
    ("/etc/k0s", "k0s reset"),
];

/// The facts that the checks read from a machine.
#[derive(Clone, Debug, Default)]
struct Machine {
    root: bool,
    systemd: bool,
    /// Missing packages.
    packages: Vec<&'static str>,
    taken: Vec<u16>,
    /// Free space in `/var/lib`, in MB, for data, images and logs.
    free_mb: u64,
    /// A file of another Kubernetes installation, and the command that removes it.
    other: Option<(&'static str, &'static str)>,
    /// Whether the host is or was a master. A kubelet that Trireme did not set up is then left from a takeover.
    was_master: bool,
    runtime: Findings,
    /// Whether swap is on with cgroup v1, which cannot keep Secrets' volumes out of it.
    has_swap: bool,
    /// Whether the clock is not synchronized by NTP.
    is_unsynchronized: bool,
    /// Whether the host has no name server that pods can reach.
    lacks_resolver: bool,
    enforces_selinux: bool,
}

/// Fails if this machine is a host already.
pub fn check_unused() -> Result<()> {
    if Entry::Restore.exists() {
        return Err(Error::Refused(
            "a restore of this host is unfinished: run that command again, or trireme restore --roll-back"
                .into(),
        ));
    }
    if setup::exists() {
        return Err(Error::Refused(if setup::read().is_ok_and(|setup| !setup.host.is_node()) {
            "this host belongs to a cluster already, as a master: trireme node enable makes it run pods"
                .into()
        } else {
            "this host belongs to a cluster already: trireme leave removes it".into()
        }));
    }
    Ok(())
}

/// Fails with all problems that prevent this machine from becoming `host`, and prints warnings.
pub fn check(host: &Host, progress: &mut StepProgress) -> Result<()> {
    check_unused()?;
    if host.is_worker() && setup::has_cluster_files() && host.paths.ca_key().exists() {
        return Err(Error::Refused(
            "this host has keys from a master's setup that was not finished: trireme reset removes them"
                .into(),
        ));
    }
    to_result(&inspect(host, host.kind.roles()), progress)
}

/// The state of a host before a restore.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Before {
    /// It belongs to no cluster.
    Nothing,
    /// It is a master, and has its ports and its kubelet's files.
    Master,
    /// It runs kubeadm's kubelet for the backup's cluster, which was taken over.
    KubeadmNode,
}

/// Like [`check`], for a restore. The host is judged by the backup's settings.
pub fn check_restore(setup: &Setup, before: Before, progress: &mut StepProgress) -> Result<()> {
    let host = &setup.host;
    let machine = inspect(host, host.kind.roles());
    // The store and the API may work without these, and a disaster is no time for a new kernel.
    unmet_requirements(setup).iter().for_each(|text| progress.note(&format!("warning: {text}")));
    to_result(&for_restore(machine, before, setup.cluster.settings.service_proxy), progress)
}

/// Leaves out the findings that are no obstacle to a restore.
fn for_restore(mut machine: Machine, before: Before, has_service_proxy: bool) -> Machine {
    machine
        .taken
        .retain(|port| before != Before::Master && (has_service_proxy || !PROXY_PORTS.contains(port)));
    match before {
        Before::Nothing => machine,
        // The restore itself checks the space that the store needs.
        Before::Master => Machine { other: None, free_mb: u64::MAX, ..machine },
        Before::KubeadmNode => {
            let other = machine.other.and_then(|(file, remove)| match file {
                APISERVER_MANIFEST => Some((file, "move the control plane's manifests out of that folder")),
                _ => (!remove.contains("kubeadm")).then_some((file, remove)),
            });
            Machine { other, ..machine }
        }
    }
}

/// Like [`check`], for adding a kubelet to a running master.
pub fn check_kubelet(host: &Host, progress: &mut StepProgress) -> Result<()> {
    let mut machine = inspect(host, &[Role::Worker]);
    machine.taken.retain(|port| !PROXY_PORTS.contains(port));
    to_result(&machine, progress)
}

/// The warnings and the problems of a host that takes over kubeadm's cluster. The old control plane has the ports
/// in `freed`.
pub fn check_takeover(setup: &Setup, freed: &[u16]) -> (Vec<String>, Vec<String>) {
    let Setup { cluster, host } = setup;
    let mut machine = inspect(host, host.kind.roles());
    let is_needed = |port: &u16| cluster.settings.service_proxy || !PROXY_PORTS.contains(port);
    machine.taken.retain(|port| is_needed(port) && !freed.contains(port));
    // kubeadm's kubelet stays, unless this host is to run Trireme's.
    machine.other = machine.other.filter(|(file, remove)| {
        !remove.contains("kubeadm") || host.is_master_node() && file.ends_with(".conf")
    });
    (
        warnings(&machine).map(str::to_owned).chain(machine.runtime.warnings.clone()).collect(),
        [problems(&machine), unmet_requirements(setup)].concat(),
    )
}

/// Fails if the kernel or a disk is unfit. Unlike [`check`], this needs the cluster's settings.
pub fn check_requirements(setup: &Setup) -> Result<()> {
    ready_unless(unmet_requirements(setup))
}

fn unmet_requirements(setup: &Setup) -> Vec<String> {
    let explained = requirements::unmet(setup).into_iter().map(|unmet| unmet.explain());
    explained.map(|(what, remedy)| format!("{what}: {remedy}")).collect()
}

fn to_result(machine: &Machine, progress: &mut StepProgress) -> Result<()> {
    let all = warnings(machine).map(str::to_owned).chain(machine.runtime.warnings.clone());
    all.for_each(|text| progress.note(&format!("warning: {text}")));
    ready_unless(problems(machine))
}

fn ready_unless(problems: Vec<String>) -> Result<()> {
    if problems.is_empty() { Ok(()) } else { Err(Error::NotReady { problems }) }
}

/// Lists the changes of the kernel, the firewall and the container runtime that a host needs, and asks for consent.
pub fn changes(setup: &Setup, consent: Consent, progress: &mut StepProgress) -> Result<()> {
    let settings = &setup.cluster.settings;
    firewall::warnings(setup)
        .into_iter()
        .chain(clear_text_warning(setup))
        .for_each(|text| progress.note(&format!("warning: {text}")));
    let all = kernel::changes(Path::new("/"), settings)
        .into_iter()
        .chain(tunables::changes(Path::new("/")).filter(|_| setup.host.is_node()))
        .chain(drop_ins::changes(&setup.host))
        .chain(firewall::pending_changes(settings.pod_network));
    consent.ask(&all.chain(runtime(&setup.host).changes).collect::<Vec<_>>(), progress)
}

fn clear_text_warning(Setup { cluster: Cluster { settings, .. }, host }: &Setup) -> Option<String> {
    let is_clear =
        settings.network_plugin == NetworkPlugin::Trireme && settings.pod_tunnel != Tunnel::Wireguard;
    (is_clear && !host.is_witness() && address::is_public(host.address)).then(|| {
        format!(
            "{} is a public address, and the traffic of pods between hosts will not be encrypted. To encrypt it, run \
             trireme change --pod-tunnel wireguard",
            host.address
        )
    })
}

/// Fails if this host lacks what the cluster's networks and its tunnel need.
pub fn check_network(Setup { cluster: Cluster { settings, .. }, host }: &Setup) -> Result<()> {
    let (ranges, primary) = (settings.pod_network, Family::of(settings.service_network.primary()));
    let mut problems = Vec::new();
    if Family::of(host.address) != primary {
        problems.push(format!(
            "the cluster's first address range is of {primary}, and this host's address {} is not: give an {primary} \
             address with --address, or create the cluster with other values of pod-network and service-network",
            host.address
        ));
    }
    if ranges.of(Family::V6).is_some() && !kernel::has_ipv6(Path::new("/")) {
        problems.push(format!(
            "the pod network is {ranges}, and IPv6 is turned off on this host: set the sysctl \
             net.ipv6.conf.default.disable_ipv6 to 0, and boot without ipv6.disable=1"
        ));
    }
    if settings.has_tunnel(Tunnel::Wireguard) && !host.is_witness() {
        let is_in_kernel = || {
            Path::new("/sys/module/wireguard").exists()
                || process::run("modprobe", &["--dry-run", "wireguard"], Limit::BRIEF).is_ok()
        };
        let has_driver = ["wireguard-go", "wireguard"].into_iter().any(exec::is_installed) || is_in_kernel();
        let needs = [("wireguard-tools", exec::is_installed("wg")), ("wireguard-go", has_driver)];
        let lacking: Vec<&str> =
            needs.iter().filter(|(_, is_met)| !is_met).map(|(package, _)| *package).collect();
        problems.extend((!lacking.is_empty()).then(|| missing_packages_message(&lacking)));
        if if_nametoindex("trireme-wg").is_err()
            && UdpSocket::bind((Ipv4Addr::UNSPECIFIED, WIREGUARD_PORT)).is_err()
        {
            problems.push(format!(
                "UDP port {WIREGUARD_PORT} is in use, and the pods' WireGuard needs it: give the VPN on this host another port, \
                 or choose another pod-tunnel"
            ));
        }
    }
    ready_unless(problems)
}

fn runtime(host: &Host) -> Findings {
    if host.is_node() { NodeRuntime::of(host).problems() } else { Findings::default() }
}

/// Fails if this host cannot run its load balancer. A master needs keepalived, and a worker a free API port.
pub fn check_balancer(role: Role) -> Result<()> {
    let problem = match role {
        Role::Master => {
            (!exec::is_installed("keepalived")).then(|| missing_packages_message(&["keepalived"]))
        }
        Role::Worker => ports_in_use_message(&[API_PORT]).filter(|_| is_port_in_use(&API_PORT)),
    };
    let confined = (role == Role::Master && selinux::is_enforcing()).then(selinux::balancer_problem);
    ready_unless(problem.into_iter().chain(confined).collect())
}

fn missing_packages_message(names: &[&str]) -> String {
    format!("packages are missing: {}", packages::install(names))
}

pub fn is_port_in_use(port: &u16) -> bool {
    TcpListener::bind((Ipv4Addr::UNSPECIFIED, *port)).is_err()
}

fn ports_in_use_message(ports: &[u16]) -> Option<String> {
    let first = ports.first()?;
    let all: Vec<_> = ports.iter().map(ToString::to_string).collect();
    Some(format!("ports are in use: {}. Find the process with: ss -tlnp sport = :{first}", all.join(", ")))
}

/// Inspects the machine for the requirements of these roles.
fn inspect(host: &Host, wanted: &[Role]) -> Machine {
    let applies = |roles: &[Role]| roles.iter().any(|role| wanted.contains(role));
    let lacks = |(roles, file, package): &(&[Role], &str, &'static str)| {
        (applies(roles) && !exec::is_installed(file)).then_some(*package)
    };
    let ports = PORTS.iter().filter(|(roles, _)| applies(roles)).flat_map(|(_, ports)| *ports);
    let printed = |program, words: &[&str]| {
        process::output(program, words, Limit::BRIEF).map(|done| done.text()).unwrap_or_default()
    };
    Machine {
        root: geteuid().is_root(),
        systemd: Path::new("/run/systemd/system").exists(),
        packages: REQUIRED_PROGRAMS.iter().filter_map(lacks).collect(),
        taken: ports.copied().filter(is_port_in_use).collect(),
        free_mb: statvfs("/var/lib")
            .map_or(0, |disk| disk.blocks_available() * disk.fragment_size() / (1 << 20)),
        // An unfinished command has already passed this check, and may since have written a kubelet
        // configuration.
        other: other_installation(Path::new("/")).filter(|_| !Entry::Setup.exists()),
        was_master: setup::exists() || Path::new(FORMER_CLUSTER_FILE).exists(),
        runtime: runtime(host),
        lacks_resolver: !address::has_resolver(),
        enforces_selinux: selinux::is_enforcing(),
        has_swap: fs::read_to_string("/proc/swaps").is_ok_and(|table| table.lines().count() > 1)
            && !Path::new("/sys/fs/cgroup/cgroup.controllers").exists(),
        is_unsynchronized: printed("timedatectl", &["show", "--property=NTPSynchronized", "--value"]).trim()
            == "no",
    }
}

/// A file of another Kubernetes installation below `root`, and the command that removes it.
fn other_installation(root: &Path) -> Option<(&'static str, &'static str)> {
    let exists = |file: &str| root.join(file.trim_start_matches('/')).exists();
    OTHER_INSTALLATIONS
        .into_iter()
        .find(|&(file, _)| exists(file) && (file != K3S_NODE || exists(K3S_AGENT_DATA)))
}

/// The problems, each with its remedy.
fn problems(machine: &Machine) -> Vec<String> {
    let mut found = Vec::new();
    if !machine.root {
        found.push("this user is not root: use sudo".to_owned());
    }
    if !machine.systemd {
        found.push("systemd is not running, and is required to run the cluster's components".to_owned());
    }
    let packages = [&machine.packages[..], &machine.runtime.packages].concat();
    if !packages.is_empty() {
        found.push(missing_packages_message(&packages));
    }
    if machine.was_master && machine.other.is_some_and(|(file, _)| file == KUBELET_CONFIG) {
        found.push(format!(
            "{KUBELET_CONFIG} is another Kubernetes installation's file, as after a takeover, and its kubelet may run \
             pods. trireme restore with a backup of that cluster keeps them. For anything else, first drain and \
             convert this node ({})",
            manual::page("takeover.md")
        ));
    } else if let Some((file @ (K3S_CONFIG | K3S_NODE), _)) = machine.other {
        found.push(format!(
            "{file} is another Kubernetes installation's file. Do not uninstall k3s, because that deletes its \
             datastore and the data of its volumes. {} has the steps that keep both",
            manual::page("k3s.md")
        ));
    } else if let Some((file, remove)) = machine.other {
        found.push(format!(
            "{file} is another Kubernetes installation's file: save its data, and remove that installation first ({remove}){}",
            if file.contains("manifests") { ", or keep its cluster with trireme takeover" } else { "" }
        ));
    }
    found.extend(ports_in_use_message(&machine.taken));
    if machine.free_mb < MIN_FREE_MB {
        found.push(format!(
            "only {} MB are free in /var/lib: at least {MIN_FREE_MB} MB are required. Enlarge the disk, or move other \
             files off it",
            machine.free_mb
        ));
    }
    found.extend_from_slice(&machine.runtime.problems);
    found
}

/// Warnings about conditions that the operator may have intended, each with its remedy.
fn warnings(machine: &Machine) -> impl Iterator<Item = &'static str> {
    let all = [
        (
            machine.has_swap,
            "swap is on, so Secrets may reach the disk and components may stall: run swapoff -a, and remove swap from \
             /etc/fstab",
        ),
        (
            machine.is_unsynchronized,
            "the clock is not synchronized, and certificates and tokens depend on it: timedatectl set-ntp true",
        ),
        (
            machine.lacks_resolver,
            "/etc/resolv.conf has no name server except on loopback, so pods cannot resolve external names: add one",
        ),
        (machine.enforces_selinux, selinux::WARNING),
    ];
    all.into_iter().filter_map(|(holds, text)| holds.then_some(text))
}

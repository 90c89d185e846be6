//! The requirements of a host on its kernel and its disks. `init` and `join` refuse a host that does not meet them, and
//! `doctor` reports one in the same words.
//!
//! Invariant: a probe changes nothing, but the kernel may load a module to answer it.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use host_base::os::{exec, packages};
use host_config::{
    components::Host,
    paths::RECORDS_DIR,
    runtime::Runtime,
    settings::{NetworkPlugin, Tunnel},
    setup::Setup,
};
use meta::network::Family;
use nix::sys::statvfs::{FsFlags, statvfs};
use parking_lot::Mutex;
use process::{Limit, Program};
use serde::{Deserialize, Serialize};

use crate::kernel;

/// A disk with fewer free bytes counts as full.
const MIN_FREE_BYTES: u64 = 16 << 20;
const OTHER_KERNEL: &str =
    "reboot if the kernel was upgraded, or install its modules, or boot the distribution's standard kernel";

/// A feature of the kernel.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Feature {
    Controller(&'static str),
    /// A module of [`kernel::modules`].
    Module(&'static str),
    /// A type of interface. Its module has the same name.
    Link(&'static str),
    Nftables(Family),
    /// The program without which a runtime starts no container while AppArmor is enabled.
    AppArmorParser,
}

/// A name by which hosts publish a feature, the feature, and whether a host needs it.
type Row = (&'static str, Feature, fn(&Setup) -> bool);

const FEATURES: [Row; 11] = [
    ("cpu", Feature::Controller("cpu"), is_node),
    ("memory", Feature::Controller("memory"), is_node),
    ("pids", Feature::Controller("pids"), is_node),
    ("overlay", Feature::Module("overlay"), |_| true),
    ("br_netfilter", Feature::Module("br_netfilter"), |_| true),
    ("nf_conntrack", Feature::Module("nf_conntrack"), |_| true),
    ("veth", Feature::Link("veth"), |setup| {
        is_node(setup) && setup.cluster.settings.network_plugin == NetworkPlugin::Trireme
    }),
    ("vxlan", Feature::Link("vxlan"), |setup| {
        !setup.host.is_witness() && setup.cluster.settings.has_tunnel(Tunnel::Vxlan)
    }),
    ("nftables", Feature::Nftables(Family::V4), |setup| has_rules(setup, Family::V4)),
    ("nftables6", Feature::Nftables(Family::V6), |setup| has_rules(setup, Family::V6)),
    ("apparmor", Feature::AppArmorParser, is_node),
];

/// The names of the features whose probe runs a program and has succeeded. The agent asks every few seconds.
static PROVEN: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());

fn is_node(setup: &Setup) -> bool {
    setup.host.is_node()
}

fn has_rules(setup: &Setup, family: Family) -> bool {
    !setup.host.is_witness() && setup.cluster.settings.pod_network.of(family).is_some()
}

impl Feature {
    /// Whether this machine has it. A probe that cannot be run proves no lack.
    fn is_present(self, setup: &Setup) -> bool {
        let root = Path::new("/");
        match self {
            Self::Controller(name) => has_controller(&root.join("sys/fs/cgroup"), name),
            Self::Module(name) => {
                kernel::unloaded(root).all(|module| module != name)
                    || refusal(process::run("modprobe", &["--dry-run", name], Limit::BRIEF)).is_none()
            }
            Self::Link(kind) => {
                // The interface ends with its namespace.
                let words = ["--net", "ip", "link", "add", "probe", "type", kind, "id", "1"];
                let added =
                    process::run("unshare", if kind == "vxlan" { &words } else { &words[..7] }, Limit::BRIEF);
                !refusal(added).is_some_and(|why| why.contains("Unknown device type"))
            }
            Self::Nftables(family) => {
                let rules = sample_rules(family, setup.cluster.settings.service_proxy);
                refusal(Program::new("nft", Limit::BRIEF).args(["--check", "--file", "-"]).input(rules).run())
                    .is_none_or(|why| why.contains("not permitted"))
            }
            Self::AppArmorParser => !has_apparmor(root) || exec::is_installed("apparmor_parser"),
        }
    }

    /// The lack, and its remedy.
    fn explain(self) -> (String, String) {
        match self {
            Self::Controller(name) => (
                format!("the cgroup controller {name} is missing, so no pod can start"),
                format!(
                    "replace any cgroup_disable={name} on the kernel's command line with cgroup_enable={name}, and reboot. \
                     On a Raspberry Pi, add that to /boot/firmware/cmdline.txt"
                ),
            ),
            Self::Module(name) | Self::Link(name) => (format!("the kernel lacks the module {name}"), OTHER_KERNEL.into()),
            Self::Nftables(family) => (
                format!("the kernel lacks nftables for {family}, or its parts ct, nat, masq, fib, numgen or reject"),
                OTHER_KERNEL.into(),
            ),
            Self::AppArmorParser => (
                "AppArmor is enabled and apparmor_parser is missing, so no profile for containers can be loaded".into(),
                format!("{}, and restart the container runtime", packages::install(&["apparmor"])),
            ),
        }
    }
}

/// The message of a program that ran and failed.
fn refusal(done: process::Result<String>) -> Option<String> {
    if let Err(process::Error::Failed { message, .. }) = done { Some(message) } else { None }
}

fn has_controller(mount: &Path, name: &str) -> bool {
    match fs::read_to_string(mount.join("cgroup.controllers")) {
        Ok(unified) => unified.split_whitespace().any(|controller| controller == name),
        Err(_) => mount.join(name).join("cgroup.procs").exists(),
    }
}

/// A host in a container sees the parameter, but not the folder through which profiles are loaded.
fn has_apparmor(root: &Path) -> bool {
    fs::read_to_string(root.join("sys/module/apparmor/parameters/enabled"))
        .is_ok_and(|value| value.starts_with('Y'))
        && root.join("sys/kernel/security/apparmor").exists()
}

/// Rules with the expressions that kube-proxy uses, and that a kernel can be built without.
fn sample_rules(family: Family, has_services: bool) -> String {
    let ip = family.keyword();
    let always = "chain a { type nat hook postrouting priority 0; ct state new masquerade; }";
    let services = format!(
        "chain b {{ type nat hook output priority 0; numgen random mod 2 == 0 dnat to {ip} daddr; }}\n\
         chain c {{ type filter hook input priority 0; fib daddr type local reject; }}"
    );
    format!("table {ip} trireme-probe {{\n{always}\n{}\n}}\n", if has_services { &services } else { "" })
}

/// A requirement that a host does not meet.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Unmet {
    /// A name in `FEATURES`.
    Feature(String),
    /// A folder on such a disk.
    FullDisk(PathBuf),
    ReadOnlyDisk(PathBuf),
}

impl Unmet {
    /// The cause, and its remedy.
    pub fn explain(&self) -> (String, String) {
        match self {
            Self::Feature(name) => match FEATURES.iter().find(|(known, ..)| known == name) {
                Some((_, feature, _)) => feature.explain(),
                None => (format!("the requirement {name} is not met"), "run trireme doctor there".into()),
            },
            Self::FullDisk(folder) => (
                format!("the disk of {} is full", folder.display()),
                "enlarge the disk, or move other files off it. Keep the folders of the store and of volumes"
                    .into(),
            ),
            Self::ReadOnlyDisk(folder) => (
                format!("the disk of {} is read-only", folder.display()),
                "mount it read-write. If dmesg shows errors of that disk, first repair it with fsck".into(),
            ),
        }
    }
}

/// The requirements that this machine does not meet as the host of `setup`.
pub fn unmet(setup: &Setup) -> Vec<Unmet> {
    let mut found = of_disks(&setup.host);
    for (name, feature, _) in needed(setup).filter(|(name, ..)| !PROVEN.lock().contains(name)) {
        if !feature.is_present(setup) {
            found.push(Unmet::Feature(name.into()));
        } else if matches!(feature, Feature::Link(_) | Feature::Nftables(_)) {
            PROVEN.lock().insert(name);
        }
    }
    found
}

fn needed(setup: &Setup) -> impl Iterator<Item = Row> {
    FEATURES.into_iter().filter(|(.., is_needed)| is_needed(setup))
}

/// One finding for each disk that a host cannot write to. A folder that does not exist yet is judged by its parent.
fn of_disks(host: &Host) -> Vec<Unmet> {
    let folders: [(&Path, bool); 6] = [
        (&host.paths.store, host.is_master()),
        (&host.paths.kubelet, host.is_node()),
        (Path::new(RECORDS_DIR), true),
        (Path::new("/var/lib/containerd"), host.is_node() && host.runtime == Runtime::Containerd),
        (Path::new("/var/log/pods"), host.is_node()),
        (&host.paths.config, true),
    ];
    let mut reported = BTreeSet::new();
    let judge = |(folder, _): (&Path, bool)| {
        let folder = folder.ancestors().find(|folder| folder.exists())?;
        let disk = statvfs(folder).ok()?;
        // Some file systems have no limit on inodes, and report none.
        let is_full = disk.blocks_available() * disk.fragment_size() < MIN_FREE_BYTES
            || disk.files() > 0 && disk.files_free() == 0;
        let unmet = if disk.flags().contains(FsFlags::ST_RDONLY) {
            Unmet::ReadOnlyDisk(folder.into())
        } else {
            is_full.then(|| Unmet::FullDisk(folder.into()))?
        };
        reported.insert(folder.metadata().ok()?.dev()).then_some(unmet)
    };
    folders.into_iter().filter(|(_, is_used)| *is_used).filter_map(judge).collect()
}

#[cfg(test)]
mod tests {
    use host_config::components::{HostKind, Role};

    use super::*;

    #[test]
    fn a_host_needs_only_what_it_uses() {
        let names = |setup: &Setup| needed(setup).map(|(name, ..)| name).collect::<Vec<_>>().join(" ");
        let modules = "overlay br_netfilter nf_conntrack";
        assert_eq!(
            names(&Setup::example(Role::Worker)),
            format!("cpu memory pids {modules} veth nftables apparmor")
        );
        let mut master = Setup::example(Role::Master);
        master.host.kind = HostKind::Master;
        master.cluster.settings.pod_tunnel = Tunnel::Vxlan;
        master.cluster.settings.pod_network = "fd00::/56".parse().unwrap();
        assert_eq!(names(&master), format!("{modules} vxlan nftables6"));
        master.host.kind = HostKind::Witness;
        assert_eq!(names(&master), modules);
    }

    #[test]
    fn controllers_are_found_with_both_versions_of_cgroups() {
        for (file, text) in [("cgroup.controllers", "cpuset pids\n"), ("pids/cgroup.procs", "")] {
            let mount = tempfile::tempdir().unwrap();
            pki::write(&mount.path().join(file), text, pki::Mode::Public).unwrap();
            assert_eq!(["pids", "cpu"].map(|name| has_controller(mount.path(), name)), [true, false]);
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn the_probes_tell_what_this_kernel_has() {
        let setup = Setup::example(Role::Worker);
        for feature in [Feature::Link("veth"), Feature::Link("vxlan")]
            .into_iter()
            .chain(Family::ALL.map(Feature::Nftables))
        {
            assert!(feature.is_present(&setup), "{feature:?}");
        }
        assert!(!Feature::Link("none").is_present(&setup), "this test needs root");
    }

    #[test]
    fn a_requirement_of_a_later_release_is_no_part_of_the_remedy() {
        assert_eq!(Unmet::Feature("later".into()).explain().1, "run trireme doctor there");
    }
}

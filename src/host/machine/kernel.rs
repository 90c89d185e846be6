//! The kernel modules and sysctls that a host needs, applied now and at every boot.

use std::{fs, path::Path};

use host_config::{paths::KERNEL_FILES, settings::Settings};
use meta::network::Family;

/// The kernel modules, each with a file and a text in it that show that the kernel has it. `/sys/module` lacks some that
/// are built in, and a container lacks that folder.
const MODULES: [(&str, &str, &str); 3] = [
    ("overlay", "proc/filesystems", "\toverlay\n"),
    ("br_netfilter", "proc/sys/net/bridge/bridge-nf-call-iptables", ""),
    ("nf_conntrack", "proc/sys/net/netfilter/nf_conntrack_count", ""),
];

/// These enable forwarding of pod traffic, and pass bridged traffic through the Service rules.
const SYSCTLS: [(Family, &str); 4] = [
    (Family::V4, "net/ipv4/ip_forward"),
    (Family::V4, "net/bridge/bridge-nf-call-iptables"),
    (Family::V6, "net/ipv6/conf/all/forwarding"),
    (Family::V6, "net/bridge/bridge-nf-call-ip6tables"),
];
/// The folder with a folder of settings for each interface.
const IPV6_INTERFACES: &str = "net/ipv6/conf";
/// The beginnings of its entries that must not take routes from advertisements, because containers could send them.
const NOT_UPLINKS: [&str; 8] = ["all", "default", "lo", "cni", "veth", "docker", "br-", "trireme"];

/// The interfaces that take routes from router advertisements. A host that forwards IPv6 drops those routes, unless
/// `accept_ra` is 2 before.
#[derive(Clone, Debug, Default)]
pub struct Uplinks {
    /// The interfaces that accept advertisements now.
    pub(crate) accepting: Vec<String>,
    /// The interfaces that did when the host got IPv6. Later ones may lead to the pods of a network plug-in.
    pub recorded: Option<Vec<String>>,
}

impl Uplinks {
    pub fn read(root: &Path) -> Self {
        let entries =
            fs::read_dir(root.join("proc/sys").join(IPV6_INTERFACES)).into_iter().flatten().flatten();
        let accepting = entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| !NOT_UPLINKS.iter().any(|prefix| name.starts_with(prefix)))
            .filter(|name| value(root, &accept_ra(name)).is_some_and(|value| value != "0"));
        let text = fs::read_to_string(root.join(KERNEL_FILES[1].trim_start_matches('/'))).unwrap_or_default();
        let names = text
            .lines()
            .filter_map(|line| line.strip_prefix("net.ipv6.conf.")?.strip_suffix(".accept_ra = 2"));
        let recorded = text.contains("net.ipv6.").then(|| names.map(|name| name.replace('/', ".")).collect());
        Self { accepting: accepting.collect(), recorded }
    }

    fn chosen(&self) -> impl Iterator<Item = &String> {
        self.recorded.as_ref().unwrap_or(&self.accepting).iter()
    }
}

fn accept_ra(interface: &str) -> String {
    format!("{IPV6_INTERFACES}/{interface}/accept_ra")
}

fn sysctls_with<'a>(
    uplinks: impl Iterator<Item = &'a String>,
    settings: &Settings,
) -> Vec<(String, &'static str)> {
    let is_used = |family: Family| family == Family::V4 || settings.pod_network.of(family).is_some();
    let advertised = uplinks.filter(|_| is_used(Family::V6)).map(|name| (accept_ra(name), "2"));
    let forwarding =
        SYSCTLS.iter().filter(|(family, _)| is_used(*family)).map(|(_, name)| ((*name).to_owned(), "1"));
    advertised.chain(forwarding).collect()
}

/// The sysctls to set now, as paths.
pub(crate) fn sysctls(uplinks: &Uplinks, settings: &Settings) -> Vec<(String, &'static str)> {
    sysctls_with(uplinks.chosen().filter(|name| uplinks.accepting.contains(name)), settings)
}

pub fn modules() -> impl Iterator<Item = &'static str> {
    MODULES.into_iter().map(|(name, ..)| name)
}

/// The contents of [`KERNEL_FILES`].
pub fn texts(uplinks: &Uplinks, settings: &Settings) -> [String; 2] {
    let sysctls = sysctls_with(uplinks.chosen(), settings);
    [
        modules().map(|name| format!("{name}\n")).collect(),
        sysctls.iter().map(|(name, value)| format!("{} = {value}\n", dotted(name))).collect(),
    ]
}

pub fn value(root: &Path, sysctl: &str) -> Option<String> {
    Some(fs::read_to_string(root.join("proc/sys").join(sysctl)).ok()?.trim().to_owned())
}

/// The name of a sysctl. A dot in an interface's name is written as a slash.
pub(crate) fn dotted(path: &str) -> String {
    path.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join(".")
}

/// Whether the kernel below `root` has IPv6.
pub(crate) fn has_ipv6(root: &Path) -> bool {
    value(root, &format!("{IPV6_INTERFACES}/default/disable_ipv6")).is_some_and(|value| value == "0")
}

/// Whether the kernel below `root` drops a packet that comes on `interface` if it would reply on another.
pub fn filters_strictly(root: &Path, interface: &str) -> bool {
    let modes = ["all", interface].map(|name| value(root, &format!("net/ipv4/conf/{name}/rp_filter")));
    modes.into_iter().max().flatten().is_some_and(|mode| mode == "1")
}

/// The modules that the kernel below `root` has neither loaded nor built in.
pub(crate) fn unloaded(root: &Path) -> impl Iterator<Item = &'static str> {
    let shows =
        |file: &str, sign: &str| fs::read_to_string(root.join(file)).is_ok_and(|text| text.contains(sign));
    MODULES.into_iter().filter(move |(_, file, sign)| !shows(file, sign)).map(|(name, ..)| name)
}

/// The changes that the kernel below `root` needs, for the operator's consent.
pub fn changes(root: &Path, settings: &Settings) -> Vec<String> {
    let differing = sysctls(&Uplinks::read(root), settings)
        .into_iter()
        .filter(|(name, wanted)| value(root, name).as_deref() != Some(wanted));
    let modules = unloaded(root).map(|name| format!("the kernel module {name} will be loaded"));
    modules
        .chain(differing.map(|(name, value)| format!("the sysctl {} will be set to {value}", dotted(&name))))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_modules_and_sysctls_are_listed_as_changes() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(changes(root.path(), &Settings::default()).len(), 5);
        for folder in ["proc/sys/net/netfilter", "proc/sys/net/ipv4", "proc/sys/net/bridge"] {
            fs::create_dir_all(root.path().join(folder)).unwrap();
        }
        fs::write(root.path().join("proc/filesystems"), "nodev\ttmpfs\n").unwrap();
        fs::write(root.path().join("proc/sys/net/netfilter/nf_conntrack_count"), "0\n").unwrap();
        fs::write(root.path().join("proc/sys/net/ipv4/ip_forward"), "0\n").unwrap();
        fs::write(root.path().join("proc/sys/net/bridge/bridge-nf-call-iptables"), "1\n").unwrap();
        assert_eq!(
            changes(root.path(), &Settings::default()),
            ["the kernel module overlay will be loaded", "the sysctl net.ipv4.ip_forward will be set to 1"]
        );
    }

    #[test]
    fn an_uplink_keeps_accepting_router_advertisements() {
        let root = tempfile::tempdir().unwrap();
        for (interface, accepts) in [("eth0.7", "1"), ("eth1", "0"), ("docker0", "1"), ("default", "1")] {
            let folder = root.path().join("proc/sys").join(IPV6_INTERFACES).join(interface);
            fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join("accept_ra"), accepts)).unwrap();
        }
        let settings = Settings { pod_network: "fd00::/56".parse().unwrap(), ..Settings::default() };
        let names: Vec<String> =
            sysctls(&Uplinks::read(root.path()), &settings).iter().map(|(name, _)| dotted(name)).collect();
        assert_eq!(names[..2], ["net.ipv6.conf.eth0/7.accept_ra", "net.ipv4.ip_forward"]);
        assert_eq!(sysctls(&Uplinks::read(root.path()), &Settings::default()).len(), 2);

        let written = texts(&Uplinks::read(root.path()), &settings);
        let of_pod = format!("proc/sys/{}", accept_ra("cali1"));
        for (file, text) in [(&KERNEL_FILES[1][1..], written[1].as_str()), (&of_pod, "1")] {
            pki::write(&root.path().join(file), text, pki::Mode::Public).unwrap();
        }
        assert_eq!(texts(&Uplinks::read(root.path()), &settings), written, "a later interface is no uplink");
    }
}

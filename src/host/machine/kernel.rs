//! The kernel modules and sysctls that a host needs, applied now and at every boot.

use std::{fs, path::Path};

use admin::Mode;
use meta::network::Family;

use crate::{Error, Result, config::settings::Settings, machine::exec};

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

/// The files that apply the modules and sysctls at boot.
pub(crate) const FILES: [&str; 2] = ["/etc/modules-load.d/trireme.conf", "/etc/sysctl.d/90-trireme.conf"];

/// The sysctls to set below `root`, as paths. A host that forwards IPv6 drops the default route that it has from router
/// advertisements, unless `accept_ra` is 2 before.
fn sysctls(root: &Path, settings: &Settings) -> Vec<(String, &'static str)> {
    let is_used = |family: Family| family == Family::V4 || settings.pod_network.of(family).is_some();
    let interfaces =
        fs::read_dir(root.join("proc/sys").join(IPV6_INTERFACES)).into_iter().flatten().flatten();
    let names = interfaces.filter_map(|entry| entry.file_name().into_string().ok());
    let outer = names
        .filter(|name| is_used(Family::V6) && !NOT_UPLINKS.iter().any(|prefix| name.starts_with(prefix)));
    let advertised = outer.map(|name| (format!("{IPV6_INTERFACES}/{name}/accept_ra"), "2"));
    let advertised = advertised.filter(|(name, _)| value(root, name).is_some_and(|value| value != "0"));
    let forwarding =
        SYSCTLS.iter().filter(|(family, _)| is_used(*family)).map(|(_, name)| ((*name).to_owned(), "1"));
    advertised.chain(forwarding).collect()
}

fn value(root: &Path, sysctl: &str) -> Option<String> {
    Some(fs::read_to_string(root.join("proc/sys").join(sysctl)).ok()?.trim().to_owned())
}

/// The name of a sysctl. A dot in an interface's name is written as a slash.
fn dotted(path: &str) -> String {
    path.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join(".")
}

/// Whether the kernel below `root` has IPv6.
pub(crate) fn has_ipv6(root: &Path) -> bool {
    value(root, &format!("{IPV6_INTERFACES}/default/disable_ipv6")).is_some_and(|value| value == "0")
}

/// Whether the kernel below `root` drops a packet that comes on `interface` if it would reply on another.
pub(crate) fn filters_strictly(root: &Path, interface: &str) -> bool {
    let modes = ["all", interface].map(|name| value(root, &format!("net/ipv4/conf/{name}/rp_filter")));
    modes.into_iter().max().flatten().is_some_and(|mode| mode == "1")
}

/// The modules that the kernel below `root` has neither loaded nor built in.
pub(crate) fn unloaded(root: &Path) -> impl Iterator<Item = &'static str> {
    let shows =
        |file: &str, sign: &str| fs::read_to_string(root.join(file)).is_ok_and(|text| text.contains(sign));
    MODULES.into_iter().filter(move |(_, file, sign)| !shows(file, sign)).map(|(name, ..)| name)
}

/// The changes that [`prepare`] makes to the kernel whose `/proc` and `/sys` are below `root`.
pub(crate) fn changes(root: &Path, settings: &Settings) -> Vec<String> {
    let differing = sysctls(root, settings)
        .into_iter()
        .filter(|(name, wanted)| value(root, name).as_deref() != Some(wanted));
    let modules = unloaded(root).map(|name| format!("the kernel module {name} will be loaded"));
    modules
        .chain(differing.map(|(name, value)| format!("the sysctl {} will be set to {value}", dotted(&name))))
        .collect()
}

pub(crate) fn prepare(settings: &Settings) -> Result<()> {
    let (modules, sysctls) = (MODULES.map(|(name, ..)| name), sysctls(Path::new("/"), settings));
    let lines: Vec<String> =
        sysctls.iter().map(|(name, value)| format!("{} = {value}\n", dotted(name))).collect();
    admin::write(Path::new(FILES[0]), &format!("{}\n", modules.join("\n")), Mode::Public)?;
    admin::write(Path::new(FILES[1]), &lines.concat(), Mode::Public)?;
    unloaded(Path::new("/")).try_for_each(|module| exec::run("modprobe", &[module]).map(drop))?;
    sysctls.iter().try_for_each(|(name, value)| {
        let file = Path::new("/proc/sys").join(name);
        fs::write(&file, value).map_err(Error::file("write", file))
    })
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
            sysctls(root.path(), &settings).iter().map(|(name, _)| dotted(name)).collect();
        assert_eq!(names[..2], ["net.ipv6.conf.eth0/7.accept_ra", "net.ipv4.ip_forward"]);
        assert_eq!(sysctls(root.path(), &Settings::default()).len(), 2);
    }
}

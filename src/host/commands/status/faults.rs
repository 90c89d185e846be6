//! The faults that only a host itself can see: its kernel, units, firewall, disks and files.
//!
//! Invariants:
//! - A fault holds no measurement, so it is published once and not at every check.
//! - Remedies are written by the host that prints them, so that a node cannot dictate commands.

use std::{
    fs,
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::Path,
    time::Duration,
};

use host_base::{Result, manual, os::exec, printable};
use host_config::{
    balancer,
    paths::IMAGE_FOLDER,
    settings::NetworkPlugin,
    setup::Setup,
    units::{FOLLOW_UNIT, Unit},
};
use jiff::Timestamp;
use machine::{
    cni, converge, firewall, image_folder,
    records::{
        applied::Applied,
        journal::{self, Entry},
        proxy_failure,
    },
    requirements::{self, Unmet},
};
use meta::network::{Family, Ranges};
use process::Limit;
use serde::{Deserialize, Serialize};

use super::problem::{Problem, problem, some_of};

/// The port of kube-proxy's health endpoints.
const PROXY_HEALTH_PORT: u16 = 10256;
/// A file in the kubelet's folder, in which the kubelet lists the settings that it ignores, one per line.
const IGNORED_SETTINGS_FILE: &str = "ignored-settings";

pub(super) type Finder = fn(&Setup) -> Result<Vec<Fault>>;

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Fault {
    Stopped(Service),
    /// kube-proxy has not been able to write its rules for a minute.
    StaleRules,
    /// kube-proxy has no way to keep pods closed during a reload of nftables.
    NoBackstop,
    Firewall(firewall::Blocked),
    /// The reason why kube-proxy does not start.
    ProxyFailure(String),
    ImageArchive {
        message: String,
        since: Timestamp,
    },
    /// A unit has refused the host's configuration. The reason stays on the host, because it may quote secrets.
    Configuration,
    /// The names of the fields of the KubeletConfiguration that are set and have no effect.
    IgnoredSettings(Vec<String>),
    /// The keys of the cluster's settings for which the host has yet to restart.
    OutdatedSettings(Vec<String>),
    Restarting,
    Interrupted(Entry),
    KeepsWireguard,
    /// The programs that the CNI configuration names, and the runtime does not find.
    MissingPlugins(Vec<String>),
    /// The files, modules and sysctls that differ from the host's description.
    Differences(Vec<String>),
    #[serde(untagged)]
    Unmet(Unmet),
}

/// A unit that a host may have.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Service {
    ControlPlane,
    Kubelet,
    /// Hosts publish it by the name of its unit.
    #[serde(rename = "haproxy")]
    Relay,
    Keepalived,
}

impl Service {
    const ALL: [Self; 4] = [Self::ControlPlane, Self::Kubelet, Self::Relay, Self::Keepalived];

    fn unit(self) -> &'static str {
        match self {
            Self::ControlPlane => Unit::ControlPlane.name(),
            Self::Kubelet => Unit::Worker.name(),
            Self::Relay => balancer::RELAY_UNIT,
            Self::Keepalived => balancer::KEEPALIVED_UNIT,
        }
    }

    fn effect(self) -> &'static str {
        match self {
            Self::ControlPlane => "this master serves neither the store nor the API",
            Self::Kubelet => "no pod starts or stops on this host",
            Self::Relay => "this host cannot pass requests on to the masters, or serve a virtual IP",
            Self::Keepalived => "the virtual IP cannot move to this master",
        }
    }
}

impl Fault {
    pub(super) fn problem(&self, host: &str, pods: Ranges) -> Problem {
        let (what, remedy): (String, String) = match self {
            Self::Stopped(service) => {
                let unit = service.unit().trim_end_matches(".service");
                (
                    format!("the unit {unit} does not run, so {}", service.effect()),
                    format!("run systemctl start {unit} there. If it stops again, see journalctl -u {unit}"),
                )
            }
            Self::StaleRules => (
                "kube-proxy cannot write its rules, so Services are out of date there".into(),
                "see journalctl -u trireme there".into(),
            ),
            Self::NoBackstop => (
                "a reload of nftables would briefly lift the filters for its pods".into(),
                "install nftables 1.0.9 or later there, or else iptables-legacy and a kernel with the modules \
                 iptable_security, ip6table_security and xt_recent"
                    .into(),
            ),
            Self::Firewall(blocked) => (blocked.description(), blocked.remedy(pods)),
            Self::Interrupted(entry) => entry.explain(),
            Self::Unmet(unmet) => unmet.explain(),
            Self::ProxyFailure(why) => (
                format!("kube-proxy does not start: {why}"),
                "remove that cause there, and it starts by itself".into(),
            ),
            Self::OutdatedSettings(keys) => (
                format!("does not have the cluster's {} yet", some_of(keys)),
                "wait: hosts restart one at a time. trireme config show names the host whose turn it is".into(),
            ),
            Self::Restarting => (
                "has not finished its restart with the cluster's settings, and later hosts wait for it".into(),
                format!("if that stays, see journalctl -u {FOLLOW_UNIT} there, and run trireme config apply"),
            ),
            Self::KeepsWireguard => (
                "keeps WireGuard, which the cluster's settings lack, so its pods reach no node without it".into(),
                "run trireme change --pod-tunnel wireguard on a master. To give up encryption instead, run trireme \
                 config apply there"
                    .into(),
            ),
            Self::Differences(names) => (
                format!("differs from its description in {}", some_of(names)),
                "run trireme config apply there; with --dry-run it only shows the plan".into(),
            ),
            Self::MissingPlugins(names) => (
                format!("starts no pod, because containerd does not find the CNI programs {}", some_of(names)),
                "put them into containerd's bin_dir there, or remove them from the first file in /etc/cni/net.d".into(),
            ),
            Self::ImageArchive { message, .. } => {
                (message.clone(), format!("replace the archive, or move it out of {IMAGE_FOLDER}"))
            }
            Self::Configuration => (
                "runs with its last working configuration".into(),
                "run trireme doctor there for the reason".into(),
            ),
            Self::IgnoredSettings(names) => (
                format!("the kubelet ignores these settings: {}", names.join(", ")),
                format!(
                    "remove them from /var/lib/kubelet/config.yaml or kubelet-arg there, and restart the kubelet. See the \
                     manual: {}",
                    manual::page("compatibility.md")
                ),
            ),
        };
        let since = if let Self::ImageArchive { since, .. } = self { Some(*since) } else { None };
        problem(host, printable(&what), since, remedy)
    }
}

pub(super) fn of_units(setup: &Setup) -> Result<Vec<Fault>> {
    let balancer = balancer::unit_names(setup).iter().copied();
    let names: Vec<&str> = Unit::of(&setup.host).iter().map(|unit| unit.name()).chain(balancer).collect();
    let shown = exec::systemctl(&[&["show", "--property=SubState", "--value"], &names[..]].concat())?;
    Ok(stopped(&names, &shown).collect())
}

pub(super) fn of_proxy(setup: &Setup) -> Option<Fault> {
    let has_stale_rules = setup.cluster.settings.service_proxy && is_proxy_unhealthy().is_some();
    proxy_failure().map(Fault::ProxyFailure).or(has_stale_rules.then_some(Fault::StaleRules))
}

fn of_backstop(setup: &Setup) -> Option<Fault> {
    let settings = &setup.cluster.settings;
    let is_needed = setup.host.is_node() && settings.network_plugin == NetworkPlugin::Trireme;
    let mut used = Family::ALL.into_iter().filter(|family| settings.pod_network.of(*family).is_some());
    let is_missing = |family: Family| {
        let ip = family.keyword();
        let owned = format!("table {ip} {}", firewall::OWNED_BACKSTOP);
        // The kernel has this file as long as kube-proxy's rules.
        !Path::new(&format!("/proc/net/xt_recent/trireme-{ip}")).exists()
            && !process::run("nft", &["list", "tables"], Limit::BRIEF).is_ok_and(|all| all.contains(&owned))
            && refuses_backstop(&format!("{ip}tables-legacy"))
    };
    (is_needed && used.any(is_missing)).then_some(Fault::NoBackstop)
}

/// Tries a rule with the backstop's matches in a new network namespace. A lack of permission proves nothing.
fn refuses_backstop(program: &str) -> bool {
    let rule = "--wait 1 --table security -A OUTPUT -p tcp --syn -m mark --mark 1 -m recent --rcheck -j DROP";
    let words = Vec::from_iter(["--net", program].into_iter().chain(rule.split(' ')));
    let is_inconclusive = |why: &str| ["not permitted", "denied", "lock"].iter().any(|one| why.contains(one));
    process::output("unshare", &words, Limit::BRIEF)
        .is_ok_and(|done| !done.status.success() && !is_inconclusive(&done.errors))
}

/// The units among `names` that neither run nor start or stop now. `shown` has their states, in the same order.
fn stopped<'a>(names: &'a [&str], shown: &'a str) -> impl Iterator<Item = Fault> + 'a {
    let is_down = |state: &str| ["dead", "failed", "auto-restart"].iter().any(|down| state.starts_with(down));
    let down = names.iter().zip(shown.split_whitespace()).filter(move |(_, state)| is_down(state));
    down.filter_map(|(name, _)| Service::ALL.into_iter().find(|one| one.unit() == *name)).map(Fault::Stopped)
}

/// `Some` if kube-proxy says that it is unhealthy. Its silence means nothing: the operator may move its port.
fn is_proxy_unhealthy() -> Option<()> {
    let (address, limit) =
        (SocketAddr::from((Ipv4Addr::LOCALHOST, PROXY_HEALTH_PORT)), Duration::from_secs(1));
    let (mut stream, mut status) = (TcpStream::connect_timeout(&address, limit).ok()?, [0; 12]);
    stream.set_read_timeout(Some(limit)).ok()?;
    stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").and_then(|()| stream.read_exact(&mut status)).ok()?;
    status.ends_with(b" 503").then_some(())
}

pub(super) fn of_firewall(setup: &Setup) -> Result<Vec<Fault>> {
    match firewall::blocked(setup) {
        // A kernel without nftables cannot list its rules, and this error must not hide that cause.
        Err(_) if !of_machine(setup).is_empty() => Ok(Vec::new()),
        blocked => Ok(blocked?.into_iter().map(Fault::Firewall).chain(of_backstop(setup)).collect()),
    }
}

pub(super) fn of_settings(setup: &Setup) -> Option<Fault> {
    let applied = Applied::read(setup);
    let keys: Vec<String> =
        applied.pending(&setup.cluster.settings).iter().map(|one| one.key.name.into()).collect();
    if applied.is_restarting {
        Some(Fault::Restarting)
    } else if keys.is_empty() {
        applied.keeps_wireguard.then_some(Fault::KeepsWireguard)
    } else {
        Some(Fault::OutdatedSettings(keys))
    }
}

pub(super) fn of_description(setup: &Setup) -> Option<Fault> {
    // A host has no description without its address, which another check reports.
    converge::differences(setup).ok().filter(|names| !names.is_empty()).map(Fault::Differences)
}

pub(super) fn of_plugins(setup: &Setup) -> Vec<Fault> {
    let names = cni::missing_programs(&setup.host);
    if names.is_empty() { Vec::new() } else { vec![Fault::MissingPlugins(names)] }
}

pub(super) fn of_machine(setup: &Setup) -> Vec<Fault> {
    requirements::unmet(setup).into_iter().map(Fault::Unmet).collect()
}

pub(super) fn of_files(setup: &Setup) -> Vec<Fault> {
    let host = &setup.host;
    image_folder::failures()
        .into_iter()
        .map(|failure| Fault::ImageArchive { message: failure.message, since: failure.since })
        .chain(host.is_node().then(|| ignored_settings(&host.paths.kubelet)).flatten())
        // These two have checks of their own.
        .chain(
            journal::interrupted()
                .filter(|entry| !matches!(entry, Entry::Restore | Entry::Upgrade))
                .map(Fault::Interrupted),
        )
        .collect()
}

fn ignored_settings(kubelet_folder: &Path) -> Option<Fault> {
    let text = fs::read_to_string(kubelet_folder.join(IGNORED_SETTINGS_FILE)).ok()?;
    let names: Vec<String> = text.lines().map(str::to_owned).collect();
    (!names.is_empty()).then_some(Fault::IgnoredSettings(names))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_published_as_release_1_0_reads_it() {
        let text = r#"{"fullDisk":"/var"}"#;
        let fault = Fault::Unmet(Unmet::FullDisk("/var".into()));
        assert_eq!(serde_json::to_string(&fault).unwrap(), text);
        assert_eq!(serde_json::from_str::<Fault>(text).unwrap(), fault);
    }

    #[test]
    fn the_settings_that_the_kubelet_ignores_are_named() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(ignored_settings(folder.path()), None);
        fs::write(folder.path().join(IGNORED_SETTINGS_FILE), "cpuManagerPolicy\nmemorySwap\n").unwrap();
        let problem = ignored_settings(folder.path()).unwrap().problem("w1", ipnet::IpNet::default().into());
        assert_eq!(problem.what, "the kubelet ignores these settings: cpuManagerPolicy, memorySwap");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_host_without_iptables_legacy_has_no_backstop() {
        assert!(refuses_backstop("/nonexistent/iptables-legacy"), "this test needs root");
        assert!(!refuses_backstop("iptables-legacy") && !refuses_backstop("ip6tables-legacy"));
    }

    #[test]
    fn a_unit_that_is_only_starting_is_no_fault() {
        let names = Service::ALL.map(Service::unit);
        let found: Vec<_> = stopped(&names, "running\n\nstart\n\nauto-restart\n\ndead\n").collect();
        assert_eq!(found, [Service::Relay, Service::Keepalived].map(Fault::Stopped));
        let text = found[1].problem("m2", ipnet::IpNet::default().into()).to_string();
        assert!(
            text.contains("virtual IP cannot move") && text.contains("systemctl start trireme-keepalived ")
        );
    }
}

//! The files that Trireme adds to the configuration of the host's other programs.

use std::path::Path;

use host_base::os::exec;
use host_config::{components::Host, runtime::Runtime};
use procfs::process::{LimitValue, Process};

/// The limit of open files that containers inherit. On Debian 13, containerd's `infinity` is a billion, and some
/// programs size a table by it.
const OPEN_FILES: u64 = 1 << 20;

#[derive(Debug)]
pub(crate) struct DropIn {
    pub(crate) file: &'static str,
    pub(crate) text: &'static str,
    effect: &'static str,
    is_needed: fn(&Host) -> bool,
    /// The unit that reads it; `None` for systemd itself.
    pub(crate) reader: Option<&'static str>,
}

pub(crate) static ALL: [DropIn; 4] = [
    DropIn {
        // The name sorts first, so the operator's drop-ins override it.
        file: "/etc/systemd/system/containerd.service.d/00-trireme.conf",
        text: "[Service]\nLimitNOFILE=1048576\n",
        effect: "limit containers to 1048576 open files",
        is_needed: |host| {
            host.is_node()
                && host.runtime != Runtime::Other
                && containerd_number("LimitNOFILE") <= Some(OPEN_FILES)
        },
        reader: None,
    },
    DropIn {
        // The first file that matches counts. One for all interfaces would take pods off their bridge.
        file: "/etc/systemd/network/00-trireme.network",
        text: "[Match]\nName=cni0 trireme-* veth????????\n\n[Link]\nUnmanaged=yes\n",
        effect: "keep systemd-networkd off the interfaces of pods",
        is_needed: |host| !host.is_witness() && exec::is_installed("networkctl"),
        reader: Some("systemd-networkd.service"),
    },
    DropIn {
        file: "/etc/NetworkManager/conf.d/trireme.conf",
        text: "[device-trireme]\nmatch-device=interface-name:cni0;interface-name:trireme-*;interface-name:veth????????\n\
               managed=0\n",
        effect: "keep NetworkManager off the interfaces of pods",
        is_needed: |host| !host.is_witness() && exec::is_installed("NetworkManager"),
        reader: Some("NetworkManager.service"),
    },
    DropIn {
        // A saved ruleset may have the table that kube-proxy owns, which gets another name within a second of a flush.
        file: "/etc/systemd/system/nftables.service.d/00-trireme.conf",
        text: "[Service]\nRestart=on-failure\nRestartSec=1\n",
        effect: "make nftables load its rules again after a failure",
        is_needed: |host| !host.is_witness() && !exec::is_installed("iptables-legacy"),
        reader: None,
    },
];

pub(crate) fn needed(host: &Host) -> impl Iterator<Item = &'static DropIn> {
    ALL.iter().filter(|one| (one.is_needed)(host))
}

/// The effects of the files that the host lacks, for the operator's consent.
pub(crate) fn changes(host: &Host) -> impl Iterator<Item = String> {
    needed(host)
        .filter(|one| !Path::new(one.file).exists())
        .map(|one| format!("{} will {}", one.file, one.effect))
}

/// Whether containerd runs with its former limit, and a restart would give it ours.
pub(crate) fn has_former_limit() -> bool {
    needs_restart(
        containerd_number("LimitNOFILE"),
        containerd_number("MainPID").and_then(hard_limit),
        hard_limit(1),
    )
}

/// In a container, systemd may be unable to grant more than its own limit.
fn needs_restart(configured: Option<u64>, running: Option<u64>, of_systemd: Option<u64>) -> bool {
    configured == Some(OPEN_FILES)
        && of_systemd >= configured
        && running.is_some_and(|limit| limit != OPEN_FILES)
}

/// A property of containerd's unit; `None` for `infinity`.
fn containerd_number(property: &str) -> Option<u64> {
    exec::systemctl(&["show", "--value", "--property", property, "containerd"]).ok()?.trim().parse().ok()
}

fn hard_limit(process: u64) -> Option<u64> {
    match Process::new(process.try_into().ok()?).ok()?.limits().ok()?.max_open_files.hard_limit {
        LimitValue::Value(limit) => Some(limit),
        LimitValue::Unlimited => Some(u64::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containerd_restarts_only_if_that_gives_it_our_limit() {
        assert!(ALL[0].text.ends_with(&format!("={OPEN_FILES}\n")));
        let [ours, billion, few] = [OPEN_FILES, 1_073_741_816, 20_000].map(Some);
        assert!(needs_restart(ours, billion, billion) && needs_restart(ours, few, billion));
        for (configured, running, of_systemd) in
            [(ours, ours, billion), (None, billion, billion), (ours, few, few), (ours, None, billion)]
        {
            assert!(!needs_restart(configured, running, of_systemd));
        }
    }
}

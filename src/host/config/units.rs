//! The systemd units that run a host's components.
//!
//! Invariants:
//! - A unit's command line never changes. The binary computes the components' flags, so an upgrade needs no
//!   new units.
//! - A master's kubelet has its own unit, so that its restart or crash leaves the store running.

use std::path::{Path, PathBuf};

use crate::{
    components::{Component, Host, HostKind, Role},
    hardening::{Service, unit_limits},
    settings::Hardening,
};

/// The systemd slice that holds all of Trireme's units. It is a sibling of the pods' cgroup, so its resource
/// weights compete with all pods taken together. The CPU weight is that of about 13 cores' pods. With the highest one, a busy
/// master would leave its pods under 1 % of the CPU, and they would fail their probes.
///
/// The files of Secrets' volumes are charged to the kubelet, which writes them, and before Linux 6.4 a tmpfs cannot refuse
/// swap. The limit is on the slice, because the charge passes to it when the kubelet's unit restarts.
pub const SLICE: (&str, &str) = (
    "trireme.slice",
    "[Unit]\nDescription=Trireme: the components of this host\n\n[Slice]\nCPUWeight=500\nIOWeight=10000\nMemoryLow=512M\n\
     MemorySwapMax=0\n",
);

/// The unit that closes the pod network at a boot, before any interface is up.
pub const BOOT_UNIT: &str = "trireme-boot.service";

/// The file of [`BOOT_UNIT`]. Neither a failure nor a hang of its program stops the boot. Its rules are in kube-proxy's own
/// table, which any release replaces, and nftables.service begins with a flush.
///
/// It waits for local-fs.target with a limit, and not by an order. A mount of that target may need the network, as a bind
/// mount from NFS does, and systemd breaks such a cycle by leaving out any of its units.
pub fn boot_text(program: &Path) -> String {
    format!(
        "[Unit]\nDescription=Trireme: close the pod network until kube-proxy runs\nDefaultDependencies=no\n\
         Wants=network-pre.target\nAfter=nftables.service\n\
         Before=network-pre.target trireme.service kubelet.service\n\n[Service]\nType=oneshot\nRemainAfterExit=yes\n\
         ExecStartPre=-timeout 20 sh -c 'while systemctl list-jobs local-fs.target | grep -q local-fs; do sleep 0.1; done'\n\
         ExecStart=-{} run --boot\nTimeoutSec=30\n\n[Install]\nWantedBy=multi-user.target\n",
        program.display()
    )
}

/// The transient unit in which a host restarts with the cluster's settings.
pub const FOLLOW_UNIT: &str = "trireme-follow";
/// The transient unit in which a master gives an upgraded cluster the safe defaults.
pub const DEFAULTS_UNIT: &str = "trireme-defaults";

/// The file in which a master's kube-proxy says why it does not start, while the store and the API keep running.
pub const PROXY_FAILURE_FILE: &str = "/run/trireme-proxy-failure";

/// The path of a unit's file.
pub fn file(name: &str) -> PathBuf {
    Path::new("/etc/systemd/system").join(name)
}

/// A unit that runs `trireme run`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Unit {
    /// All components of a master but the kubelet.
    ControlPlane,
    /// The kubelet of a master.
    MasterKubelet,
    /// All components of a worker.
    Worker,
}

impl Unit {
    /// A host's units, in the order in which they start. The first one also runs the agent.
    pub fn of(host: &Host) -> &'static [Self] {
        match host.kind {
            HostKind::MasterNode => &[Self::ControlPlane, Self::MasterKubelet],
            HostKind::Master | HostKind::Witness => &[Self::ControlPlane],
            HostKind::Worker => &[Self::Worker],
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::ControlPlane => "trireme.service",
            Self::MasterKubelet | Self::Worker => "kubelet.service",
        }
    }

    /// Whether a component of the host runs in this unit.
    pub fn runs(self, component: &Component) -> bool {
        match self {
            Self::ControlPlane => component.roles.contains(&Role::Master),
            Self::MasterKubelet => !component.roles.contains(&Role::Master),
            Self::Worker => component.roles.contains(&Role::Worker),
        }
    }

    /// The unit file. The OOM killer picks these processes last, because the host cannot recover without
    /// them.
    pub fn text(self, program: &Path, level: Hardening) -> String {
        let limits = unit_limits(
            level,
            if self == Self::ControlPlane { Service::ControlPlane } else { Service::Kubelet },
        );
        let runtimes = "containerd.service cri-docker.service";
        let (what, after, flag, alias) = match self {
            // The unit may not load the modules by which kube-proxy closes the pods during a reload of the firewall.
            Self::ControlPlane => {
                let modules = "modprobe@iptable_security.service modprobe@ip6table_security.service";
                ("the control plane of this master", format!(" {modules}\nWants={modules}"), "", "")
            }
            // At a shutdown, the kubelet reports its pods before the API server stops.
            Self::MasterKubelet => {
                ("the kubelet of this master", format!(" {runtimes} trireme.service"), " --kubelet", "")
            }
            Self::Worker => (
                "kubelet and kube-proxy of this worker",
                format!(" {runtimes}"),
                "",
                "Alias=trireme.service\n",
            ),
        };
        format!(
            "[Unit]\nDescription=Trireme: {what}\nWants=network-online.target\nAfter=network-online.target{after}\n\
             StartLimitIntervalSec=0\n\n[Service]\nExecStart={program} run{flag}\nRestart=always\nRestartSec=1\n\
             Slice={slice}\nLimitNOFILE=1048576\nOOMScoreAdjust=-999\nTasksMax=infinity\n{limits}\n[Install]\n\
             WantedBy=multi-user.target\n{alias}",
            program = program.display(),
            slice = SLICE.0,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::COMPONENTS;

    #[test]
    fn the_boot_unit_follows_only_a_unit_that_precedes_the_network_itself() {
        let text = boot_text(Path::new("/usr/bin/trireme"));
        let earlier = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("After=")));
        assert_eq!(earlier, ["nftables.service"]);
        assert!(text.contains("DefaultDependencies=no"));
    }

    #[test]
    fn a_masters_kubelet_runs_apart_from_its_store() {
        let programs = |unit: Unit| -> Vec<&str> {
            COMPONENTS.iter().filter(|one| unit.runs(one)).map(|one| one.program).collect()
        };
        let control = ["store", "kube-apiserver", "kube-scheduler", "kube-controller-manager", "kube-proxy"];
        assert_eq!(programs(Unit::ControlPlane), control);
        assert_eq!(programs(Unit::MasterKubelet), ["kubelet"]);
        assert_eq!(programs(Unit::Worker), ["kubelet", "kube-proxy"]);
    }

    #[test]
    fn only_a_workers_kubelet_is_also_called_trireme() {
        let text = |unit: Unit| unit.text(Path::new("/usr/bin/trireme"), Hardening::Default);
        assert!(text(Unit::Worker).contains("\nExecStart=/usr/bin/trireme run\n"));
        assert!(text(Unit::Worker).contains("\nAlias=trireme.service\n"));
        assert!(text(Unit::MasterKubelet).contains("\nExecStart=/usr/bin/trireme run --kubelet\n"));
        assert!(!(text(Unit::ControlPlane) + &text(Unit::MasterKubelet)).contains("Alias"));
    }

    #[test]
    fn the_kubelet_writes_secrets_in_a_slice_without_swap() {
        assert!(SLICE.1.ends_with("\nMemorySwapMax=0\n"));
        for unit in [Unit::MasterKubelet, Unit::Worker] {
            assert!(
                unit.text(Path::new("trireme"), Hardening::None).contains(&format!("\nSlice={}\n", SLICE.0))
            );
        }
    }
}

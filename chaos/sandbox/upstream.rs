//! Runs Kubernetes' own programs in the place of Trireme's components, for comparisons.
//!
//! The programs get the flags of Trireme's components, corrected by a table. The sandbox also does what a network
//! plug-in and an administrator would do for them: it configures CNI, and approves the kubelets' serving certificates.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{Error, Host, Result};

/// The components that Kubernetes' programs replace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstream {
    /// The directory of the programs.
    programs: PathBuf,
    /// The names of the components.
    components: Vec<String>,
}

/// A program of Kubernetes, and how its flags differ from those of the component that it replaces.
struct Replacement {
    component: &'static str,
    program: &'static str,
    /// The starts of the flags that it must not get.
    without: &'static [&'static str],
    with: fn(&Host) -> Vec<String>,
}

/// Upstream's scheduler and controller manager exit when they lose their Lease, so they keep their default timers.
const ELECTION_TIMERS: &[&str] = &["--leader-elect-"];

const REPLACEMENTS: [Replacement; 6] = [
    Replacement { component: "store", program: "etcd", without: &["--metrics-"], with: |_| Vec::new() },
    Replacement {
        component: "apiserver",
        program: "kube-apiserver",
        without: &["--etcd-servers="],
        with: apiserver_flags,
    },
    Replacement {
        component: "scheduler",
        program: "kube-scheduler",
        without: ELECTION_TIMERS,
        with: |_| Vec::new(),
    },
    Replacement {
        component: "controller-manager",
        program: "kube-controller-manager",
        without: ELECTION_TIMERS,
        with: controller_manager_flags,
    },
    Replacement {
        component: "kubelet",
        program: "kubelet",
        without: &["--cni-", "--boot-id-file=", "--network-policy-gate-file="],
        with: kubelet_flags,
    },
    Replacement {
        component: "proxy",
        program: "kube-proxy",
        without: &["--service-cluster-ip-range=", "--network-policy-gate-file="],
        // The size of the conntrack table belongs to the machine.
        with: |_| words(&["--proxy-mode=nftables", "--conntrack-max-per-core=0", "--oom-score-adj=0"]),
    },
];

/// The components of the control plane.
pub const CONTROL_PLANE: [&str; 4] = ["store", "apiserver", "scheduler", "controller-manager"];

/// The API server's access to the kubelets, which ours grants to itself.
pub(crate) const KUBELET_ACCESS: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: 'sandbox:kubelet-client'}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: 'system:kubelet-api-admin'}
subjects: [{kind: User, name: kube-apiserver-kubelet-client}]
";

impl Upstream {
    /// Finds the programs in `folder` or its `bin`. `names` are those of programs or of components. Without names,
    /// every program that is there replaces its component.
    pub fn find(folder: &Path, names: &[impl AsRef<str>]) -> Result<Self> {
        let folder = folder.canonicalize().map_err(Error::file("find", folder))?;
        let exists = |folder: &Path, row: &Replacement| folder.join(row.program).is_file();
        let has_programs = REPLACEMENTS.iter().any(|row| exists(&folder, row));
        let programs = if has_programs || !folder.join("bin").is_dir() { folder } else { folder.join("bin") };
        let named = names.iter().map(|name| replacement(name.as_ref())).collect::<Result<Vec<_>>>()?;
        let is_wanted = |row: &&Replacement| {
            named.iter().any(|one| one.component == row.component)
                || named.is_empty() && exists(&programs, row)
        };
        let rows: Vec<_> = REPLACEMENTS.iter().filter(is_wanted).collect();
        let missing = rows.iter().find(|row| !exists(&programs, row)).map(|row| row.program);
        match missing.or(rows.is_empty().then_some("kube-apiserver")) {
            Some(program) => Err(Error::NoUpstreamProgram { folder: programs, program }),
            None => Ok(Self { programs, components: rows.iter().map(|row| row.component.into()).collect() }),
        }
    }

    /// The names of the programs, for messages.
    pub fn describe(&self) -> String {
        self.rows().map(|row| row.program).collect::<Vec<_>>().join(", ")
    }

    /// The replaced components, each with the path of its program.
    pub(crate) fn programs(&self) -> impl Iterator<Item = (&'static str, PathBuf)> {
        self.rows().map(|row| (row.component, self.programs.join(row.program)))
    }

    /// The components that are replaced on a host. Upstream's kube-proxy runs only where there is a Node.
    pub(crate) fn on_host(&self, is_node: bool) -> Vec<&'static str> {
        self.rows().map(|row| row.component).filter(|name| is_node || *name != "proxy").collect()
    }

    fn rows(&self) -> impl Iterator<Item = &'static Replacement> {
        REPLACEMENTS.iter().filter(|row| self.components.iter().any(|name| name == row.component))
    }
}

fn replacement(name: &str) -> Result<&'static Replacement> {
    REPLACEMENTS.iter().find(|row| row.program == name || row.component == name).ok_or_else(|| {
        Error::NotReplaceable { name: name.into(), programs: REPLACEMENTS.map(|row| row.program).join(", ") }
    })
}

/// Corrects the flags of a component for the programs of Kubernetes on this host.
pub(crate) fn adapt_flags(component: &str, host: &Host, flags: &mut Vec<String>) {
    if let Some(row) = REPLACEMENTS.iter().find(|row| row.component == component && host.replaces(component))
    {
        flags.retain(|flag| !row.without.iter().any(|start| flag.starts_with(start)));
        flags.extend((row.with)(host));
    } else if ["proxy", "network"].contains(&component) && host.replaces("apiserver") {
        // Upstream lacks the ClusterRole that our kube-proxy needs for this.
        flags.push("--enforce-network-policy=false".into());
    }
}

fn words(flags: &[&str]) -> Vec<String> {
    flags.iter().map(|flag| (*flag).to_owned()).collect()
}

/// kubeadm's flags where our API server has them as defaults. kubeadm also names only the local member of the store.
fn apiserver_flags(host: &Host) -> Vec<String> {
    words(&[
        &format!("--etcd-servers=https://{}:2379", host.address),
        "--authorization-mode=Node,RBAC",
        "--allow-privileged",
        "--kubelet-preferred-address-types=InternalIP",
        "--requestheader-username-headers=X-Remote-User",
        "--requestheader-group-headers=X-Remote-Group",
        "--requestheader-extra-headers-prefix=X-Remote-Extra-",
        // Open watches would otherwise delay the exit for longer than `stop` waits.
        "--shutdown-watch-termination-grace-period=2s",
    ])
}

fn controller_manager_flags(host: &Host) -> Vec<String> {
    words(&[
        // Without this flag, the program exits if it starts before its RBAC roles exist.
        "--authentication-tolerate-lookup-failure",
        "--controllers=*,bootstrapsigner,tokencleaner",
        "--use-service-account-credentials",
        &format!("--flex-volume-plugin-dir={}", host.path("volume-plugins")),
    ])
}

fn kubelet_flags(host: &Host) -> Vec<String> {
    words(&[
        "--fail-swap-on=false",
        "--fail-cgroupv1=false",
        "--oom-score-adj=0",
        &format!("--containerd={}", host.path("containerd.sock")),
        &format!("--volume-plugin-dir={}", host.path("volume-plugins")),
    ])
}

/// The command that starts a component's program, if it needs one.
pub(crate) fn launcher(component: &str, host: &Host) -> Vec<String> {
    if component == "kubelet" && host.replaces(component) {
        words(&["sh", "-c", include_str!("kubelet.sh"), "sh", &host.folder.to_string_lossy(), &host.cgroup])
    } else {
        Vec::new()
    }
}

/// The CNI configuration for upstream's kubelet, which writes none.
pub(crate) fn cni_config(host: &Host, pod_cidr: &str) -> String {
    let addresses = json!({"type": "host-local", "dataDir": host.path("cni/data"), "subnet": pod_cidr});
    let bridge = json!({"type": "bridge", "isDefaultGateway": true, "hairpinMode": true, "ipam": addresses});
    let ports = json!({"type": "portmap", "capabilities": {"portMappings": true}});
    json!({"cniVersion": "0.4.0", "name": "sandbox", "plugins": [bridge, ports]}).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Spec, component, layout::Layout};

    fn find(files: &[&str], names: &[&str]) -> std::result::Result<Upstream, String> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("bin")).unwrap();
        files.iter().for_each(|file| std::fs::write(folder.path().join(file), "").unwrap());
        Upstream::find(folder.path(), names).map_err(|error| error.to_string())
    }

    #[test]
    fn programs_are_chosen_by_name_or_by_what_is_there() {
        let check = |files: &[&str], names: &[&str], expect: &str| {
            let found = find(files, names).map_or_else(|error| error, |upstream| upstream.describe() + ".");
            assert!(found.contains(expect), "{files:?} {names:?}: {found}");
        };
        check(&["kubelet", "etcd"], &[], "etcd, kubelet.");
        check(&["bin/kubelet", "bin/etcd"], &["store"], "etcd.");
        check(&["kube-proxy", "kubelet"], &["kube-proxy", "kubelet", "proxy"], "kubelet, kube-proxy.");
        check(&["kubelet"], &["kube-scheduler"], "has no program kube-scheduler");
        check(&[], &[], "has no program kube-apiserver");
        check(&["kubelet"], &["dns"], "dns cannot be replaced");
    }

    #[test]
    fn only_replaced_programs_get_corrected_flags() {
        let upstream = find(&["kube-proxy", "kube-scheduler"], &[]).ok();
        let layout =
            Layout::new("/x".as_ref(), "x", Spec { upstream, ..Spec::new(1, 1, 1, "/x".into()) }).unwrap();
        let check = |host: usize, name: &str, flag: &str, expect: bool| {
            let host = &layout.hosts()[host];
            let line = component::find(host, name).unwrap().command_line(&layout, host).join(" ");
            assert_eq!(line.contains(flag), expect, "{name} on {}: {line}", host.name);
        };
        check(1, "scheduler", "--leader-elect-lease-duration", false);
        check(1, "controller-manager", "--leader-elect-lease-duration", true);
        check(1, "proxy", "--service-cluster-ip-range", true);
        check(2, "proxy", "--service-cluster-ip-range", false);
        check(2, "network", "--proxy-services=false", true);
        check(2, "kubelet", "--cni-conf-dir", true);
        assert!(component::find(&layout.hosts()[1], "network").is_err());
    }
}

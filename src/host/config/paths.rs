//! The paths of a host's files. No other module of the hosts' crates spells one.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The operator's configuration, and the files that follow from it.
pub const CONFIG_DIR: &str = "/etc/trireme";
pub const CONFIG: &str = "/etc/trireme/config.yaml";
/// Flags of components, which an upgrade moves into [`CONFIG`].
pub const FLAGS: &str = "/etc/trireme/flags";
/// A host has this file from the beginning of its upgrade by `trireme apply` until that has succeeded.
pub const UPGRADE_MARK: &str = "/var/cache/trireme-apply.upgrade";
pub const HOST_JSON: &str = "/etc/trireme/host.json";
/// A master's manifests of add-ons.
pub const ADDONS_DIR: &str = "/etc/trireme/manifests";
/// The default of the option `password-file` of backups.
pub const PASSWORD_FILE: &str = "/etc/trireme/backup.password";
pub const BUCKET_CREDENTIALS_FILE: &str = "/etc/trireme/backup.credentials";
pub const BUCKET_CA_FILE: &str = "/etc/trireme/backup.ca.crt";
pub const RELAY_CONFIG: &str = "/etc/trireme/relay.yaml";
/// A host that 1.0.0 has set up has this file until its relay replaces HAProxy.
pub const HAPROXY_CONFIG: &str = "/etc/trireme/haproxy.cfg";
pub const KEEPALIVED_CONFIG: &str = "/etc/trireme/keepalived.conf";
pub const RUNTIME_PROXY_FILE: &str = "/etc/trireme/runtime-proxy.env";

/// A host's records, and by default its store. `trireme reset` deletes them.
pub const RECORDS_DIR: &str = "/var/lib/trireme";
pub const APPLIED_FILE: &str = "/var/lib/trireme/config/applied.json";
/// The record that lets `reset` remove the added flags from `config.yaml`.
pub const ADDED_FLAGS_FILE: &str = "/var/lib/trireme/config/added-flags.json";
/// The start of the store's newest history, in milliseconds.
pub const HISTORY_SEEN_FILE: &str = "/var/lib/trireme/config/history-seen";
/// The least start of this master's history, until the store has it. That may lack its majority for long.
pub const HISTORY_RESUMED_FILE: &str = "/var/lib/trireme/config/history-resumed";
/// A master's copy of the options of the cluster's bucket, and of the files that they name.
pub const BUCKET_DIR: &str = "/var/lib/trireme/bucket";
/// A master's copy of the list of revoked credentials.
pub const REVOCATIONS_FILE: &str = "/var/lib/trireme/revocations.json";
/// The identity of the cluster that this host was last a master of. It survives a reset.
pub const FORMER_CLUSTER_FILE: &str = "/var/lib/trireme/former-cluster";
/// The record of the last finished restore.
pub const LAST_RESTORE: &str = "/var/lib/trireme/last-restore.json";
/// The record of the machine on which this host last started.
pub const MACHINE_FILE: &str = "/var/lib/trireme/machine.json";
/// The record of a removal. It holds the cluster's token, so that it does not apply to a later cluster.
pub const REMOVED_FILE: &str = "/var/lib/trireme/removed";
/// The host's address, once an interface has had it. A NAT address never appears there, and must not count as lost.
pub const LOCAL_ADDRESS_FILE: &str = "/var/lib/trireme/local-address";
/// The cluster IPs that kube-proxy closes after a boot.
pub const CLUSTER_IPS_FILE: &str = "/var/lib/trireme/cluster-ips";
/// The archives of the pause and DNS images.
pub const BUILT_IN_IMAGES_DIR: &str = "/var/lib/trireme/images";
/// The operator's image archives. They are outside [`RECORDS_DIR`], so that they survive a reset.
pub const IMAGE_FOLDER: &str = "/var/lib/trireme-images";
pub const IMAGE_STATE_FILE: &str = "/var/lib/trireme/image-archives.json";
/// The lock that the agent or a command holds while it imports.
pub const IMAGE_LOCK_FILE: &str = "/var/lib/trireme/image-archives.lock";
pub const IMAGE_TEMP_FILE: &str = "/var/lib/trireme/image-archive.tar";

// The entries of the journal.
pub const LEAVING: &str = "/etc/trireme/leaving.json";
pub const ROTATION: &str = "/etc/trireme/rotation.json";
pub const KEY_ROTATION: &str = "/etc/trireme/key-rotation.json";
pub const UNFINISHED: &str = "/var/lib/trireme/unfinished";
pub const UNFINISHED_RESTORE: &str = "/var/lib/trireme/unfinished-restore.json";
pub const TAKEOVER: &str = "/var/lib/trireme/takeover.json";
pub const RECOVERING: &str = "/var/lib/trireme/recovering";
pub const UPGRADED_HOSTS: &str = "/var/lib/trireme/upgraded-hosts";

/// The kubeconfigs and certificates of a real host.
pub const KUBERNETES_DIR: &str = "/etc/kubernetes";
/// [`HostPaths::admin_conf`] on a real host, as the default of flags.
pub const ADMIN_CONF: &str = "/etc/kubernetes/admin.conf";
/// The static pod of kubeadm's API server.
pub const APISERVER_MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";
/// The copy of [`KUBERNETES_DIR`] from before a takeover.
pub const KUBEADM_COPY_DIR: &str = "/etc/kubernetes.kubeadm";
/// The name of a folder of certificates and keys.
pub const PKI: &str = "pki";
/// The file in it with the CAs by which the API server verifies kubelets.
pub const KUBELET_CA_BUNDLE: &str = "kubelet-ca-bundle.crt";
/// The kubeconfig that root's kubectl uses.
pub const ROOT_KUBECONFIG: &str = "/root/.kube/config";
/// The files that apply the kernel modules and sysctls at boot.
pub const KERNEL_FILES: [&str; 2] = ["/etc/modules-load.d/trireme.conf", "/etc/sysctl.d/90-trireme.conf"];

/// The record of the configurations with which a unit has started.
pub fn last_known_good(unit: &str) -> PathBuf {
    format!("{RECORDS_DIR}/config/{unit}.json").into()
}

/// The paths of a host's files.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HostPaths {
    /// Kubeconfigs, and certificates in `pki/`.
    pub config: PathBuf,
    /// The store's data.
    pub store: PathBuf,
    /// The kubelet's volumes, certificates and configuration.
    pub kubelet: PathBuf,
    /// The container runtime's socket.
    pub runtime: PathBuf,
    /// CNI's configuration, which the kubelet writes.
    pub cni: PathBuf,
    /// The directory where CNI records pod IP allocations.
    pub cni_data: PathBuf,
    /// Set if several hosts share one machine, as in the sandbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_machine: Option<SharedMachine>,
}

/// The per-host paths of a host that shares its machine with others.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SharedMachine {
    /// The parent cgroup of its pods.
    pub cgroup: String,
    /// The file from which the kubelet reads the boot ID, instead of reading the kernel's.
    pub boot_id: PathBuf,
    /// The logs of its pods.
    pub logs: PathBuf,
}

impl HostPaths {
    /// The paths on a real host, the same as kubeadm's.
    #[must_use]
    pub fn standard() -> Self {
        Self::with_config(KUBERNETES_DIR)
    }

    /// The standard paths, with the kubeconfigs and certificates in another folder.
    pub fn with_config(config: impl Into<PathBuf>) -> Self {
        Self {
            config: config.into(),
            store: "/var/lib/trireme/store".into(),
            kubelet: "/var/lib/kubelet".into(),
            runtime: "/run/containerd/containerd.sock".into(),
            cni: "/etc/cni/net.d".into(),
            cni_data: "/var/lib/cni/networks".into(),
            shared_machine: None,
        }
    }

    pub fn pki(&self) -> PathBuf {
        self.config.join(PKI)
    }

    /// The bundle of the cluster's CAs.
    pub fn ca_cert(&self) -> PathBuf {
        self.pki().join("ca.crt")
    }

    pub fn ca_key(&self) -> PathBuf {
        self.pki().join("ca.key")
    }

    pub fn admin_conf(&self) -> PathBuf {
        self.config.join("admin.conf")
    }

    pub fn controller_manager_conf(&self) -> PathBuf {
        self.config.join("controller-manager.conf")
    }

    pub fn scheduler_conf(&self) -> PathBuf {
        self.config.join("scheduler.conf")
    }

    pub fn proxy_conf(&self) -> PathBuf {
        self.config.join("proxy.conf")
    }

    pub fn kubelet_conf(&self) -> PathBuf {
        self.config.join("kubelet.conf")
    }

    /// The kubeconfig with which the kubelet requests its first certificate.
    pub fn bootstrap_conf(&self) -> PathBuf {
        self.config.join("bootstrap-kubelet.conf")
    }

    /// The kubeconfigs that a worker may have, the best first.
    pub fn worker_kubeconfigs(&self) -> [PathBuf; 3] {
        [self.kubelet_conf(), self.bootstrap_conf(), self.proxy_conf()]
    }

    /// A host's kubeconfigs. The kubelet's count only if the kubelet is Trireme's.
    pub fn kubeconfigs(&self, is_node: bool) -> Vec<PathBuf> {
        let mut all =
            vec![self.admin_conf(), self.controller_manager_conf(), self.scheduler_conf(), self.proxy_conf()];
        if is_node {
            all.extend([self.kubelet_conf(), self.bootstrap_conf()]);
        }
        all
    }

    /// The [`Self::kubeconfigs`] and the folder of certificates.
    pub fn credentials(&self, is_node: bool) -> Vec<PathBuf> {
        [self.kubeconfigs(is_node), vec![self.pki()]].concat()
    }

    /// The folder of static pods.
    pub fn manifests(&self) -> PathBuf {
        self.config.join("manifests")
    }

    /// The kubelet's own certificates and keys.
    pub fn kubelet_pki(&self) -> PathBuf {
        self.kubelet.join(PKI)
    }

    /// The kubelet's KubeletConfiguration.
    pub fn kubelet_yaml(&self) -> PathBuf {
        self.kubelet.join("config.yaml")
    }

    /// The file by which kube-proxy lets the kubelet start pods. A reboot removes it.
    pub fn policy_gate(&self) -> PathBuf {
        let shared =
            self.shared_machine.as_ref().map(|shared| shared.boot_id.with_file_name("network-policy"));
        shared.unwrap_or_else(|| "/run/trireme-network-policy".into())
    }
}

//! The kubelet's command line.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use clap::ArgAction;

use super::{overrides, pulls};

/// The kubelet's flags, with upstream's names.
#[derive(clap::Args, Debug, Clone)]
pub struct Flags {
    /// Path to a KubeletConfiguration file (kubelet.config.k8s.io/v1beta1).
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Directory of drop-in files, named *.conf, that override --config in alphabetical order.
    #[arg(long)]
    pub config_dir: Option<PathBuf>,
    /// Path to the node's kubeconfig. TLS bootstrap creates it if it does not exist.
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// Path to a kubeconfig with a bootstrap token, used if --kubeconfig does not exist or has expired.
    #[arg(long)]
    pub bootstrap_kubeconfig: Option<PathBuf>,
    /// The node name; defaults to the machine's hostname.
    #[arg(long)]
    pub hostname_override: Option<String>,
    /// Comma-separated IP addresses of the node.
    #[arg(long, value_delimiter = ',')]
    pub node_ip: Vec<IpAddr>,
    /// Trireme only: comma-separated addresses at which other networks reach the node. They become its ExternalIPs.
    #[arg(long, value_delimiter = ',')]
    pub node_external_ip: Vec<IpAddr>,
    /// With `external`, the Node is tainted until a cloud controller manager has initialized it, and that controller
    /// sets its addresses.
    #[arg(long, value_parser = ["", "external"])]
    pub cloud_provider: Option<String>,
    /// The CRI endpoint of the container runtime, as unix:///path.
    #[arg(long)]
    pub container_runtime_endpoint: Option<String>,
    /// Directory for pod volumes and kubelet state.
    #[arg(long, default_value = "/var/lib/kubelet")]
    pub root_dir: PathBuf,
    /// Directory for the kubelet's TLS certificates.
    #[arg(long, default_value = "/var/lib/kubelet/pki")]
    pub cert_dir: PathBuf,
    /// The resolver configuration file that pods inherit.
    #[arg(long)]
    pub resolv_conf: Option<PathBuf>,
    /// Labels to set on the node, as comma-separated key=value pairs.
    #[arg(long, value_delimiter = ',')]
    pub node_labels: Vec<String>,
    /// Taints to register the node with, as comma-separated key=value:effect.
    #[arg(long, value_delimiter = ',')]
    pub register_with_taints: Vec<String>,
    /// Register the node with the API server.
    #[arg(long, num_args = 0..=1, default_value_t = true, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub register_node: bool,
    /// The parent cgroup of all pod cgroups.
    #[arg(long)]
    pub cgroup_root: Option<String>,
    /// The cgroup driver, cgroupfs or systemd, for container runtimes that do not report theirs.
    #[arg(long)]
    pub cgroup_driver: Option<String>,
    /// Name of the pause image, so that image garbage collection never removes it. This flag does not choose
    /// the pause image that pods use; the container runtime's own configuration does.
    #[arg(long)]
    pub pod_infra_container_image: Option<String>,
    /// Disk usage in percent above which unused images are removed; 100 disables image garbage collection.
    #[arg(long)]
    pub image_gc_high_threshold: Option<u64>,
    /// Disk usage in percent at which image garbage collection stops.
    #[arg(long)]
    pub image_gc_low_threshold: Option<u64>,
    /// Minimum age of an unused image before it is garbage collected.
    #[arg(long, value_parser = serve::flags::duration)]
    pub minimum_image_ttl_duration: Option<Duration>,
    /// Limits of image pulls.
    #[command(flatten)]
    pub pulls: pulls::PullFlags,
    /// The flags that only override a field of the file.
    #[command(flatten)]
    pub overrides: overrides::Overrides,
    /// Path to a directory of static pod manifests, or to a single manifest.
    #[arg(long)]
    pub pod_manifest_path: Option<PathBuf>,
    /// Directory in which the kubelet writes the CNI configuration for the pod network. Leave it unset or
    /// empty if a network plugin writes its own configuration (Trireme only).
    #[arg(long)]
    pub cni_conf_dir: Option<std::ffi::OsString>,
    /// Directory for the IP allocations of the host-local CNI plugin (Trireme only).
    #[arg(long, default_value = "/var/lib/cni/networks")]
    pub cni_data_dir: PathBuf,
    /// File in which kube-proxy lists the pods whose NetworkPolicies it enforces. Containers of other pods do not start,
    /// and the node does not become Ready before the file exists (Trireme only).
    #[arg(long)]
    pub network_policy_gate_file: Option<PathBuf>,
    /// File from which to read the boot ID that the node reports, instead of /proc/sys/kernel/random/boot_id.
    /// Use it when several nodes run on one kernel and would otherwise report the same ID (Trireme only).
    #[arg(long)]
    pub boot_id_file: Option<PathBuf>,
    /// Kill the containers of StatefulSet pods if the node's Lease has not been renewed for this long, so that the pods
    /// can be replaced on other nodes; 0 disables self-fencing (Trireme only).
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = serve::flags::duration)]
    pub self_fence_after: Duration,
}

//! Merges the flags and the `KubeletConfiguration` file into a validated [`Config`]. A flag overrides the file.

mod file;
mod flags;
pub(crate) mod ignored;
mod image_limits;
mod overrides;
mod providers;
mod pulls;
mod resolver;
mod security;
mod server;
pub(crate) mod shutdown_groups;
pub(crate) mod thresholds;

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, time::Duration};

use k8s_openapi::{api::core::v1::Taint, apimachinery::pkg::api::resource::Quantity};

use crate::{
    Error,
    error::Result,
    os::{
        cgroup::names::{Driver, Names},
        cpus,
    },
};
use file::File;
pub use flags::Flags;
use image_limits::ImageLimits;
pub(crate) use server::Server;
use shutdown_groups::Groups;
use thresholds::{Settings, Thresholds};

/// The directory in the root directory that holds one directory per pod.
pub(crate) const POD_DIRECTORIES: &str = "pods";

/// The validated configuration of the kubelet.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node name.
    pub node: String,
    /// The node's IP addresses.
    pub ips: Vec<IpAddr>,
    /// The kubeconfig of this node.
    pub kubeconfig: PathBuf,
    /// The kubeconfig with the bootstrap token.
    pub bootstrap_kubeconfig: Option<PathBuf>,
    /// The CRI endpoint.
    pub runtime_endpoint: String,
    /// `--root-dir`.
    pub root: PathBuf,
    /// `--cert-dir`.
    pub certs: PathBuf,
    /// `podLogsDir`.
    pub logs: PathBuf,
    /// The resolver configuration file that pods inherit.
    pub resolv_conf: PathBuf,
    /// Addresses of the cluster DNS.
    pub cluster_dns: Vec<String>,
    /// The cluster domain.
    pub cluster_domain: String,
    /// Labels to set on the node.
    pub labels: BTreeMap<String, String>,
    /// Taints to register the node with.
    pub taints: Vec<Taint>,
    /// Whether the kubelet creates its Node object.
    pub register: bool,
    /// The cgroup driver and root. A driver that the container runtime reports takes precedence.
    pub cgroups: Names,
    /// Directory to write the CNI configuration to, if any.
    pub cni_conf: Option<PathBuf>,
    /// Directory for the IP allocations of host-local.
    pub cni_data: PathBuf,
    /// The list of the pods whose NetworkPolicies are enforced.
    pub policy_gate: Option<PathBuf>,
    /// File that contains the boot ID.
    pub boot_id_file: PathBuf,
    /// The settings of the kubelet's API.
    pub server: Server,
    /// Whether the client certificate is rotated.
    pub rotate: bool,
    /// How often the node status is computed.
    pub status_update: Duration,
    /// How often the node status is sent if it has not changed.
    pub status_report: Duration,
    /// Maximum number of images in the node status.
    pub status_max_images: usize,
    /// Duration of the node Lease, in seconds.
    pub lease_seconds: i32,
    /// `--self-fence-after`; `None` if self-fencing is off.
    pub self_fence_after: Option<Duration>,
    /// Maximum number of pods.
    pub max_pods: i64,
    /// Maximum number of processes of a pod; 0 for no limit.
    pub pod_pids_limit: i64,
    /// `cpuCFSQuota`: whether CPU limits are enforced.
    pub cpu_quota: bool,
    /// `crashLoopBackOff.maxContainerRestartPeriod`.
    pub max_restart_period: Duration,
    /// `localStorageCapacityIsolation`: whether ephemeral storage is a resource, and its limits are enforced.
    pub storage_isolation: bool,
    /// Eviction thresholds.
    pub thresholds: Thresholds,
    /// `evictionPressureTransitionPeriod`: how long a pressure condition stays True after the last threshold was met.
    pub pressure_transition: Duration,
    /// `evictionMaxPodGracePeriod`: limit of the grace period for evictions by a soft threshold, seconds.
    pub eviction_grace: i64,
    /// Grace periods of pods at a node shutdown.
    pub shutdown: Groups,
    /// Whether node allocatable is enforced on the parent cgroup of all pods.
    pub enforce_allocatable: bool,
    /// `kubeReserved` and `systemReserved`, by resource name.
    pub reserved: BTreeMap<String, Vec<Quantity>>,
    /// Path to the static pod manifests.
    pub static_pods: Option<PathBuf>,
    /// Thresholds of image garbage collection.
    pub image_limits: ImageLimits,
    /// Limits of image pulls, and the credential verification policy.
    pub pulls: crate::pulls::Settings,
    /// Maximum time for which an image is kept unused; `None` for no limit.
    pub image_max_age: Option<Duration>,
    /// The pause image, if a flag names it.
    pub pause_image: Option<String>,
    /// Size in bytes at which a container log is rotated.
    pub log_size: u64,
    /// Maximum number of log files per container.
    pub log_files: usize,
    /// Interval of the check for logs to rotate.
    pub log_monitor_interval: Duration,
    /// Whether containers without a seccomp profile get `RuntimeDefault`.
    pub seccomp_default: bool,
    /// `allowedUnsafeSysctls`; a trailing `*` is a wildcard.
    pub unsafe_sysctls: Vec<String>,
    /// Whether the OOM killer may kill a single process instead of the whole container.
    pub single_process_oom_kill: bool,
    /// The addresses at which other networks reach the node.
    pub external_ips: Vec<IpAddr>,
    /// Whether a cloud controller manager initializes the Node, and sets its addresses.
    pub has_cloud_provider: bool,
    /// The node's ID at its cloud provider.
    pub provider_id: Option<String>,
    /// The OOM score adjustment of the kubelet's process.
    pub oom_score_adj: i32,
    /// The limit of open files of the kubelet's process.
    pub max_open_files: u64,
    /// The settings without effect that are tolerated, because the node had them already.
    pub ignored: Vec<&'static str>,
    /// The implemented fields that the files and flags set, for `/configz`.
    pub fields: serde_json::Value,
}

fn invalid(text: impl Into<String>) -> Error {
    Error::Config(text.into())
}

/// Only namespaced sysctls can be allowed, because any other would affect the whole node.
fn unsafe_sysctls(patterns: Vec<String>) -> Result<Vec<String>> {
    let patterns: Vec<String> =
        patterns.iter().map(|pattern| crate::podspec::sysctl::sysctl_name(pattern)).collect();
    match patterns.iter().find(|pattern| crate::podspec::sysctl::sysctl_namespace(pattern).is_none()) {
        Some(one) => Err(invalid(format!("allowedUnsafeSysctls: \"{one}\" is not known to be namespaced"))),
        None => Ok(patterns),
    }
}

fn duration(text: Option<String>, default: u64, field: &str) -> Result<Duration> {
    match text {
        None => Ok(Duration::from_secs(default)),
        Some(text) => serve::flags::duration(&text).map_err(|error| invalid(format!("{field}: {error}"))),
    }
}

fn taint(text: &str) -> Result<Taint> {
    let bad = || invalid(format!("--register-with-taints={text}: expected key=value:effect"));
    let (rest, effect) = text.rsplit_once(':').ok_or_else(bad)?;
    let (key, value) = rest.split_once('=').unwrap_or((rest, ""));
    if key.is_empty() || !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
        return Err(bad());
    }
    let value = (!value.is_empty()).then(|| value.to_owned());
    Ok(Taint { key: key.into(), value, effect: effect.into(), time_added: None })
}

fn taints(flags: &Flags, file: &File) -> Result<Vec<Taint>> {
    let of_flags = flags.register_with_taints.iter().filter(|text| !text.is_empty()).map(|text| taint(text));
    file.register_with_taints.iter().cloned().map(Ok).chain(of_flags).collect()
}

fn labels(flags: &Flags) -> Result<BTreeMap<String, String>> {
    let pairs = flags.node_labels.iter().filter(|text| !text.is_empty());
    pairs
        .map(|text| {
            let pair = text
                .split_once('=')
                .ok_or_else(|| invalid(format!("--node-labels={text}: expected key=value")));
            pair.map(|(key, value)| (key.to_owned(), value.to_owned()))
        })
        .collect()
}

fn reserved(file: &File) -> Result<BTreeMap<String, Vec<Quantity>>> {
    let mut all: BTreeMap<String, Vec<Quantity>> = BTreeMap::new();
    for (name, text) in file.kube_reserved.iter().chain(&file.system_reserved) {
        if crate::podspec::resources::milli(text).is_none() {
            return Err(invalid(format!("reserved resource {name}: \"{text}\" is not a quantity")));
        }
        all.entry(name.clone()).or_default().push(Quantity(text.clone()));
    }
    if let Some(list) = &file.reserved_system_cpus {
        let wrong = || invalid(format!("reservedSystemCPUs: \"{list}\" is not a list of CPUs such as 0-1,4"));
        all.insert("cpu".into(), vec![Quantity(cpus::count_list(list).ok_or_else(wrong)?.to_string())]);
    }
    Ok(all)
}

/// The size in bytes at which a container's log is rotated.
fn log_size(file: &File) -> Result<u64> {
    let text = file.container_log_max_size.as_deref().unwrap_or("10Mi");
    let size = crate::podspec::resources::milli(text).and_then(|milli| u64::try_from(milli / 1000).ok());
    size.ok_or_else(|| invalid(format!("containerLogMaxSize: \"{text}\" is not a quantity")))
}

fn static_pods(flags: &Flags, file: &File) -> Option<PathBuf> {
    let path = flags.pod_manifest_path.clone().or_else(|| file.static_pod_path.clone());
    path.filter(|path| !path.as_os_str().is_empty())
}

fn shutdown(file: &File) -> Result<Groups> {
    let all = duration(file.shutdown_grace_period.clone(), 0, "shutdownGracePeriod")?;
    let critical = file.shutdown_grace_period_critical_pods.clone();
    let critical = duration(critical, 0, "shutdownGracePeriodCriticalPods")?;
    Groups::new(all, critical, &file.shutdown_grace_period_by_pod_priority).map_err(invalid)
}

fn pressure_transition(file: &File) -> Result<Duration> {
    duration(file.eviction_pressure_transition_period.clone(), 300, "evictionPressureTransitionPeriod")
}

/// A negative value leaves the grace period to the pod.
fn eviction_grace(file: &File) -> i64 {
    Some(file.eviction_max_pod_grace_period).filter(|max| *max >= 0).unwrap_or(i64::MAX)
}

fn max_pods(file: &File) -> i64 {
    let by_cores = i64::try_from(cpus::online()).unwrap_or(1).saturating_mul(file.pods_per_core);
    file.max_pods.unwrap_or(110).min(if by_cores > 0 { by_cores } else { i64::MAX })
}

fn max_restart_period(file: &File) -> Result<Duration> {
    let field = "crashLoopBackOff.maxContainerRestartPeriod";
    let period =
        duration(file.crash_loop_back_off["maxContainerRestartPeriod"].as_str().map(Into::into), 300, field)?;
    let is_valid = (Duration::from_secs(1)..=Duration::from_secs(300)).contains(&period);
    is_valid
        .then_some(period)
        .ok_or_else(|| invalid(format!("{field}: {period:?} is not between 1s and 300s")))
}

fn image_max_age(file: &File) -> Result<Option<Duration>> {
    let age = duration(file.image_maximum_gc_age.clone(), 0, "imageMaximumGCAge")?;
    Ok((!age.is_zero()).then_some(age))
}

/// The interval of a periodic task, which cannot be zero.
fn interval(text: &Option<String>, default: u64, field: &str) -> Result<Duration> {
    let period = duration(text.clone(), default, field)?;
    Ok(if period.is_zero() { Duration::from_secs(default) } else { period })
}

/// Validates `--self-fence-after`. It must be at least three renewal periods of the Lease: a renewal that
/// hangs uses up one period, so a shorter time would kill pods after a single lost request.
fn self_fence_after(after: Duration, lease_seconds: i32) -> Result<Option<Duration>> {
    let period = Duration::from_secs(lease_seconds.unsigned_abs().into()) / 4;
    let least = period * 3;
    if !after.is_zero() && after < least {
        return Err(invalid(format!(
            "--self-fence-after={after:?} is too short: the Lease is renewed every {period:?} (a quarter of \
             nodeLeaseDurationSeconds), so use at least {least:?}, or 0 to disable self-fencing"
        )));
    }
    Ok((!after.is_zero()).then_some(after))
}

fn enforces_node_allocatable(file: &File) -> bool {
    let groups = file.enforce_node_allocatable.as_ref();
    groups.is_none_or(|groups| groups.iter().any(|group| group == "pods"))
}

fn thresholds(file: &File) -> Result<Thresholds> {
    fn texts(map: &BTreeMap<String, String>) -> BTreeMap<&str, &str> {
        map.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect()
    }
    let settings = Settings {
        hard: texts(&file.eviction_hard),
        soft: texts(&file.eviction_soft),
        graces: texts(&file.eviction_soft_grace_period),
        reclaim: texts(&file.eviction_minimum_reclaim),
        merge: file.merge_default_eviction_settings,
    };
    Thresholds::new(&settings).map_err(invalid)
}

fn image_limits(flags: &Flags, file: &File) -> Result<ImageLimits> {
    let age = duration(file.image_minimum_gc_age.clone(), 120, "imageMinimumGCAge")?;
    let high = flags.image_gc_high_threshold.or(file.image_gc_high_threshold_percent).unwrap_or(85);
    let low = flags.image_gc_low_threshold.or(file.image_gc_low_threshold_percent).unwrap_or(80);
    ImageLimits::new(high, low, flags.minimum_image_ttl_duration.unwrap_or(age)).map_err(invalid)
}

fn cgroups(flags: &Flags, file: &File) -> Result<Names> {
    let driver =
        flags.cgroup_driver.as_ref().or(file.cgroup_driver.as_ref()).map_or("cgroupfs", String::as_str);
    let unknown = || invalid(format!("cgroupDriver is {driver:?}: it must be \"cgroupfs\" or \"systemd\""));
    let root = flags.cgroup_root.clone().or(file.cgroup_root.clone()).unwrap_or_default();
    Ok(Names { driver: Driver::named(driver).ok_or_else(unknown)?, root, ..Names::default() })
}

fn tolerated(flags: &Flags, file: &File) -> Result<Vec<&'static str>> {
    let has_run = flags.root_dir.join(POD_DIRECTORIES).exists();
    ignored::tolerated(&flags.root_dir, has_run, &file.ignored)
}

impl Flags {
    /// Validates the values that the parser accepts, without starting. The configuration file need not exist yet.
    ///
    /// # Errors
    /// Names the invalid value.
    pub fn check(&self) -> std::result::Result<(), String> {
        let read = file::read(self.config.as_deref(), self.config_dir.as_deref(), &self.overrides);
        let checked = read.or_else(|_| file::read(None, None, &self.overrides)).and_then(|file| {
            thresholds(&file).and(reserved(&file)).and(log_size(&file)).and(image_limits(self, &file))?;
            cgroups(self, &file).and(labels(self)).and(unsafe_sysctls(file.allowed_unsafe_sysctls))
        });
        checked.map(drop).map_err(|error| error.chain())
    }

    /// Checks that the kubelet accepts its files, if they exist, and that all settings have an effect.
    ///
    /// # Errors
    /// Names the invalid file or setting.
    pub fn check_effect(&self) -> std::result::Result<(), String> {
        let [path, directory] =
            [&self.config, &self.config_dir].map(|one| one.as_deref().filter(|path| path.exists()));
        let read = file::read(path, directory, &self.overrides);
        read.and_then(|file| tolerated(self, &file)).map(drop).map_err(|error| error.chain())
    }
}

impl Config {
    /// Reads the configuration file and validates it together with the flags.
    ///
    /// # Errors
    /// Names the invalid flag or field and the expected value.
    pub fn new(flags: Flags) -> Result<Self> {
        let file = file::read(flags.config.as_deref(), flags.config_dir.as_deref(), &flags.overrides)?;
        let ignored = tolerated(&flags, &file)?;
        let endpoint = flags.container_runtime_endpoint.clone().or(file.container_runtime_endpoint.clone());
        let lease_seconds = file.node_lease_duration_seconds.unwrap_or(40).max(1);
        Ok(Self {
            node: node_name(&flags)?,
            ips: flags.node_ip.clone(),
            external_ips: flags.node_external_ip.clone(),
            has_cloud_provider: flags.cloud_provider.as_deref() == Some("external"),
            labels: labels(&flags)?,
            taints: taints(&flags, &file)?,
            fields: file.set_fields(),
            thresholds: thresholds(&file)?,
            pressure_transition: pressure_transition(&file)?,
            eviction_grace: eviction_grace(&file),
            shutdown: shutdown(&file)?,
            reserved: reserved(&file)?,
            image_limits: image_limits(&flags, &file)?,
            image_max_age: image_max_age(&file)?,
            pulls: pulls::settings(&flags.pulls, &file.pulls).map_err(invalid)?,
            static_pods: static_pods(&flags, &file),
            cgroups: cgroups(&flags, &file)?,
            log_size: log_size(&file)?,
            log_monitor_interval: interval(
                &file.container_log_monitor_interval,
                10,
                "containerLogMonitorInterval",
            )?,
            enforce_allocatable: enforces_node_allocatable(&file),
            max_pods: max_pods(&file),
            max_restart_period: max_restart_period(&file)?,
            server: Server::new(&file),
            pause_image: flags.pod_infra_container_image,
            kubeconfig: flags.kubeconfig,
            bootstrap_kubeconfig: flags.bootstrap_kubeconfig,
            runtime_endpoint: endpoint.unwrap_or("unix:///run/containerd/containerd.sock".into()),
            root: flags.root_dir,
            certs: flags.cert_dir,
            logs: file.pod_logs_dir.unwrap_or("/var/log/pods".into()),
            resolv_conf: flags.resolv_conf.or(file.resolv_conf).unwrap_or_else(crate::config::resolver::file),
            cluster_dns: file.cluster_dns,
            cluster_domain: file.cluster_domain.unwrap_or("cluster.local".into()),
            register: flags.register_node && file.register_node.unwrap_or(true),
            cni_conf: flags.cni_conf_dir.filter(|directory| !directory.is_empty()).map(PathBuf::from),
            cni_data: flags.cni_data_dir,
            policy_gate: flags.network_policy_gate_file,
            boot_id_file: flags
                .boot_id_file
                .or(file.boot_id_file)
                .unwrap_or("/proc/sys/kernel/random/boot_id".into()),
            rotate: file.rotate_certificates.unwrap_or(true),
            status_update: interval(&file.node_status_update_frequency, 10, "nodeStatusUpdateFrequency")?,
            status_report: interval(&file.node_status_report_frequency, 300, "nodeStatusReportFrequency")?,
            status_max_images: usize::try_from(file.node_status_max_images.unwrap_or(50))
                .unwrap_or(usize::MAX),
            lease_seconds,
            self_fence_after: self_fence_after(flags.self_fence_after, lease_seconds)?,
            pod_pids_limit: file.pod_pids_limit.max(0),
            cpu_quota: file.cpu_cfs_quota.unwrap_or(true),
            storage_isolation: file.local_storage_capacity_isolation.unwrap_or(true),
            log_files: file.container_log_max_files.unwrap_or(5).max(2),
            seccomp_default: file.seccomp_default.unwrap_or(false),
            unsafe_sysctls: unsafe_sysctls(file.allowed_unsafe_sysctls)?,
            single_process_oom_kill: file.single_process_oom_kill.unwrap_or(false),
            provider_id: file.provider_id,
            oom_score_adj: file.oom_score_adj.unwrap_or(-999),
            max_open_files: file.max_open_files.unwrap_or(1_000_000),
            ignored,
        })
    }

    /// The directory that holds one directory per pod.
    #[must_use]
    pub fn pods(&self) -> PathBuf {
        self.root.join(POD_DIRECTORIES)
    }

    /// The disk of the local volumes.
    pub(crate) fn volume_space(&self) -> volume_node::Space {
        let thresholds = self.thresholds.clone();
        volume_node::Space::new(&self.root, &self.pods(), move |resource, total| {
            thresholds.highest(resource, total)
        })
    }

    /// The directory of a pod's volumes and files.
    #[must_use]
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.pods().join(uid)
    }
}

fn node_name(flags: &Flags) -> Result<String> {
    let name = match &flags.hostname_override {
        Some(name) => name.clone(),
        None => {
            let name =
                nix::unistd::gethostname().map_err(|error| invalid(format!("no host name: {error}")))?;
            name.to_string_lossy().into_owned()
        }
    };
    let name = name.trim().to_lowercase();
    let fine = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '.';
    if name.is_empty() || name.len() > 253 || !name.chars().all(fine) {
        return Err(invalid(format!("node name \"{name}\" is not a DNS name: set --hostname-override")));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_namespaced_sysctls_can_be_allowed() {
        let allowed = |one: &str| unsafe_sysctls(vec![one.to_owned()]);
        assert_eq!(allowed("net/core/*").unwrap(), ["net.core.*"]);
        assert!(allowed("vm.swappiness").is_err());
    }

    #[test]
    fn self_fencing_needs_three_renewal_periods() {
        let after = |seconds: u64| self_fence_after(Duration::from_secs(seconds), 20);
        assert_eq!(after(0).unwrap(), None);
        assert_eq!(after(15).unwrap(), Some(Duration::from_secs(15)));
        assert!(after(14).unwrap_err().to_string().contains("use at least 15s"));
    }

    #[test]
    fn taints() {
        assert_eq!(taint("a=b:NoSchedule").unwrap().value.as_deref(), Some("b"));
        assert!(taint("a=b").is_err());
        assert!(taint("a:Never").is_err());
    }
}

//! Parses the `KubeletConfiguration` file.
//!
//! A field that does not exist upstream is an error. A field that exists upstream but is not implemented here is
//! logged in a warning.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::Taint;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{invalid, overrides::Overrides};
use crate::{Error, config::shutdown_groups::Group, error::Result};

/// All fields of upstream's KubeletConfiguration.
const UPSTREAM_FIELDS: &str = "kind apiVersion enableServer staticPodPath podLogsDir syncFrequency fileCheckFrequency httpCheckFrequency \
staticPodURL staticPodURLHeader address port readOnlyPort tlsCertFile tlsPrivateKeyFile tlsCipherSuites tlsMinVersion \
tlsCurvePreferences rotateCertificates serverTLSBootstrap authentication authorization registryPullQPS registryBurst \
imagePullCredentialsVerificationPolicy preloadedImagesVerificationAllowlist eventRecordQPS eventBurst \
enableDebuggingHandlers enableContentionProfiling healthzPort healthzBindAddress oomScoreAdj clusterDomain clusterDNS \
streamingConnectionIdleTimeout nodeStatusUpdateFrequency nodeStatusReportFrequency nodeLeaseDurationSeconds \
imageMinimumGCAge imageMaximumGCAge imageGCHighThresholdPercent imageGCLowThresholdPercent volumeStatsAggPeriod \
kubeletCgroups systemCgroups cgroupRoot cgroupsPerQOS cgroupDriver cpuManagerPolicy singleProcessOOMKill \
cpuManagerPolicyOptions cpuManagerReconcilePeriod memoryManagerPolicy topologyManagerPolicy topologyManagerScope \
topologyManagerPolicyOptions qosReserved runtimeRequestTimeout hairpinMode maxPods podCIDR podPidsLimit resolvConf \
runOnce cpuCFSQuota cpuCFSQuotaPeriod nodeStatusMaxImages maxOpenFiles contentType kubeAPIQPS kubeAPIBurst \
serializeImagePulls maxParallelImagePulls evictionHard evictionSoft evictionSoftGracePeriod \
evictionPressureTransitionPeriod evictionMaxPodGracePeriod evictionMinimumReclaim mergeDefaultEvictionSettings \
podsPerCore enableControllerAttachDetach protectKernelDefaults makeIPTablesUtilChains iptablesMasqueradeBit \
iptablesDropBit featureGates failSwapOn memorySwap containerLogMaxSize containerLogMaxFiles containerLogMaxWorkers \
containerLogMonitorInterval configMapAndSecretChangeDetectionStrategy systemReserved kubeReserved reservedSystemCPUs \
showHiddenMetricsForVersion systemReservedCgroup kubeReservedCgroup enforceNodeAllocatable allowedUnsafeSysctls \
volumePluginDir providerID kernelMemcgNotification logging enableSystemLogHandler enableSystemLogQuery \
shutdownGracePeriod shutdownGracePeriodCriticalPods shutdownGracePeriodByPodPriority crashLoopBackOff reservedMemory \
enableProfilingHandler enableDebugFlagsHandler seccompDefault memoryThrottlingFactor registerWithTaints registerNode \
tracing localStorageCapacityIsolation containerRuntimeEndpoint imageServiceEndpoint failCgroupV1 userNamespaces \
bootIDFile";

/// Fields that are not implemented, with the value that matches this kubelet's fixed behaviour.
const FIXED_FIELDS: [(&str, &str); 12] = [
    ("kind", "KubeletConfiguration"),
    ("apiVersion", "kubelet.config.k8s.io/v1beta1"),
    ("enableServer", "true"),
    ("cgroupsPerQOS", "true"),
    ("cpuCFSQuota", "true"),
    ("cpuManagerPolicy", "none"),
    ("memoryManagerPolicy", "None"),
    ("topologyManagerPolicy", "none"),
    ("enableControllerAttachDetach", "true"),
    ("failSwapOn", "false"),
    ("enableDebuggingHandlers", "true"),
    ("contentType", "application/json"),
];

/// The fields that this kubelet implements.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct File {
    pub(super) address: Option<String>,
    pub(super) port: Option<u16>,
    pub(super) healthz_port: Option<u16>,
    pub(super) healthz_bind_address: Option<String>,
    pub(super) tls_cert_file: Option<PathBuf>,
    pub(super) tls_private_key_file: Option<PathBuf>,
    #[serde(rename = "serverTLSBootstrap")]
    pub(super) server_tls_bootstrap: Option<bool>,
    pub(super) rotate_certificates: Option<bool>,
    pub(super) authentication: Value,
    pub(super) authorization: Value,
    pub(super) cluster_domain: Option<String>,
    #[serde(rename = "clusterDNS")]
    pub(super) cluster_dns: Vec<String>,
    pub(super) resolv_conf: Option<PathBuf>,
    pub(super) static_pod_path: Option<PathBuf>,
    pub(super) pod_logs_dir: Option<PathBuf>,
    pub(super) node_status_update_frequency: Option<String>,
    pub(super) node_status_report_frequency: Option<String>,
    pub(super) node_lease_duration_seconds: Option<i32>,
    pub(super) cgroup_root: Option<String>,
    pub(super) cgroup_driver: Option<String>,
    pub(super) max_pods: Option<i64>,
    pub(super) system_reserved: BTreeMap<String, String>,
    pub(super) kube_reserved: BTreeMap<String, String>,
    pub(super) eviction_hard: BTreeMap<String, String>,
    pub(super) eviction_soft: BTreeMap<String, String>,
    pub(super) eviction_soft_grace_period: BTreeMap<String, String>,
    pub(super) eviction_minimum_reclaim: BTreeMap<String, String>,
    pub(super) eviction_pressure_transition_period: Option<String>,
    pub(super) eviction_max_pod_grace_period: i64,
    pub(super) merge_default_eviction_settings: bool,
    pub(super) shutdown_grace_period: Option<String>,
    pub(super) shutdown_grace_period_critical_pods: Option<String>,
    pub(super) shutdown_grace_period_by_pod_priority: Vec<Group>,
    #[serde(rename = "imageMinimumGCAge")]
    pub(super) image_minimum_gc_age: Option<String>,
    #[serde(rename = "imageGCHighThresholdPercent")]
    pub(super) image_gc_high_threshold_percent: Option<u64>,
    #[serde(rename = "imageGCLowThresholdPercent")]
    pub(super) image_gc_low_threshold_percent: Option<u64>,
    pub(super) container_log_max_size: Option<String>,
    pub(super) container_log_max_files: Option<usize>,
    pub(super) container_runtime_endpoint: Option<String>,
    pub(super) register_with_taints: Vec<Taint>,
    pub(super) register_node: Option<bool>,
    pub(super) seccomp_default: Option<bool>,
    pub(super) allowed_unsafe_sysctls: Vec<String>,
    #[serde(rename = "singleProcessOOMKill")]
    pub(super) single_process_oom_kill: Option<bool>,
    #[serde(rename = "providerID")]
    pub(super) provider_id: Option<String>,
    #[serde(rename = "bootIDFile")]
    pub(super) boot_id_file: Option<PathBuf>,
    pub(super) enforce_node_allocatable: Option<Vec<String>>,
    #[serde(flatten)]
    pub(super) pulls: super::pulls::Fields,
}

/// Reads the file and applies the flags; without a path, only they set fields.
///
/// # Errors
/// When the file cannot be read or is not a KubeletConfiguration.
pub(super) fn read(path: Option<&Path>, flags: &Overrides) -> Result<File> {
    let Some(path) = path else { return with_flags(serde_json::json!({}), flags).map_err(invalid) };
    let text = std::fs::read_to_string(path).map_err(Error::file("read the configuration file", path))?;
    parse(&text, flags).map_err(|error| invalid(format!("--config {}: {error}", path.display())))
}

fn parse(text: &str, flags: &Overrides) -> std::result::Result<File, String> {
    let value: Value = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
    let Value::Object(fields) = &value else { return Err("it is not a YAML mapping".into()) };
    if fields.get("kind").and_then(Value::as_str) != Some("KubeletConfiguration") {
        return Err("kind must be KubeletConfiguration".into());
    }
    if fields.get("apiVersion").and_then(Value::as_str) != Some("kubelet.config.k8s.io/v1beta1") {
        return Err("apiVersion must be kubelet.config.k8s.io/v1beta1".into());
    }
    let known: std::collections::BTreeSet<&str> = UPSTREAM_FIELDS.split_whitespace().collect();
    if let Some(unknown) = fields.keys().find(|key| !known.contains(key.as_str())) {
        return Err(format!("unknown field \"{unknown}\""));
    }
    let ignored = ignored(fields);
    if !ignored.is_empty() {
        let fields = ignored.join(", ");
        tracing::warn!(fields, "ignoring configuration fields that this kubelet does not implement");
    }
    with_flags(value, flags)
}

fn with_flags(mut value: Value, flags: &Overrides) -> std::result::Result<File, String> {
    flags.apply(&mut value);
    serde_json::from_value(value).map_err(|error| error.to_string())
}

/// The fields that request behaviour that this kubelet does not implement.
fn ignored(fields: &serde_json::Map<String, Value>) -> Vec<&str> {
    let done = serde_json::to_value(File::default()).unwrap_or_default();
    let is_unset = |value: &Value| match value {
        Value::Null => true,
        Value::Bool(_) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty() || text == "0s",
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
    };
    let is_met = |key: &str, value: &Value| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        FIXED_FIELDS.iter().any(|(field, met)| *field == key && *met == text)
    };
    let asks = |(key, value): &(&String, &Value)| {
        done.get(key.as_str()).is_none() && !is_unset(value) && !is_met(key, value)
    };
    fields.iter().filter(asks).map(|(key, _)| key.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";

    #[test]
    fn files_are_strict() {
        let check = |rest: &str, error: Option<&str>| {
            let result = parse(&format!("{HEAD}{rest}"), &Overrides::default()).err();
            assert_eq!(result.as_deref(), error, "{rest}");
        };
        check("clusterDNS: [10.96.0.10]\nmaxPods: 20\n", None);
        check("featureGates: {A: true}\n", None);
        check("clusterDns: []\n", Some("unknown field \"clusterDns\""));
        assert_eq!(
            parse("kind: Pod", &Overrides::default()).err().as_deref(),
            Some("kind must be KubeletConfiguration")
        );
    }

    #[test]
    fn unimplemented_fields_are_reported() {
        let text = format!(
            "{HEAD}staticPodPath: /etc/kubernetes/manifests\nmaxPods: 20\nshutdownGracePeriod: 0s\nfailSwapOn: true\n\
             cgroupsPerQOS: true\nlogging: {{}}\nmemorySwap: {{swapBehavior: LimitedSwap}}\n"
        );
        let value: Value = serde_saphyr::from_str(&text).unwrap();
        assert_eq!(ignored(value.as_object().unwrap()), ["failSwapOn", "memorySwap"]);
    }
}

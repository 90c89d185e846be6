//! Parses the `KubeletConfiguration` file and its drop-ins.
//!
//! A field is implemented, or listed in `ignored`. Any other is an error.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::Taint;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use serde_saphyr::options::DuplicateKeyPolicy;

use super::{ignored, invalid, overrides::Overrides, security::Security};
use crate::{Error, config::shutdown_groups::Group, error::Result};

/// The numbers for which zero means the default.
const NONZERO_FIELDS: [&str; 4] = ["port", "maxPods", "maxOpenFiles", "nodeLeaseDurationSeconds"];
/// The paths that are relative to the directory of the file.
const PATH_FIELDS: [&str; 6] = [
    "/staticPodPath",
    "/podLogsDir",
    "/resolvConf",
    "/tlsCertFile",
    "/tlsPrivateKeyFile",
    "/authentication/x509/clientCAFile",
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
    pub(super) tls_min_version: Value,
    pub(super) tls_cipher_suites: Value,
    pub(super) tls_curve_preferences: Value,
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
    pub(super) enable_server: Option<bool>,
    pub(super) enable_debugging_handlers: Option<bool>,
    pub(super) enable_system_log_handler: Option<bool>,
    pub(super) enable_system_log_query: Option<bool>,
    pub(super) node_status_max_images: Option<i32>,
    pub(super) pods_per_core: i64,
    pub(super) pod_pids_limit: i64,
    #[serde(rename = "cpuCFSQuota")]
    pub(super) cpu_cfs_quota: Option<bool>,
    #[serde(rename = "reservedSystemCPUs")]
    pub(super) reserved_system_cpus: Option<String>,
    pub(super) crash_loop_back_off: Value,
    pub(super) local_storage_capacity_isolation: Option<bool>,
    #[serde(rename = "imageMaximumGCAge")]
    pub(super) image_maximum_gc_age: Option<String>,
    pub(super) container_log_monitor_interval: Option<String>,
    pub(super) oom_score_adj: Option<i32>,
    pub(super) max_open_files: Option<u64>,
    #[serde(skip)]
    pub(super) security: Security,
    /// The settings that ask for what this kubelet does not do, each with the reason.
    #[serde(skip)]
    pub(super) ignored: Vec<(&'static str, &'static str)>,
    #[serde(flatten)]
    pub(super) pulls: super::pulls::Fields,
}

impl File {
    /// The fields that have a value.
    pub(super) fn set_fields(&self) -> Value {
        let Value::Object(fields) = json!(self) else { return json!({}) };
        fields.into_iter().filter(|(_, value)| !value.is_null()).collect()
    }
}

/// Reads the file, then the drop-ins below `directory`, and applies the flags.
///
/// # Errors
/// When a file cannot be read or is not a KubeletConfiguration.
pub(super) fn read(path: Option<&Path>, directory: Option<&Path>, flags: &Overrides) -> Result<File> {
    let drop_ins = directory.map(drop_ins).transpose()?.unwrap_or_default();
    let mut all = json!({});
    for path in path.into_iter().chain(drop_ins.iter().map(PathBuf::as_path)) {
        let text = fs::read_to_string(path).map_err(Error::file("read the configuration file", path))?;
        let mut fields =
            parse(&text).map_err(|error| invalid(format!("--config {}: {error}", path.display())))?;
        resolve_paths(&mut fields, path.parent().unwrap_or(path));
        merge(&mut all, fields);
    }
    remove_zeros(&mut all);
    flags.apply(&mut all);
    let security = Security::new(&all);
    let ignored = [ignored::find(&all), security.invalid.clone()].concat();
    let file: File = serde_json::from_value(all).map_err(|error| invalid(error.to_string()))?;
    Ok(File { security, ignored, ..file })
}

/// The `*.conf` files in a directory and its subdirectories, in alphabetical order.
fn drop_ins(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).map_err(Error::file("read --config-dir", directory))?;
    let mut entries: Vec<_> = entries.flatten().collect();
    entries.sort_by_key(fs::DirEntry::file_name);
    let mut files = Vec::new();
    for entry in entries {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            files.extend(drop_ins(&entry.path())?);
        } else if entry.path().extension().is_some_and(|end| end == "conf") {
            files.push(entry.path());
        }
    }
    Ok(files)
}

fn parse(text: &str) -> std::result::Result<Value, String> {
    // Scripts append settings, also ones that the file already has.
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
    let value: Value =
        serde_saphyr::from_str_with_options(text, options).map_err(|error| error.to_string())?;
    let Value::Object(mut fields) = value else { return Err("it is not a YAML mapping".into()) };
    for (key, expect) in [("kind", "KubeletConfiguration"), ("apiVersion", "kubelet.config.k8s.io/v1beta1")] {
        if fields.remove(key).is_none_or(|value| value != expect) {
            return Err(format!("{key} must be {expect}"));
        }
    }
    let implemented = json!(File::default());
    if let Some(unknown) =
        fields.keys().find(|key| implemented.get(key).is_none() && !ignored::is_listed(key))
    {
        return Err(format!("unknown field \"{unknown}\""));
    }
    let fields = Value::Object(fields);
    File::deserialize(&fields).map_err(|error| error.to_string())?;
    Ok(fields)
}

fn resolve_paths(fields: &mut Value, directory: &Path) {
    for pointer in PATH_FIELDS {
        if let Some(Value::String(path)) = fields.pointer_mut(pointer).filter(|path| **path != "") {
            *path = directory.join(&*path).to_string_lossy().into_owned();
        }
    }
}

/// Maps are merged, and any other value is replaced.
fn merge(earlier: &mut Value, later: Value) {
    match (earlier, later) {
        (Value::Object(earlier), Value::Object(later)) => {
            later
                .into_iter()
                .for_each(|(key, value)| merge(earlier.entry(key).or_insert(Value::Null), value));
        }
        (earlier, later) => *earlier = later,
    }
}

/// Removes the zero values that stand for the default; kubeadm writes many. An empty `resolvConf` means no file.
fn remove_zeros(fields: &mut Value) {
    let is_zero = |key: &str, value: &Value| {
        *value == "0s"
            || (*value == "" && key != "resolvConf")
            || (*value == 0 && NONZERO_FIELDS.contains(&key))
    };
    if let Some(fields) = fields.as_object_mut() {
        fields.retain(|key, value| !is_zero(key, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";

    #[test]
    fn files_are_strict() {
        let check = |rest: &str, error: Option<&str>| {
            assert_eq!(parse(&format!("{HEAD}{rest}")).err().as_deref(), error, "{rest}");
        };
        check("clusterDNS: [10.96.0.10]\nmaxPods: 20\n", None);
        assert_eq!(parse(&format!("{HEAD}maxPods: 1\nmaxPods: 2\n")), Ok(json!({"maxPods": 2})));
        check("featureGates: {A: true}\n", None);
        check("clusterDns: []\n", Some("unknown field \"clusterDns\""));
        assert_eq!(parse("kind: Pod").err().as_deref(), Some("kind must be KubeletConfiguration"));
    }

    #[test]
    fn each_of_upstreams_fields_is_implemented_or_listed() {
        let implemented = json!(File::default());
        for field in include_str!("upstream_fields.txt").split_whitespace() {
            assert_ne!(implemented.get(field).is_some(), ignored::is_listed(field), "{field}");
        }
    }

    #[test]
    fn drop_ins_override_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let (path, directory) = (folder.path().join("config.yaml"), folder.path().join("d"));
        fs::create_dir_all(directory.join("20")).unwrap();
        for (name, text) in [
            (
                "config.yaml",
                "maxPods: 1\nclusterDNS: [a]\nkubeReserved: {cpu: '1'}\nstaticPodPath: manifests",
            ),
            ("d/10.conf", "maxPods: 2\nclusterDNS: [b]\nkubeReserved: {memory: 1Gi}\nreadOnlyPort: 1"),
            ("d/20/a.conf", "maxPods: 3\nport: 0\nimageMinimumGCAge: 0s\ncontainerRuntimeEndpoint: ''"),
            ("d/30.conf.bak", "maxPods: 4"),
        ] {
            fs::write(folder.path().join(name), format!("{HEAD}{text}")).unwrap();
        }
        let file = read(Some(&path), Some(&directory), &Overrides::default()).unwrap();
        assert_eq!((file.max_pods, file.kube_reserved.len()), (Some(3), 2));
        assert_eq!((file.cluster_dns, file.ignored[0].0), (vec!["b".to_owned()], "readOnlyPort"));
        assert_eq!(file.static_pod_path, Some(folder.path().join("manifests")));
        assert_eq!(
            (file.port, file.image_minimum_gc_age, file.container_runtime_endpoint),
            (None, None, None)
        );
    }
}

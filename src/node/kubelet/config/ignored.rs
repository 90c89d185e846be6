//! The settings of upstream's KubeletConfiguration that this kubelet does not implement. The manual has the same table.
//!
//! A value that asks for another behavior is refused, unless the node has run with it already. The
//! kubelet then starts, and `trireme doctor` names the setting.

use std::{fs, io, path::Path};

use serde_json::Value;

use crate::{Error, error::Result, os::atomic_file};

/// The file in the root directory that `trireme doctor` reads.
const REPORT_FILE: &str = "ignored-settings";
/// The file in the root directory with the settings that the node may keep.
const TOLERATED_FILE: &str = "tolerated-settings";

/// Settings, and what the kubelet does in their place. A setting is `PATH=VALUE|VALUE…`, with the values that are
/// accepted: upstream's default where it makes no difference, and the value that describes this kubelet.
#[rustfmt::skip]
const IGNORED: [(&str, &str); 19] = [
    ("featureGates", "The features are fixed, as for `--feature-gates`"),
    ("cpuManagerPolicy=none cpuManagerPolicyOptions cpuManagerReconcilePeriod=10s memoryManagerPolicy=None reservedMemory \
      topologyManagerPolicy=none topologyManagerScope=container topologyManagerPolicyOptions",
        "No container gets CPUs or NUMA nodes of its own"),
    ("cgroupsPerQOS=true qosReserved cpuCFSQuotaPeriod=100ms memoryThrottlingFactor=0.9",
        "Each QoS class and pod has a cgroup. Classes have no memory limit, and the CPU period is 100 ms"),
    ("kubeletCgroups systemCgroups kubeReservedCgroup systemReservedCgroup", "Only the cgroups of pods are created and limited"),
    ("failSwapOn=false memorySwap=NoSwap", "The kubelet starts on a node with swap, and containers get none"),
    ("failCgroupV1=false protectKernelDefaults=false", "The kubelet starts with either cgroup version, and with any kernel settings"),
    ("kernelMemcgNotification=false", "Memory is checked every 10 s"),
    ("userNamespaces=65536", "A pod gets 65,536 IDs"),
    ("staticPodURL staticPodURLHeader httpCheckFrequency=20s fileCheckFrequency=20s runOnce=false",
        "Static pods come from files, which inotify watches. Without an event, they are read at least every 20 s"),
    ("syncFrequency=1m|30s configMapAndSecretChangeDetectionStrategy=Watch|Get", "ConfigMaps and Secrets are requested every 30 s"),
    ("imageServiceEndpoint runtimeRequestTimeout=2m", "Images are the container runtime's, and its requests time out after 2 minutes"),
    ("containerLogMaxWorkers=1", "Logs are rotated one at a time"),
    ("enableControllerAttachDetach=true volumePluginDir=/usr/libexec/kubernetes/kubelet-plugins/volume/exec/ volumeStatsAggPeriod=1m",
        "The controller manager attaches volumes, there is no FlexVolume, and volumes are measured every minute"),
    ("podCIDR hairpinMode=promiscuous-bridge|hairpin-veth makeIPTablesUtilChains=true|false iptablesMasqueradeBit=14 iptablesDropBit=15",
        "The network is left to the Node's pod CIDR, the CNI plug-in and kube-proxy"),
    ("kubeAPIQPS=50 kubeAPIBurst=100 eventRecordQPS=50 eventBurst=100 contentType=application/json|application/vnd.kubernetes.protobuf",
        "Requests are JSON and have no rate limit"),
    ("serverTLSBootstrap=true", "Without `tlsCertFile`, the serving certificate is always requested, because the API server verifies it"),
    ("readOnlyPort streamingConnectionIdleTimeout=4h", "No port serves pods without authentication, and the runtime closes idle streams"),
    ("enableProfilingHandler=true|false enableContentionProfiling=false enableDebugFlagsHandler=true|false", "`/debug` is not served"),
    ("logging=text|5s tracing showHiddenMetricsForVersion", "Logs are text, with the verbosity of `--v`. There are no traces or hidden metrics"),
];

/// The path and the harmless values of each setting of a row.
fn settings(row: &'static str) -> impl Iterator<Item = (&'static str, &'static str)> {
    row.split_whitespace().map(|setting| setting.split_once('=').unwrap_or((setting, "")))
}

fn all() -> impl Iterator<Item = (&'static str, &'static str)> {
    IGNORED.iter().flat_map(|(row, _)| settings(row))
}

/// Whether the table has this top-level field.
pub(super) fn is_listed(field: &str) -> bool {
    all().any(|(path, _)| path == field)
}

/// The settings of a configuration that ask for something that this kubelet does not do, each with what it does.
pub(super) fn find(file: &Value) -> Vec<(&'static str, &'static str)> {
    let asks = |(path, harmless): &(&str, &str)| !is_harmless(&file[*path], harmless) && !is_met(path, file);
    let of_row = |&(row, instead): &(&'static str, &'static str)| {
        settings(row).filter(asks).map(move |(path, _)| (path, instead))
    };
    IGNORED.iter().flat_map(of_row).collect()
}

/// Whether a setting describes this kubelet, in a way that the table cannot express.
fn is_met(path: &str, file: &Value) -> bool {
    let is_fixed =
        |(name, value): (&String, &Value)| serve::gates::value(name).is_some_and(|fixed| *value == fixed);
    match path {
        "featureGates" => file[path].as_object().is_some_and(|gates| gates.iter().all(is_fixed)),
        "imageServiceEndpoint" => file[path] == file["containerRuntimeEndpoint"],
        "serverTLSBootstrap" => !file["tlsCertFile"].is_null(),
        _ => false,
    }
}

/// Refuses the settings that were `found`, except those that the node in `root` had before. Returns the names of these.
pub(super) fn tolerated(
    root: &Path,
    has_run: bool,
    found: &[(&'static str, &'static str)],
) -> Result<Vec<&'static str>> {
    let listed = fs::read_to_string(root.join(TOLERATED_FILE));
    let is_tolerated = |path: &str| match &listed {
        Ok(listed) => listed.lines().any(|line| line == path),
        // A node that has run and lacks that file may have had any setting.
        Err(_) => has_run,
    };
    let new = found.iter().filter(|(path, _)| !is_tolerated(path));
    let refused: Vec<String> = new.map(|(path, why)| format!("{path} ({why})")).collect();
    if refused.is_empty() {
        return Ok(found.iter().map(|(path, _)| *path).collect());
    }
    Err(Error::Config(format!(
        "these settings would have no effect, so remove or correct them: {}",
        refused.join("; ")
    )))
}

/// Whether every part of the value is unset, or is one of `harmless`.
fn is_harmless(value: &Value, harmless: &str) -> bool {
    let text = match value {
        Value::Null => return true,
        Value::Array(list) => return list.iter().all(|item| is_harmless(item, harmless)),
        Value::Object(map) => return map.values().all(|item| is_harmless(item, harmless)),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let duration = |text: &str| serve::flags::duration(text).ok();
    let is_same = |one: &str| one == text || duration(one).is_some_and(|one| Some(one) == duration(&text));
    harmless.split('|').chain(["", "0"]).any(is_same)
}

/// Logs the ignored settings, and records them for `trireme doctor` and for the next start.
pub(crate) fn report(root: &Path, names: &[&str]) {
    let text: String = names.iter().flat_map(|name| [*name, "\n"]).collect();
    let tolerated = fs::create_dir_all(root)
        .and_then(|()| atomic_file::write_synced(&root.join(TOLERATED_FILE), text.as_bytes()));
    let path = root.join(REPORT_FILE);
    let written = if names.is_empty() {
        fs::remove_file(&path)
            .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
    } else {
        tracing::warn!(
            fields = names.join(", "),
            "ignoring configuration fields that this kubelet does not implement"
        );
        atomic_file::write(&path, text.as_bytes())
    };
    if let Err(error) = tolerated.and(written) {
        tracing::warn!(root = %root.display(), %error, "cannot record the ignored settings");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_this_table() {
        let row = |(row, instead): &(&'static str, &str)| {
            let names: Vec<String> = settings(row).map(|(path, _)| format!("`{path}`")).collect();
            format!("| {} | {instead} |\n", names.join(", "))
        };
        let table =
            format!("| Setting | Behavior |\n|---|---|\n{}\n", IGNORED.iter().map(row).collect::<String>());
        let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/compatibility.md");
        assert!(fs::read_to_string(manual).unwrap().contains(&table), "the manual must have:\n{table}");
    }

    #[test]
    fn only_settings_that_ask_for_something_are_named() {
        for (text, expect) in [
            ("{maxPods: 20, failSwapOn: true, cgroupsPerQOS: true, logging: {}}", &["failSwapOn"][..]),
            ("memorySwap: {swapBehavior: LimitedSwap}", &["memorySwap"]),
            ("{memorySwap: {swapBehavior: NoSwap}, syncFrequency: 60s, readOnlyPort: 0}", &[]),
            ("{readOnlyPort: 10255, featureGates: {A: false}}", &["featureGates", "readOnlyPort"]),
            ("featureGates: {RotateKubeletServerCertificate: true, MemoryQoS: false}", &[]),
            ("featureGates: {MemoryQoS: true}", &["featureGates"]),
            ("{imageServiceEndpoint: a, containerRuntimeEndpoint: a}", &[]),
            ("logging: {format: json}", &["logging"]),
            ("serverTLSBootstrap: false", &["serverTLSBootstrap"]),
            ("{serverTLSBootstrap: false, tlsCertFile: /a}", &[]),
            // As kubeadm writes them.
            ("logging: {flushFrequency: 0, options: {json: {infoBufferSize: '0'}}, verbosity: 0}", &[]),
            ("{authorization: {webhook: {cacheAuthorizedTTL: 0s}}, syncFrequency: 0s, memorySwap: {}}", &[]),
        ] {
            let found = find(&serde_saphyr::from_str(text).unwrap());
            assert_eq!(Vec::from_iter(found.iter().map(|(path, _)| *path)), expect, "{text}");
        }
    }

    #[test]
    fn the_report_follows_the_configuration() {
        let root = tempfile::tempdir().unwrap();
        let reported = |names: &[&str]| {
            report(root.path(), names);
            fs::read_to_string(root.path().join(REPORT_FILE)).ok()
        };
        assert_eq!(reported(&["a", "b"]).as_deref(), Some("a\nb\n"));
        assert_eq!(reported(&[]), None);
    }

    #[test]
    fn a_node_keeps_only_the_settings_that_it_has_run_with() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let start = |has_run, names: &[&'static str]| {
            let found = Vec::from_iter(names.iter().map(|name| (*name, "why")));
            tolerated(root, has_run, &found).map(|names| report(root, &names)).is_ok()
        };
        assert!(!start(false, &["a"]), "a new node");
        let starts = |names: &[&'static str]| start(true, names);
        assert!(starts(&["a", "b"]) && starts(&["a", "b"]), "an upgraded node");
        assert!(!starts(&["a", "b", "c"]));
        assert!(starts(&["a"]) && !starts(&["a", "b"]));
        assert!(starts(&[]) && !starts(&["a"]));
    }
}

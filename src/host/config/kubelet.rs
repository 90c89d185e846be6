//! The kubelet's configuration file. It is written once, when the host becomes a Node; the operator may then
//! edit it.

use std::path::Path;

use serde_json::{Map, Value, json};

use crate::config::components::{Cluster, Host, Role, SharedMachine};

/// The CPU and memory reserved for a master's control plane.
const RESERVED: [(&str, &str); 2] = [("cpu", "200m"), ("memory", "512Mi")];

/// The settings in a host's file; none if it cannot be read.
pub(crate) fn read(host: &Host) -> Map<String, Value> {
    let text = std::fs::read_to_string(host.paths.kubelet.join("config.yaml")).unwrap_or_default();
    serde_saphyr::from_str(&text).unwrap_or_default()
}

/// The file's text, with the settings for which the kubelet has no flags. Pods inherit the name servers in `resolvers`.
#[must_use]
pub fn kubelet_config(cluster: &Cluster, host: &Host, resolvers: &Path) -> String {
    let mut config = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {
            "x509": {"clientCAFile": host.pki("ca.crt")},
            "webhook": {"enabled": true},
            "anonymous": {"enabled": false},
        },
        "authorization": {"mode": "Webhook"},
        "clusterDNS": [cluster.settings.dns_address()],
        "clusterDomain": cluster.settings.cluster_domain,
        "resolvConf": resolvers,
        "staticPodPath": host.config("manifests"),
        "serverTLSBootstrap": true,
        "rotateCertificates": true,
        // With the default of one, a hanging registry would block pulls from all other registries.
        "maxParallelImagePulls": 5,
    });
    if cluster.short_timers {
        config["nodeLeaseDurationSeconds"] = 10.into();
        config["nodeStatusUpdateFrequency"] = "2s".into();
    } else if cluster.settings.failover().is_some() {
        // The kubelet renews its Lease at intervals of a quarter of this duration.
        config["nodeLeaseDurationSeconds"] = 20.into();
    }
    if host.role == Role::Master && host.paths.shared_machine.is_none() {
        config["kubeReserved"] = RESERVED.into_iter().collect();
    }
    if let Some(SharedMachine { logs, .. }) = &host.paths.shared_machine {
        // All hosts share the machine's disk, so the default threshold of 10 % free is not appropriate.
        config["evictionHard"] = json!({"memory.available": "100Mi", "nodefs.available": "1Gi"});
        // Image garbage collection is off, because imported images cannot be pulled again.
        config["imageGCHighThresholdPercent"] = 100.into();
        config["podLogsDir"] = json!(logs);
    } else {
        config["shutdownGracePeriod"] = "90s".into();
        config["shutdownGracePeriodCriticalPods"] = "15s".into();
    }
    serde_saphyr::to_string(&config).expect("plain data becomes YAML")
}

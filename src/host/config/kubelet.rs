//! The kubelet's configuration file. It is written when the host becomes a Node, and the operator may then edit it.
//! Later, Trireme only appends defaults that it lacks.

use std::path::Path;

use serde_json::{Map, Value, json};

use crate::{
    components::{Cluster, Host},
    paths::SharedMachine,
};

/// The CPU and memory reserved for a master's control plane.
const RESERVED: [(&str, &str); 2] = [("cpu", "200m"), ("memory", "512Mi")];

/// The beginnings of the keys that an existing file may lack, for example after a change of `pod-failover`. The keys with one
/// beginning must fit each other, so the operator's choice of one replaces all.
const LATER_DEFAULTS: [&str; 2] = ["shutdownGracePeriod", "nodeLeaseDurationSeconds"];

/// A file's text with the `LATER_DEFAULTS` that it lacks. It stays as it is if lines cannot be appended, as to JSON.
pub fn with_later_defaults(text: &str, cluster: &Cluster, host: &Host) -> String {
    let parse = |text: &str| serde_saphyr::from_str::<Map<String, Value>>(text).unwrap_or_default();
    let mut all = parse(text);
    let is_missing = |start: &str| all.keys().all(|key| !key.starts_with(start));
    let mut added = parse(&kubelet_config(cluster, host, Path::new("")));
    added.retain(|key, _| LATER_DEFAULTS.iter().any(|start| key.starts_with(start) && is_missing(start)));
    if all.is_empty() || added.is_empty() {
        return text.into();
    }
    let lines = serde_saphyr::to_string(&added).expect("plain data becomes YAML");
    let extended = format!("{}\n{lines}", text.trim_end());
    all.extend(added);
    if parse(&extended) == all { extended } else { text.into() }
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
        "staticPodPath": host.paths.manifests(),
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
    if host.is_master() && host.paths.shared_machine.is_none() {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{components::Role, settings::Settings, setup::Setup};

    #[test]
    fn an_earlier_file_gains_the_defaults_and_keeps_the_operators_edits() {
        let cluster = Cluster { settings: Settings::of_new_cluster(), ..Cluster::default() };
        let host = Setup::example(Role::Worker).host;
        let extend = |text: &str| with_later_defaults(text, &cluster, &host);
        assert_eq!(
            extend("maxPods: 5 # few"),
            "maxPods: 5 # few\nnodeLeaseDurationSeconds: 20\nshutdownGracePeriod: 90s\nshutdownGracePeriodCriticalPods: 15s\n"
        );
        let new = kubelet_config(&cluster, &host, Path::new("/etc/resolv.conf"));
        for kept in
            [&new, "shutdownGracePeriod: 0s\nnodeLeaseDurationSeconds: 60\n", "{\"maxPods\": 5}", "a: [", ""]
        {
            assert_eq!(extend(kept), kept);
        }
    }
}

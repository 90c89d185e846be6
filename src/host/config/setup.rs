//! A host's saved setup (`host.json`): its role, and its copy of the cluster's settings and masters.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{
    components::{API_PORT, Cluster, Host, Role, url},
    options::Options,
    units::Unit,
};

/// The seconds of lag from which the quorum cannot rely on a store member. The alert has the same.
pub const MAX_LAG_SECONDS: u64 = 10;

/// Whether a master can restart while `ready_others` work. With one or two masters, none keeps the quorum.
pub fn spares_master(ready_others: usize, masters: usize) -> bool {
    ready_others > masters / 2 || ready_others + 1 >= masters
}

/// The contents of `host.json`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Setup {
    pub cluster: Cluster,
    pub host: Host,
}

impl Setup {
    pub fn text(&self, has_encryption_config: bool) -> String {
        let mut saved = self.clone();
        saved.cluster.encrypts_secrets |= has_encryption_config;
        serde_json::to_string_pretty(&saved).expect("a Setup is plain data")
    }

    /// The addresses of the masters, without this host's.
    pub fn other_masters(&self) -> Vec<IpAddr> {
        self.cluster
            .masters
            .iter()
            .map(|master| master.address)
            .filter(|other| *other != self.host.address)
            .collect()
    }

    /// The server in this master's kubeconfigs if the cluster has no endpoint: its own, or another's on a witness.
    pub fn nearest_server(&self) -> String {
        let other =
            self.cluster.servers().first().filter(|_| self.host.is_witness()).map(|master| master.address);
        url(other.unwrap_or(self.host.address), API_PORT)
    }

    /// The name of the unit that runs the agent: a master's control plane, or all of a worker.
    pub fn unit(&self) -> &'static str {
        Unit::of(&self.host)[0].name()
    }

    /// A host `m1` with default options, in a cluster with [`Cluster::default`]. For tests.
    pub fn example(role: Role) -> Self {
        Self {
            cluster: Cluster::default(),
            host: Options::default().host(role, "m1".into(), [10, 0, 0, 1].into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{components::HostKind, settings::Settings};

    /// The key `host` of `host.json`, without white space.
    fn host(keys: &str) -> String {
        let places =
            r#""config":"/etc/kubernetes","store":"/var/lib/trireme/store","kubelet":"/var/lib/kubelet","#
                .to_owned()
                + r#""runtime":"/run/containerd/containerd.sock","cni":"/etc/cni/net.d","cniData":"/var/lib/cni/networks""#;
        format!(r#"{{"name":"m1","address":"10.0.0.1",{keys},"places":{{{places}}}}}"#)
    }

    #[test]
    fn the_stored_form_of_each_kind_is_frozen() {
        for (kind, keys) in [
            (HostKind::Worker, r#""role":"worker","node":false"#),
            (HostKind::Master, r#""role":"master","node":false"#),
            (HostKind::MasterNode, r#""role":"master","node":true"#),
            (HostKind::Witness, r#""role":"master","node":false,"witness":true"#),
        ] {
            let stored = host(&format!(r#"{keys},"runtime":"containerd""#));
            let expect = Host { kind, ..Setup::example(Role::Master).host };
            assert_eq!(serde_json::to_string(&expect).unwrap(), stored);
            assert_eq!(serde_json::from_str::<Host>(&stored).unwrap(), expect);
        }
    }

    #[test]
    fn missing_keys_mean_no_kubelet_and_the_first_settings() {
        let cluster =
            r#"{"token": "abcdef", "masters": [{"name": "m1", "address": "10.0.0.1"}], "hasty": false}"#;
        for (keys, kind) in [
            (r#""role":"master""#, HostKind::Master),
            (r#""role":"worker""#, HostKind::Worker),
            // The record of a reset may have this.
            (r#""role":"worker","node":true"#, HostKind::Worker),
        ] {
            let setup: Setup =
                serde_json::from_str(&format!(r#"{{"cluster": {cluster}, "host": {}}}"#, host(keys)))
                    .unwrap();
            assert_eq!(setup.host.kind, kind);
            assert_eq!(setup.cluster.settings, Settings::default());
            assert_eq!(setup.cluster.settings.failover(), None);
        }
    }
}

//! A host's saved setup (`host.json`): its role, and its copy of the cluster's settings and masters.

use std::{fs, net::IpAddr, path::Path};

use host_base::{Error, Result, os::files::KERNEL_FILES};
use pki::Mode;
use serde::{Deserialize, Serialize};

use crate::{
    components::{API_PORT, Cluster, Host, Role, url},
    options::Options,
    units::{self, Unit},
};

pub const FILE: &str = "/etc/trireme/host.json";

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
    /// Whether this host was set up.
    pub fn exists() -> bool {
        Path::new(FILE).exists()
    }

    /// Whether the host has any cluster files, including those of a command that failed halfway.
    pub fn has_cluster_files() -> bool {
        Self::exists() || KERNEL_FILES.iter().any(|file| Path::new(file).exists())
    }

    pub fn read() -> Result<Self> {
        let text = fs::read_to_string(FILE).map_err(Error::file("read", FILE))?;
        serde_json::from_str(&text).map_err(|error| {
            Error::Refused(format!(
                "{FILE} is damaged: {error}. Restore it, or run trireme reset --force and join again"
            ))
        })
    }

    /// Infers the setup from the installed units, for when `host.json` is missing or unreadable.
    pub fn infer(name: String, address: IpAddr) -> Self {
        let has = |unit: Unit| {
            let file = units::file(unit.name());
            // After a takeover, the kubelet's unit is kubeadm's.
            !file.is_symlink() && fs::read_to_string(file).is_ok_and(|text| text.contains("Trireme"))
        };
        let role = if has(Unit::Worker) && !has(Unit::ControlPlane) { Role::Worker } else { Role::Master };
        let host = Options::current().host(role, name, address);
        Self { cluster: Cluster::default(), host: Host { node: has(Unit::MasterKubelet), ..host } }
    }

    pub fn write(&self) -> Result<()> {
        Ok(pki::write(Path::new(FILE), &self.text(self.has_encryption_config()), Mode::Public)?)
    }

    pub fn text(&self, has_encryption_config: bool) -> String {
        let mut saved = self.clone();
        saved.cluster.encrypts_secrets |= has_encryption_config;
        serde_json::to_string_pretty(&saved).expect("a Setup is plain data")
    }

    pub fn has_encryption_config(&self) -> bool {
        self.host.paths.config.join("pki").join(pki::ENCRYPTION_CONFIG_FILE).exists()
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
        let other = self.cluster.servers().first().filter(|_| self.host.witness).map(|master| master.address);
        url(other.unwrap_or(self.host.address), API_PORT)
    }

    /// The name of the unit that runs the agent: a master's control plane, or all of a worker.
    pub fn unit(&self) -> &'static str {
        Unit::of(&self.host)[0].name()
    }

    /// A host `m1` with default options, in a cluster of an earlier release. For tests.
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
    use crate::settings::Settings;

    #[test]
    fn a_master_of_an_earlier_release_stays_as_it_is() {
        let written = r#"{
          "cluster": {"token": "abcdef", "masters": [{"name": "m1", "address": "10.0.0.1"}], "hasty": false, "joined": false},
          "host": {"name": "m1", "address": "10.0.0.1", "role": "master", "places": {
            "config": "/etc/kubernetes", "store": "/var/lib/trireme/store", "kubelet": "/var/lib/kubelet",
            "runtime": "/run/containerd/containerd.sock", "cni": "/etc/cni/net.d", "cniData": "/var/lib/cni/networks"}}}"#;
        let Setup { cluster, host } = serde_json::from_str(written).unwrap();
        assert_eq!(Unit::of(&host), [Unit::ControlPlane]);
        assert_eq!(cluster.settings, Settings::default());
        assert_eq!(cluster.settings.failover(), None);
    }
}

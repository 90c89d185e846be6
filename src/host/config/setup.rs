//! A host's saved setup (`host.json`), and starting and stopping its systemd units.

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
};

use admin::Mode;
use serde::{Deserialize, Serialize};

use crate::{
    Error, Result,
    cluster::ca_transfer,
    config::{
        balancer,
        components::{API_PORT, Cluster, Host, Role, url},
        hardening,
        options::Options,
        units::{SLICE, Unit},
    },
    error::warn,
    machine::{drop_ins, durable, exec, files, kernel},
};

const FILE: &str = "/etc/trireme/host.json";
/// The directory of systemd unit files.
const UNIT_DIR: &str = "/etc/systemd/system";

/// The contents of `host.json`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Setup {
    pub(crate) cluster: Cluster,
    pub(crate) host: Host,
}

impl Setup {
    /// Whether this host was set up.
    pub(crate) fn exists() -> bool {
        Path::new(FILE).exists()
    }

    /// Whether the host has any cluster files, including those of a command that failed halfway.
    pub(crate) fn has_cluster_files() -> bool {
        Self::exists() || kernel::FILES.iter().any(|file| Path::new(file).exists())
    }

    pub(crate) fn read() -> Result<Self> {
        let text = fs::read_to_string(FILE).map_err(Error::file("read", FILE))?;
        serde_json::from_str(&text).map_err(|error| {
            Error::Refused(format!(
                "{FILE} is damaged: {error}. Restore it, or run trireme reset --force and join again"
            ))
        })
    }

    /// Infers the setup from the installed units, for when `host.json` is missing or unreadable.
    pub(crate) fn infer(name: String, address: IpAddr) -> Self {
        let has = |unit: Unit| {
            let file = Path::new(UNIT_DIR).join(unit.name());
            // After a takeover, the kubelet's unit is kubeadm's.
            !file.is_symlink() && fs::read_to_string(file).is_ok_and(|text| text.contains("Trireme"))
        };
        let role = if has(Unit::Worker) && !has(Unit::ControlPlane) { Role::Worker } else { Role::Master };
        let host = Options::current().host(role, name, address);
        Self { cluster: Cluster::default(), host: Host { node: has(Unit::MasterKubelet), ..host } }
    }

    pub(crate) fn write(&self) -> Result<()> {
        let mut saved = self.clone();
        saved.cluster.encrypts_secrets |= self.has_encryption_config();
        let text = serde_json::to_string_pretty(&saved).expect("a Setup is plain data");
        Ok(admin::write(Path::new(FILE), &text, Mode::Public)?)
    }

    pub(crate) fn has_encryption_config(&self) -> bool {
        self.host.paths.config.join("pki").join(admin::ENCRYPTION_CONFIG_FILE).exists()
    }

    /// The addresses of the masters, without this host's.
    pub(crate) fn other_masters(&self) -> Vec<IpAddr> {
        self.cluster
            .masters
            .iter()
            .map(|master| master.address)
            .filter(|other| *other != self.host.address)
            .collect()
    }

    /// The server in this master's kubeconfigs if the cluster has no endpoint: its own, or another's on a witness.
    pub(crate) fn nearest_server(&self) -> String {
        let other = self.cluster.servers().first().filter(|_| self.host.witness).map(|master| master.address);
        url(other.unwrap_or(self.host.address), API_PORT)
    }

    /// The name of the unit that runs the agent: a master's control plane, or all of a worker.
    pub(crate) fn unit(&self) -> &'static str {
        Unit::of(&self.host)[0].name()
    }

    /// Saves the setup, writes the systemd units, and enables and starts them.
    pub(crate) fn start(&self) -> Result<()> {
        ca_transfer::restrict_permissions(&self.host.paths.config.join("pki"))?;
        // A command that finds `host.json` after a power cut does not prepare the host again.
        warn(durable::sync());
        self.write()?;
        warn(drop_ins::write(&self.host));
        balancer::configure(self)?;
        let program = installed_path(std::env::current_exe().map_err(Error::file("find", "this program"))?);
        let balancer = balancer::units(self);
        let balances = !balancer.is_empty();
        let own = Unit::of(&self.host)
            .iter()
            .map(|unit| (unit.name(), unit.text(&program, self.cluster.settings.hardening)));
        let units: Vec<_> = own.chain(balancer).collect();
        admin::write(&Path::new(UNIT_DIR).join(SLICE.0), SLICE.1, Mode::Public)?;
        for (name, text) in &units {
            admin::write(&Path::new(UNIT_DIR).join(name), text, Mode::Public)?;
        }
        hardening::restrict_files(self.cluster.settings.hardening, &self.host)?;
        exec::run("systemctl", &["daemon-reload"])?;
        if balances {
            // A running HAProxy still has the old configuration.
            exec::run("systemctl", &["try-reload-or-restart", balancer::HAPROXY_UNIT])?;
        }
        let names: Vec<&str> = units.iter().map(|(name, _)| *name).collect();
        exec::run("systemctl", &[&["enable", "--quiet", "--now"], &names[..]].concat())?;
        warn(durable::sync());
        Ok(())
    }

    /// Stops and removes the units of a load balancer that this host no longer needs.
    pub(crate) fn remove_unused_balancer(&self) -> Result<()> {
        let all = [balancer::KEEPALIVED_UNIT, balancer::HAPROXY_UNIT].into_iter();
        all.filter(|name| !balancer::unit_names(self).contains(name)).try_for_each(remove_unit)
    }

    /// Stops and removes all units, and continues after a failure.
    pub(crate) fn stop(&self) -> Result<()> {
        // The order matters: the kubelet needs the API until it has stopped, and the virtual IP must move to
        // another master before this control plane stops.
        let names = [
            Unit::Worker.name(),
            balancer::KEEPALIVED_UNIT,
            balancer::HAPROXY_UNIT,
            Unit::ControlPlane.name(),
        ];
        let mut outcome = Ok(());
        for name in names {
            if name != Unit::Worker.name() || self.host.is_node() {
                outcome = outcome.and(remove_unit(name));
            }
        }
        outcome = outcome.and(files::remove(&Path::new(UNIT_DIR).join(SLICE.0)));
        warn(durable::sync());
        outcome.and(exec::run("systemctl", &["daemon-reload"]).map(drop))
    }

    /// A host `m1` with default options, in a cluster of an earlier release.
    #[cfg(test)]
    pub(crate) fn example(role: Role) -> Self {
        Self {
            cluster: Cluster::default(),
            host: Options::default().host(role, "m1".into(), [10, 0, 0, 1].into()),
        }
    }
}

fn remove_unit(name: &str) -> Result<()> {
    let file = Path::new(UNIT_DIR).join(name);
    if file.exists() {
        // A unit on a read-only disk cannot be disabled, and must still stop.
        exec::run("systemctl", &["disable", "--quiet", name]).and(exec::run("systemctl", &["stop", name]))?;
    }
    files::remove(&file)
}

/// The path of a running program, without the suffix that Linux adds after a package has replaced the file.
fn installed_path(running: PathBuf) -> PathBuf {
    running.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from).unwrap_or(running)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;

    #[test]
    fn units_name_the_installed_program_after_an_upgrade() {
        for running in ["/usr/bin/trireme", "/usr/bin/trireme (deleted)"] {
            assert_eq!(installed_path(running.into()), Path::new("/usr/bin/trireme"));
        }
    }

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

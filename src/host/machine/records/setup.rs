//! `host.json`, the record of a host's [`Setup`].

use std::{fs, net::IpAddr, path::Path};

use host_base::{Error, Result};
use host_config::{
    components::{Cluster, Host, HostKind, Role},
    paths::{HOST_JSON, KERNEL_FILES},
    setup::Setup,
    units::{self, Unit},
};

use crate::{records::Record, sources};

/// Whether this host was set up.
pub fn exists() -> bool {
    Path::new(HOST_JSON).exists()
}

/// Whether the host has any cluster files, including those of a command that failed halfway.
pub fn has_cluster_files() -> bool {
    exists() || KERNEL_FILES.iter().any(|file| Path::new(file).exists())
}

/// Unlike other records, this one must exist.
pub fn read() -> Result<Setup> {
    let text = fs::read_to_string(HOST_JSON).map_err(Error::file("read", HOST_JSON))?;
    serde_json::from_str(&text).map_err(|error| {
        Error::Refused(format!(
            "{HOST_JSON} is damaged: {error}. Restore it, or run trireme reset --force and join again"
        ))
    })
}

pub fn write(setup: &Setup) -> Result<()> {
    Record::public(HOST_JSON).write_text(&setup.text(has_encryption_config(setup)))
}

pub fn has_encryption_config(setup: &Setup) -> bool {
    setup.host.paths.pki().join(pki::ENCRYPTION_CONFIG_FILE).exists()
}

/// Infers the setup from the installed units, for when `host.json` is missing or unreadable.
pub fn infer(name: String, address: IpAddr) -> Setup {
    let has = |unit: Unit| {
        let file = units::file(unit.name());
        // After a takeover, the kubelet's unit is kubeadm's.
        !file.is_symlink() && fs::read_to_string(file).is_ok_and(|text| text.contains("Trireme"))
    };
    let kind = match (has(Unit::ControlPlane), has(Unit::Worker)) {
        (true, true) => HostKind::MasterNode,
        (false, true) => HostKind::Worker,
        (_, false) => HostKind::Master,
    };
    let host = sources::current_options().host(Role::Master, name, address);
    Setup { cluster: Cluster::default(), host: Host { kind, ..host } }
}

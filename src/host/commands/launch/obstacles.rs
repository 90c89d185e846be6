//! The reasons why a host's units must not start: a disk, the store, the keys or the kubelet's folder is missing.
//!
//! The checks read local files only, and change nothing.

use std::path::{Path, PathBuf};

use host_base::{Error, Result, os::disks};
use host_config::{
    components::{Host, Role},
    paths::RECORDS_DIR,
    runtime::Runtime,
    setup::Setup,
    units::Unit,
};
use machine::{keys, sources, store_folder};

/// The folders that a unit cannot do without. Backups and local volumes are not among them: a missing disk stops
/// only the backups, or the pods that use it.
pub(crate) fn required_folders(host: &Host, unit: Unit) -> Vec<PathBuf> {
    let own = match (unit, host.runtime) {
        (Unit::ControlPlane, _) => vec![store_folder::of(host)],
        (_, Runtime::Containerd) => vec![host.paths.kubelet.clone(), "/var/lib/containerd".into()],
        (_, Runtime::Docker) => vec![host.paths.kubelet.clone(), "/var/lib/docker".into()],
        (_, Runtime::Other) => vec![host.paths.kubelet.clone()],
    };
    own.into_iter().chain([RECORDS_DIR.into(), host.paths.pki()]).collect()
}

/// Fails if a disk that the host needs is not mounted.
pub(crate) fn check_disks(host: &Host) -> Result<()> {
    Unit::of(host).iter().flat_map(|unit| required_folders(host, *unit)).try_for_each(|at| disks::check(&at))
}

/// Fails if a unit must not start. A lost store is no obstacle if other masters may have a copy.
pub(crate) fn check(setup: &Setup, unit: Unit) -> Result<()> {
    check_but_store(setup, unit)?;
    if unit == Unit::ControlPlane && setup.other_masters().is_empty() { check_store(setup) } else { Ok(()) }
}

fn check_but_store(setup: &Setup, unit: Unit) -> Result<()> {
    required_folders(&setup.host, unit).iter().try_for_each(|folder| disks::check(folder))?;
    if unit != Unit::ControlPlane {
        return check_kubelet_folder(&setup.host);
    }
    keys::check_present(&setup.host.paths.pki(), setup.cluster.encrypts_secrets)
}

/// Fails if one of the host's units must not start.
pub(crate) fn check_all(setup: &Setup) -> Result<()> {
    Unit::of(&setup.host).iter().try_for_each(|unit| check(setup, *unit))
}

/// As [`check_all`], for a command that can do without a part of the store.
pub(crate) fn check_all_but_store(setup: &Setup) -> Result<()> {
    Unit::of(&setup.host).iter().try_for_each(|unit| check_but_store(setup, *unit))
}

/// Fails if a master does not have its store.
pub(crate) fn check_store(setup: &Setup) -> Result<()> {
    let store = &store_folder::of(&setup.host);
    disks::check(store)?;
    if !store_folder::is_lost(store) {
        return Ok(());
    }
    let remedy = if setup.other_masters().is_empty() {
        "Mount its disk or put the folder back, and the master starts by itself. If the data are lost, run trireme \
         restore --to-time latest, or trireme restore FILE"
    } else {
        "It gets a copy as soon as a majority of the masters runs: mount their disks and start them. If that is not \
         possible, run trireme recover on a master that has its store, or trireme restore if none has"
    };
    let what = format!(
        "this master's store in {} is missing or empty, and no new cluster is started in its place",
        store.display()
    );
    Err(Error::Missing { what, remedy: remedy.into() })
}

fn check_kubelet_folder(host: &Host) -> Result<()> {
    let folder = &host.paths.kubelet;
    if [host.paths.kubelet_yaml(), host.paths.kubelet_pki()]
        .iter()
        .any(|path| !matches!(path.try_exists(), Ok(false)))
    {
        return Ok(());
    }
    let remedy = match host.role() {
        Role::Master => "run trireme node enable",
        Role::Worker => "run trireme reset, and join again",
    };
    Err(Error::Missing {
        what: format!("the kubelet's folder {} is missing or empty", folder.display()),
        remedy: format!(
            "Mount its disk or put the folder back, and the kubelet starts by itself. If the folder is lost, {remedy}"
        ),
    })
}

/// All obstacles of a host, and the missing disks of its backups and local volumes, each with its remedy.
pub(crate) fn all(setup: &Setup) -> Vec<Error> {
    let (host, options) = (&setup.host, sources::current_options());
    let is_master = host.is_master();
    let of_units = Unit::of(host).iter().map(|unit| check(setup, *unit));
    let volumes = host.paths.kubelet.join("local-volumes");
    let others: [(bool, &Path); 2] = [(is_master, options.backup.dir()), (host.is_node(), &volumes)];
    let others = others.into_iter().filter(|(is_used, _)| *is_used).map(|(_, folder)| disks::check(folder));
    let mut found = Vec::<Error>::new();
    for error in of_units.chain(is_master.then(|| check_store(setup))).chain(others).filter_map(Result::err) {
        if found.iter().all(|known| known.to_string() != error.to_string()) {
            found.push(error);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::fs;

    use host_config::{components::unnamed_masters, options::Options};

    use super::*;
    use crate::certs;

    /// A master with its files below `root`, as `init` leaves them.
    fn master(root: &Path) -> Setup {
        let mut setup = Setup::example(Role::Master);
        let paths = &mut setup.host.paths;
        (paths.config, paths.store, paths.kubelet) =
            (root.join("etc"), root.join("store"), root.join("kubelet"));
        setup.cluster.masters = unnamed_masters(&[setup.host.address]);
        setup.cluster.encrypts_secrets = true;
        pki::ensure_host(&machine::converge::certificates(
            &setup,
            "https://10.0.0.1:6443",
            &Options::default(),
        ))
        .unwrap();
        store_folder::fill(&root.join("store"));
        fs::create_dir_all(root.join("kubelet/pki")).unwrap();
        setup
    }

    #[test]
    fn whatever_is_missing_stops_its_unit_and_is_not_made_anew() {
        let cases = [
            ("store", Unit::ControlPlane, "trireme restore --to-time latest"),
            ("store/member", Unit::ControlPlane, "is missing or empty"),
            ("etc/pki", Unit::ControlPlane, "lacks the cluster's ca.crt, ca.key"),
            ("etc/pki/etcd", Unit::ControlPlane, "lacks the cluster's etcd/ca.crt,"),
            ("etc/pki/sa.key", Unit::ControlPlane, "lacks the cluster's sa.key,"),
            ("etc/pki/kubelet-ca.key", Unit::ControlPlane, "lacks the cluster's kubelet-ca.key,"),
            (
                "etc/pki/encryption-config.yaml",
                Unit::ControlPlane,
                "lacks the cluster's encryption-config.yaml,",
            ),
            ("kubelet", Unit::MasterKubelet, "trireme node enable"),
        ];
        for (lost, unit, expect) in cases {
            let root = tempfile::tempdir().unwrap();
            let setup = master(root.path());
            check_all(&setup).unwrap();
            fs::rename(root.path().join(lost), root.path().join("away")).unwrap();
            let error = check(&setup, unit).unwrap_err().to_string();
            assert!(error.contains(expect), "{lost}: {error}");
            assert!(!lost.starts_with("etc") || certs::renew(&setup, false).is_err(), "{lost}");
            assert_eq!(Vec::from_iter(all(&setup).iter().map(Error::to_string)), [error], "{lost}");
            assert!(!root.path().join(lost).exists(), "{lost}");
        }
    }

    #[test]
    fn a_lost_store_may_come_from_other_masters() {
        let root = tempfile::tempdir().unwrap();
        let mut setup = master(root.path());
        setup.cluster.masters = unnamed_masters(&[setup.host.address, [10, 0, 0, 2].into()]);
        fs::remove_dir_all(&setup.host.paths.store).unwrap();
        check_all(&setup).unwrap();
        assert!(all(&setup)[0].to_string().contains("trireme recover on a master that has its store"));
    }

    #[test]
    fn a_cluster_without_encryption_needs_no_key() {
        let root = tempfile::tempdir().unwrap();
        let mut setup = master(root.path());
        setup.cluster.encrypts_secrets = false;
        fs::remove_file(root.path().join("etc/pki").join(pki::ENCRYPTION_CONFIG_FILE)).unwrap();
        check_all(&setup).unwrap();
    }
}

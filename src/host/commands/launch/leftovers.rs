//! Checks that `init` and `join` find no store and no keys of an earlier cluster, which may be their only copy.

use std::{fs, path::Path};

use host_base::{Error, Result, StepProgress};
use host_config::{balancer::LOOPBACK_PORT, components::Host, options::Options, paths::HostPaths};
use machine::{keys, preflight::is_port_in_use, records::setup, store_folder};

use crate::launch::obstacles;

/// The files below `pki/` that only a cluster has. CAs alone may be the operator's, for `init` to use.
const CLUSTER_KEYS: [&str; 2] = ["sa.key", pki::ENCRYPTION_CONFIG_FILE];

/// A program at the API's loopback port gets only a warning, because the host works without that port.
pub(crate) fn warn_of_loopback_port(progress: &mut StepProgress) {
    if !setup::exists() && is_port_in_use(&LOOPBACK_PORT) {
        progress.note(&format!(
            "warning: port {LOOPBACK_PORT} is in use, so network plug-ins will not find the API on loopback. Find the \
             process with: ss -tlnp sport = :{LOOPBACK_PORT}"
        ));
    }
}

/// Fails if a disk is missing, which may hold such data, or if a new master has a store.
pub(crate) fn check_store(host: &Host, options: &Options) -> Result<()> {
    obstacles::check_disks(host)?;
    if host.is_worker() {
        return Ok(());
    }
    // The usual place counts with another --data-dir too, because a reset deletes it.
    [store_folder::with_options(host, options), HostPaths::standard().store]
        .iter()
        .try_for_each(|store| check_unused(store))
}

fn check_unused(store: &Path) -> Result<()> {
    if !store_folder::is_used(store) {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "{} holds the store of a cluster, and nothing was changed. To go on with that cluster, put back \
         /etc/trireme/host.json or run trireme restore. Otherwise, move the folder away",
        store.display()
    )))
}

/// Fails if `init` would give a new cluster the keys of another, or replace a key.
pub(crate) fn check_keys_for_init(pki: &Path) -> Result<()> {
    let of_cluster = CLUSTER_KEYS.map(|file| pki.join(file)).into_iter().filter(|file| file.exists());
    of_cluster.chain(keys::without_certificate(pki)).next().map_or(Ok(()), |key| Err(foreign_key(&key, pki)))
}

/// Fails if `join` would replace a CA's key or certificate. `new` has the shared files that a master gets.
pub(crate) fn check_keys_for_join(pki: &Path, new: &[(&str, String)]) -> Result<()> {
    let is_other = |file: &&str| {
        let given = new.iter().find(|(name, _)| name == file).map(|(_, text)| text);
        fs::read_to_string(pki.join(file)).is_ok_and(|there| given != Some(&there))
    };
    let mut keys =
        ["ca.key", "etcd/ca.key", "front-proxy-ca.key", "kubelet-ca.key"].into_iter().chain(CLUSTER_KEYS);
    keys.find(is_other).map_or(Ok(()), |key| Err(foreign_key(&pki.join(key), pki)))
}

fn foreign_key(key: &Path, pki: &Path) -> Error {
    Error::Refused(format!(
        "{} is a key of another cluster, and nothing was changed. To go on with that cluster, finish the command that \
         set it up, or run trireme restore. Otherwise, move {} away",
        key.display(),
        pki.display()
    ))
}

#[cfg(test)]
mod tests {
    use host_config::{components::Role, setup::Setup};

    use super::*;

    #[test]
    fn a_new_master_refuses_a_store_that_exists() {
        let (folder, Setup { mut host, .. }) = (tempfile::tempdir().unwrap(), Setup::example(Role::Master));
        host.paths.store = folder.path().into();
        fs::create_dir(folder.path().join("lost+found")).unwrap();
        store_folder::create(folder.path()).unwrap();
        check_unused(folder.path()).unwrap();
        store_folder::fill(folder.path());
        assert!(
            check_store(&host, &Options::default())
                .unwrap_err()
                .to_string()
                .contains("holds the store of a cluster")
        );
    }

    #[test]
    fn init_uses_given_cas_but_no_keys_of_a_cluster() {
        let folder = keys::example();
        let pki = folder.path();
        for file in CLUSTER_KEYS {
            assert!(check_keys_for_init(pki).unwrap_err().to_string().contains(file));
            fs::remove_file(pki.join(file)).unwrap();
        }
        check_keys_for_init(pki).unwrap();
        fs::remove_file(pki.join("ca.crt")).unwrap();
        assert!(check_keys_for_init(pki).unwrap_err().to_string().contains("ca.key"));
    }

    #[test]
    fn join_replaces_no_key() {
        let pki = tempfile::tempdir().unwrap();
        check_keys_for_join(pki.path(), &[]).unwrap();
        fs::write(pki.path().join("ca.key"), "ours").unwrap();
        check_keys_for_join(pki.path(), &[("ca.key", "ours".into())]).unwrap();
        assert!(check_keys_for_join(pki.path(), &[("ca.key", "theirs".into())]).is_err());
        assert!(check_keys_for_join(pki.path(), &[]).is_err(), "a worker would replace ca.crt");
    }
}

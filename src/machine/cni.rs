//! Prepares a machine for a network plugin that the operator installs.
//!
//! Network plugins install their programs into `/opt/cni/bin` and call the standard ones (`bridge`,
//! `portmap`) from the same directory. Debian has those in `/usr/lib/cni`, the only directory that its
//! containerd searches. A symlink makes both the same directory, so containerd's configuration needs no
//! change.

use std::{fs, os::unix::fs::symlink, path::Path};

use crate::runtime::NodeRuntime;
use host_base::{Error, Result, os::files};
use host_config::{settings::NetworkPlugin, setup::Setup};

/// Where network plugins install their programs.
const DEFAULT_BIN_DIR: &str = "/opt/cni/bin";

/// If the operator installs the network plugin, removes Trireme's CNI configuration and makes sure that
/// containerd finds the plugin's programs.
pub fn configure(setup: &Setup) -> Result<()> {
    if setup.cluster.settings.network_plugin == NetworkPlugin::Trireme {
        return Ok(());
    }
    files::remove(&setup.host.paths.cni.join("10-trireme.conflist"))?;
    let searched = NodeRuntime::of(&setup.host).cni_directories();
    let searched: Vec<&Path> = searched.iter().map(Path::new).collect();
    if !link(Path::new(DEFAULT_BIN_DIR), &searched)? {
        tracing::warn!(
            "containerd does not search {DEFAULT_BIN_DIR}, where network plugins install their programs. Move its files \
             into containerd's bin_dir, then run 'trireme config apply'"
        );
    }
    Ok(())
}

/// Makes `usual` a symlink to the first of the `searched` directories, unless it is already one of them.
/// Returns `false` if the link cannot be made because `usual` is not empty.
fn link(usual: &Path, searched: &[&Path]) -> Result<bool> {
    let real = usual.canonicalize().ok();
    let is_usual =
        |directory: &&Path| *directory == usual || real.is_some() && directory.canonicalize().ok() == real;
    let Some(target) = searched.first().filter(|_| !searched.iter().any(is_usual)) else { return Ok(true) };
    if usual.symlink_metadata().is_ok() && fs::remove_dir(usual).is_err() {
        return Ok(false);
    }
    let parent = usual.parent().map_or(Ok(()), fs::create_dir_all);
    parent.and_then(|()| symlink(target, usual)).map_err(Error::file("create the link", usual))?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_cni_directory_is_linked_to_that_of_containerd() {
        let root = tempfile::tempdir().unwrap();
        let [debian, absent, empty, used] =
            ["debian", "opt/absent", "empty", "used"].map(|name| root.path().join(name));
        for directory in [&debian, &empty, &used.join("calico")] {
            fs::create_dir_all(directory).unwrap();
        }
        for usual in [&absent, &absent, &empty] {
            assert!(link(usual, &[&debian]).unwrap());
            assert_eq!(usual.read_link().unwrap(), debian);
        }
        assert!(!link(&used, &[&debian]).unwrap());
        assert!(link(&used, &[&debian, &used]).unwrap());
        assert!(used.join("calico").exists());
    }
}

//! Puts a command's changes on the disk, including those that it cannot sync one by one: the files of `systemctl` and
//! other programs, links and removals.

use std::{collections::BTreeSet, fs::File, os::unix::fs::MetadataExt, path::PathBuf};

use host_base::{Error, Result};
use host_config::paths::{CONFIG_DIR, HostPaths, RECORDS_DIR};
use nix::{errno::Errno, unistd::syncfs};

/// This program, and the folders that commands change. Each may have a disk of its own. A sync of all disks would
/// hang on a pod's volume whose server is down.
fn paths() -> impl Iterator<Item = PathBuf> {
    let ours = HostPaths::standard();
    let others = [
        "/proc/self/exe",
        "/etc",
        CONFIG_DIR,
        "/opt/cni",
        "/root",
        "/var/lib",
        "/var/lib/cni",
        "/var/lib/containerd",
        "/var/lib/docker",
        RECORDS_DIR,
        "/var/log",
        "/var/log/pods",
    ];
    others.map(PathBuf::from).into_iter().chain([ours.pki(), ours.config, ours.kubelet, ours.store])
}

/// Syncs each of their file systems once, and continues after a failure.
pub fn sync() -> Result<()> {
    let mut devices = BTreeSet::new();
    let mut outcome = Ok(());
    for path in paths() {
        let Ok(file) = File::open(&path) else { continue };
        if file.metadata().is_ok_and(|found| devices.insert(found.dev()))
            && let Err(errno) = syncfs(&file)
            && errno != Errno::EROFS
        {
            outcome = Err(Error::file("sync the disk of", path)(errno.into()));
        }
    }
    outcome
}

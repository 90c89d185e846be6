//! Puts a command's changes on the disk, including those that it cannot sync one by one: the files of `systemctl` and
//! other programs, links and removals.

use std::{collections::BTreeSet, fs::File, os::unix::fs::MetadataExt};

use nix::{errno::Errno, unistd::syncfs};

use crate::{Error, Result};

/// This program, and the folders that commands change. Each may have a disk of its own. A sync of all disks would
/// hang on a pod's volume whose server is down.
const PATHS: [&str; 16] = [
    "/proc/self/exe",
    "/etc",
    "/etc/kubernetes",
    "/etc/kubernetes/pki",
    "/etc/trireme",
    "/opt/cni",
    "/root",
    "/var/lib",
    "/var/lib/cni",
    "/var/lib/containerd",
    "/var/lib/docker",
    "/var/lib/kubelet",
    "/var/lib/trireme",
    "/var/lib/trireme/store",
    "/var/log",
    "/var/log/pods",
];

/// Syncs each of their file systems once, and continues after a failure.
pub fn sync() -> Result<()> {
    let mut devices = BTreeSet::new();
    let mut outcome = Ok(());
    for path in PATHS {
        let Ok(file) = File::open(path) else { continue };
        if file.metadata().is_ok_and(|found| devices.insert(found.dev()))
            && let Err(errno) = syncfs(&file)
            && errno != Errno::EROFS
        {
            outcome = Err(Error::file("sync the disk of", path)(errno.into()));
        }
    }
    outcome
}

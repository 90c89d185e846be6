//! The removal of what a cluster has written to a host.

use std::{fs, io::ErrorKind, path::Path};

use crate::{Error, Result, certs, kernel};

/// Removes certificates, kubeconfigs and the kernel's settings.
pub(crate) fn remove_configuration(config: &Path) -> Result<()> {
    let names = ["admin", "controller-manager", "scheduler", "proxy", "kubelet", "bootstrap-kubelet"];
    let kubeconfigs = names.map(|name| config.join(format!("{name}.conf")));
    // Root's kubectl has a copy, unless it was given another cluster since.
    let admin = fs::read(&kubeconfigs[0]).ok();
    let copy = fs::read(certs::ROOT).is_ok_and(|copy| Some(copy) == admin).then(|| certs::ROOT.into());
    let credentials = copy.into_iter().chain(kubeconfigs).chain([config.join("pki")]);
    credentials.chain(kernel::FILES.map(Into::into)).try_for_each(|path| remove(&path))
}

/// Removes a file or a folder, if it is there. Of a disk of its own the folder stays, empty.
pub(crate) fn remove(path: &Path) -> Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ResourceBusy) => {
            Err(Error::file("remove", path)(error))
        }
        _ => Ok(()),
    }
}

//! Creates the kubelet's and the volumes' directories, and sets their modes.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::Path,
};

use nix::errno::Errno;

use crate::{Error, error::Result};

/// The mode of the kubelet's own directories. It keeps the node's other users from the pods' files.
pub(super) const PRIVATE: u32 = 0o750;
/// The directories in the root directory that pods mount, often as a hostPath of the type `Directory`.
const WELL_KNOWN: [(&str, u32); 5] = [
    ("pods", PRIVATE),
    ("plugins", PRIVATE),
    ("plugins_registry", PRIVATE),
    ("pod-resources", PRIVATE),
    ("device-plugins", 0o755),
];

/// Creates the directories that Kubernetes' kubelet has from its start.
pub(crate) fn make_well_known_dirs(root: &Path) {
    for (name, mode) in WELL_KNOWN {
        if let Err(error) = make_dir(&root.join(name), mode) {
            tracing::warn!(error = error.chain(), "pods cannot mount a directory of the kubelet");
        }
    }
}

/// Creates a directory and its missing parents with the mode [`PRIVATE`].
pub(crate) fn make_private_dir(path: &Path) -> Result<()> {
    let made = fs::DirBuilder::new().recursive(true).mode(PRIVATE).create(path);
    made.map_err(Error::file("create directory", path))
}

/// An error in the words of Kubernetes' kubelet, such as `open /a/b: no such file or directory`.
pub(super) fn system_error(call: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let what = format!("{call} {}", path.display());
    move |error| {
        let why = error.raw_os_error().map(|code| Errno::from_raw(code).desc().to_lowercase());
        Error::Volume(format!("{what}: {}", why.unwrap_or_else(|| error.to_string())))
    }
}

pub(super) fn make_dir(path: &Path, mode: u32) -> Result<()> {
    if !path.exists() {
        fs::create_dir_all(path).map_err(Error::file("create directory", path))?;
        chmod(path, mode)?;
    }
    Ok(())
}

pub(crate) fn chmod(path: &Path, mode: u32) -> Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
        .map_err(Error::file("change the mode of", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn well_known_directories_are_created_but_not_changed() {
        let root = tempfile::tempdir().unwrap();
        make_dir(&root.path().join("pods"), 0o711).unwrap();
        make_well_known_dirs(root.path());
        for (name, expect) in [("pods", 0o711), ("plugins", 0o750), ("pod-resources", 0o750)] {
            let mode = fs::metadata(root.path().join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o7777, expect, "{name}");
        }
    }
}

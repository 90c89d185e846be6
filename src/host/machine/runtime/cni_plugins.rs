//! Links the distribution's CNI plugins into the directory that runtimes search by default, as containerd on Ubuntu
//! and cri-dockerd do.

use std::{fs, os::unix::fs::symlink, path::Path};

use host_base::{Error, Result};

pub(crate) use meta::network::{CNI_PLUGINS as DEFAULT, PACKAGED_CNI_PLUGINS as PACKAGED};

/// The package that has the plugins.
pub(super) const PACKAGE: &str = "containernetworking-plugins";
/// The plugins that the pod network needs.
const NEEDED: [&str; 4] = ["bridge", "host-local", "loopback", "portmap"];

/// The plugins that none of these directories has.
pub(super) fn missing(directories: &[impl AsRef<Path>]) -> Vec<&'static str> {
    NEEDED
        .into_iter()
        .filter(|name| !directories.iter().any(|one| one.as_ref().join(name).exists()))
        .collect()
}

/// The directory in which a package has installed all needed plugins.
pub(super) fn packaged() -> Option<&'static str> {
    PACKAGED.into_iter().find(|directory| missing(&[directory]).is_empty())
}

/// The directory with the plugins of a package, or else the default one.
pub fn installed() -> &'static str {
    packaged().unwrap_or(DEFAULT)
}

/// The announcement of [`link`].
pub(super) fn change(names: &[&str], from: &str) -> String {
    format!("{DEFAULT} will get links to {} in {from}", names.join(", "))
}

/// Links these plugins from the directory `from` into `to`.
pub(super) fn link(names: &[&str], from: &Path, to: &Path) -> Result<()> {
    for name in names {
        fs::create_dir_all(to).map_err(Error::file("create", to))?;
        let link = to.join(name);
        if link.is_symlink() && !link.exists() {
            fs::remove_file(&link).map_err(Error::file("remove the dangling link", &link))?;
        }
        symlink(from.join(name), &link).map_err(Error::file("link", &link))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_plugins_are_linked() {
        let root = tempfile::tempdir().unwrap();
        let [debian, default] = ["debian", "default"].map(|name| root.path().join(name));
        for (directory, names) in [(&debian, &NEEDED[..]), (&default, &["bridge"][..])] {
            fs::create_dir(directory).unwrap();
            names.iter().for_each(|name| fs::write(directory.join(name), "").unwrap());
        }
        symlink(root.path().join("removed"), default.join("portmap")).unwrap();
        link(&missing(&[&default]), &debian, &default).unwrap();
        assert!(missing(&[&default]).is_empty() && !default.join("bridge").is_symlink());
    }
}

//! Links the distribution's CNI plugins into the directory that runtimes search by default, as containerd on Ubuntu
//! and cri-dockerd do.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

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

/// The announcement of [`links`].
pub(super) fn change(names: &[&str], from: &str) -> String {
    format!("{DEFAULT} will get links to {} in {from}", names.join(", "))
}

/// The links in the default directory to these plugins of the package, each with its target.
pub(super) fn links(names: &[&str]) -> Vec<(PathBuf, PathBuf)> {
    let link = |name: &&str| Some((Path::new(DEFAULT).join(name), Path::new(packaged()?).join(name)));
    names.iter().filter_map(link).collect()
}

/// Creates a link, also in the place of a dangling one or of an empty directory.
pub(crate) fn link(path: &Path, target: &Path) -> Result<()> {
    // The creation of the link reports what stays in its way.
    let _ = if path.is_symlink() && !path.exists() { fs::remove_file(path) } else { fs::remove_dir(path) };
    let parent = path.parent().map_or(Ok(()), fs::create_dir_all);
    parent.and_then(|()| symlink(target, path)).map_err(Error::file("create the link", path))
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
        for name in missing(&[&default]) {
            link(&default.join(name), &debian.join(name)).unwrap();
        }
        assert!(missing(&[&default]).is_empty() && !default.join("bridge").is_symlink());
    }
}

//! The checkout that a sandbox's name belongs to. Namespaces and control groups have only that name, so two
//! checkouts cannot both use it.

use std::path::{Path, PathBuf};
use std::{fs, os::unix::fs::symlink};

use crate::layout::Layout;
use crate::{Error, Result, power};

/// Has a link to the folder of each sandbox since the last boot.
const OWNERS: &str = "/run/trireme-sandboxes";

fn link(layout: &Layout) -> PathBuf {
    Path::new(OWNERS).join(&layout.name)
}

/// Fails if another checkout has a sandbox of this name.
pub(crate) fn check(layout: &Layout) -> Result<()> {
    match link(layout).canonicalize() {
        Ok(folder) if layout.folder.canonicalize().ok().as_ref() != Some(&folder) => {
            Err(Error::NameTaken { name: layout.name.clone(), folder })
        }
        _ => Ok(()),
    }
}

pub(crate) fn claim(layout: &Layout) -> Result<()> {
    release(layout)?;
    let create =
        || fs::create_dir_all(OWNERS).and_then(|()| symlink(layout.folder.canonicalize()?, link(layout)));
    create().map_err(Error::file("make", link(layout)))
}

pub(crate) fn release(layout: &Layout) -> Result<()> {
    power::remove(&link(layout))
}

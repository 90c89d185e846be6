//! Creates volume directories and sets their modes.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use crate::{Error, error::Result};

pub(crate) fn make_dir(path: &Path, mode: u32) -> Result<()> {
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

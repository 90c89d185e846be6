//! Small files about folders, as `local-volumes/.KIND/FOLDER`. Their changes are atomic and survive a loss of power.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::DirBuilderExt,
    path::Path,
};

use serve::file::{self, Durability};

use crate::{Error, error::Result};

pub(super) fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    let directory = file::folder(path);
    if !directory.exists() {
        let made = fs::DirBuilder::new().recursive(true).mode(0o750).create(directory);
        made.map_err(Error::file("create", directory))?;
        directory.ancestors().take(2).try_for_each(sync)?;
    }
    // No folder's name begins with a dot.
    let mut temporary = OsString::from(".");
    temporary.push(path.file_name().unwrap_or_default());
    file::replace(path, &directory.join(temporary), 0o600, Durability::Synced, |file| file.write_all(bytes))
        .map_err(Error::file("write", path))
}

pub(super) fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Ok(()) => sync(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::file("remove", path)(error)),
    }
}

/// Syncs the directory that contains `path`.
pub(super) fn sync(path: &Path) -> Result<()> {
    let directory = file::folder(path);
    File::open(directory).and_then(|open| open.sync_all()).map_err(Error::file("sync", directory))
}

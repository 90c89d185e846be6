//! Lock files. A lock lasts until its file is closed.
//!
//! Only the owner can open these files, because whoever can read a file can lock it.

use std::{
    fs::{File, Permissions, TryLockError},
    io::ErrorKind,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::Path,
    time::Duration,
};

use crate::{
    Error, Result,
    waiting::{INTERVAL, retry_blocking},
};

const MODE: u32 = 0o600;

/// Opens or creates a lock file, and does not lock it.
pub fn open(path: &Path) -> Result<File> {
    let file =
        File::options().append(true).create(true).mode(MODE).open(path).map_err(|error| {
            match error.kind() {
                ErrorKind::PermissionDenied if path.starts_with("/run") => {
                    Error::Refused("this user is not root: use sudo".into())
                }
                _ => Error::file("create", path)(error),
            }
        })?;
    // An existing file may be readable for all. Some network file systems have no modes.
    let _ = file.set_permissions(Permissions::from_mode(MODE));
    Ok(file)
}

/// Takes a lock, however long its holder works.
pub fn take(path: &Path) -> Result<File> {
    let file = open(path)?;
    file.lock().map(|()| file).map_err(Error::file("lock", path))
}

/// Takes a lock; `None` if another process has it.
pub fn try_take(path: &Path) -> Result<Option<File>> {
    let file = open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(Error::file("lock", path)(error)),
    }
}

/// Takes a lock, or fails after `limit`.
pub fn take_within(path: &Path, limit: Duration) -> Result<File> {
    let attempt = || try_take(path).transpose().ok_or(());
    retry_blocking(limit, INTERVAL, attempt).map_err(|()| Error::Late {
        what: "another trireme command on this host".into(),
        seconds: limit.as_secs(),
        hint: format!("lslocks shows the process that has {}", path.display()),
    })?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_file_becomes_private_and_a_wait_for_it_ends() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lock");
        File::create(&path).unwrap().set_permissions(Permissions::from_mode(0o644)).unwrap();
        let held = take(&path).unwrap();
        assert_eq!(held.metadata().unwrap().permissions().mode() & 0o777, MODE);
        assert!(matches!(take_within(&path, INTERVAL), Err(Error::Late { .. })));
        held.unlock().unwrap();
        assert!(try_take(&path).unwrap().is_some());
    }
}

//! The labels of the folders, as the JSON files `.labels/FOLDER`.
//!
//! Invariants:
//! - A label changes only under the lock `HELD`, under which pods are admitted too.
//! - A change is on the disk before it is acknowledged.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use rustix::io::Errno;
use volume_model::disk::{LABELS, Label, Role};

use super::{folder, records};
use crate::{Error, error::Result};

/// The content of a label's file.
pub(super) enum Stored {
    Missing,
    Damaged,
    Valid(Label),
}

pub(super) fn path(root: &Path, name: &str) -> PathBuf {
    folder(root, LABELS).join(name)
}

pub(super) fn load(root: &Path, name: &str) -> Result<Stored> {
    let path = path(root, name);
    match fs::read(&path).map(|bytes| serde_json::from_slice(&bytes)) {
        Ok(Ok(label)) => Ok(Stored::Valid(label)),
        Ok(Err(_)) => Ok(Stored::Damaged),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Stored::Missing),
        Err(error) => match Errno::from_io_error(&error) {
            Some(Errno::IO | Errno::UCLEAN | Errno::BADMSG) => Ok(Stored::Damaged),
            _ => Err(Error::file("read", &path)(error)),
        },
    }
}

/// The label of a folder; `None` also if it is damaged. This takes no lock.
pub(crate) fn read(root: &Path, name: &str) -> Result<Option<Label>> {
    match load(root, name)? {
        Stored::Valid(label) => Ok(Some(label)),
        Stored::Missing | Stored::Damaged => Ok(None),
    }
}

pub(super) fn has_role(root: &Path, name: &str, role: &Role) -> Result<bool> {
    Ok(read(root, name)?.is_some_and(|label| label.role == *role))
}

/// Replaces a label. The caller has the lock.
pub(super) fn write(root: &Path, name: &str, label: &Label) -> Result<()> {
    let path = path(root, name);
    let json = serde_json::to_vec(label).map_err(io::Error::other).map_err(Error::file("encode", &path))?;
    records::write(&path, &json)
}

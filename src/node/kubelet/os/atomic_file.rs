//! Atomic replacement of files that the kubelet reads again after a restart. A file has either its old or its new
//! content, and a failed write leaves no temporary file.

use serve::file::{self, Durability};
use std::{fs, io, path::Path};

/// Replaces a file. If it already has this content, nothing is written, so the call succeeds even on a full
/// disk.
///
/// # Errors
/// When the new file cannot be written.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    update(path, bytes, Durability::Unsynced)
}

/// As [`write()`], but the new content survives a loss of power.
pub(crate) fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    update(path, bytes, Durability::Synced)
}

fn update(path: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
    if fs::read(path).is_ok_and(|known| known == bytes) {
        return Ok(());
    }
    file::write(path, bytes, 0o666, durability)
}

/// Replaces a file with one that only its owner can read, and that survives a loss of power.
///
/// # Errors
/// When the new file cannot be written.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    file::write(path, bytes, 0o600, Durability::Synced)
}

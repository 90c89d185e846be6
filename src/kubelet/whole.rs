//! Atomic replacement of files that the kubelet reads again after a restart. A file has either its old or its new
//! content, and a failed write leaves no temporary file.

use std::{
    fs,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

/// Replaces a file, unless it has this content: that needs no space on a full disk.
///
/// # Errors
/// When the new file cannot be written.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|known| known == bytes) {
        return Ok(());
    }
    replace(path, 0o666, |file| file.write_all(bytes))
}

/// Replaces a file with one that only its owner can read, and that survives a loss of power.
///
/// # Errors
/// When the new file cannot be written.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace(path, 0o600, |file| file.write_all(bytes).and_then(|()| file.sync_all()))
}

fn replace(path: &Path, mode: u32, fill: impl FnOnce(&mut fs::File) -> io::Result<()>) -> io::Result<()> {
    let fresh = path.with_added_extension("new");
    let _ = fs::remove_file(&fresh);
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&fresh)?;
    let done = fill(&mut file).and_then(|()| fs::rename(&fresh, path));
    done.inspect_err(|_| drop(fs::remove_file(&fresh)))
}

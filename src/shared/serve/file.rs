//! Atomic file replacement: a temporary file in the same folder is written and then renamed.
//!
//! Invariants: a reader sees either the old or the new content, and a failed write leaves no temporary file.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

/// Whether a replacement must survive a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The file and its folder are synced.
    Synced,
    /// Nothing is synced. The replacement survives only a crash of the process.
    Unsynced,
}

/// Replaces a file with `bytes`, through the temporary file `NAME.new`. Only one writer at a time may use a path.
pub fn write(path: &Path, bytes: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    replace(path, &path.with_added_extension("new"), mode, durability, |file| file.write_all(bytes))
}

/// Replaces a file with the output of `fill`. The new file has the permissions `mode`, less the umask. A file left
/// at `temporary` by a crash is removed first.
pub fn replace(
    path: &Path,
    temporary: &Path,
    mode: u32,
    durability: Durability,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let is_synced = durability == Durability::Synced;
    let _ = fs::remove_file(temporary);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(temporary)?;
    fill(&mut file)
        .and_then(|()| if is_synced { file.sync_all() } else { Ok(()) })
        .and_then(|()| fs::rename(temporary, path))
        .inspect_err(|_| drop(fs::remove_file(temporary)))?;
    if is_synced { sync(folder(path)) } else { Ok(()) }
}

/// Writes a file, or the entries of a folder, to the disk.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// The folder that contains a file: `.` for a bare name.
pub fn folder(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

//! Renames and deletes volumes whose root directory a pod has made immutable or append-only with chattr(1).

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use crate::{Error, error::Result, os::program};

const LOCKS: IFlags = IFlags::IMMUTABLE.union(IFlags::APPEND);

/// The open directory and all its flags, if it is locked.
fn open(path: &Path) -> Option<(File, IFlags)> {
    let directory = File::open(path).ok()?;
    let flags = ioctl_getflags(&directory).ok()?;
    flags.intersects(LOCKS).then_some((directory, flags))
}

/// Renames a folder, which keeps its flags.
pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let Some((directory, flags)) = open(from) else { return fs::rename(from, to) };
    ioctl_setflags(&directory, flags - LOCKS)?;
    let renamed = fs::rename(from, to);
    ioctl_setflags(&directory, flags)?;
    renamed
}

/// Readies a snapshot for its deletion. It has the flags of its volume's root.
pub(super) fn unlock_snapshot(path: &Path) -> Result<()> {
    let Some((directory, flags)) = open(path) else { return Ok(()) };
    program::output("btrfs", &["property", "set", "-ts"], &[path, Path::new("ro"), Path::new("false")])?;
    ioctl_setflags(&directory, flags - LOCKS).map_err(io::Error::from).map_err(Error::file("unlock", path))
}

//! The operating system's calls on volumes of any type, whose files may hang or change at any time.

pub mod blocking;
pub mod mountpoints;
pub mod program;
pub mod tree;

use std::path::Path;

use nix::sys::statvfs::statvfs;

/// Free and total bytes of the filesystem of a path.
#[must_use]
pub fn free_bytes(path: &Path) -> Option<(u64, u64)> {
    let found = path.ancestors().find(|path| path.exists())?;
    let stat = statvfs(found).ok()?;
    let size = stat.fragment_size();
    Some((stat.blocks_available() * size, stat.blocks() * size))
}

/// Free and total inodes of the filesystem of a path; `None` if the filesystem has no fixed number (Btrfs).
#[must_use]
pub fn free_inodes(path: &Path) -> Option<(u64, u64)> {
    let stat = statvfs(path).ok()?;
    (stat.files() > 0).then(|| (stat.files_available(), stat.files()))
}

//! Bind mounts, for subPaths and local volumes.
//!
//! A mount whose source has since been replaced, as ConfigMap files are, is not reused.

use std::{
    fs,
    os::fd::{AsRawFd, OwnedFd},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use nix::{
    errno::Errno,
    fcntl::{OFlag, open},
    mount::{MsFlags, mount},
    sys::{
        stat::{FileStat, Mode, SFlag, fstat, stat},
        statvfs::{FsFlags, statvfs},
    },
};
use volume_node::os::mountpoints::{is_mounted, resolve, resolve_parent, unmount};

use super::files::make_private_dir;
use crate::{Error, error::Result};

/// The options that a bind mount can have. The others belong to the file system, and have no effect.
const OPTIONS: [(&str, MsFlags, FsFlags); 6] = [
    ("ro", MsFlags::MS_RDONLY, FsFlags::ST_RDONLY),
    ("nosuid", MsFlags::MS_NOSUID, FsFlags::ST_NOSUID),
    ("nodev", MsFlags::MS_NODEV, FsFlags::ST_NODEV),
    ("noexec", MsFlags::MS_NOEXEC, FsFlags::ST_NOEXEC),
    ("noatime", MsFlags::MS_NOATIME, FsFlags::ST_NOATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME, FsFlags::ST_NODIRATIME),
];

/// The flags for a list of mount options, whose entries may have several options.
pub(super) fn flags(options: &[String]) -> MsFlags {
    let has = |name: &str| options.iter().flat_map(|list| list.split(',')).any(|one| one.trim() == name);
    OPTIONS.iter().filter(|(name, ..)| has(name)).map(|(_, flag, _)| *flag).collect()
}

/// The flags of the mount that a path is on.
pub(super) fn flags_of(path: &Path) -> Result<MsFlags> {
    let found = statvfs(path).map_err(Error::errno("read the mount options of", path))?.flags();
    Ok(OPTIONS.iter().filter(|(.., flag)| found.contains(*flag)).map(|(_, flag, _)| *flag).collect())
}

/// Adds flags to a mount. Other mounts of its file system stay as they are.
pub(super) fn restrict(target: &Path, wanted: MsFlags) -> Result<()> {
    if wanted.is_empty() {
        return Ok(());
    }
    let flags = flags_of(target)? | wanted | MsFlags::MS_BIND | MsFlags::MS_REMOUNT;
    mount(None::<&str>, target, None::<&str>, flags, None::<&str>)
        .map_err(Error::errno("set the mount options of", target))
}

/// Mounts the directory or file at `source`, which may be a symlink, on `target`.
pub(super) fn path(source: &Path, target: &Path, abandoned: &AtomicBool) -> Result<()> {
    let opened = open(source, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
    file(&opened.map_err(Error::errno("open", source))?, target, abandoned)
}

/// Mounts an open directory or file on `target`, with the file systems that are mounted inside it.
pub(super) fn file(source: &OwnedFd, target: &Path, abandoned: &AtomicBool) -> Result<()> {
    let found = fstat(source).map_err(Error::errno("stat the source of", target))?;
    // The pod may have been deleted by the time the volume responds.
    if abandoned.load(Ordering::Relaxed) {
        return Err(Error::errno("mount on", target)(Errno::ECANCELED));
    }
    if is_mounted(target) {
        let identity = |stat: &FileStat| (stat.st_dev, stat.st_ino);
        if stat(target).is_ok_and(|known| identity(&known) == identity(&found)) {
            return Ok(());
        }
        unmount(target)?;
    }
    // The source may have changed from a file to a directory, or the reverse.
    let _ = fs::remove_file(target).or_else(|_| fs::remove_dir(target));
    if SFlag::from_bits_truncate(found.st_mode) & SFlag::S_IFMT == SFlag::S_IFDIR {
        make_private_dir(target)?;
    } else {
        target.parent().map_or(Ok(()), make_private_dir)?;
        fs::File::create_new(target).map_err(Error::file("create", target))?;
    }
    let source = PathBuf::from(format!("/proc/self/fd/{}", source.as_raw_fd()));
    // A source that contains the kubelet's directory would double the node's mounts with each pod.
    let is_above = resolve_parent(target).starts_with(resolve(&source));
    let flags = if is_above { MsFlags::MS_BIND } else { MsFlags::MS_BIND | MsFlags::MS_REC };
    mount(Some(&source), target, None::<&str>, flags, None::<&str>).map_err(Error::errno("mount on", target))
}

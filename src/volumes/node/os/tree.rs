//! Removes, measures and changes the group of directory trees that containers may modify concurrently.
//!
//! Invariants:
//! - No symlink is followed and no mount below the root is entered, so files outside the tree are never affected.
//! - Deep nesting cannot overflow the stack.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs, io,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::fs::{MetadataExt, PermissionsExt, chown},
    },
    path::{Path, PathBuf},
    rc::Rc,
    sync::atomic::{AtomicBool, Ordering},
};

use nix::{
    errno::Errno,
    fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2, renameat},
    unistd::{UnlinkatFlags, unlinkat},
};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// New files in a directory with this bit inherit its group.
const SETGID: u32 = 0o2000;
/// The length up to which a path with one more name is within the kernel's limit.
const MAX_PATH_BYTES: usize = 3800;
const EMPTY_DIRECTORY_BYTES: u64 = 4096;
/// The flags of chattr(1) that forbid a file's removal, and changes of its owner and mode.
const LOCKS: IFlags = IFlags::IMMUTABLE.union(IFlags::APPEND);

/// Opens a path below `parent` without following a symlink or entering a mount.
pub(crate) fn open(parent: impl AsFd, name: &OsStr, flags: OFlag) -> nix::Result<OwnedFd> {
    let stay = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_XDEV | ResolveFlag::RESOLVE_NO_SYMLINKS;
    let how = OpenHow::new().flags(flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC).resolve(stay);
    openat2(parent, name, how)
}

/// Opens the root directory of a tree. It may be a mount point, and its parents may be symlinks.
fn root(path: &Path) -> nix::Result<OwnedFd> {
    let how = OpenHow::new().flags(OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC);
    openat2(AT_FDCWD, path, how)
}

/// A path to an open file that stays valid if the file is renamed or replaced.
pub(crate) fn fd_path(file: &impl AsRawFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Opens a regular file or a directory for its flags of chattr(1). Other files have none, and may be devices.
pub(crate) fn open_for_flags(found: OwnedFd) -> io::Result<Option<fs::File>> {
    let found = fs::File::from(found);
    let kind = found.metadata()?.file_type();
    (kind.is_file() || kind.is_dir()).then(|| fs::File::open(fd_path(&found))).transpose()
}

/// Clears the flags that forbid a file's removal. If that fails, so does the removal.
pub(crate) fn unlock(parent: impl AsFd, name: &OsStr) {
    if let Some((file, flags)) = open(parent, name, OFlag::O_PATH).ok().and_then(open_locked) {
        let _ = ioctl_setflags(&file, flags - LOCKS);
    }
}

/// The file with its flags, if it has one of the [`LOCKS`].
fn open_locked(found: OwnedFd) -> Option<(fs::File, IFlags)> {
    let file = open_for_flags(found).ok()??;
    let flags = ioctl_getflags(&file).ok()?;
    flags.intersects(LOCKS).then_some((file, flags))
}

/// Removes a file or symlink, also an immutable one. A directory is only unlocked, and gives `EISDIR`.
fn unlink_file(parent: &OwnedFd, name: &OsStr) -> nix::Result<()> {
    let attempt = || ignore_not_found(unlinkat(parent, name, UnlinkatFlags::NoRemoveDir));
    match attempt() {
        Err(Errno::EPERM) => {
            unlock(parent, name);
            attempt()
        }
        other => other,
    }
}

/// Treats ENOENT as success.
fn ignore_not_found(result: nix::Result<()>) -> nix::Result<()> {
    if result == Err(Errno::ENOENT) { Ok(()) } else { result }
}

/// Removes a directory, file or symlink recursively.
///
/// # Errors
/// When an entry cannot be removed, usually because it is a mount point, which is left untouched.
pub fn remove(path: &Path) -> io::Result<()> {
    remove_all(path).map_err(|error| match error.raw_os_error() {
        Some(code) if code == Errno::EXDEV as i32 => {
            io::Error::new(io::ErrorKind::ResourceBusy, "something is still mounted in it")
        }
        _ => error,
    })
}

fn remove_all(path: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let parent = match root(parent) {
        Err(Errno::ENOENT) => return Ok(()),
        other => other?,
    };
    match unlink_file(&parent, name) {
        Err(Errno::EISDIR) => {}
        other => return Ok(other?),
    }
    let mut tops = vec![open(&parent, name, OFlag::O_DIRECTORY)?];
    while let Some(top) = tops.last() {
        match empty(top)? {
            Pass::Empty => drop(tops.pop()),
            Pass::Removed => {}
            Pass::Subvolume(inner) => tops.push(inner),
        }
    }
    Ok(ignore_not_found(unlinkat(&parent, name, UnlinkatFlags::RemoveDir))?)
}

/// The result of [`empty`].
enum Pass {
    Empty,
    Removed,
    /// This Btrfs subvolume must be emptied first, because no directory can be moved out of it.
    Subvolume(OwnedFd),
}

/// Removes the entries of `top` and the files in its subdirectories. Directories two levels down are moved up
/// into `top`, for the next call to remove.
fn empty(top: &OwnedFd) -> io::Result<Pass> {
    let mut pass = Pass::Empty;
    for entry in fs::read_dir(fd_path(top))? {
        let name = entry?.file_name();
        pass = Pass::Removed;
        if let Some(folder) = unlink(top, &name)? {
            for entry in fs::read_dir(fd_path(&folder))? {
                let inner = entry?.file_name();
                if unlink(&folder, &inner)?.is_some() {
                    let free = uuid::Uuid::new_v4().simple().to_string();
                    match renameat(&folder, inner.as_os_str(), top, free.as_str()) {
                        Err(Errno::EXDEV) => return Ok(Pass::Subvolume(folder)),
                        renamed => ignore_not_found(renamed)?,
                    }
                }
            }
            ignore_not_found(unlinkat(top, name.as_os_str(), UnlinkatFlags::RemoveDir))?;
        }
    }
    Ok(pass)
}

/// Removes a file or symlink. A directory is opened instead, which fails for a mount point.
fn unlink(parent: &OwnedFd, name: &OsStr) -> nix::Result<Option<OwnedFd>> {
    match unlink_file(parent, name) {
        Ok(()) => Ok(None),
        Err(Errno::EISDIR) => open(parent, name, OFlag::O_DIRECTORY).map(Some),
        Err(error) => Err(error),
    }
}

/// The permissions that the fsGroup gets. The owner gets them too, because the group's bits do not apply to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupAccess {
    /// Reading only.
    Read,
    /// Reading and writing.
    Write,
}

impl GroupAccess {
    fn of(self, is_dir: bool) -> u32 {
        match (self, is_dir) {
            (Self::Read, false) => 0o440,
            (Self::Read, true) => SETGID | 0o550,
            (Self::Write, false) => 0o660,
            (Self::Write, true) => SETGID | 0o770,
        }
    }
}

/// Whether the root already has the group and its permissions (`OnRootMismatch`).
pub fn has_ownership(path: &Path, group: u32, rights: GroupAccess) -> bool {
    let wanted = rights.of(true);
    fs::metadata(path).is_ok_and(|root| root.gid() == group && root.mode() & wanted == wanted)
}

/// Applies a group to the whole tree. The root is changed last, so that it shows whether the walk completed.
///
/// # Errors
/// When a group or mode cannot be changed, or `stop` is set.
pub fn set_ownership(path: &Path, group: u32, rights: GroupAccess, stop: &AtomicBool) -> io::Result<()> {
    let top = root(path)?;
    let mut ways = vec![(fs::read_dir(fd_path(&top))?, top)];
    while let Some((entries, folder)) = ways.last_mut() {
        if stop.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let Some(entry) = entries.next() else {
            if let Some((_, folder)) = ways.pop() {
                set_entry_ownership(&folder, group, rights)?;
            }
            continue;
        };
        let name = entry?.file_name();
        let found = match open(&*folder, &name, OFlag::O_PATH) {
            // The entry was removed concurrently, or is a mount point.
            Err(Errno::ENOENT | Errno::EXDEV) => continue,
            other => other?,
        };
        if fs::metadata(fd_path(&found))?.is_dir() {
            ways.push((fs::read_dir(fd_path(&found))?, found));
        } else {
            set_entry_ownership(&found, group, rights)?;
        }
    }
    Ok(())
}

fn set_entry_ownership(file: &OwnedFd, group: u32, rights: GroupAccess) -> io::Result<()> {
    let path = fd_path(file);
    // The mode is read first, because a change of the group clears the setuid and setgid bits of a program.
    let found = fs::metadata(&path)?;
    if let Err(error) = chown(&path, None, Some(group)) {
        // A locked file is meant to stay as it is, and must not keep every pod from its volume.
        return file.try_clone().ok().and_then(open_locked).map(drop).ok_or(error);
    }
    if found.is_symlink() {
        return Ok(());
    }
    let mode = found.mode() & 0o7777;
    fs::set_permissions(&path, fs::Permissions::from_mode(mode | rights.of(found.is_dir())))
}

/// Bytes and inodes of a file, or of a directory tree on its filesystem.
///
/// # Errors
/// When the root cannot be read.
pub fn size(path: &Path) -> io::Result<(u64, u64)> {
    let top = fs::symlink_metadata(path)?;
    if top.is_file() {
        return Ok((top.blocks() * 512, 1));
    }
    let device = top.dev();
    let mut bytes = (top.blocks() * 512).saturating_sub(EMPTY_DIRECTORY_BYTES);
    let mut inodes = 1;
    let mut links = BTreeSet::new();
    let mut folders = vec![(Rc::new(root(path)?), PathBuf::from("."))];
    while let Some((mut base, mut path)) = folders.pop() {
        // The directory was removed concurrently, or is a mount point.
        let Ok(folder) = open(&base, path.as_os_str(), OFlag::O_DIRECTORY).map(Rc::new) else { continue };
        if path.as_os_str().len() > MAX_PATH_BYTES {
            base = folder.clone();
            path.clear();
        }
        for entry in fs::read_dir(fd_path(&folder)).into_iter().flatten().flatten() {
            // `open` stops at a mount point, whereas a `stat` by name would enter it and could hang.
            let Ok(file) = open(&folder, &entry.file_name(), OFlag::O_PATH) else { continue };
            let Ok(found) = fs::File::from(file).metadata() else { continue };
            if found.dev() != device || (found.nlink() > 1 && !found.is_dir() && !links.insert(found.ino())) {
                continue;
            }
            bytes += found.blocks() * 512;
            inodes += 1;
            if found.is_dir() {
                folders.push((base.clone(), path.join(entry.file_name())));
            }
        }
    }
    Ok((bytes, inodes))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_the_tree_itself_is_removed() {
        let place = tempfile::tempdir().unwrap();
        let at = |path: &str| place.path().join(path);
        fs::create_dir_all(at("kept")).unwrap();
        fs::write(at("kept/file"), "x").unwrap();
        let mut deep = at("tree");
        for _ in 0..300 {
            deep.push("d");
        }
        fs::create_dir_all(&deep).unwrap();
        fs::write(deep.join("file"), "x").unwrap();
        symlink(at("kept"), at("tree/link")).unwrap();
        symlink(at("kept"), deep.join("link")).unwrap();
        remove(&at("tree")).unwrap();
        assert!(!at("tree").exists());
        symlink(at("kept"), at("link")).unwrap();
        for gone in ["link", "link", "never/was"] {
            remove(&at(gone)).unwrap();
        }
        assert_eq!(fs::read_to_string(at("kept/file")).unwrap(), "x");
    }

    #[test]
    fn size_counts_only_the_tree() {
        let place = tempfile::tempdir().unwrap();
        let at = |path: &str| place.path().join(path);
        fs::create_dir_all(at("tree/a/b")).unwrap();
        fs::write(at("outside"), vec![1; 1 << 20]).unwrap();
        symlink(at("outside"), at("tree/link")).unwrap();
        fs::write(at("tree/a/b/file"), vec![1; 1 << 16]).unwrap();
        fs::hard_link(at("tree/a/b/file"), at("tree/a/again")).unwrap();
        let (bytes, inodes) = size(&at("tree")).unwrap();
        assert!((1 << 16..1 << 18).contains(&bytes), "{bytes}");
        assert_eq!(inodes, 5, "the tree, two folders, the file once, the link itself");
        assert!(size(&at("never")).is_err());
    }

    #[test]
    fn size_reaches_beyond_the_longest_path() {
        let place = tempfile::tempdir().unwrap();
        let mut deepest = root(place.path()).unwrap();
        for _ in 0..50 {
            let next = fd_path(&deepest).join("d".repeat(255));
            fs::create_dir(&next).unwrap();
            deepest = root(&next).unwrap();
        }
        fs::write(fd_path(&deepest).join("file"), vec![1; 1 << 20]).unwrap();
        let (bytes, inodes) = size(place.path()).unwrap();
        assert!(bytes >= 1 << 20 && inodes == 52, "{bytes} {inodes}");
    }

    #[test]
    #[ignore = "needs root"]
    fn fs_group_ownership_is_applied_recursively() {
        let place = tempfile::tempdir().unwrap();
        let at = |path: &str| place.path().join(path);
        fs::create_dir_all(at("tree/a/b")).unwrap();
        for file in ["outside", "tree/a/b/file"] {
            fs::write(at(file), "x").unwrap();
            fs::set_permissions(at(file), fs::Permissions::from_mode(0o400)).unwrap();
        }
        symlink(at("outside"), at("tree/a/link")).unwrap();
        fs::write(at("tree/program"), "x").unwrap();
        fs::set_permissions(at("tree/program"), fs::Permissions::from_mode(0o6755)).unwrap();
        let look = |path: &str| {
            let found = fs::symlink_metadata(at(path)).unwrap();
            (found.gid(), found.mode() & 0o7777)
        };
        let outside = look("outside");
        fs::set_permissions(at("tree/a"), fs::Permissions::from_mode(0o500)).unwrap();
        assert!(!has_ownership(&at("tree"), 4321, GroupAccess::Write));
        set_ownership(&at("tree"), 4321, GroupAccess::Write, &AtomicBool::new(false)).unwrap();
        assert!(has_ownership(&at("tree"), 4321, GroupAccess::Write));
        assert_eq!(look("tree/a"), (4321, 0o2770));
        assert_eq!(look("tree/a/b/file"), (4321, 0o660));
        assert_eq!(look("tree/program"), (4321, 0o6775));
        assert_eq!(look("tree/a/link").0, 4321);
        assert_eq!(look("outside"), outside, "links are not followed");
    }
}

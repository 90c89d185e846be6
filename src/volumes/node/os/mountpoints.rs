//! Reads the mount table and unmounts a pod's mounts, without affecting mounts inside the volumes themselves.
//!
//! The table is that of the calling thread, because tests run in their own mount namespace. It has resolved paths,
//! so paths are resolved for each comparison. The root directory itself stays as configured, because the containers
//! of CSI drivers know it only by that name.

use std::{
    fs,
    path::{Path, PathBuf},
};

use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::error::{Error, Result};

fn table() -> Result<String> {
    let table = Path::new("/proc/thread-self/mountinfo");
    fs::read_to_string(table).map_err(Error::file("read", table))
}

/// All mount points.
pub fn all() -> Result<Vec<PathBuf>> {
    let text = table()?;
    let places = text.lines().filter_map(|line| line.split(' ').nth(4));
    Ok(places.map(unescape).collect())
}

/// Reverses the kernel's escapes in a path, which the `procfs` crate leaves in place. The backslash must come last.
pub fn unescape(path: &str) -> PathBuf {
    let escapes = [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", r"\")];
    escapes.iter().fold(path.to_owned(), |path, (code, letter)| path.replace(code, letter)).into()
}

/// The absolute path without symlinks. Components that do not exist stay as they are.
pub fn resolve(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| resolve_parent(path))
}

/// Resolves all but the last component, which may be a mount that hangs or a symlink to a volume.
pub fn resolve_parent(path: &Path) -> PathBuf {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => resolve(parent).join(name),
        _ => path.to_owned(),
    }
}

/// Whether the path is a mount point.
pub fn is_mounted(path: &Path) -> bool {
    all().is_ok_and(|all| all.contains(&resolve_parent(path)))
}

/// The mount points below a directory, relative to it.
pub fn inside(directory: &Path) -> Result<Vec<PathBuf>> {
    let directory = resolve(directory);
    let relative = |point: &PathBuf| Some(point.strip_prefix(&directory).ok()?.to_owned());
    Ok(all()?.iter().filter(|point| **point != directory).filter_map(relative).collect())
}

/// Whether exactly one file system is mounted on the path, and it is a tmpfs.
pub fn is_tmpfs(path: &Path) -> bool {
    let (text, path) = (table().unwrap_or_default(), resolve_parent(path));
    let mut here = text.lines().filter(|line| line.split(' ').nth(4).is_some_and(|at| unescape(at) == path));
    here.next().is_some_and(|line| line.contains(" - tmpfs ")) && here.next().is_none()
}

/// Unmounts everything at and below the path.
///
/// # Errors
/// When the table cannot be read, or something cannot be unmounted.
pub fn unmount(directory: &Path) -> Result<()> {
    let (mut below, directory) = (all()?, resolve_parent(directory));
    below.retain(|path| path.starts_with(&directory));
    below.sort_by_key(|path| std::cmp::Reverse(path.as_os_str().len()));
    // A subPath mount is a peer of its volume. Unless it is made private, unmounts would propagate to the volume.
    for path in below.iter().filter(|path| below.iter().any(|one| one != *path && one.starts_with(path))) {
        mount(None::<&str>, path, None::<&str>, MsFlags::MS_PRIVATE, None::<&str>)
            .map_err(Error::errno("disable mount propagation for", path))?;
    }
    for path in &below {
        umount2(path, MntFlags::UMOUNT_NOFOLLOW | MntFlags::MNT_DETACH)
            .map_err(Error::errno("unmount", path))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_unescaped_once() {
        assert_eq!(unescape(r"/a\040b\011c\012d\134040"), Path::new("/a b\tc\nd\\040"));
    }
}

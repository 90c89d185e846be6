//! Mounts below a host's folder: root file systems, shared memory, volumes, pods' namespaces.

use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::{Error, Result};

/// Unmounts everything below `folder`, innermost first. A lazy unmount is enough: any remaining users are about to
/// exit.
pub(crate) fn unmount_below(folder: &Path) -> Result<()> {
    let table = "/proc/self/mountinfo";
    let text = std::fs::read_to_string(table).map_err(Error::file("read", table))?;
    let mut found = mount_points_below(&text, folder);
    found.reverse();
    for point in found {
        // An unmount also removes the mount's copies below the peers of its parent.
        let is_gone =
            |errno| if matches!(errno, Errno::EINVAL | Errno::ENOENT) { Ok(()) } else { Err(errno) };
        umount2(Path::new(&point), MntFlags::MNT_DETACH)
            .or_else(is_gone)
            .map_err(Error::system(format!("unmount {point}: something may have been mounted over it")))?;
    }
    Ok(())
}

/// Makes the machine's mounts shared, as systemd does at boot. The hosts have no mount namespaces of their own,
/// and a pod with `mountPropagation` starts only if its host path is on a shared mount.
pub(crate) fn make_shared() -> Result<()> {
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_SHARED | MsFlags::MS_REC, None::<&str>)
        .map_err(Error::system("make / a shared mount"))
}

/// The mount points below `folder` in the order in which they were mounted.
fn mount_points_below(table: &str, folder: &Path) -> Vec<String> {
    // The kernel lists paths without symbolic links.
    let folder = folder.canonicalize().unwrap_or_else(|_| folder.into());
    let points = table.lines().filter_map(|l| l.split(' ').nth(4)).map(unescape);
    points.filter(|p| Path::new(p).starts_with(&folder)).collect()
}

/// The kernel writes space, tab, newline and backslash as octal numbers.
fn unescape(text: &str) -> String {
    text.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mount_points_below_the_directory_are_listed() {
        let table = "1 0 8:1 / / rw - ext4 /dev/a rw\n2 1 8:1 / /s/w1/a rw - tmpfs t rw\n3 1 8:1 / /s/w10 rw - tmpfs t rw\n\
                     4 2 8:1 / /s/w1/a/b\\040c rw - tmpfs t rw\n";
        assert_eq!(mount_points_below(table, Path::new("/s/w1")), ["/s/w1/a", "/s/w1/a/b c"]);
    }

    #[test]
    fn mount_points_are_found_through_a_link() {
        let folder = tempfile::tempdir().unwrap();
        let link = folder.path().join("link");
        std::os::unix::fs::symlink("/dev", &link).unwrap();
        assert_eq!(mount_points_below("2 1 8:1 / /dev/a rw - tmpfs t rw\n", &link), ["/dev/a"]);
    }
}

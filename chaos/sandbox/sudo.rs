//! The user who ran `sudo`, and who gets the admin kubeconfig.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;

use crate::{Error, Result};

/// The user who ran `sudo`.
#[derive(Clone, Copy, Debug)]
pub struct SudoUser {
    uid: u32,
    gid: u32,
}

impl SudoUser {
    /// The user of this process's `SUDO_UID` and `SUDO_GID`, unless that is root.
    pub fn from_environment() -> Option<Self> {
        let id = |name| std::env::var(name).ok()?.parse().ok();
        Some(Self { uid: id("SUDO_UID")?, gid: id("SUDO_GID")? }).filter(|user| user.uid != 0)
    }

    /// Makes the user the only reader of `file`, and lets them pass the folders between `root` and the file. They own
    /// the last folder, where `kubectl config` puts its lock. No link below `root` is followed, so nothing outside changes.
    pub fn give(self, root: &Path, file: &Path) -> Result<()> {
        let give = || {
            let mut opened = File::open(root)?;
            let mut folders = Vec::new();
            for name in file.strip_prefix(root).map_err(io::Error::other)? {
                let next = open_unless_link(&opened, Path::new(name))?;
                folders.push(std::mem::replace(&mut opened, next));
            }
            let found = opened.metadata()?;
            if !found.is_file() || found.nlink() != 1 {
                return Err(io::Error::other("it is not a plain file with one name"));
            }
            if let [_root, between @ .., last] = &folders[..] {
                between.iter().try_for_each(|folder| self.let_pass(folder))?;
                fchown(last, Some(self.uid), Some(self.gid))?;
            }
            opened.set_permissions(Permissions::from_mode(0o600))?;
            fchown(&opened, Some(self.uid), Some(self.gid))
        };
        give().map_err(Error::file("give the user of sudo", file))
    }

    /// Lets the user's group pass a folder that a strict umask has closed, but not list it.
    fn let_pass(self, folder: &File) -> io::Result<()> {
        let found = folder.metadata()?;
        if found.uid() == self.uid || found.mode() & 0o001 != 0 {
            return Ok(());
        }
        folder.set_permissions(Permissions::from_mode(found.mode() & 0o707 | 0o010))?;
        fchown(folder, None, Some(self.gid))
    }
}

fn open_unless_link(folder: &File, name: &Path) -> io::Result<File> {
    // Without O_NONBLOCK, a named pipe would block.
    match openat(folder, name, OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC, Mode::empty()) {
        Err(Errno::ELOOP) => Err(io::Error::other(format!("{} is a symbolic link", name.display()))),
        opened => Ok(opened?.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// A folder with `a/b/admin.conf`, as under the umask 077.
    fn tree() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("a/b")).unwrap();
        fs::write(root.path().join("a/b/admin.conf"), "").unwrap();
        for path in ["", "a", "a/b", "a/b/admin.conf"] {
            fs::set_permissions(root.path().join(path), Permissions::from_mode(0o700)).unwrap();
        }
        root
    }

    #[test]
    #[ignore = "needs root"]
    fn only_the_file_and_the_way_to_it_change() {
        let root = tree();
        SudoUser { uid: 1234, gid: 567 }.give(root.path(), &root.path().join("a/b/admin.conf")).unwrap();
        let state = ["", "a", "a/b", "a/b/admin.conf"].map(|path| {
            let found = root.path().join(path).metadata().unwrap();
            format!("{:o} {}:{}", found.mode() & 0o7777, found.uid(), found.gid())
        });
        assert_eq!(state, ["700 0:0", "710 0:567", "700 1234:567", "600 1234:567"]);
    }

    #[test]
    fn links_are_refused() {
        let tree = tree();
        let root = tree.path();
        let user = SudoUser { uid: nix::unistd::getuid().as_raw(), gid: nix::unistd::getgid().as_raw() };
        let check = |path: &str, expect: &str| {
            let error = crate::error_chain(&user.give(root, &root.join(path)).unwrap_err());
            assert!(error.ends_with(expect), "{error}");
            assert_eq!(root.join("a/b/admin.conf").metadata().unwrap().mode() & 0o777, 0o700);
        };
        std::os::unix::fs::symlink("a", root.join("folder")).unwrap();
        check("folder/b/admin.conf", "folder is a symbolic link");
        std::os::unix::fs::symlink("b/admin.conf", root.join("a/soft")).unwrap();
        check("a/soft", "soft is a symbolic link");
        fs::hard_link(root.join("a/b/admin.conf"), root.join("a/hard")).unwrap();
        check("a/hard", "not a plain file with one name");
    }
}

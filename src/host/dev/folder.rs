//! The folder of a cluster: keys, data, logs and the control socket.
//!
//! Invariants:
//! - A folder is locked while its cluster runs. Every start removes the user's unlocked ones.
//! - Links, and folders that another user owns or can enter, are neither used nor removed.

use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use host_config::paths::HostPaths;

use crate::Error;

const PREFIX: &str = "trireme-dev-";
/// The number of hexadecimal digits after the prefix.
const DIGITS: usize = 8;

/// The space that a master takes at its start, with a margin.
const MASTER_MB: u64 = 32;

/// The folder in which all clusters have theirs.
pub(crate) fn parent() -> PathBuf {
    Some(std::env::temp_dir()).filter(|path| !path.is_empty()).unwrap_or_else(|| "/tmp".into())
}

/// That folder, if it can take a cluster.
pub(crate) fn usable_parent(masters: u8) -> Result<PathBuf, Error> {
    let parent = parent();
    let needed = MASTER_MB * u64::from(masters);
    let check = || {
        let disk = platform::disk::file_system_space(&parent)?;
        if parent.to_string_lossy().contains(':') {
            Err(io::Error::other("a colon would split KUBECONFIG"))
        } else if disk.available >> 20 < needed {
            Err(io::Error::other(format!("less than {needed} MB are free")))
        } else {
            Ok(parent.clone())
        }
    };
    check().map_err(|source| Error::Folder { parent: parent.clone(), source })
}

/// An open folder.
pub(crate) struct Folder {
    pub(crate) path: PathBuf,
    handle: File,
}

/// The folder of this process's cluster, which is removed on drop.
pub(crate) struct OwnFolder(pub(crate) Folder);

impl Folder {
    /// Opens a cluster's folder, if it is this user's.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        if !has_cluster_name(path) || !is_private(&fs::symlink_metadata(path)?) {
            return Err(ErrorKind::PermissionDenied.into());
        }
        Ok(Self { path: path.into(), handle: File::open(path)? })
    }

    /// This user's folders in `parent`, of running and of killed clusters.
    pub(crate) fn all(parent: &Path) -> impl Iterator<Item = Self> {
        fs::read_dir(parent)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| Self::open(&entry.path()).ok())
    }

    pub(crate) fn kubeconfig(&self) -> PathBuf {
        HostPaths::with_config(&self.path).admin_conf()
    }

    /// The shell command that selects this cluster.
    pub(crate) fn export(&self) -> String {
        format!("export KUBECONFIG={}", host_config::quoted(&self.kubeconfig()))
    }

    /// The control socket. The folder's own path may be too long for the address of a socket.
    pub(crate) fn socket(&self) -> PathBuf {
        format!("/proc/self/fd/{}/control", self.handle.as_raw_fd()).into()
    }
}

impl OwnFolder {
    /// Removes the folders of killed clusters in `parent`, and creates a new one.
    pub(crate) fn create(parent: &Path) -> Result<Self, Error> {
        for stale in Folder::all(parent).filter(|folder| folder.handle.try_lock().is_ok()) {
            // The next start tries again.
            let _ = fs::remove_dir_all(&stale.path);
        }
        loop {
            let made =
                Self::try_create(parent).map_err(|source| Error::Folder { parent: parent.into(), source });
            if let Some(folder) = made? {
                return Ok(folder);
            }
        }
    }

    /// `None` if the name is taken, or if another start has removed the folder before it was locked.
    fn try_create(parent: &Path) -> io::Result<Option<Self>> {
        let path = std::path::absolute(parent.join(format!("{PREFIX}{:0DIGITS$x}", rand::random::<u32>())))?;
        match DirBuilder::new().mode(0o700).create(&path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(None),
            created => created?,
        }
        let folder = match Folder::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        folder.handle.lock()?;
        Ok(path.exists().then(|| Self(folder)))
    }
}

impl Drop for OwnFolder {
    fn drop(&mut self) {
        // The next start tries again.
        let _ = fs::remove_dir_all(&self.0.path);
    }
}

/// The cluster's folder, if this is the kubeconfig of `trireme dev`.
pub(crate) fn of_kubeconfig(kubeconfig: &Path) -> Option<&Path> {
    kubeconfig.parent().filter(|folder| has_cluster_name(folder))
}

fn has_cluster_name(path: &Path) -> bool {
    let digits = path.file_name().and_then(|name| name.to_str()?.strip_prefix(PREFIX));
    digits.is_some_and(|digits| digits.len() == DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

fn is_private(metadata: &Metadata) -> bool {
    metadata.is_dir() && metadata.uid() == nix::unistd::geteuid().as_raw() && metadata.mode() & 0o077 == 0
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn a_start_removes_only_the_folders_of_killed_clusters() {
        let parent = tempfile::tempdir().unwrap();
        let make = |name: &str, mode| {
            let path = parent.path().join(name);
            fs::create_dir(&path).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            path
        };
        let running = OwnFolder::create(parent.path()).unwrap();
        let stale = make("trireme-dev-0000000a", 0o700);
        let open = make("trireme-dev-0000000b", 0o755);
        let other = make("trireme-dev-my-notes", 0o700);
        let link = parent.path().join("trireme-dev-0000000c");
        symlink(&other, &link).unwrap();
        let new = OwnFolder::create(parent.path()).unwrap().0.path.clone();
        let paths = [&running.0.path, &open, &other, &link, &stale, &new];
        assert_eq!(paths.map(|path| path.exists()), [true, true, true, true, false, false]);
    }
}

//! The directory in which a restore builds the new store and keys, before it changes anything else.
//!
//! Invariant: the directory is on the store's file system, so that the new store gets to its place by one rename.

use std::{
    fs::{self, File},
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};

use backup::download::{self, DOWNLOADS_DIR};
use backup::file::PkiFiles;
use host_base::{
    Error, Result,
    os::{files, mounts::Mounts},
};
use host_config::{
    components::url,
    paths::{HostPaths, REVOCATIONS_FILE},
    setup::Setup,
};
use machine::keys;
use nix::sys::statvfs::statvfs;
use pki::Mode;
use process::{Limit, Program};

const PREFIX: &str = ".trireme-restore-";
/// The directory with a store's data, below its data directory.
pub(super) const MEMBER_DIR: &str = "member";
/// The free space that must remain for the running store and for the new store's log, in bytes.
const RESERVE: u64 = 64 << 20;
/// The files without which new CAs would be generated, and no host or token would be trusted.
const REQUIRED_KEYS: [&str; 3] = ["ca.crt", "ca.key", "sa.key"];

/// Which of two stores is meant.
#[derive(Clone, Copy)]
pub(super) enum Load {
    /// The store that was loaded before anything was stopped.
    First,
    /// The store of `--to-time latest`, with the writes up to the stop.
    Final,
}

/// A staging directory. It is deleted when dropped, unless a journal names it or it has an interrupted download.
pub(super) struct Stage {
    path: PathBuf,
    is_kept: bool,
}

impl Drop for Stage {
    fn drop(&mut self) {
        if !self.is_kept && !download::is_interrupted(&self.path.join(DOWNLOADS_DIR)) {
            let _ = self.remove();
        }
    }
}

impl Stage {
    /// Creates a private directory for a new `store`, and deletes those of earlier runs, but takes over their downloads.
    pub(super) fn create(store: &Path) -> Result<Self> {
        let parent = parent_for(store, &Mounts::read()?)?;
        let is_stale = |entry: &PathBuf| {
            entry.file_name().is_some_and(|name| name.to_string_lossy().starts_with(PREFIX))
        };
        let earlier = parent.ancestors().map(files::entries).collect::<Result<Vec<_>>>()?;
        let mut builder = tempfile::Builder::new();
        builder.prefix(PREFIX).permissions(fs::Permissions::from_mode(0o700));
        let created = fs::create_dir_all(&parent).and_then(|()| builder.tempdir_in(&parent));
        for stale in earlier.into_iter().flatten().filter(is_stale) {
            if let Some(created) = created.as_ref().ok().filter(|_| is_private(&stale)) {
                let _ = fs::rename(stale.join(DOWNLOADS_DIR), created.path().join(DOWNLOADS_DIR));
            }
            // A store process of a killed run may still write there.
            let _ = files::remove(&stale);
        }
        Ok(Self {
            path: created.map_err(Error::file("create a directory in", parent))?.keep(),
            is_kept: false,
        })
    }

    /// The directory that a journal names.
    pub(super) fn open(path: &Path) -> Self {
        Self { path: path.into(), is_kept: true }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn keep(mut self) {
        self.is_kept = true;
    }

    pub(super) fn remove(&self) -> Result<()> {
        files::remove(&self.path)?;
        // This succeeds only if the directory is empty.
        let _ = self.path.parent().filter(|parent| parent.ends_with(files::SET_ASIDE)).map(fs::remove_dir);
        Ok(())
    }

    /// Fails unless the store's disk has `needed` bytes free, and a reserve.
    pub(super) fn check_space(&self, needed: u64) -> Result<()> {
        let disk = statvfs(&self.path).map_err(|error| Error::file("inspect", &self.path)(error.into()))?;
        let (free, needed) = (disk.blocks_available() * disk.fragment_size(), needed.saturating_add(RESERVE));
        if free >= needed {
            return Ok(());
        }
        Err(Error::Refused(format!(
            "only {} MB are free in {}, and the new store needs {} MB beside the old one. Nothing was changed: free \
             some space, or choose another disk with --data-dir",
            free >> 20,
            self.path.parent().unwrap_or(&self.path).display(),
            needed >> 20
        )))
    }

    pub(super) fn store(&self, load: Load) -> PathBuf {
        self.path.join(match load {
            Load::First => "store",
            Load::Final => "final-store",
        })
    }

    /// The directory that corresponds to `/etc/kubernetes`.
    pub(super) fn config(&self) -> PathBuf {
        self.path.join("config")
    }

    /// The file with revocations that are newer than the store's, if there are any.
    pub(super) fn revocations(&self) -> PathBuf {
        self.path.join("revocations.json")
    }

    /// Creates the store of a new member. `tool` has the arguments of `trireme store` that name the saved state.
    pub(super) fn load(&self, load: Load, Setup { cluster, host }: &Setup, tool: &[String]) -> Result<()> {
        let program = std::env::current_exe().map_err(Error::file("find", "this program"))?;
        let (store, peer) = (self.store(load), url(host.address, 2380));
        [store.with_extension("part"), store.clone()].iter().try_for_each(|path| files::remove(path))?;
        let member = [
            format!("--data-dir={}", store.display()),
            format!("--name={}", host.name),
            format!("--initial-cluster={}={peer}", host.name),
            format!("--initial-cluster-token={}", cluster.token),
            format!("--initial-advertise-peer-urls={peer}"),
            // With a fixed number, a second restore would repeat the revisions of the first, and old watches would go on.
            format!("--bump-revision={}", jiff::Timestamp::now().as_millisecond().max(backup::REVISION_BUMP)),
        ];
        Ok(Program::new(program, Limit::BULK).args(["store"]).args(tool).args(member).run().map(drop)?)
    }

    /// Writes the cluster's keys, and issues the master's certificates and kubeconfigs from them.
    pub(super) fn issue(&self, authorities: &PkiFiles, host: pki::Host) -> Result<()> {
        if let Some(file) =
            REQUIRED_KEYS.iter().find(|file| authorities.iter().all(|(name, _)| name != *file))
        {
            return Err(Error::Refused(format!("the backup has no pki/{file}: use another backup")));
        }
        let pki = self.paths().pki();
        authorities.iter().try_for_each(|(file, text)| keys::write(&pki, file, text))?;
        Ok(pki::ensure_host(&pki::Host { dir: self.config(), shared: pki, ..host })?)
    }

    pub(super) fn paths(&self) -> HostPaths {
        HostPaths::with_config(self.config())
    }

    /// The paths of the keys, certificates and kubeconfigs, relative to [`Self::config`].
    pub(super) fn credentials(&self) -> Result<Vec<PathBuf>> {
        let (root, mut found) = (self.config(), Vec::new());
        let mut queue = files::entries(&root)?;
        while let Some(path) = queue.pop() {
            if path.is_dir() {
                queue.extend(files::entries(&path)?);
            } else {
                found.extend(path.strip_prefix(&root).map(Path::to_owned));
            }
        }
        Ok(found)
    }

    /// Whether the directory still has what [`Self::install`] needs.
    pub(super) fn is_whole(&self) -> bool {
        self.paths().admin_conf().exists() && self.store(Load::First).exists()
    }

    /// Moves the new store to `store`, and copies the credentials to `config`. It can be repeated.
    pub(super) fn install(&self, store: &Path, config: &Path) -> Result<()> {
        let load = if self.store(Load::Final).exists() { Load::Final } else { Load::First };
        let member = self.store(load).join(MEMBER_DIR);
        if member.exists() {
            let moved = fs::create_dir_all(store)
                .and_then(|()| fs::set_permissions(store, fs::Permissions::from_mode(0o700)))
                .and_then(|()| fs::rename(&member, store.join(MEMBER_DIR)))
                .and_then(|()| File::open(store)?.sync_all());
            moved.map_err(Error::file("move the new store to", store))?;
        }
        for file in self.credentials()? {
            let source = self.config().join(&file);
            let read = fs::read_to_string(&source).and_then(|text| Ok((text, fs::metadata(&source)?)));
            let (text, metadata) = read.map_err(Error::file("read", source))?;
            let mode = if metadata.permissions().mode() & 0o004 == 0 { Mode::Secret } else { Mode::Public };
            pki::write(&config.join(file), &text, mode)?;
        }
        if self.revocations().exists() {
            let text =
                fs::read_to_string(self.revocations()).map_err(Error::file("read", self.revocations()))?;
            pki::write(Path::new(REVOCATIONS_FILE), &text, Mode::Secret)?;
        }
        Ok(())
    }
}

/// Whether only root can have written into a directory. An ancestor of the store may be open to all users.
fn is_private(folder: &Path) -> bool {
    fs::symlink_metadata(folder)
        .is_ok_and(|found| found.is_dir() && found.uid() == 0 && found.mode() & 0o077 == 0)
}

/// The directory for staging: the closest one above the store that exists. If the store is a mount point, it is the
/// one inside the store that is not set aside with it.
fn parent_for(store: &Path, mounts: &Mounts) -> Result<PathBuf> {
    if let Some(real) = files::resolve(store)? {
        let parent = real.parent().filter(|_| !mounts.contains(&real));
        return Ok(parent.map_or_else(|| real.join(files::SET_ASIDE), Path::to_owned));
    }
    if store.is_symlink() {
        return Err(Error::Refused(format!(
            "{} is a link whose target is missing: mount its disk, or delete the link",
            store.display()
        )));
    }
    Ok(store.ancestors().find(|folder| folder.is_dir()).unwrap_or(Path::new("/")).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staging_leaves_nothing_behind() {
        let root = tempfile::tempdir().unwrap();
        let store = root.path().join("trireme/store");
        Stage::create(&store).unwrap().keep();
        let stage = Stage::create(&store).unwrap();
        assert_eq!(files::entries(root.path()).unwrap(), [stage.path()], "a killed run's is deleted");
        let error = stage.check_space(u64::MAX).unwrap_err().to_string();
        assert!(error.contains("MB are free in") && error.contains("--data-dir"), "{error}");
        drop(stage);
        assert!(files::entries(root.path()).unwrap().is_empty());
    }

    #[test]
    fn a_store_on_its_own_disk_is_staged_there() {
        let folder = tempfile::tempdir().unwrap();
        let (disk, link) = (folder.path().canonicalize().unwrap().join("disk"), folder.path().join("store"));
        std::os::unix::fs::symlink(&disk, &link).unwrap();
        let mounts = Mounts::parse(format!("disk {} ext4", disk.display()).as_bytes());
        assert!(parent_for(&link, &mounts).unwrap_err().to_string().contains("mount its disk"));
        fs::create_dir(&disk).unwrap();
        assert_eq!(parent_for(&link, &mounts).unwrap(), disk.join(files::SET_ASIDE));
    }

    #[test]
    fn installing_twice_keeps_the_final_store_and_the_modes() {
        let root = tempfile::tempdir().unwrap();
        let (store, config) = (root.path().join("store"), root.path().join("kubernetes"));
        let stage = Stage::create(&store).unwrap();
        for (path, text, mode) in [
            (stage.store(Load::First).join("member/log"), "first", Mode::Secret),
            (stage.store(Load::Final).join("member/log"), "final", Mode::Secret),
            (stage.config().join("pki/etcd/ca.key"), "key", Mode::Secret),
            (stage.config().join("pki/ca.crt"), "certificate", Mode::Public),
        ] {
            pki::write(&path, text, mode).unwrap();
        }
        stage.install(&store, &config).and_then(|()| stage.install(&store, &config)).unwrap();
        assert_eq!(fs::read_to_string(store.join("member/log")).unwrap(), "final");
        let mode = |file: &str| fs::metadata(config.join(file)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("pki/etcd/ca.key"), mode("pki/ca.crt")), (0o600, 0o644));
    }
}

//! Reads past values of the store from this master's archive, for `trireme undo` and `trireme history`.

use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use ::encryption::Offline;
use bytes::Bytes;
use host_base::{Error, Result, os::files, waiting::retry_blocking};
use host_config::setup::Setup;
use jiff::Timestamp;
use machine::{records::setup, sources};
use raft::backup::history::{self, Moment};
use tempfile::TempDir;
use tokio::runtime::Handle;

use crate::{
    encryption, file,
    folder::{Folder, backups},
    spool::Spool,
};

/// How far the archive may lag behind.
const MAX_LAG: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const SCRATCH_PREFIX: &str = "trireme-undo-";

/// Keys and values of the store.
pub type Stored = Vec<(String, Bytes)>;

/// This master's archive.
pub struct Archive {
    folder: Folder,
    /// The API server's EncryptionConfiguration, which need not exist.
    encryption: PathBuf,
    /// A private directory, and the file that locks it.
    scratch: (TempDir, File),
    /// The time up to which the archive should have every change.
    opened: Timestamp,
}

/// The setup of this host, which must be a master.
pub fn master() -> Result<Setup> {
    let setup = setup::read().ok().filter(|setup| setup.host.is_master());
    setup.ok_or_else(|| Error::Refused("this host is no master: run this on one, as root".into()))
}

impl Archive {
    /// Opens the archive, and waits briefly for it to reach the present.
    pub fn open(setup: &Setup, encryption: Option<&Path>) -> Result<Self> {
        let (options, pki) = (sources::current_options().backup, setup.host.paths.pki());
        let folder = Folder::of(options.dir(), &pki)?;
        if !folder.archive().exists() {
            return Err(Error::Refused(format!(
                "this master has no archive in {}, so past states are not available. To enable the archive, set \
                 backup.interval in /etc/trireme/config.yaml and run trireme config apply",
                folder.path.display()
            )));
        }
        let encryption = encryption.map_or_else(|| pki.join(pki::ENCRYPTION_CONFIG_FILE), Path::to_owned);
        let scratch = scratch_in(setup.host.paths.store.parent().unwrap_or(Path::new("/")))?;
        let opened = Timestamp::now();
        let _ =
            retry_blocking(MAX_LAG, POLL_INTERVAL, || history::locate(&[&folder.archive()], Some(opened)));
        Ok(Self { folder, encryption, scratch, opened })
    }

    /// Finds a time. `None` is the earliest from which all changes are known.
    pub fn moment(&self, time: Option<Timestamp>) -> Result<Moment> {
        let found = history::locate(&[&self.folder.archive()], time);
        found.and_then(|moment| if time.is_some() { Ok(moment) } else { moment.earliest() }).map_err(
            |error| {
                Error::Refused(format!(
                    "{error}. Choose another time, or a master whose archive has this one"
                ))
            },
        )
    }

    /// The keys at a moment. They must be dropped before the archive is read again.
    pub fn keys(&self, moment: &Moment) -> Result<Keys> {
        moment.keys(self.scratch.0.path()).map(Keys).map_err(Error::api("read the archive"))
    }

    /// A spool on the store's disk. It outlasts the archive.
    pub fn spool(&self) -> Result<Spool> {
        Spool::new(self.scratch.0.path())
    }

    /// Calls `visit` for each change since a moment, with its time, its key, and its value unless it is a deletion.
    /// Returns the reason why some changes are unknown.
    pub fn changes(
        &self,
        moment: &Moment,
        visit: impl FnMut(Timestamp, &str, Option<&Bytes>),
    ) -> Option<String> {
        match moment.later_changes(self.scratch.0.path(), visit) {
            Ok(end) if end + MAX_LAG >= self.opened => None,
            Ok(end) => Some(format!("this master's archive has a gap after {end:.0}")),
            Err(error) => Some(error.to_string()),
        }
    }

    /// The current encryption keys, and those that were in use at a moment.
    pub fn decryptor<'a>(&self, moment: &Moment, handle: &'a Handle) -> Result<Decryptor<'a>> {
        let entries = self.folder.entries()?;
        let backups = backups(&entries);
        let older = encryption::backups_around(&backups, moment.time).iter().filter_map(|backup| {
            let (_, authorities) = file::unpack(&self.folder.path.join(&backup.entry.key), None).ok()?;
            file::encryption(&authorities).map(str::to_owned)
        });
        let configs = fs::read_to_string(&self.encryption).into_iter().chain(older);
        match configs.reduce(|config, older| encryption::merge_configs(&config, &older)) {
            Some(config) => Decryptor::new(&config, self.scratch.0.path(), handle),
            None => Ok(Decryptor { providers: Offline::default(), handle }),
        }
    }
}

/// The keys of the store at a moment.
pub struct Keys(history::Keys);

impl Keys {
    /// The `wanted` keys in order, with their values as they are stored, which are read one at a time.
    pub fn values(&self, wanted: impl Fn(&str) -> bool) -> impl Iterator<Item = Result<(String, Bytes)>> {
        self.0.values(wanted).map(|found| found.map_err(Error::api("read the archive")))
    }
}

/// The providers of an EncryptionConfiguration.
pub struct Decryptor<'a> {
    providers: Offline,
    handle: &'a Handle,
}

impl<'a> Decryptor<'a> {
    /// The configuration is written to the private directory `scratch`.
    fn new(config: &str, scratch: &Path, handle: &'a Handle) -> Result<Self> {
        let file = scratch.join(pki::ENCRYPTION_CONFIG_FILE);
        pki::write(&file, config, pki::Mode::Secret)?;
        let _runtime = handle.enter();
        Ok(Self { providers: Offline::new(&file).map_err(Error::Refused)?, handle })
    }

    /// A value that no provider decrypts stays as it is.
    pub fn decrypt(&self, key: &str, value: Bytes) -> Bytes {
        self.handle.block_on(self.providers.decrypt(key, value))
    }
}

/// Decrypts values with an EncryptionConfiguration, which is written to the private directory `scratch`.
pub fn decrypt(config: &str, stored: Stored, scratch: &Path, handle: &Handle) -> Result<Stored> {
    let decryptor = Decryptor::new(config, scratch, handle)?;
    let decrypt = |(key, value): (String, Bytes)| (key.clone(), decryptor.decrypt(&key, value));
    Ok(stored.into_iter().map(decrypt).collect())
}

/// Creates a private directory in `parent`, which the returned file locks. Removes those of killed runs, because
/// each holds a copy of the store.
fn scratch_in(parent: &Path) -> Result<(TempDir, File)> {
    let is_scratch = |path: &Path| {
        !path.is_symlink()
            && path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(SCRATCH_PREFIX))
    };
    for path in files::entries(parent)?.into_iter().filter(|path| is_scratch(path)) {
        if path.join("lock").is_file()
            && File::open(path.join("lock")).is_ok_and(|lock| lock.try_lock().is_ok())
        {
            files::remove(&path)?;
        }
    }
    let private = fs::Permissions::from_mode(0o700);
    let locked = tempfile::Builder::new().prefix(SCRATCH_PREFIX).permissions(private).tempdir_in(parent);
    let locked = locked.and_then(|folder| {
        let lock = File::create(folder.path().join("lock"))?;
        lock.lock().map(|()| (folder, lock))
    });
    locked.map_err(Error::file("create a directory in", parent))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_scratch_directories_of_killed_runs_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let foreign = parent.path().join("trireme-undo-notes");
        fs::create_dir(&foreign).unwrap();
        let (running, _lock) = scratch_in(parent.path()).unwrap();
        let (killed, lock) = scratch_in(parent.path()).unwrap();
        lock.unlock().unwrap();
        scratch_in(parent.path()).unwrap();
        assert_eq!([&*foreign, running.path(), killed.path()].map(Path::exists), [true, true, false]);
    }
}

//! The objects of a namespace at a past time, and their later versions, from this master's archive.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::unix::fs::PermissionsExt,
    path::Path,
    thread,
    time::Duration,
};

use bytes::Bytes;
use jiff::Timestamp;
use raft::backup::history::{self, Moment};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Handle;

use super::{
    later::{Changes, Version},
    object::{Id, Objects, SNAPSHOT_CONTENT, VOLUME, text},
};
use crate::{
    Error, Result,
    backup::{
        encryption, file,
        folder::{Folder, backups},
    },
    machine::files,
};

/// How far the archive may lag behind.
const MAX_ARCHIVE_LAG: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const SCRATCH_PREFIX: &str = "trireme-undo-";
/// The prefixes of the keys of volumes and snapshot contents.
const STORAGE_PREFIXES: [&str; 2] =
    ["/registry/persistentvolumes/", "/registry/snapshot.storage.k8s.io/volumesnapshotcontents/"];

/// Keys and values of the store.
type Stored = Vec<(String, Bytes)>;

/// The past state of a namespace.
#[derive(Debug, Default)]
pub(crate) struct Past {
    pub(crate) objects: Objects,
    /// The keys whose values cannot be decrypted.
    pub(crate) unreadable: Vec<String>,
    /// The last two versions of each object that was written since, oldest first.
    pub(crate) later: BTreeMap<Id, Vec<Version<Value>>>,
    /// The reason why `later` is incomplete.
    pub(crate) gap: Option<String>,
}

/// The inputs for reading a past state.
pub(crate) struct Source<'a> {
    pub(crate) folder: &'a Folder,
    /// The API server's EncryptionConfiguration, which need not exist.
    pub(crate) encryption: &'a Path,
    /// A private directory.
    pub(crate) scratch: &'a Path,
}

/// Creates a private directory in `parent`, which the returned file locks. Removes those of killed runs, because
/// each holds a copy of the store.
pub(crate) fn scratch_in(parent: &Path) -> Result<(TempDir, File)> {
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

impl Source<'_> {
    pub(crate) fn read(&self, namespace: &str, time: Timestamp, handle: &Handle) -> Result<Past> {
        let (archive, now) = (self.folder.archive(), Timestamp::now());
        let deadline = std::time::Instant::now() + MAX_ARCHIVE_LAG;
        while history::locate(&[&archive], Some(now)).is_err() && std::time::Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
        let moment = history::locate(&[&archive], Some(time)).map_err(|error| {
            Error::Refused(format!("{error}. Choose another time, or a master whose archive has this one"))
        })?;
        let stored = moment
            .keys(self.scratch, |key| may_belong(key, namespace))
            .map_err(Error::api("read the archive"))?;
        let config = self.encryption_at(time)?;
        let mut past = sorted(self.decrypt(config.as_deref(), stored, handle)?, namespace);
        let (changes, gap) = self.changes(&moment, namespace, now);
        let versions =
            || changes.versions.iter().flat_map(|(key, all)| all.iter().map(move |one| (key, one)));
        let stored = versions().map(|(key, version)| (key.clone(), version.value.clone())).collect();
        for ((_, version), (_, plain)) in versions().zip(self.decrypt(config.as_deref(), stored, handle)?) {
            let Ok(value) = serde_json::from_slice::<Value>(&plain) else { continue };
            let id = Id::of(&value);
            if home(&value) == namespace || id.is_storage() && past.objects.contains_key(&id) {
                past.later.entry(id).or_default().push(Version {
                    value,
                    from: version.from,
                    until: version.until,
                });
            }
        }
        Ok(Past { gap, ..past })
    }

    /// The changes from `moment` until `now`, and the reason why some are unknown.
    fn changes(&self, moment: &Moment, namespace: &str, now: Timestamp) -> (Changes, Option<String>) {
        let mut changes = Changes::default();
        let end = moment.later_changes(self.scratch, |time, key, value| {
            if may_belong(key, namespace) && !key.starts_with("/registry/events/") {
                changes.record(time, key, value);
            }
        });
        let gap = match end {
            Ok(end) if end + MAX_ARCHIVE_LAG >= now => None,
            Ok(end) => Some(format!("this master's archive has a gap after {end:.0}")),
            Err(error) => Some(error.to_string()),
        };
        (changes, gap)
    }

    fn decrypt(&self, config: Option<&str>, stored: Stored, handle: &Handle) -> Result<Stored> {
        let Some(config) = config else { return Ok(stored) };
        let file = self.scratch.join(admin::ENCRYPTION_CONFIG_FILE);
        admin::write(&file, config, admin::Mode::Secret)?;
        handle.block_on(::encryption::decrypt(file, stored)).map_err(Error::Refused)
    }

    /// The current EncryptionConfiguration, plus the keys that were in use at `time`.
    fn encryption_at(&self, time: Timestamp) -> Result<Option<String>> {
        let entries = self.folder.entries()?;
        let backups = backups(&entries);
        let older = encryption::backups_around(&backups, time).iter().filter_map(|backup| {
            let (_, authorities) = file::unpack(&self.folder.path.join(&backup.entry.key), None).ok()?;
            file::encryption(&authorities).map(str::to_owned)
        });
        let configs = fs::read_to_string(self.encryption).into_iter().chain(older);
        Ok(configs.reduce(|config, older| encryption::merge_configs(&config, &older)))
    }
}

/// Whether the store key `key` may be that of `namespace` itself, of an object in it, or of its storage. Only the
/// stored value can tell for certain.
fn may_belong(key: &str, namespace: &str) -> bool {
    match key.strip_prefix("/registry/namespaces/") {
        Some(name) => name == namespace,
        None => {
            key.rsplit('/').nth(1) == Some(namespace)
                || STORAGE_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
        }
    }
}

/// The namespace to which an object belongs.
fn home(object: &Value) -> &str {
    let pointer = match Id::of(object).builtin() {
        "Namespace" => "/metadata/name",
        VOLUME => "/spec/claimRef/namespace",
        SNAPSHOT_CONTENT => "/spec/volumeSnapshotRef/namespace",
        _ => "/metadata/namespace",
    };
    text(object, pointer)
}

fn sorted(stored: Stored, namespace: &str) -> Past {
    let mut past = Past::default();
    for (key, value) in stored {
        match serde_json::from_slice::<Value>(&value) {
            Ok(object) if home(&object) == namespace => drop(past.objects.insert(Id::of(&object), object)),
            Err(_) if value.starts_with(b"k8s") => past.unreadable.push(key),
            // Objects of other namespaces, and the API server's own records, such as the epochs of leaders.
            _ => {}
        }
    }
    past
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_may_be_named_like_a_resource() {
        let stored = [
            ("/registry/namespaces/minions", r#"{"kind":"Namespace","metadata":{"name":"minions"}}"#),
            ("/registry/minions/w1", r#"{"kind":"Node","metadata":{"name":"w1"}}"#),
            ("/registry/pods/minions/a", r#"{"kind":"Pod","metadata":{"name":"a","namespace":"minions"}}"#),
            (
                "/registry/persistentvolumes/v",
                r#"{"kind":"PersistentVolume","spec":{"claimRef":{"namespace":"b"}}}"#,
            ),
            ("/registry/secrets/minions/a", "k8s:enc:secretbox:v1:lost:"),
            ("/registry/secrets/other/minions", "k8s:enc:secretbox:v1:lost:"),
        ];
        let stored = stored.into_iter().filter(|(key, _)| may_belong(key, "minions"));
        let past = sorted(stored.map(|(key, value)| (key.into(), value.into())).collect(), "minions");
        assert_eq!(
            past.objects.keys().map(Id::to_string).collect::<Vec<_>>(),
            ["namespace/minions", "pod/a"]
        );
        assert_eq!(past.unreadable, ["/registry/secrets/minions/a"]);
    }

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

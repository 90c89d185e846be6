//! A cluster's folder of backups on a master. `remote.rs` has the layout of a bucket.
//!
//! ```text
//! DIR/CLUSTER/backups/20261125T174000Z-HOST.tar
//! DIR/CLUSTER/archive/STORE/MEMBER-INSTANCE[-GENERATION]/…
//! DIR/CLUSTER/masters/HISTORY-MEMBER.json
//! DIR/CLUSTER/HOST.lineage.json
//! ```
//!
//! `CLUSTER` is derived from the service account key, which a restore keeps and a new cluster does not.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
};

use host_base::{
    Error, Result,
    os::{files, locks},
};
use host_config::{
    backup::{BackupOptions, HOUR, MINUTE},
    settings::Settings,
};
use jiff::{Timestamp, civil::DateTime, tz::TimeZone};
use machine::records::previous_cluster;
use nix::{sys::statvfs::statvfs, unistd::gethostname};
use tempfile::TempDir;

pub(super) const ARCHIVE_DIR: &str = "archive";
pub(super) const RECORDS_DIR: &str = "masters";
const BACKUPS_DIR: &str = "backups";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
/// The length of a cluster's ID.
const ID_LENGTH: usize = 12;

/// The folder of one cluster.
#[derive(Clone, Debug)]
pub struct Folder {
    pub id: String,
    pub path: PathBuf,
}

/// A file of a cluster's folder, or an object of its bucket.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Entry {
    /// The file's path, relative to the cluster's folder.
    pub key: String,
    pub size: u64,
    pub modified: Timestamp,
}

/// An entry that is a backup.
#[derive(Clone, Copy, Debug)]
pub struct Backup<'a> {
    pub entry: &'a Entry,
    pub(crate) created_at: Timestamp,
    pub host: &'a str,
}

/// The position of a snapshot in the archive, as its name gives it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Base {
    pub(super) index: i64,
    pub(super) revision: i64,
    pub(super) time: Timestamp,
}

/// The size and the free space of a file system, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Disk {
    total: u64,
    pub free: u64,
}

/// Shortens a cluster's `identity`, the hash described in [`previous_cluster`], to the ID that names its folder.
pub fn id(identity: &str) -> String {
    identity.chars().take(ID_LENGTH).collect()
}

/// Whether a folder name is a valid cluster ID.
pub(super) fn is_id(name: &str) -> bool {
    name.len() == ID_LENGTH && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The path of a backup that `host` made at time `created_at`, relative to the cluster's folder.
pub(super) fn backup_key(created_at: Timestamp, host: &str) -> String {
    format!("{BACKUPS_DIR}/{}-{host}.tar", created_at.strftime(TIME_FORMAT))
}

/// The backups among entries, oldest first.
pub fn backups(entries: &[Entry]) -> Vec<Backup<'_>> {
    let mut found: Vec<Backup<'_>> = entries.iter().filter_map(Entry::backup).collect();
    found.sort_by_key(|backup| backup.created_at);
    found
}

/// The backups among entries, newest first. Those from after `now` come last, because a wrong clock has named them.
pub(super) fn newest_first(entries: &[Entry], now: Timestamp) -> Vec<Backup<'_>> {
    let mut found = backups(entries);
    found.sort_by_key(|backup| (Reverse((backup.created_at <= now, backup.created_at)), &backup.entry.key));
    found.dedup_by(|one, other| one.entry.key == other.entry.key);
    found
}

/// Groups the archive's files by the folder of the store member that wrote them.
pub(super) fn by_member(entries: &[Entry]) -> BTreeMap<&str, Vec<&Entry>> {
    let mut members: BTreeMap<&str, Vec<&Entry>> = BTreeMap::new();
    for (member, entry) in entries.iter().filter_map(|entry| Some((entry.member()?, entry))) {
        members.entry(member).or_default().push(entry);
    }
    members
}

/// The IDs of the store, the member and its data directory in the path of a member's archive folder.
pub(super) fn member_ids(folder: &str) -> (&str, &str, &str) {
    let mut parts = folder.split(['/', '-']).skip(1);
    let mut next = || parts.next().unwrap_or_default();
    (next(), next(), next())
}

/// Creates a private temporary directory next to a path, or in the nearest of its ancestors that exists. Removes
/// those that killed commands have left there, because they hold keys.
pub(crate) fn temp_dir_beside(beside: &Path) -> Result<TempDir> {
    let parent = beside.ancestors().skip(1).find(|path| path.is_dir()).unwrap_or(Path::new("/"));
    let prefix = format!("trireme-scratch-{}@", gethostname().unwrap_or_default().display());
    let is_left = |entry: &fs::DirEntry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        let process = name.strip_prefix(&prefix).and_then(|rest| rest.split_once('-'));
        process.is_some_and(|(process, _)| !Path::new("/proc").join(process).exists())
    };
    for left in fs::read_dir(parent).into_iter().flatten().flatten().filter(is_left) {
        let _ = files::remove(&left.path());
    }
    let (prefix, private) = (format!("{prefix}{}-", std::process::id()), fs::Permissions::from_mode(0o700));
    let created = tempfile::Builder::new().prefix(&prefix).permissions(private).tempdir_in(parent);
    created.map_err(Error::file("create a directory in", parent))
}

impl Entry {
    pub(super) fn backup(&self) -> Option<Backup<'_>> {
        let name = self.key.strip_prefix(BACKUPS_DIR)?.strip_prefix('/')?.strip_suffix(".tar")?;
        let (created_at, host) = name.split_once('-').filter(|_| !name.contains('/'))?;
        let created_at =
            TimeZone::UTC.to_timestamp(DateTime::strptime(TIME_FORMAT, created_at).ok()?).ok()?;
        Some(Backup { entry: self, created_at, host })
    }

    /// The position of the snapshot, if this is a base of the archive.
    pub(super) fn base(&self) -> Option<Base> {
        let name = self.key.rsplit('/').next()?.strip_prefix("base-")?.strip_suffix(".db")?;
        let mut numbers = name.split('-').map(|number| number.parse::<i64>().ok());
        let (index, revision) = (numbers.next()??, numbers.next()??);
        Some(Base { index, revision, time: Timestamp::from_millisecond(numbers.next()??).ok()? })
    }

    /// The folder of the store member that this file belongs to, if it is an archive file.
    pub(super) fn member(&self) -> Option<&str> {
        let parts: Vec<&str> = self.key.split('/').collect();
        let is_plain = parts.iter().all(|part| !matches!(*part, "" | "." | ".."));
        let (folder, _) = self.key.rsplit_once('/')?;
        (is_plain && parts.len() == 4 && parts[0] == ARCHIVE_DIR).then_some(folder)
    }
}

impl Folder {
    pub fn new(dir: &Path, id: &str) -> Self {
        Self { id: id.into(), path: dir.join(id) }
    }

    /// The folder of the cluster that `pki` belongs to.
    pub fn of(dir: &Path, pki: &Path) -> Result<Self> {
        let missing =
            || Error::file("read", pki.join(previous_cluster::IDENTITY_FILE))(ErrorKind::NotFound.into());
        Ok(Self::new(dir, &id(&previous_cluster::identity(pki).ok_or_else(missing)?)))
    }

    pub fn archive(&self) -> PathBuf {
        self.path.join(ARCHIVE_DIR)
    }

    /// Creates the folder if needed, and takes the lock that serializes this host's backups.
    pub(super) fn lock(&self, host: &str) -> Result<File> {
        let (backups, lock) = (self.path.join(BACKUPS_DIR), self.path.join(format!("{host}.lock")));
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&backups)
            .map_err(Error::file("create", backups))?;
        locks::take(&lock)
    }

    /// Lists all backups and archive files.
    pub fn entries(&self) -> Result<Vec<Entry>> {
        let mut found = Vec::new();
        for part in [BACKUPS_DIR, ARCHIVE_DIR] {
            self.walk(part, &mut found).map_err(Error::file("read", self.path.join(part)))?;
        }
        Ok(found)
    }

    fn walk(&self, key: &str, found: &mut Vec<Entry>) -> io::Result<()> {
        let path = self.path.join(key);
        let metadata = match fs::metadata(&path) {
            // The store renames and removes files concurrently.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            metadata => metadata?,
        };
        if metadata.is_dir() {
            let name = |entry: io::Result<fs::DirEntry>| entry.map(|entry| entry.file_name());
            return fs::read_dir(path)?
                .try_for_each(|entry| self.walk(&format!("{key}/{}", name(entry)?.display()), found));
        }
        let modified = Timestamp::try_from(metadata.modified()?).unwrap_or_default();
        found.push(Entry { key: key.into(), size: metadata.len(), modified });
        Ok(())
    }

    /// The file system that holds the folder, or will hold it.
    pub fn disk(&self) -> Disk {
        Disk::of(&self.path)
    }

    /// Deletes files, and the archive's folders that become empty.
    pub(super) fn remove<'a>(&self, keys: impl IntoIterator<Item = &'a String>) -> Result<()> {
        for path in keys.into_iter().map(|key| self.path.join(key)) {
            files::remove(&path)?;
            for parent in path.ancestors().skip(1).take(2).filter(|_| path.starts_with(self.archive())) {
                let _ = fs::remove_dir(parent);
            }
        }
        Ok(())
    }
}

impl Disk {
    /// The file system that holds a path, or will hold it.
    pub(super) fn of(path: &Path) -> Self {
        let found = path.ancestors().find_map(|path| statvfs(path).ok());
        found.map_or_else(Self::default, |found| Self {
            total: found.blocks().saturating_mul(found.fragment_size()),
            free: found.blocks_available().saturating_mul(found.fragment_size()),
        })
    }

    /// The free space that backups and the archive must not use.
    pub fn reserve(self) -> u64 {
        (self.total / 10).min(2 << 30)
    }

    /// Whether the reserve stays free after `bytes` more were written.
    pub(super) fn can_spare(self, bytes: u64) -> bool {
        self.free >= self.reserve().saturating_add(bytes)
    }

    /// Half of `percent` of the file system, in bytes: backups get one half, the archive the other.
    pub(crate) fn half_share(self, percent: u8) -> u64 {
        self.total / 200 * u64::from(percent)
    }
}

/// The store's `--archive-*` flags for the cluster that `pki` belongs to.
pub fn store_flags(options: &BackupOptions, settings: &Settings, pki: &Path) -> Vec<String> {
    let policy = options.policy(settings);
    let (Some(retention), Ok(folder)) = (policy.archive, Folder::of(options.dir(), pki)) else {
        return Vec::new();
    };
    let disk = folder.disk();
    vec![
        format!("--archive-dir={}", folder.archive().display()),
        format!("--archive-retention={}ms", retention.as_millis().max(1)),
        format!("--archive-base-interval={}s", (retention / 4).clamp(MINUTE, 24 * HOUR).as_secs()),
        format!("--archive-max-bytes={}", disk.half_share(policy.disk_percent)),
        format!("--archive-min-free-bytes={}", disk.reserve()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_directory_creates_no_parent_and_removes_those_of_killed_commands() {
        let root = tempfile::tempdir().unwrap();
        let store = root.path().join("unmounted/trireme/store");
        let running = temp_dir_beside(&store).unwrap();
        let name = running.path().to_str().unwrap().replace(&format!("@{}-", std::process::id()), "@0-");
        fs::create_dir(&name).unwrap();
        drop(temp_dir_beside(&store).unwrap());
        let left: Vec<_> = fs::read_dir(root.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert_eq!(left, [running.path()]);
    }

    #[test]
    fn keys_name_backups_and_members() {
        let entry = |key: &str| Entry { key: key.into(), size: 0, modified: Timestamp::UNIX_EPOCH };
        let created_at: Timestamp = "2026-11-25T17:40:00Z".parse().unwrap();
        let keys = [&backup_key(created_at, "m-1.example"), "backups/m1.part", "backups/by-hand.tar"];
        let entries = keys.map(entry);
        let found: Vec<_> = backups(&entries).iter().map(|backup| (backup.created_at, backup.host)).collect();
        assert_eq!(found, [(created_at, "m-1.example")]);
        assert_eq!(entry("archive/c/m/lock").member(), Some("archive/c/m"));
        for key in ["archive/c/lock", "archive/../../lock", "backups/c/m/lock"] {
            assert_eq!(entry(key).member(), None, "{key}");
        }
    }
}

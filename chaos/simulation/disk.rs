//! A disk with in-memory databases, and its faults. It also works outside a simulation, for unit tests.
//!
//! The fault model, which `raft/storage/engine/contract.rs` compares with RocksDB:
//! - Batches are atomic, and synced batches survive every crash.
//! - Of the unsynced batches, a killed process or a power loss keeps the oldest: none, some or all.
//! - After a failed write, all writes fail until the database is reopened.
//! - A failed sync loses its batches, and as on a real system the next sync does not report that.

mod database;

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use platform::{
    Platform,
    disk::{ColumnFamily, Database, Space},
};

use database::{Contents, Handle};

/// The size of every disk. It is small, so that the store purges its log within a short run.
const CAPACITY_BYTES: u64 = 32 << 20;
/// The file in a database's real folder that names its contents. So the folder can be moved or deleted.
const ID_FILE: &str = "SIMULATED";

/// A disk with its databases.
#[derive(Clone, Default)]
pub struct Disk(Arc<Mutex<Volume>>);

#[derive(Default)]
struct Volume {
    databases: Vec<Contents>,
    faults: Faults,
    /// The time that every sync takes beyond that of a fast disk.
    latency: Duration,
    /// If the disk is full: the folder of the real files that count, and the bytes that may be in use.
    limit: Option<(PathBuf, u64)>,
    /// Counts crashes, so that a handle opened before a crash cannot write after it.
    life: u64,
}

/// The ways in which a disk fails.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Whether writes fail.
    pub writes: bool,
    /// Whether syncs fail.
    pub syncs: bool,
    /// The time that a sync takes beyond the disk's usual one.
    pub latency: Duration,
    /// Syncs do not complete before this time, as [`crate::elapsed`] counts it.
    pub stalled_until: Duration,
}

/// The kind of crash, which decides what is left on the disk.
#[derive(Clone, Copy, Debug)]
pub enum Crash {
    /// The process is killed. Every second time, beginning with the first, all unsynced batches are lost.
    Process,
    /// A power loss. Of `n` unsynced batches, the first `keep % (n + 1)` survive.
    Power {
        /// Selects how many batches survive.
        keep: u64,
    },
}

impl Disk {
    /// Makes this thread open the databases in a folder on this disk, outside a simulation.
    pub fn mount(&self, folder: &Path) {
        let mounted = Mounted { disk: self.clone(), folder: folder.into(), earlier: platform::current() };
        platform::install(Box::leak(Box::new(mounted)));
    }

    /// Sets how the disk fails from now on.
    pub fn set(&self, faults: Faults) {
        self.0.lock().faults = faults;
    }

    /// Makes every sync take this much longer, whatever the faults are.
    pub fn set_latency(&self, latency: Duration) {
        self.0.lock().latency = latency;
    }

    /// Takes all free space, or with `None` returns it. Space that is freed later in the real folder can be used.
    pub fn fill(&self, folder: Option<&Path>) {
        let mut volume = self.0.lock();
        volume.limit = folder.map(|folder| (folder.into(), volume.used(folder)));
    }

    /// Makes the database of a folder corrupt, so that it cannot be opened. Returns whether there is one.
    pub fn damage(&self, folder: &Path) -> bool {
        index_in(folder).map(|index| self.0.lock().databases[index].is_corrupt = true).is_some()
    }

    /// The size of the keys and values in all databases.
    pub fn bytes(&self) -> u64 {
        self.0.lock().bytes()
    }

    /// Replaces the values for which `change` returns another in the database of a folder, and syncs it. Returns their number.
    pub fn rewrite(&self, folder: &Path, change: impl Fn(&[u8]) -> Option<Vec<u8>>) -> u64 {
        index_in(folder).map_or(0, |index| self.0.lock().databases[index].rewrite(change))
    }

    /// Copies what is durable now, with the real files in a folder. The result sets both back to that, as a virtual
    /// machine's snapshot does.
    pub fn snapshot(&self, folder: &Path) -> io::Result<impl FnOnce() -> io::Result<()> + use<>> {
        let (disk, folder) = (self.clone(), folder.to_owned());
        let databases = self.0.lock().databases.iter().map(Contents::durable_copy).collect();
        let copy = folder.with_extension("earlier");
        if !Command::new("cp").arg("-aT").args([&folder, &copy]).status()?.success() {
            return Err(io::Error::other(format!("cannot copy {}", folder.display())));
        }
        Ok(move || {
            disk.0.lock().databases = databases;
            fs::remove_dir_all(&folder).and_then(|()| fs::rename(copy, folder))
        })
    }

    pub(crate) fn space(&self) -> Space {
        Space { total: CAPACITY_BYTES, available: self.0.lock().available() }
    }

    /// Invalidates all open handles and drops unsynced batches. Returns how many were lost.
    pub fn crash(&self, crash: Crash) -> usize {
        let mut volume = self.0.lock();
        volume.life += 1;
        volume.databases.iter_mut().map(|database| database.crash(crash)).sum()
    }

    pub(crate) fn open(&self, folder: &Path, families: &[ColumnFamily]) -> io::Result<Arc<dyn Database>> {
        let mut volume = self.0.lock();
        let index = index_in(folder).unwrap_or(volume.databases.len());
        if index == volume.databases.len() {
            fs::create_dir_all(folder)?;
            fs::write(folder.join(ID_FILE), index.to_string())?;
            volume.databases.push(Contents::default());
        }
        let contents = volume.databases.get_mut(index).ok_or(io::ErrorKind::NotFound)?;
        contents.open(families)?;
        Ok(Arc::new(Handle { disk: self.clone(), index, life: volume.life }))
    }
}

impl Volume {
    fn bytes(&self) -> u64 {
        self.databases.iter().map(Contents::bytes).sum()
    }

    fn used(&self, folder: &Path) -> u64 {
        self.bytes() + file_bytes(folder)
    }

    fn available(&self) -> u64 {
        self.limit
            .as_ref()
            .map_or(CAPACITY_BYTES / 2, |(folder, limit)| limit.saturating_sub(self.used(folder)))
    }
}

fn index_in(folder: &Path) -> Option<usize> {
    fs::read_to_string(folder.join(ID_FILE)).ok()?.parse().ok()
}

/// The size of the real files at and below a path.
fn file_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| file_bytes(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

/// The real operating system with a simulated disk.
struct Mounted {
    disk: Disk,
    folder: PathBuf,
    earlier: &'static (dyn Platform + Sync),
}

impl Platform for Mounted {
    fn open_database(&self, path: &Path, families: &[ColumnFamily]) -> Option<io::Result<Arc<dyn Database>>> {
        if path.starts_with(&self.folder) {
            Some(self.disk.open(path, families))
        } else {
            self.earlier.open_database(path, families)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAMILY: ColumnFamily = "p";

    fn write(database: &dyn Database, key: &[u8]) -> io::Result<()> {
        let mut batch = database.batch();
        batch.put(FAMILY, key, b"1")?;
        batch.put(FAMILY, &[key, b"'"].concat(), b"2")?;
        batch.write()
    }

    fn keys(disk: &Disk, folder: &Path) -> String {
        let (database, mut keys) = (disk.open(folder, &[FAMILY]).unwrap(), String::new());
        let mut add = |key: &[u8], _: &[u8]| {
            keys += str::from_utf8(key).unwrap();
            Ok(true)
        };
        database.scan(FAMILY, &[], &mut add).unwrap();
        keys
    }

    fn opened() -> (Disk, tempfile::TempDir, Arc<dyn Database>) {
        let (disk, folder) = (Disk::default(), tempfile::tempdir().unwrap());
        let database = disk.open(folder.path(), &[FAMILY]).unwrap();
        (disk, folder, database)
    }

    #[test]
    fn a_crash_keeps_synced_writes_and_may_lose_later_ones() {
        let check = |crash: Crash, expect: &str| {
            let (disk, folder, database) = opened();
            write(&*database, b"a").unwrap();
            database.sync().unwrap();
            write(&*database, b"b").unwrap();
            write(&*database, b"c").unwrap();
            disk.crash(crash);
            assert!(database.batch().write().is_err(), "a dead member writes");
            assert_eq!(keys(&disk, folder.path()), expect, "{crash:?}");
        };
        check(Crash::Process, "aa'");
        check(Crash::Power { keep: 0 }, "aa'");
        check(Crash::Power { keep: 4 }, "aa'bb'");
        check(Crash::Power { keep: 2 }, "aa'bb'cc'");
    }

    #[test]
    fn writes_and_syncs_fail_after_a_failed_write() {
        let (disk, _folder, database) = opened();
        disk.set(Faults { writes: true, ..Faults::default() });
        assert!(database.batch().write().is_err());
        disk.set(Faults::default());
        assert!(database.sync().is_err() && database.batch().write().is_err());
    }

    #[test]
    fn writes_before_a_failed_sync_are_lost_on_power_loss() {
        let (disk, folder, database) = opened();
        write(&*database, b"a").unwrap();
        disk.set(Faults { syncs: true, ..Faults::default() });
        assert!(database.sync().is_err());
        disk.set(Faults::default());
        write(&*database, b"b").unwrap();
        database.sync().unwrap();
        assert_eq!(database.get(FAMILY, b"a").unwrap(), Some(b"1".to_vec()), "as long as the process runs");
        disk.crash(Crash::Power { keep: 0 });
        assert_eq!(keys(&disk, folder.path()), "bb'");
    }

    #[test]
    fn a_full_disk_takes_as_much_as_a_deleted_file_had() {
        let (disk, folder, database) = opened();
        fs::write(folder.path().join("ballast"), [0; 4]).unwrap();
        disk.fill(Some(folder.path()));
        fs::remove_file(folder.path().join("ballast")).unwrap();
        write(&*database, b"a").unwrap();
        assert_eq!(write(&*database, b"b").unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}

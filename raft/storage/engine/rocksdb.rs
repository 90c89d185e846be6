//! The operations of RocksDB that the store uses. Callers decide when to sync.
//!
//! Invariants:
//! - A torn last record of the log's write-ahead log is truncated. Any other corruption is an error, and is
//!   remembered, so that the member is replaced whichever task has found it.
//! - The state's database has no write-ahead log; atomic flushes keep it consistent on disk.

use super::{Usage, is_damage, options, torn};
use platform::disk::{Batch, ColumnFamily, Database, OpenGuard, View, VisitEntry, VisitValue};
use rocksdb::{
    BottommostLevelCompaction, ColumnFamilyDescriptor, CompactOptions, DB, FlushOptions, ReadOptions,
    WriteBatch, WriteOptions, properties,
};
use std::{
    io,
    path::Path,
    sync::{Arc, OnceLock},
};

/// If the next key is more than this many iterator steps away, a seek is cheaper than stepping.
const MAX_STEPS: usize = 4;

/// A database with named column families.
pub(crate) struct RocksDb {
    db: DB,
    usage: Usage,
    families: &'static [ColumnFamily],
    /// The message of the first corruption.
    damage: OnceLock<String>,
    /// Must be declared after `db`, so that it is dropped after the database is closed.
    open: OnceLock<OpenGuard>,
}

/// RocksDB's messages for files from a newer RocksDB or a newer store. It reports most of them as corruption.
const NEWER_FORMAT_MESSAGES: [&str; 6] = [
    "Unknown Footer version",
    "unsupported format_version",
    "unsupported checksum type",
    "unsupported critical custom field",
    "Unrecognized compression_name",
    "Column families not opened",
];

fn to_io_error(error: rocksdb::Error) -> io::Error {
    io::Error::new(error_kind(&error.kind(), error.as_ref()), error)
}

/// `Unsupported` for data of a newer version, and `InvalidData` for corruption. RocksDB passes on the system's
/// errors only as text.
fn error_kind(kind: &rocksdb::ErrorKind, message: &str) -> io::ErrorKind {
    match kind {
        _ if message.contains("No space left on device") => io::ErrorKind::StorageFull,
        _ if message.contains("Disk quota exceeded") => io::ErrorKind::QuotaExceeded,
        _ if NEWER_FORMAT_MESSAGES.iter().any(|text| message.contains(text)) => io::ErrorKind::Unsupported,
        rocksdb::ErrorKind::Corruption => io::ErrorKind::InvalidData,
        _ if message.contains("No such file or directory") => io::ErrorKind::InvalidData,
        _ => io::ErrorKind::Other,
    }
}

impl RocksDb {
    pub(crate) fn open(path: &Path, families: &'static [ColumnFamily], usage: Usage) -> io::Result<Self> {
        let (options, family_options) = (options::database(usage), options::column_family(usage));
        let open = || {
            let family = |family: &ColumnFamily| ColumnFamilyDescriptor::new(*family, family_options.clone());
            DB::open_cf_descriptors(&options, path, families.iter().map(family)).map_err(to_io_error)
        };
        let db = match open() {
            // RocksDB tolerates a last record that is too short, but not a full-length one with missing
            // sectors.
            Err(error) if usage == Usage::Log && is_damage(&error) && torn::truncate(path)? => open()?,
            opened => opened?,
        };
        Ok(Self { db, usage, families, damage: OnceLock::new(), open: OnceLock::new() })
    }

    /// Writes a batch that was read from a write-ahead log.
    pub(super) fn write_encoded(&self, batch: &[u8]) -> io::Result<()> {
        self.db.write(WriteBatch::from_data(batch)).map_err(|error| self.failed(error))
    }

    /// Converts the error of an operation, and remembers corruption.
    fn failed(&self, error: rocksdb::Error) -> io::Error {
        let error = to_io_error(error);
        if is_damage(&error) {
            self.damage.get_or_init(|| error.to_string());
        }
        error
    }

    fn visit_all(&self, items: impl Iterator<Item = Item>, visit: VisitEntry<'_>) -> io::Result<()> {
        for item in items {
            let (key, value) = item.map_err(|error| self.failed(error))?;
            if !visit(&key, &value)? {
                break;
            }
        }
        Ok(())
    }

    /// Turns a write stall on or off. The stall begins after the next sync.
    #[cfg(test)]
    pub(crate) fn stall(&self, family: ColumnFamily, stalls: bool) {
        let (most, merged) = if stalls { ("1", "1000") } else { ("36", "4") };
        let options = [
            ("level0_stop_writes_trigger", most),
            ("level0_slowdown_writes_trigger", most),
            ("level0_file_num_compaction_trigger", merged),
        ];
        self.db.set_options_cf(&self.handle(family).unwrap(), &options).unwrap();
    }

    fn handle(&self, family: ColumnFamily) -> io::Result<Arc<rocksdb::BoundColumnFamily<'_>>> {
        self.db
            .cf_handle(family)
            .ok_or_else(|| io::Error::other(format!("the database has no column family {family:?}")))
    }
}

impl View for RocksDb {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.db.get_cf(&self.handle(family)?, key).map_err(|error| self.failed(error))
    }

    fn scan(&self, family: ColumnFamily, from: &[u8], visit: VisitEntry<'_>) -> io::Result<()> {
        self.visit_all(self.db.iterator_cf(&self.handle(family)?, from_key(from)), visit)
    }
}

impl Database for RocksDb {
    fn get_all(&self, family: ColumnFamily, keys: &[&[u8]], visit: VisitValue<'_>) -> io::Result<()> {
        let values =
            self.db.batched_multi_get_cf_opt(&self.handle(family)?, keys, true, &ReadOptions::default());
        for (place, value) in values.into_iter().enumerate() {
            visit(place, value.map_err(|error| self.failed(error))?.as_deref())?;
        }
        Ok(())
    }

    /// Steps an iterator instead of looking each key up.
    fn walk(&self, family: ColumnFamily, keys: &[&[u8]], visit: VisitValue<'_>) -> io::Result<()> {
        let mut at = self.db.raw_iterator_cf(&self.handle(family)?);
        for (place, key) in keys.iter().copied().enumerate() {
            let mut steps = 0;
            while at.key().is_none_or(|found| found < key) {
                // An invalid iterator is at its end or was never positioned.
                if steps == MAX_STEPS || !at.valid() {
                    at.seek(key);
                    break;
                }
                at.next();
                steps += 1;
            }
            if !at.valid() {
                at.status().map_err(|error| self.failed(error))?;
            }
            visit(place, at.item().filter(|(found, _)| *found == key).map(|(_, value)| value))?;
        }
        Ok(())
    }

    fn last(&self, family: ColumnFamily) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        let found = self.db.iterator_cf(&self.handle(family)?, rocksdb::IteratorMode::End).next();
        found
            .transpose()
            .map(|found| found.map(|(key, value)| (key.into(), value.into())))
            .map_err(|error| self.failed(error))
    }

    fn view(&self) -> Box<dyn View + '_> {
        Box::new(Snapshot { engine: self, snapshot: self.db.snapshot() })
    }

    fn batch(&self) -> Box<dyn Batch + '_> {
        Box::new(Writes { engine: self, batch: WriteBatch::default() })
    }

    fn sync(&self) -> io::Result<()> {
        match self.usage {
            Usage::Log => self.db.flush_wal(true).map_err(|error| self.failed(error)),
            Usage::State => {
                let handles =
                    self.families.iter().map(|family| self.handle(family)).collect::<io::Result<Vec<_>>>()?;
                let all: Vec<_> = handles.iter().collect();
                self.db.flush_cfs_opt(&all, &FlushOptions::default()).map_err(|error| self.failed(error))
            }
        }
    }

    fn delete_files_before(&self, family: ColumnFamily, to: &[u8]) -> io::Result<()> {
        // RocksDB includes the end of this range.
        let Some(last) = key_before(to) else { return Ok(()) };
        self.db
            .delete_file_in_range_cf(&self.handle(family)?, &[][..], &last[..])
            .map_err(|error| self.failed(error))
    }

    /// A running flush counts, because a write that fills the
    /// last memtable meanwhile would block.
    fn may_stall(&self) -> bool {
        let is_zero = |name| matches!(self.db.property_int_value(name), Ok(Some(0)));
        let is_flushed = |family: &ColumnFamily| {
            self.handle(family).is_ok_and(|family| {
                matches!(
                    self.db.property_int_value_cf(&family, properties::NUM_IMMUTABLE_MEM_TABLE),
                    Ok(Some(0))
                )
            })
        };
        !(is_zero(properties::IS_WRITE_STOPPED)
            && is_zero(properties::ACTUAL_DELAYED_WRITE_RATE)
            && self.families.iter().all(is_flushed))
    }

    fn size(&self, family: ColumnFamily) -> (u64, u64) {
        let number = |name: &str| {
            let handle = self.handle(family).ok()?;
            self.db.property_int_value_cf(&handle, name).ok().flatten()
        };
        let memory = number("rocksdb.cur-size-all-mem-tables").unwrap_or_default();
        let total = number("rocksdb.total-sst-files-size").unwrap_or_default() + memory;
        let live = number("rocksdb.estimate-live-data-size").unwrap_or_default() + memory;
        (total, live.min(total))
    }

    fn compact_range(&self, family: ColumnFamily) -> io::Result<()> {
        // RocksDB's C interface drops the result. A failed flush or compaction is counted as a background error.
        let errors = || self.db.property_int_value(properties::BACKGROUND_ERRORS).map_err(to_io_error);
        let before = errors()?;
        let mut options = CompactOptions::default();
        // By default files may only be moved to the last level, with the deleted data in them.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        self.db.compact_range_cf_opt(&self.handle(family)?, None::<&[u8]>, None::<&[u8]>, &options);
        // After corruption or another lasting error no compaction starts, and a write returns the cause.
        self.batch().write()?;
        if errors()? == before {
            return Ok(());
        }
        let log = self.db.path().join("LOG");
        Err(io::Error::other(format!(
            "the compaction failed: check the free space, and see {}",
            log.display()
        )))
    }

    fn stop_compactions(&self) {
        self.db.cancel_all_background_work(false);
    }

    fn hold_guard(&self, open: OpenGuard) {
        // One guard is enough.
        let _ = self.open.set(open);
    }

    fn damage(&self) -> Option<io::Error> {
        self.damage.get().map(|message| io::Error::new(io::ErrorKind::InvalidData, message.as_str()))
    }
}

/// A key before `key`, with no other of the length of `key` between the two.
fn key_before(key: &[u8]) -> Option<Vec<u8>> {
    let (last, head) = key.split_last()?;
    Some(head.iter().copied().chain(last.checked_sub(1)).collect())
}

fn from_key(key: &[u8]) -> rocksdb::IteratorMode<'_> {
    rocksdb::IteratorMode::From(key, rocksdb::Direction::Forward)
}

type Item = Result<(Box<[u8]>, Box<[u8]>), rocksdb::Error>;

/// A point-in-time view of a database.
struct Snapshot<'a> {
    engine: &'a RocksDb,
    snapshot: rocksdb::SnapshotWithThreadMode<'a, DB>,
}

impl View for Snapshot<'_> {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.snapshot.get_cf(&self.engine.handle(family)?, key).map_err(|error| self.engine.failed(error))
    }

    fn scan(&self, family: ColumnFamily, from: &[u8], visit: VisitEntry<'_>) -> io::Result<()> {
        self.engine.visit_all(self.snapshot.iterator_cf(&self.engine.handle(family)?, from_key(from)), visit)
    }
}

/// An atomic batch of writes.
struct Writes<'a> {
    engine: &'a RocksDb,
    batch: WriteBatch,
}

impl Batch for Writes<'_> {
    fn put(&mut self, family: ColumnFamily, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.batch.put_cf(&self.engine.handle(family)?, key, value);
        Ok(())
    }

    fn delete(&mut self, family: ColumnFamily, key: &[u8]) -> io::Result<()> {
        self.batch.delete_cf(&self.engine.handle(family)?, key);
        Ok(())
    }

    fn delete_range(&mut self, family: ColumnFamily, from: &[u8], to: &[u8]) -> io::Result<()> {
        self.batch.delete_range_cf(&self.engine.handle(family)?, from, to);
        Ok(())
    }

    fn write(self: Box<Self>) -> io::Result<()> {
        let mut options = WriteOptions::default();
        options.disable_wal(self.engine.usage == Usage::State);
        self.engine.db.write_opt(self.batch, &options).map_err(|error| self.engine.failed(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTS: [&[ColumnFamily]; 2] = [&["p"], &["p", "new"]];

    fn open(path: &Path, families: &'static [ColumnFamily]) -> Result<Arc<RocksDb>, io::ErrorKind> {
        RocksDb::open(path, families, Usage::State).map(Arc::new).map_err(|error| error.kind())
    }

    fn written(path: &Path, families: &'static [ColumnFamily]) {
        let engine = open(path, families).unwrap();
        let mut batch = engine.batch();
        batch.put("p", b"k", b"v").unwrap();
        batch.write().unwrap();
        engine.sync().unwrap();
    }

    #[test]
    fn a_database_lags_while_a_flush_waits_for_the_disk() {
        let folder = tempfile::tempdir().unwrap();
        let engine = open(folder.path(), PARTS[0]).unwrap();
        let mut batch = engine.batch();
        batch.put("p", b"k", b"v").unwrap();
        batch.write().unwrap();
        assert!(!engine.may_stall());
        // Make the next table file a FIFO, so that the flush blocks until the FIFO has a reader.
        let pipes: Vec<_> = (1..50).map(|number| folder.path().join(format!("{number:06}.sst"))).collect();
        pipes.iter().for_each(|pipe| nix::unistd::mkfifo(pipe, nix::sys::stat::Mode::S_IRWXU).unwrap());
        let flushing = engine.clone();
        let flush = std::thread::spawn(move || flushing.sync());
        let lagged = (0..3000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            engine.may_stall()
        });
        let read = |pipe| std::fs::File::options().read(true).write(true).open(pipe);
        let _readers: Vec<_> = pipes.iter().map(read).collect();
        assert!(flush.join().unwrap().is_err(), "a pipe cannot be synced");
        assert!(lagged);
    }

    #[test]
    fn a_database_of_a_newer_build_is_unsupported_not_corrupt() {
        let folder = tempfile::tempdir().unwrap();
        written(folder.path(), PARTS[1]);
        assert_eq!(open(folder.path(), PARTS[0]).err(), Some(io::ErrorKind::Unsupported), "a part");
        assert_eq!(open(folder.path(), PARTS[1]).unwrap().get("p", b"k").unwrap(), Some(b"v".to_vec()));
        let folder = tempfile::tempdir().unwrap();
        written(folder.path(), PARTS[0]);
        let files = std::fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().path());
        let table =
            files.into_iter().find(|path| path.extension().is_some_and(|kind| kind == "sst")).unwrap();
        let whole = std::fs::read(&table).unwrap();
        // A table file ends with its format version and an eight-byte magic number.
        for (place, kind) in [(12, io::ErrorKind::Unsupported), (8, io::ErrorKind::InvalidData)] {
            let mut bytes = whole.clone();
            let at = bytes.len() - place;
            bytes[at] ^= 0x40;
            std::fs::write(&table, bytes).unwrap();
            assert_eq!(open(folder.path(), PARTS[0]).err(), Some(kind), "{place} bytes before the end");
        }
    }

    #[test]
    fn a_file_that_ends_at_the_bound_is_not_deleted() {
        for key in [5_u64, 255, 256] {
            let folder = tempfile::tempdir().unwrap();
            let engine = open(folder.path(), PARTS[0]).unwrap();
            let mut batch = engine.batch();
            batch.put("p", &key.to_be_bytes(), b"v").unwrap();
            batch.write().unwrap();
            engine.compact_range("p").unwrap();
            let is_kept = |to: u64| {
                engine.delete_files_before("p", &to.to_be_bytes()).unwrap();
                engine.get("p", &key.to_be_bytes()).unwrap().is_some()
            };
            assert_eq!([key, key + 1].map(is_kept), [true, false], "{key}");
        }
    }

    #[test]
    fn a_compaction_reports_a_damaged_file() {
        let folder = tempfile::tempdir().unwrap();
        (0..2).for_each(|_| written(folder.path(), PARTS[0]));
        let files = std::fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().path());
        let table = files.filter(|path| path.extension().is_some_and(|kind| kind == "sst")).min().unwrap();
        let mut bytes = std::fs::read(&table).unwrap();
        bytes[5] ^= 1;
        std::fs::write(&table, bytes).unwrap();
        let engine = open(folder.path(), PARTS[0]).unwrap();
        assert_eq!(engine.compact_range("p").unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(engine.damage().is_some());
    }

    #[test]
    fn a_full_disk_is_recognized_by_the_message() {
        let kind = |message| error_kind(&rocksdb::ErrorKind::IOError, message);
        let full = "IO error: No space left on device: While appending to file";
        assert_eq!(kind(full), io::ErrorKind::StorageFull);
        assert_eq!(kind("IO error: Disk quota exceeded"), io::ErrorKind::QuotaExceeded);
        assert_eq!(kind("IO error: Input/output error"), io::ErrorKind::Other);
    }
}

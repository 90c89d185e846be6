//! An in-memory database, with the writes that are durable apart from those that are not.

use std::{collections::BTreeMap, io, ops::Bound, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use platform::disk::{Batch, ColumnFamily, Database, View, VisitEntry, VisitValue};

use super::{Crash, Disk, Faults};
use crate::{delay, elapsed, world};

/// The time that a healthy disk takes for a sync.
const SYNC_TIME: Duration = Duration::from_micros(500);
/// Deleted data stay on disk until they exceed this size and that of the live data.
const MIN_COMPACTED_BYTES: usize = 1 << 20;
/// One in this many writes finds that the disk may stall.
const STALL_PERIOD: usize = 8;
/// One in this many keys survives a deletion of files.
const SURVIVOR_PERIOD: usize = 4;

#[derive(Clone, Default)]
struct Family {
    entries: BTreeMap<Bytes, Bytes>,
    /// The size of all keys and values.
    bytes: usize,
    /// The size of the deleted and overwritten ones that no compaction has reclaimed.
    dead_bytes: usize,
}

/// The column families at one moment.
#[derive(Clone, Default)]
struct Families(BTreeMap<ColumnFamily, Arc<Family>>);

#[derive(Default)]
pub(super) struct Contents {
    current: Families,
    durable: Families,
    /// Batches that were written and not synced, oldest first.
    unsynced: Vec<Vec<Write>>,
    /// The error of a failed write.
    failure: Option<io::ErrorKind>,
    pub(super) is_corrupt: bool,
    /// How often files were deleted, and how often the process was killed. Each varies the next outcome.
    deletions: usize,
    kills: usize,
}

enum Write {
    Put(ColumnFamily, Bytes, Bytes),
    Delete(ColumnFamily, Bytes),
    DeleteRange(ColumnFamily, Bytes, Bytes),
}

fn disk_error(kind: io::ErrorKind) -> io::Error {
    io::Error::new(kind, "simulated disk error")
}

impl Family {
    fn remove(&mut self, key: &Bytes) {
        let freed = self.entries.remove(key).map_or(0, |value| key.len() + value.len());
        self.bytes -= freed;
        self.dead_bytes += freed;
        if self.dead_bytes > self.bytes.max(MIN_COMPACTED_BYTES) {
            self.dead_bytes = 0;
        }
    }
}

impl Families {
    fn family(&self, name: ColumnFamily) -> io::Result<&Family> {
        let found = self.0.get(name).map(Arc::as_ref);
        found.ok_or_else(|| io::Error::other(format!("the database has no column family {name:?}")))
    }

    fn change(&mut self, name: ColumnFamily, change: impl FnOnce(&mut Family)) {
        if let Some(family) = self.0.get_mut(name) {
            change(Arc::make_mut(family));
        }
    }

    fn apply(&mut self, write: &Write) {
        let (Write::Put(name, ..) | Write::Delete(name, _) | Write::DeleteRange(name, ..)) = write;
        let family = Arc::make_mut(self.0.entry(name).or_default());
        match write {
            Write::Put(_, key, value) => {
                family.remove(key);
                family.bytes += key.len() + value.len();
                family.entries.insert(key.clone(), value.clone());
            }
            Write::Delete(_, key) => family.remove(key),
            Write::DeleteRange(_, from, to) => {
                let later = family.entries.range(from.clone()..).map(|(key, _)| key.clone());
                let keys: Vec<Bytes> = later.take_while(|key| key < to).collect();
                keys.iter().for_each(|key| family.remove(key));
            }
        }
    }
}

impl View for Families {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.family(family)?.entries.get(key).map(|value| value.to_vec()))
    }

    fn scan(&self, family: ColumnFamily, from: &[u8], visit: VisitEntry<'_>) -> io::Result<()> {
        for (key, value) in
            self.family(family)?.entries.range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
        {
            if !visit(key, value)? {
                break;
            }
        }
        Ok(())
    }
}

impl Contents {
    pub(super) fn open(&mut self, families: &[ColumnFamily]) -> io::Result<()> {
        if self.is_corrupt {
            return Err(disk_error(io::ErrorKind::InvalidData));
        }
        if self.current.0.keys().any(|family| !families.contains(family)) {
            return Err(disk_error(io::ErrorKind::Unsupported));
        }
        // Closing a database makes its writes durable.
        if self.failure.take().is_none() {
            self.flush();
        }
        // A database that is opened shows nothing that a power loss could still take.
        self.unsynced.clear();
        self.current = self.durable.clone();
        for family in families {
            self.current.0.entry(family).or_default();
            self.durable.0.entry(family).or_default();
        }
        Ok(())
    }

    pub(super) fn durable_copy(&self) -> Self {
        Self { current: self.durable.clone(), durable: self.durable.clone(), ..Self::default() }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.current.0.values().map(|family| family.bytes as u64).sum()
    }

    /// Drops the unsynced batches that the crash loses, and returns their number.
    pub(super) fn crash(&mut self, crash: Crash) -> usize {
        let all = self.unsynced.len();
        let keep = match crash {
            Crash::Process => {
                self.kills += 1;
                [all, 0, all / 2, 0][self.kills % 4]
            }
            Crash::Power { keep } => usize::try_from(keep % (all as u64 + 1)).unwrap_or(all),
        };
        self.unsynced.truncate(keep);
        self.flush();
        self.current = self.durable.clone();
        all - keep
    }

    pub(super) fn rewrite(&mut self, change: impl Fn(&[u8]) -> Option<Vec<u8>>) -> u64 {
        let mut writes = Vec::new();
        for (name, family) in &self.current.0 {
            for (key, value) in &family.entries {
                writes.extend(change(value).map(|value| Write::Put(name, key.clone(), value.into())));
            }
        }
        writes.iter().for_each(|write| self.current.apply(write));
        let count = writes.len() as u64;
        self.unsynced.push(writes);
        self.flush();
        count
    }

    /// Makes the unsynced batches durable.
    fn flush(&mut self) {
        self.unsynced.drain(..).flatten().for_each(|write| self.durable.apply(&write));
    }
}

/// An open database.
pub(super) struct Handle {
    pub(super) disk: Disk,
    pub(super) index: usize,
    pub(super) life: u64,
}

impl Handle {
    /// Calls `act` with the contents, unless their process has crashed.
    fn with<T>(&self, act: impl FnOnce(&mut Contents, Faults) -> io::Result<T>) -> io::Result<T> {
        let mut volume = self.disk.0.lock();
        if volume.life != self.life {
            return Err(io::Error::other("the process that opened this database has crashed"));
        }
        let faults = volume.faults;
        act(&mut volume.databases[self.index], faults)
    }

    /// The current contents. After a crash they have no column families, so reading them fails.
    fn current(&self) -> Families {
        self.with(|contents, _| Ok(contents.current.clone())).unwrap_or_default()
    }

    fn write(&self, writes: Vec<Write>) -> io::Result<()> {
        let is_full = self.disk.0.lock().available() == 0;
        self.with(|contents, faults| {
            let failure = is_full.then_some(io::ErrorKind::StorageFull);
            contents.failure = contents.failure.or(failure).or(faults.writes.then_some(io::ErrorKind::Other));
            if let Some(kind) = contents.failure {
                return Err(disk_error(kind));
            }
            writes.iter().for_each(|write| contents.current.apply(write));
            contents.unsynced.push(writes);
            Ok(())
        })
    }
}

impl View for Handle {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.with(|contents, _| contents.current.get(family, key))
    }

    fn scan(&self, family: ColumnFamily, from: &[u8], visit: VisitEntry<'_>) -> io::Result<()> {
        self.current().scan(family, from, visit)
    }
}

impl Database for Handle {
    fn get_all(&self, family: ColumnFamily, keys: &[&[u8]], visit: VisitValue<'_>) -> io::Result<()> {
        let current = self.current();
        let entries = &current.family(family)?.entries;
        keys.iter()
            .enumerate()
            .try_for_each(|(index, key)| visit(index, entries.get(*key).map(|value| &**value)))
    }

    fn last(&self, family: ColumnFamily) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        let current = self.current();
        Ok(current
            .family(family)?
            .entries
            .last_key_value()
            .map(|(key, value)| (key.to_vec(), value.to_vec())))
    }

    fn view(&self) -> Box<dyn View + '_> {
        Box::new(self.current())
    }

    fn batch(&self) -> Box<dyn Batch + '_> {
        Box::new(Writes { handle: self, writes: Vec::new() })
    }

    fn ready(&self) -> BoxFuture<'_, ()> {
        let volume = self.disk.0.lock();
        let (latency, stalled_until) = (volume.latency + volume.faults.latency, volume.faults.stalled_until);
        Box::pin(async move {
            if world::try_with(|_| ()).is_some() {
                delay(stalled_until.saturating_sub(elapsed()) + SYNC_TIME + latency).await;
            }
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with(|contents, faults| match contents.failure {
            Some(kind) => Err(disk_error(kind)),
            None if faults.syncs => {
                contents.unsynced.clear();
                Err(disk_error(io::ErrorKind::Other))
            }
            None => {
                contents.flush();
                Ok(())
            }
        })
    }

    fn may_stall(&self) -> bool {
        self.with(|contents, _| Ok(contents.unsynced.len() % STALL_PERIOD == STALL_PERIOD - 1))
            .unwrap_or(true)
    }

    /// As in RocksDB, some of the keys remain, and the others are gone from the disk without a sync.
    fn delete_files_before(&self, family: ColumnFamily, to: &[u8]) -> io::Result<()> {
        self.current().family(family)?;
        self.write(Vec::new())?;
        self.with(|contents, _| {
            contents.deletions += 1;
            let turn = contents.deletions;
            let survives =
                |key: &[u8]| (turn + usize::from(*key.last().unwrap_or(&0))).is_multiple_of(SURVIVOR_PERIOD);
            let delete = |family: &mut Family| {
                let earlier = family.entries.keys().take_while(|key| &key[..] < to);
                let deleted: Vec<Bytes> = earlier.filter(|key| !survives(key)).cloned().collect();
                deleted.iter().for_each(|key| family.remove(key));
                family.dead_bytes = 0;
            };
            contents.current.change(family, delete);
            contents.durable.change(family, delete);
            Ok(())
        })
    }

    fn size(&self, family: ColumnFamily) -> (u64, u64) {
        let size = |family: &Family| ((family.bytes + family.dead_bytes) as u64, family.bytes as u64);
        self.current().family(family).map_or((0, 0), size)
    }

    fn compact_range(&self, family: ColumnFamily) -> io::Result<()> {
        self.current().family(family)?;
        self.write(Vec::new())?;
        self.with(|contents, _| {
            contents.current.change(family, |family| family.dead_bytes = 0);
            contents.durable.change(family, |family| family.dead_bytes = 0);
            Ok(())
        })
    }
}

struct Writes<'a> {
    handle: &'a Handle,
    writes: Vec<Write>,
}

impl Writes<'_> {
    fn add(&mut self, family: ColumnFamily, write: Write) -> io::Result<()> {
        self.handle.with(|contents, _| contents.current.family(family).map(drop))?;
        self.writes.push(write);
        Ok(())
    }
}

impl Batch for Writes<'_> {
    fn put(&mut self, family: ColumnFamily, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.add(family, Write::Put(family, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)))
    }

    fn delete(&mut self, family: ColumnFamily, key: &[u8]) -> io::Result<()> {
        self.add(family, Write::Delete(family, Bytes::copy_from_slice(key)))
    }

    fn delete_range(&mut self, family: ColumnFamily, from: &[u8], to: &[u8]) -> io::Result<()> {
        self.add(family, Write::DeleteRange(family, Bytes::copy_from_slice(from), Bytes::copy_from_slice(to)))
    }

    fn write(self: Box<Self>) -> io::Result<()> {
        if self.writes.iter().any(|write| matches!(write, Write::DeleteRange(_, from, to) if from > to)) {
            return Err(io::Error::other("the end of a range is before its beginning"));
        }
        self.handle.write(self.writes)
    }
}

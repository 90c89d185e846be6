//! A disk's free space, and the interface of the key-value databases under the store.
//!
//! Invariants: a batch is atomic. Synced batches survive a power loss; unsynced ones are lost newest first.

use std::{any::Any, convert::Infallible, io, path::Path};

use futures::future::BoxFuture;
use nix::sys::statvfs::statvfs;

/// A file system with fewer free inodes than this counts as full.
const MIN_FREE_INODES: u64 = 16;

/// The size of a file system, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// The whole size.
    pub total: u64,
    /// The part that this process can still use.
    pub available: u64,
}

/// The size of the real file system at a path. One that is short of inodes has no space available.
pub fn file_system_space(path: &Path) -> io::Result<Space> {
    let found = statvfs(path)?;
    let has_inodes = found.files() == 0 || found.files_available() >= MIN_FREE_INODES;
    let available = if has_inodes { found.blocks_available() } else { 0 };
    let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
    Ok(Space { total: bytes(found.blocks()), available: bytes(available) })
}

/// The name of a column family.
pub type ColumnFamily = &'static str;

/// A guard that each open database holds. The process waits on the receiver until all guards are dropped.
pub type OpenGuard = tokio::sync::mpsc::Sender<Infallible>;

/// Receives a key and its value, and returns whether to go on.
pub type VisitEntry<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> io::Result<bool>;

/// Receives the index of a key in a list, and its value.
pub type VisitValue<'a> = &'a mut dyn FnMut(usize, Option<&[u8]>) -> io::Result<()>;

/// The reads of a database, or of a point-in-time view of one.
pub trait View: Send + Sync {
    /// The value of a key.
    fn get(&self, family: ColumnFamily, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// Visits the entries from a key on, in order, until `visit` returns `false`.
    fn scan(&self, family: ColumnFamily, from: &[u8], visit: VisitEntry<'_>) -> io::Result<()>;
}

/// A database with named column families.
pub trait Database: View + Any {
    /// Looks up sorted keys.
    fn get_all(&self, family: ColumnFamily, keys: &[&[u8]], visit: VisitValue<'_>) -> io::Result<()>;

    /// As [`Database::get_all`], for mostly adjacent keys.
    fn walk(&self, family: ColumnFamily, keys: &[&[u8]], visit: VisitValue<'_>) -> io::Result<()> {
        self.get_all(family, keys, visit)
    }

    /// The last key and value of a column family.
    fn last(&self, family: ColumnFamily) -> io::Result<Option<(Vec<u8>, Vec<u8>)>>;

    /// A view that later writes do not affect.
    fn view(&self) -> Box<dyn View + '_>;

    /// An empty batch of writes.
    fn batch(&self) -> Box<dyn Batch + '_>;

    /// Waits until the disk takes the next sync. A database on a real disk blocks in [`Database::sync`] instead.
    fn ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Makes all writes durable. After an error the caller must stop writing: it is unknown which writes are
    /// on disk.
    fn sync(&self) -> io::Result<()>;

    /// Whether the next write may block on the disk.
    fn may_stall(&self) -> bool;

    /// Deletes the files that hold only keys before `to`. Such keys in other files may remain.
    fn delete_files_before(&self, family: ColumnFamily, to: &[u8]) -> io::Result<()>;

    /// Bytes on disk, and bytes of them in use.
    fn size(&self, family: ColumnFamily) -> (u64, u64);

    /// Reclaims the space of deleted keys. Reads and writes continue meanwhile.
    fn compact_range(&self, _: ColumnFamily) -> io::Result<()> {
        Ok(())
    }

    /// Ends all compactions, so that the database can close soon. Later writes may not be synced any more.
    fn stop_compactions(&self) {}

    /// Holds the guard until the database is closed, if closing takes time.
    fn hold_guard(&self, _: OpenGuard) {}

    /// The first corruption that an operation has found since the database was opened.
    fn damage(&self) -> Option<io::Error> {
        None
    }
}

/// An atomic batch of writes.
pub trait Batch: Send {
    /// Sets the value of a key.
    fn put(&mut self, family: ColumnFamily, key: &[u8], value: &[u8]) -> io::Result<()>;

    /// Removes a key.
    fn delete(&mut self, family: ColumnFamily, key: &[u8]) -> io::Result<()>;

    /// Removes the keys of `[from, to)`.
    fn delete_range(&mut self, family: ColumnFamily, from: &[u8], to: &[u8]) -> io::Result<()>;

    /// Applies the writes.
    fn write(self: Box<Self>) -> io::Result<()>;
}

//! The key-value databases under the log and the state: RocksDB, unless the platform has an engine of its own.
//!
//! Invariants:
//! - Only `log.rs` writes the log's database, and it syncs before it acknowledges.
//! - The state's database may lose recent batches in a crash, because the log replays them. It is synced
//!   before the log is purged.

#[cfg(test)]
mod contract;
mod options;
pub(crate) mod rocksdb;
pub(crate) mod salvage;
mod torn;

use platform::disk::{ColumnFamily, Database};
use std::{io, path::Path, sync::Arc};

/// A handle to an open database.
pub(crate) type Engine = Arc<dyn Database>;

/// The purpose of a database.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Usage {
    /// The log: a write reaches the file and is durable only after a sync.
    Log,
    /// The state: a write becomes durable eventually, at the latest with a sync.
    State,
}

/// Opens or creates the database in a folder.
pub(crate) fn open(path: &Path, families: &'static [ColumnFamily], usage: Usage) -> io::Result<Engine> {
    let own = platform::current().open_database(path, families);
    own.unwrap_or_else(|| Ok(Arc::new(rocksdb::RocksDb::open(path, families, usage)?)))
}

/// Whether an error reports corruption, which waiting does not fix.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

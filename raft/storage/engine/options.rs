//! RocksDB's options.
//!
//! Invariant: memory is bounded by a small block cache and small memtables, and RocksDB's own records on disk by
//! small limits.

use super::Usage;
use rocksdb::{BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, Options};

/// Bytes of blocks that each database keeps in memory.
const BLOCK_CACHE_BYTES: usize = 4 << 20;
/// Size of a memtable, and so of the file that it is flushed to. A column family has at most [`MAX_MEMTABLES`].
const MEMTABLE_BYTES: usize = 4 << 20;
const MAX_MEMTABLES: i32 = 2;
/// Size of a database's memtables together at which RocksDB flushes.
const TOTAL_MEMTABLE_BYTES: usize = 6 << 20;
/// Size of the write-ahead log at which RocksDB flushes, so that it can delete old files.
const MAX_WAL_BYTES: u64 = 32 << 20;
/// Size at which the files `LOG` and `MANIFEST` are begun anew. Each flush adds to both, and by default the first
/// has no limit and the second one of 1 GiB.
const MAX_RECORD_FILE_BYTES: usize = 1 << 20;
/// Size of a block, which is read and decompressed whole. Large blocks favour ranges, small ones single keys.
const BLOCK_BYTES: usize = 16 << 10;

/// [`MEMTABLE_BYTES`], or in a debug build the size that the fault tests have drawn.
fn memtable_bytes() -> usize {
    let drawn = std::env::var("TRIREME_STORE_FILE_BYTES").ok().filter(|_| cfg!(debug_assertions));
    drawn.and_then(|bytes| bytes.parse().ok()).unwrap_or(MEMTABLE_BYTES)
}

pub(super) fn database(usage: Usage) -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_db_write_buffer_size(TOTAL_MEMTABLE_BYTES);
    // One flush and two compactions. The log and the state share these threads, and a rewrite occupies one for long.
    options.set_max_background_jobs(3);
    options.set_max_open_files(256);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(MAX_RECORD_FILE_BYTES);
    options.set_max_manifest_file_size(MAX_RECORD_FILE_BYTES);
    options.set_stats_dump_period_sec(0);
    match usage {
        Usage::State => options.set_atomic_flush(true),
        Usage::Log => {
            options.set_manual_wal_flush(true);
            // A torn tail was never acknowledged and is tolerated. Any other corruption must fail recovery.
            options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
            options.set_track_and_verify_wals_in_manifest(true);
            options.set_recycle_log_file_num(0);
            options.set_max_total_wal_size(MAX_WAL_BYTES);
        }
    }
    options
}

/// The options of all column families of one database, which share its block cache.
pub(super) fn column_family(usage: Usage) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(BLOCK_CACHE_BYTES));
    table.set_block_size(BLOCK_BYTES);
    table.set_cache_index_and_filter_blocks(true);
    let mut options = Options::default();
    options.set_write_buffer_size(memtable_bytes());
    options.set_max_write_buffer_number(MAX_MEMTABLES);
    match usage {
        Usage::State => {
            table.set_bloom_filter(10.0, false);
            options.set_compression_type(DBCompressionType::Lz4);
        }
        // Entries are only scanned, which uses no filter, and are too short-lived for compression to pay.
        Usage::Log => {
            options.set_compression_type(DBCompressionType::None);
            // A purge deletes whole files, and none of the up to four in level 0. Files are merged after a
            // truncation, by default into 64 MiB, which a purge could not free on a small disk.
            options.set_target_file_size_base(memtable_bytes() as u64);
        }
    }
    options.set_block_based_table_factory(&table);
    options
}

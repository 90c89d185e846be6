//! Draws tiny files, a short log and large entries from a seed, so that purges, file ends and snapshots meet all
//! the time. With the store's own sizes they meet once in hundreds of purges.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The sizes of one run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Sizes {
    /// The size of the databases' files. RocksDB's minimum is 64 KiB.
    pub file_bytes: usize,
    /// `--snapshot-count`.
    pub snapshot_count: u64,
    /// The limit of the entries that [`super::workload::Workload::add_large_entries`] writes.
    pub entry_bytes: usize,
}

impl Sizes {
    /// The same seed gives the same sizes.
    pub fn draw(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let file_bytes = random.random_range(64..=128) << 10;
        let entry_bytes = random.random_range(file_bytes..=2 * file_bytes);
        Self { file_bytes, snapshot_count: random.random_range(30..=120), entry_bytes }
    }

    /// The settings for Trireme's members. Only a debug build reads the variable.
    pub fn settings(&self) -> [String; 2] {
        [
            format!("--snapshot-count={}", self.snapshot_count),
            format!("TRIREME_STORE_FILE_BYTES={}", self.file_bytes),
        ]
    }
}

//! How many bytes the state takes, for callers that must not wait for its lock, and the reclaiming of disk space.

use super::StateMachine;
use crate::{
    flags::Retention,
    mvcc::{state::State, usage::LEASE_BYTES},
    storage::schema::KV,
};
use parking_lot::Mutex;
use platform::threads;
use std::io;

/// The state's size in bytes, before compression.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Space {
    /// The current keys and values, and the leases.
    pub(crate) live: u64,
    /// The earlier values that are not compacted yet.
    pub(crate) history: u64,
    /// All that compactions and snapshots have discarded since the process started.
    pub(crate) discarded: u64,
}

impl Space {
    /// All that the state holds.
    pub(crate) fn stored(self) -> u64 {
        self.live + self.history
    }

    /// The bytes that count against the quota. History counts only if the store must not compact it.
    pub(crate) fn used(self, retention: Retention) -> u64 {
        if retention == Retention::Off { self.stored() } else { self.live }
    }
}

/// The [`Space`] after the latest batch.
#[derive(Default)]
pub(super) struct Meter(Mutex<Space>);

impl Meter {
    /// Called after each change of the state, before clients are answered.
    pub(super) fn update(&self, state: &mut State) {
        let usage = &mut state.index.usage;
        let mut space = self.0.lock();
        space.live = usage.live + LEASE_BYTES * state.leases.len() as u64;
        space.history = usage.history;
        space.discarded += std::mem::take(&mut usage.compacted);
    }

    /// Called after a snapshot has replaced the state.
    pub(super) fn replace(&self, state: &mut State) {
        let mut space = self.0.lock();
        space.discarded += space.stored();
        drop(space);
        self.update(state);
    }
}

impl StateMachine {
    pub(crate) fn space(&self) -> Space {
        *self.meter.0.lock()
    }

    /// The size of the files of keys and values. They are compressed, and may still hold discarded records.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.engine.size(KV).0
    }

    /// Rewrites the files without the discarded records. Reads and writes continue meanwhile.
    pub(crate) async fn reclaim(&self) -> io::Result<()> {
        self.wait_scrubbed().await?;
        let engine = self.engine.clone();
        threads::blocking(move || engine.compact_range(KV)).await?
    }
}

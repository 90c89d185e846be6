//! Detects a slow log disk without waiting for it. `consensus/slowness.rs` acts on the result.
//!
//! A slow write is detected while it is still in progress, and remembered for [`SLOW_PERIOD`], because stalls
//! tend to recur.

use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

/// How long the disk counts as slow after a slow write.
const SLOW_PERIOD: Duration = Duration::from_secs(5);

/// A longer write is a stall, which says nothing about the next write.
const MAX_SYNC: Duration = Duration::from_secs(10);

/// Timing of the log's writes.
pub(crate) struct DiskLatency {
    origin: Instant,
    /// Start of the current write, in milliseconds since `origin` plus 1; 0 if there is none.
    begun: AtomicU64,
    /// End of the last slow write, in the same unit.
    slow: AtomicU64,
    /// The duration and the end of the last write that was no stall.
    last: Mutex<(Duration, Instant)>,
    /// The last entry on disk.
    durable: AtomicU64,
    bound: AtomicU64,
}

impl DiskLatency {
    /// No write counts as slow until [`DiskLatency::set_threshold`] is called.
    pub(crate) fn new() -> Self {
        let none = || AtomicU64::new(0);
        Self {
            origin: Instant::now(),
            begun: none(),
            slow: none(),
            last: Mutex::new((Duration::ZERO, Instant::now())),
            durable: none(),
            bound: AtomicU64::new(u64::MAX),
        }
    }

    /// Sets the duration above which a write counts as slow.
    pub(crate) fn set_threshold(&self, bound: Duration) {
        self.bound.store(milliseconds(bound), Ordering::Relaxed);
    }

    fn now(&self) -> u64 {
        milliseconds(self.origin.elapsed()) + 1
    }

    pub(crate) fn begin(&self) {
        self.begun.store(self.now(), Ordering::Relaxed);
    }

    pub(crate) fn end(&self) {
        let (now, begun) = (self.now(), self.begun.swap(0, Ordering::Relaxed));
        let took = now.saturating_sub(begun);
        if took <= milliseconds(MAX_SYNC) {
            *self.last.lock() = (Duration::from_millis(took), Instant::now());
        }
        if took > self.bound.load(Ordering::Relaxed) {
            self.slow.store(now, Ordering::Relaxed);
        }
    }

    /// How long the current write has taken so far.
    pub(crate) fn stall(&self) -> Duration {
        match self.begun.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            begun => Duration::from_millis(self.now().saturating_sub(begun)),
        }
    }

    /// The duration of the last write while that is recent, or of the current one if that is longer.
    pub(crate) fn sync_time(&self) -> Duration {
        let (took, ended) = *self.last.lock();
        let is_recent = ended.elapsed() < SLOW_PERIOD + 4 * took;
        if is_recent { took.max(self.stall()) } else { self.stall() }
    }

    /// Records that all entries up to `index` are on disk.
    pub(crate) fn set_durable(&self, index: u64) {
        self.durable.store(index, Ordering::Relaxed);
    }

    /// The last entry on disk.
    pub(crate) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Relaxed)
    }

    /// Whether the current write has exceeded the bound.
    pub(crate) fn stalls(&self) -> bool {
        let read = |at: &AtomicU64| at.load(Ordering::Relaxed);
        stalls(self.now(), read(&self.begun), read(&self.bound))
    }

    /// Whether the disk stalls now or did within [`SLOW_PERIOD`].
    pub(crate) fn is_slow(&self) -> bool {
        self.stalls() || is_recent(self.now(), self.slow.load(Ordering::Relaxed))
    }
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn stalls(now: u64, begun: u64, bound: u64) -> bool {
    begun > 0 && now.saturating_sub(begun) > bound
}

fn is_recent(now: u64, slow: u64) -> bool {
    slow > 0 && now.saturating_sub(slow) < milliseconds(SLOW_PERIOD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_counts_as_slow_during_and_shortly_after_a_long_write() {
        assert!(!stalls(100_000, 0, 500), "there is no write");
        assert!(!stalls(100_000, 99_600, 500) && stalls(100_000, 99_400, 500));
        assert!(is_recent(100_000, 96_000) && !is_recent(101_000, 96_000) && !is_recent(1, 0));
    }

    #[test]
    fn a_long_write_is_remembered() {
        let disk_latency = DiskLatency::new();
        disk_latency.begin();
        std::thread::sleep(Duration::from_millis(3));
        disk_latency.end();
        assert!(!disk_latency.is_slow(), "nothing takes too long without a bound");
        disk_latency.set_threshold(Duration::from_millis(1));
        disk_latency.begin();
        std::thread::sleep(Duration::from_millis(3));
        assert!(disk_latency.is_slow());
        disk_latency.end();
        assert!(disk_latency.is_slow());
    }
}

//! The components' source of time, which tests can replace.
//!
//! The wall clock may jump, for example after an NTP correction or a VM migration. Use the monotonic clock to
//! measure durations.

use jiff::Timestamp;
use std::time::{Duration, Instant};

/// A wall clock and a monotonic clock.
pub trait Clock: Send + Sync {
    /// The wall-clock time, for timestamps that other processes read. It may move backwards.
    fn now(&self) -> Timestamp;

    /// The monotonic time since this clock was created.
    fn uptime(&self) -> Duration;
}

/// The machine's clocks.
#[derive(Clone, Copy, Debug)]
pub struct SystemClock(Instant);

impl Default for SystemClock {
    fn default() -> Self {
        Self(Instant::now())
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    fn uptime(&self) -> Duration {
        self.0.elapsed()
    }
}

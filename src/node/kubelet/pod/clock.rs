//! The two clocks of the pod state machine.
//!
//! All waits use the monotonic clock. The wall clock is only for timestamps in the API and for the age of pods that
//! started before this process.

use std::{
    sync::LazyLock,
    time::{Duration, Instant},
};

use jiff::Timestamp;

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A point in time on both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time since the first reading in this process.
    pub monotonic: Duration,
    /// The wall clock, which may jump in either direction.
    pub wall: Timestamp,
}

impl Now {
    /// Reads both clocks.
    #[must_use]
    pub fn read() -> Self {
        Self { monotonic: START.elapsed(), wall: Timestamp::now() }
    }

    /// The time since a wall-clock timestamp; zero if it is in the future.
    #[must_use]
    pub fn since(self, earlier: Timestamp) -> Duration {
        Duration::try_from(self.wall.duration_since(earlier)).unwrap_or_default()
    }
}

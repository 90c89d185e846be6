//! The time after which a program is killed.

use std::{fmt, time::Duration};

/// The least that counts as progress. A program that only keeps a connection alive moves less in hours.
pub(crate) const MIN_PROGRESS_BYTES: u64 = 1 << 20;

/// The time after which a program is killed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Limit {
    /// The time from its start.
    Total(Duration),
    /// A period in which it and its descendants read and write less than 1 MiB. Periods are counted from its start.
    Stall(Duration),
}

impl Limit {
    /// For work that takes seconds, or at most systemd's timeouts for the stop and the start of a unit.
    pub const BRIEF: Self = Self::Total(Duration::from_mins(10));
    /// For work that grows with the data. It may wait for long: for a disk's flush, or for its peer in a pipe.
    pub const BULK: Self = Self::Stall(Duration::from_hours(3));

    pub(crate) fn period(self) -> Duration {
        let (Self::Total(period) | Self::Stall(period)) = self;
        period
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lack = if matches!(self, Self::Total(_)) { "result" } else { "progress" };
        write!(formatter, "no {lack} within {} s", self.period().as_secs_f64())
    }
}

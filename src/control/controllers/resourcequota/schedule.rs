//! The times at which a quota is counted. All are uptimes.
//!
//! No event announces an object that is created and deleted while a watch is broken, and a count may reach an API server
//! that lags. So each change is followed by counts at growing intervals.

use std::time::Duration;

/// The minimum interval between counts, however many objects are deleted.
pub(super) const MIN_RECOUNT_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval while usage only grows, and the first one after a change.
pub(super) const RECOUNT_DELAY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Schedule {
    pub(super) counted: Option<Duration>,
    /// The last change of the quota itself, such as a charge.
    pub(super) changed: Option<Duration>,
    /// The last change of an object that may have lowered its usage.
    pub(super) lowered: Option<Duration>,
}

impl Schedule {
    /// The time until the quota may be counted again; `None` if it may be counted now.
    pub(super) fn pause(&self, now: Duration) -> Option<Duration> {
        let is_urgent = self.lowered.is_some_and(|lowered| now < lowered + RECOUNT_DELAY);
        let next = self.counted? + if is_urgent { MIN_RECOUNT_INTERVAL } else { RECOUNT_DELAY };
        (next > now).then(|| next - now)
    }

    /// The time from a count to the next one, if nothing changes.
    pub(super) fn interval(&self, now: Duration, period: Duration) -> Duration {
        let Some(last) = self.changed.max(self.lowered) else { return period };
        now.saturating_sub(last).max(RECOUNT_DELAY).min(period)
    }
}

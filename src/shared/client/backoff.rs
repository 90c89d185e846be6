//! The pauses before a broken watch is restarted. They stay short during an outage of any length, and grow longer
//! only while the API server rejects the watch.

use crate::error::is_outage;
use kube::runtime::watcher::Error;
use std::time::Duration;
use tokio::time::Instant;

const INITIAL_DELAY: Duration = Duration::from_millis(500);
/// The maximum delay while the API server cannot serve the watch.
const MAX_OUTAGE_DELAY: Duration = Duration::from_millis(1500);
/// The maximum delay while it rejects the watch, for example for a missing permission or an unknown kind.
const MAX_DELAY: Duration = Duration::from_secs(8);
/// The backoff starts over after this long without an error.
const RESET_AFTER: Duration = Duration::from_secs(30);

/// Why a list or watch failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The API server is unreachable, starting or overloaded, or its store is unavailable.
    Outage,
    /// The API server failed, for example because a KMS plugin is down.
    Internal,
    /// The resourceVersion is too old, which is usual after an outage. The next attempt lists.
    Expired,
    /// The client lacks a permission.
    Forbidden,
    /// The API server does not serve the resource.
    NotServed,
    /// Any other rejection, or an invalid response.
    Rejected,
}

impl Cause {
    pub(crate) fn of(error: &Error) -> Self {
        use Error::{InitialListFailed, WatchError, WatchFailed, WatchStartFailed};
        let status = match error {
            InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error) => match error {
                kube::Error::Api(status) => status,
                other if is_outage(other) => return Self::Outage,
                _ => return Self::Rejected,
            },
            WatchError(status) => status,
            _ => return Self::Rejected,
        };
        match status.code {
            403 => Self::Forbidden,
            404 => Self::NotServed,
            410 => Self::Expired,
            500 => Self::Internal,
            429 | 502..=504 => Self::Outage,
            _ => Self::Rejected,
        }
    }
}

/// Doubles `first` for each earlier failure, up to `most`. Jitter keeps clients from all retrying at once.
pub(crate) fn jittered(first: Duration, most: Duration, failures: u32) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(failures)).min(most).mul_f64(rand::random_range(0.5..=1.0))
}

/// The backoff of one watch.
#[derive(Default)]
pub(crate) struct WatchBackoff {
    last: Option<(Cause, Instant)>,
    /// The number of earlier failures in a row with the last cause.
    failures: u32,
}

impl WatchBackoff {
    /// The pause after a failure. Each new cause starts with the shortest one.
    pub(crate) fn after(&mut self, cause: Cause) -> Duration {
        let last = self.last.replace((cause, Instant::now()));
        let is_repeated = last.is_some_and(|(last, at)| last == cause && at.elapsed() < RESET_AFTER);
        self.failures = if is_repeated { self.failures.saturating_add(1) } else { 0 };
        let most =
            if matches!(cause, Cause::Outage | Cause::Internal) { MAX_OUTAGE_DELAY } else { MAX_DELAY };
        jittered(INITIAL_DELAY, most, self.failures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_to_the_cap_of_its_cause() {
        let mut backoff = WatchBackoff::default();
        for (cause, most) in [(Cause::Forbidden, MAX_DELAY), (Cause::Outage, MAX_OUTAGE_DELAY)] {
            let pauses: Vec<Duration> = (0..100).map(|_| backoff.after(cause)).collect();
            assert!(pauses[0] <= INITIAL_DELAY, "{pauses:?}");
            assert!(pauses[10..].iter().all(|pause| (most / 2..=most).contains(pause)), "{pauses:?}");
        }
        tokio::time::sleep(RESET_AFTER).await;
        assert!(backoff.after(Cause::Outage) <= INITIAL_DELAY);
    }
}

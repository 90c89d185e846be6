//! Limits on the number and rate of image pulls. A pull above a limit waits, in order of arrival.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Concurrency and rate limits of pulls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Pulls at the same time; `None` for no limit.
    pub(crate) parallel: Option<u16>,
    /// Pulls that start per second; 0 for no limit.
    pub(crate) qps: u32,
    /// Pulls that may start at once after a quiet period.
    pub(crate) burst: u32,
}

impl Limits {
    /// Takes a token from a bucket that is full again at `full_at`. Returns how long to wait for the token.
    fn take_token(self, full_at: &mut Instant, now: Instant) -> Duration {
        let interval = Duration::from_secs(1).checked_div(self.qps).unwrap_or_default();
        let debt = full_at.saturating_duration_since(now);
        *full_at = now + debt + interval;
        debt.saturating_sub(interval * self.burst.saturating_sub(1))
    }
}

pub(crate) struct Queue {
    limits: Limits,
    slots: Semaphore,
    /// When the token bucket is full again.
    full_at: Mutex<Instant>,
}

impl Queue {
    pub(super) fn new(limits: Limits) -> Self {
        let slots = Semaphore::new(limits.parallel.map_or(Semaphore::MAX_PERMITS, usize::from));
        Self { limits, slots, full_at: Mutex::new(Instant::now()) }
    }

    /// Waits until a pull may start. It counts as running until the result is dropped.
    pub(crate) async fn admit(&self) -> Option<SemaphorePermit<'_>> {
        let slot = self.slots.acquire().await.ok();
        let wait = {
            let mut full_at = self.full_at.lock();
            self.limits.take_token(&mut full_at, Instant::now())
        };
        tokio::time::sleep(wait).await;
        slot
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn pulls_beyond_the_burst_wait() {
        for (qps, burst, arrivals, waits) in [
            (0, 1, [0, 0, 0, 0], [0, 0, 0, 0]),
            (5, 2, [0, 0, 0, 0], [0, 0, 200, 400]),
            (5, 1, [0, 100, 9000, 9000], [0, 100, 0, 200]),
        ] {
            let (limits, begun) = (Limits { parallel: None, qps, burst }, Instant::now());
            let mut full_at = begun;
            let wait = |at| limits.take_token(&mut full_at, begun + Duration::from_millis(at)).as_millis();
            assert_eq!(arrivals.map(wait), waits);
        }
    }

    #[tokio::test]
    async fn a_pull_waits_for_a_free_slot() {
        let queue = Queue::new(Limits { parallel: Some(2), qps: 0, burst: 1 });
        let (first, _second) = (queue.admit().await, queue.admit().await);
        assert!(queue.slots.acquire().now_or_never().is_none());
        drop(first);
        assert!(queue.admit().await.is_some());
    }
}

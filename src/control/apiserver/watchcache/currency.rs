//! Checks that the store answers and that the cache keeps up with it. Readiness depends on both.
//!
//! Invariants:
//! - A cache that counts as current has every write that was acknowledged 20 s ago, or 10 s with a fast store.
//! - A stale cache counts as current again only when it is within half of that limit, so a steady lag does not flap.

use super::WatchCache;
use crate::store::KvResult;
use platform::planted::Bug;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a fast store may be silent.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// How far the cache of a fast store may be behind.
const MAX_LAG: Duration = Duration::from_secs(10);
/// The longest duration of a read that extends these limits.
const MAX_SLOWNESS: Duration = Duration::from_secs(5);
/// The age of the last confirmation at which the cache is checked. A consistent read also confirms it.
const CHECK_AFTER: Duration = Duration::from_millis(1500);
/// The pause after a probe has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a watch that is behind may be silent before it is opened again. It doubles each time, because a large
/// message on a slow link looks the same.
const WATCH_PATIENCE: Duration = Duration::from_secs(5);

/// The record of the store's answers and the cache's lag.
pub(super) struct Currency {
    /// When the store last answered, or sent something on the watch.
    heard: Instant,
    /// The cache has every write that was acknowledged before this time.
    confirmed: Instant,
    /// The durations of the last two reads of the store's revision.
    reads: [Duration; 2],
    is_recovering: bool,
}

impl Currency {
    pub(super) fn new(now: Instant) -> Self {
        Self { heard: now, confirmed: now, reads: Default::default(), is_recovering: false }
    }

    pub(super) fn hear(&mut self, now: Instant) {
        self.heard = now;
    }

    /// Records the answer to a read that began at `asked`.
    fn answered(&mut self, asked: Instant, now: Instant) {
        self.reads = [self.reads[1], now - asked];
        self.hear(now);
    }

    /// Records that the cache has reached the revision of a read that began at `asked`.
    pub(super) fn confirm(&mut self, asked: Instant, now: Instant) {
        let was_stale = self.lag(now).is_some();
        self.confirmed = self.confirmed.max(asked);
        self.is_recovering = was_stale && now - self.confirmed > self.max_lag() / 2;
    }

    /// The time that the store takes for a read. One slow read says nothing, because it may have met an election.
    fn slowness(&self) -> Duration {
        self.reads[0].min(self.reads[1]).min(MAX_SLOWNESS)
    }

    /// A confirmation is one read old when it arrives, and the next one takes another.
    fn max_lag(&self) -> Duration {
        MAX_LAG + 2 * self.slowness()
    }

    fn silence(&self, now: Instant) -> Option<Duration> {
        let silence = now - self.heard;
        (silence >= MAX_SILENCE + self.slowness()).then_some(silence)
    }

    fn lag(&self, now: Instant) -> Option<Duration> {
        let lag = now - self.confirmed;
        (self.is_recovering || lag >= self.max_lag()).then_some(lag)
    }
}

impl WatchCache {
    /// The time since the store last responded, if that is too long.
    pub(crate) fn excessive_silence(&self) -> Option<Duration> {
        self.currency.lock().silence(Instant::now())
    }

    /// The time since the cache was last known to be current, if that is too long.
    pub(crate) fn excessive_lag(&self) -> Option<Duration> {
        if Bug::FrozenCache.is_planted() {
            return None;
        }
        self.currency.lock().lag(Instant::now())
    }

    /// Returns a revision that includes every write acknowledged before `asked`, which is now.
    pub(super) async fn probe(&self, asked: Instant) -> KvResult<u64> {
        let revision = self.fresh.revision().await?;
        self.currency.lock().answered(asked, Instant::now());
        Ok(revision)
    }

    /// Confirms the cache whenever no read has done so for a while. Never returns.
    pub(super) async fn keep_confirming(&self) {
        loop {
            let rest = CHECK_AFTER.saturating_sub(self.currency.lock().confirmed.elapsed());
            if !rest.is_zero() {
                sleep(rest).await;
                continue;
            }
            let asked = Instant::now();
            let Ok(revision) = self.probe(asked).await else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };
            self.catch_up(revision).await;
            self.currency.lock().confirm(asked, Instant::now());
        }
    }

    /// Waits for a revision that the store has reported, and replaces a watch that delivers nothing.
    async fn catch_up(&self, revision: u64) {
        let mut patience = WATCH_PATIENCE;
        let mut last_change = (self.applied(), Instant::now());
        while !self.wait_for_revision(revision).await {
            if self.applied() > last_change.0 {
                last_change = (self.applied(), Instant::now());
            } else if last_change.1.elapsed() >= patience && !Bug::FrozenCache.is_planted() {
                self.watch_stalled.notify_waiters();
                last_change.1 = Instant::now();
                patience *= 2;
            }
            // The store must not count as silent meanwhile. A failure shows as that silence.
            let _ = self.probe(Instant::now()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays checks that follow each other, each with the seconds of its read and of the cache's catching up. Returns
    /// for each check whether the cache counts as current just before its end, and just after it.
    fn play(checks: &[(u64, u64)]) -> Vec<(bool, bool)> {
        let mut now = Instant::now();
        let mut currency = Currency::new(now);
        let check = |&(read, catch_up): &(u64, u64)| {
            let asked = now;
            now += Duration::from_secs(read);
            currency.answered(asked, now);
            now += Duration::from_secs(catch_up);
            let before = currency.lag(now).is_none();
            currency.confirm(asked, now);
            (before, currency.lag(now).is_none())
        };
        checks.iter().map(check).collect()
    }

    #[test]
    fn a_slow_store_or_a_busy_server_stays_current() {
        assert_eq!(play(&[(9, 0); 5]), [(true, true); 5]);
        assert_eq!(play(&[(0, 4); 5]), [(true, true); 5]);
    }

    #[test]
    fn a_steady_lag_stays_stale_until_it_has_halved() {
        let (stale, recovered) = ((false, false), (false, true));
        assert_eq!(
            play(&[(0, 11), (0, 9), (0, 6), (0, 1), (0, 6)]),
            [stale, stale, stale, recovered, (true, true)]
        );
    }

    #[test]
    fn only_two_slow_reads_in_a_row_extend_the_limits() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut currency = Currency::new(start);
        currency.answered(at(0), at(60));
        assert_eq!([64, 65].map(|now| currency.silence(at(now)).is_some()), [false, true]);
        currency.answered(at(60), at(120));
        assert_eq!([129, 130].map(|now| currency.silence(at(now)).is_some()), [false, true]);
        assert_eq!([19, 20].map(|now| currency.lag(at(now)).is_some()), [false, true]);
    }
}

//! Ages of states, robust against steps of the wall clock.
//!
//! A timestamp is compared with the wall clock only when it is first observed. After that, its age grows with the
//! uptime.

use std::{collections::HashMap, time::Duration};

use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};

use crate::framework::controller::{Context, Key, elapsed};

/// Stores for each object a timestamp, the timestamp's age when first observed, and the uptime at that
/// moment.
#[derive(Default)]
pub(crate) struct Ages(Mutex<HashMap<Key, (Timestamp, Duration, Duration)>>);

impl Ages {
    fn entries(&self) -> MutexGuard<'_, HashMap<Key, (Timestamp, Duration, Duration)>> {
        self.0.lock()
    }

    /// The age of the timestamp `since`. A different timestamp for the same key restarts the measurement.
    pub(crate) fn of(&self, context: &Context<'_>, key: &Key, since: Timestamp) -> Duration {
        self.measure(context, key, since, elapsed(since, context.now))
    }

    /// The time since the timestamp `since` was first observed. Unlike its age, that is never too long if the clocks
    /// of two hosts differ.
    pub(crate) fn observed_for(&self, context: &Context<'_>, key: &Key, since: Timestamp) -> Duration {
        self.measure(context, key, since, Duration::ZERO)
    }

    fn measure(&self, context: &Context<'_>, key: &Key, since: Timestamp, initial: Duration) -> Duration {
        let first = (since, initial, context.uptime);
        let mut known = self.entries();
        let seen = known.entry(key.clone()).or_insert(first);
        if seen.0 != since {
            *seen = first;
        }
        seen.1 + context.uptime.saturating_sub(seen.2)
    }

    /// Forgets the objects for which `keep` is false.
    pub(crate) fn retain(&self, keep: impl Fn(&Key) -> bool) {
        self.entries().retain(|key, _| keep(key));
    }

    /// Forgets an object.
    pub(crate) fn forget(&self, key: &Key) {
        self.entries().remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framework::{
        store::Stores,
        testing::{NOON, at, context},
    };

    #[test]
    fn ages_ignore_wall_clock_jumps() {
        let (ages, stores, answers, key) =
            (Ages::default(), Stores::default(), HashMap::new(), Key::new("ns", "a"));
        let check = |since: &str, now: &str, uptime: u64, expect: u64| {
            let seen = Context { uptime: Duration::from_secs(uptime), ..context(&stores, &answers, at(now)) };
            assert_eq!(ages.of(&seen, &key, at(since)), Duration::from_secs(expect), "{now}");
        };
        check(NOON, "2026-01-01T12:00:05Z", 100, 5);
        check(NOON, "2026-01-01T18:00:00Z", 110, 15);
        check(NOON, "2026-01-01T06:00:00Z", 120, 25);
        check("2026-01-01T06:00:00Z", "2026-01-01T06:00:01Z", 121, 1);
        ages.forget(&key);
        check(NOON, "2026-01-01T12:00:07Z", 130, 7);
    }
}

//! Backoff for replacing failed pods: no delay at first, then 1 s, 2 s, 4 s … up to 5 min, the kubelet's maximum
//! restart delay.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;

use crate::framework::controller::Key;

const INITIAL_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(5 * 60);

/// Stores for each owner and slot (an ordinal or a node) the uptime at which a failed pod was last replaced,
/// and the delay before the next replacement.
#[derive(Default)]
pub(crate) struct Backoff(Mutex<HashMap<(Key, String), (Duration, Duration)>>);

impl Backoff {
    /// Returns the remaining delay before the failed pod at `slot` may be replaced. If it is zero, the
    /// caller may replace the pod now, and this call records the replacement.
    pub(crate) fn next(&self, set: &Key, slot: &str, uptime: Duration) -> Duration {
        let mut known = self.0.lock();
        known.retain(|_, (last, _)| uptime.saturating_sub(*last) < 2 * MAX_DELAY);
        let entry = (set.clone(), slot.to_owned());
        let Some((last, wait)) = known.get_mut(&entry) else {
            known.insert(entry, (uptime, INITIAL_DELAY));
            return Duration::ZERO;
        };
        let left = wait.saturating_sub(uptime.saturating_sub(*last));
        if left.is_zero() {
            (*last, *wait) = (uptime, (*wait * 2).min(MAX_DELAY));
        }
        left
    }

    /// Forgets the backoff of all pods of a StatefulSet or DaemonSet.
    pub(crate) fn forget(&self, set: &Key) {
        self.0.lock().retain(|(key, _), _| key != set);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_and_resets() {
        let (backoff, key) = (Backoff::default(), Key::new("ns", "logs"));
        let check = |node: &str, at: u64, expect: u64| {
            let left = backoff.next(&key, node, Duration::from_secs(at));
            assert_eq!(left, Duration::from_secs(expect), "{node} at {at}");
        };
        check("w1", 100, 0);
        check("w1", 100, 1);
        check("w2", 100, 0);
        check("w1", 101, 0);
        check("w1", 102, 1);
        check("w1", 103, 0);
        check("w1", 103, 4);
        check("w1", 703, 0);
        check("w1", 703, 1);
        backoff.forget(&key);
        check("w1", 703, 0);
    }
}

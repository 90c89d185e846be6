//! Answers of a webhook, kept for a while.
//!
//! Keeps true: there are never more than twice [`MOST`]; the oldest go first.

use crate::authz::verdict::Verdict;
use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Answers in a generation.
const MOST: usize = 4096;
/// Longest reason of an answer that is kept, bytes.
const LONGEST: usize = 1024;

/// The digest of a question.
pub(super) type Key = [u8; 32];
type Generation = HashMap<Key, (Instant, Verdict)>;

/// Two generations of answers: when the young one is full, the old one is dropped.
#[derive(Default)]
pub(super) struct Cache(Mutex<[Generation; 2]>);

impl Cache {
    /// The answer to a question, unless it has ended by `now`.
    pub(super) fn get(&self, key: &Key, now: Instant) -> Option<Verdict> {
        let generations = self.0.lock();
        let (end, verdict) = generations.iter().find_map(|generation| generation.get(key))?;
        (now < *end).then(|| verdict.clone())
    }

    /// Keeps an answer for so long.
    pub(super) fn keep(&self, key: Key, verdict: &Verdict, now: Instant, time: Duration) {
        let Some(end) = now.checked_add(time).filter(|_| !time.is_zero() && verdict.reason.len() <= LONGEST)
        else {
            return;
        };
        let mut generations = self.0.lock();
        if generations[0].len() >= MOST {
            generations[1] = std::mem::take(&mut generations[0]);
        }
        generations[0].insert(key, (end, verdict.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_end() {
        let (cache, now) = (Cache::default(), Instant::now());
        let second = Duration::from_secs(1);
        cache.keep([1; 32], &Verdict::allow("so"), now, second);
        cache.keep([2; 32], &Verdict::allow("so"), now, Duration::ZERO);
        cache.keep([3; 32], &Verdict::allow("so".repeat(LONGEST)), now, second);
        assert_eq!(cache.get(&[1; 32], now), Some(Verdict::allow("so")));
        assert_eq!(cache.get(&[1; 32], now + second), None);
        assert_eq!((cache.get(&[2; 32], now), cache.get(&[3; 32], now)), (None, None));
    }

    #[test]
    fn the_oldest_go_first() {
        let (cache, now) = (Cache::default(), Instant::now());
        let key = |number: usize| -> Key {
            let mut key = [0; 32];
            key[..8].copy_from_slice(&number.to_le_bytes());
            key
        };
        (0..=2 * MOST).for_each(|n| cache.keep(key(n), &Verdict::default(), now, Duration::from_secs(1)));
        let kept = |number| cache.get(&key(number), now).is_some();
        assert!(!kept(0) && !kept(MOST - 1) && kept(MOST) && kept(2 * MOST));
    }
}

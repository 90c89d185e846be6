//! A TTL cache of webhook responses. It holds at most twice [`GENERATION_SIZE`] entries and evicts the oldest first.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Maximum number of entries per generation.
const GENERATION_SIZE: usize = 4096;

/// The digest of a request.
pub(crate) type Key = [u8; 32];
type Generation<V> = HashMap<Key, (Instant, V)>;

/// Two generations of entries. When the new one is full, the old one is dropped.
pub(crate) struct Cache<V>(Mutex<[Generation<V>; 2]>);

impl<V> Default for Cache<V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<V: Clone> Cache<V> {
    /// The cached value, unless it has expired by `now`.
    pub(crate) fn get(&self, key: &Key, now: Instant) -> Option<V> {
        let generations = self.0.lock();
        let (end, value) = generations.iter().find_map(|generation| generation.get(key))?;
        (now < *end).then(|| value.clone())
    }

    /// Caches a value with the TTL `time`.
    pub(crate) fn insert(&self, key: Key, value: &V, now: Instant, time: Duration) {
        let Some(end) = now.checked_add(time).filter(|_| !time.is_zero()) else {
            return;
        };
        let mut generations = self.0.lock();
        if generations[0].len() >= GENERATION_SIZE {
            generations[1] = std::mem::take(&mut generations[0]);
        }
        generations[0].insert(key, (end, value.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire() {
        let (cache, now) = (Cache::default(), Instant::now());
        let second = Duration::from_secs(1);
        cache.insert([1; 32], &"so", now, second);
        cache.insert([2; 32], &"so", now, Duration::ZERO);
        assert_eq!(cache.get(&[1; 32], now), Some("so"));
        assert_eq!(cache.get(&[1; 32], now + second), None);
        assert_eq!(cache.get(&[2; 32], now), None);
    }

    #[test]
    fn the_oldest_entries_are_evicted_first() {
        let (cache, now) = (Cache::default(), Instant::now());
        let key = |number: usize| -> Key {
            let mut key = [0; 32];
            key[..8].copy_from_slice(&number.to_le_bytes());
            key
        };
        (0..=2 * GENERATION_SIZE).for_each(|n| cache.insert(key(n), &(), now, Duration::from_secs(1)));
        let kept = |number| cache.get(&key(number), now).is_some();
        assert!(!kept(0) && !kept(GENERATION_SIZE - 1) && kept(GENERATION_SIZE) && kept(2 * GENERATION_SIZE));
    }
}

//! A deduplicating work queue, like client-go's.
//!
//! An item is never processed by two workers at once. An item that is added while being processed is
//! processed once more. Failed items are requeued with exponential backoff.
//!
//! Items that an outage has stalled back off too, but one of them is retried every [`PROBE_INTERVAL`]. When one gets
//! through, all are retried. So neither the length of the outage nor the number of items delays the recovery.

use std::{
    collections::{BTreeMap, HashMap, VecDeque, hash_map::Entry},
    fmt::Debug,
    hash::Hash,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// How often one stalled item is retried before its backoff has passed.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The time from a stalled item's success until the others are retried. It limits their rate if only some recover.
const RESUME_DELAY: Duration = Duration::from_millis(500);
/// The longest delay of an item. A period from an object can exceed what a clock represents.
const MAX_DELAY: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The delays between tries of a failing item.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// The delay after the first failure. It doubles with each further failure.
    pub first: Duration,
    /// The maximum delay.
    pub most: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { first: Duration::from_millis(5), most: Duration::from_secs(60) }
    }
}

impl Backoff {
    /// Counts a failure, and returns the delay after it.
    fn next(self, failures: &mut u32) -> Duration {
        let delay = self.first.saturating_mul(1 << (*failures).min(30)).min(self.most);
        *failures = failures.saturating_add(1);
        delay
    }
}

/// The queue; cheap to clone.
#[derive(Debug)]
pub struct WorkQueue<T> {
    inner: Arc<Inner<T>>,
}

#[derive(Debug)]
struct Inner<T> {
    state: Mutex<State<T>>,
    wake: Notify,
    backoff: Backoff,
}

#[derive(Debug)]
struct State<T> {
    ready: VecDeque<T>,
    /// When each waiting item was added.
    waiting: HashMap<T, Instant>,
    /// The items being processed, and how long each had waited.
    working: HashMap<T, Duration>,
    delayed: BTreeMap<(Instant, u64), T>,
    due: HashMap<T, (Instant, u64)>,
    failures: HashMap<T, u32>,
    /// The items whose last attempt met an outage, and how many attempts did.
    stalled: HashMap<T, u32>,
    /// When stalled items are next retried early.
    probe_at: Instant,
    /// Whether a stalled item has got through since the last probe.
    has_recovered: bool,
    sequence: u64,
}

impl<T> Clone for WorkQueue<T> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

impl<T: Clone + Eq + Hash + Debug> Default for WorkQueue<T> {
    fn default() -> Self {
        Self::new(Backoff::default())
    }
}

impl<T: Clone + Eq + Hash + Debug> WorkQueue<T> {
    /// An empty queue.
    #[must_use]
    pub fn new(backoff: Backoff) -> Self {
        let state = State {
            ready: VecDeque::new(),
            waiting: HashMap::new(),
            working: HashMap::new(),
            delayed: BTreeMap::new(),
            due: HashMap::new(),
            failures: HashMap::new(),
            stalled: HashMap::new(),
            probe_at: Instant::now(),
            has_recovered: false,
            sequence: 0,
        };
        Self { inner: Arc::new(Inner { state: Mutex::new(state), wake: Notify::new(), backoff }) }
    }

    /// Queues `item`, unless it is already queued.
    pub fn add(&self, item: T) {
        self.with(|state| state.add(item));
        self.inner.wake.notify_one();
    }

    /// Queues `item` after `delay`. If it is already scheduled, the earlier time wins.
    pub fn add_after(&self, item: T, delay: Duration) {
        if delay.is_zero() {
            return self.add(item);
        }
        self.with(|state| state.delay(item, Instant::now() + delay.min(MAX_DELAY)));
        self.inner.wake.notify_one();
    }

    /// Requeues a failed `item` after its backoff delay.
    pub fn add_rate_limited(&self, item: T) {
        let backoff = self.inner.backoff;
        let delay = self.with(|state| {
            state.unstall(&item);
            backoff.next(state.failures.entry(item.clone()).or_default())
        });
        self.add_after(item, delay);
    }

    /// Requeues an `item` that failed because of an outage. This does not lengthen its backoff after other failures.
    pub fn add_stalled(&self, item: T) {
        let backoff = self.inner.backoff;
        let delay = self.with(|state| backoff.next(state.stalled.entry(item.clone()).or_default()));
        self.add_after(item, delay);
    }

    /// Resets the backoff of `item`.
    pub fn forget(&self, item: &T) {
        let was_stalled = self.with(|state| {
            state.failures.remove(item);
            state.unstall(item)
        });
        if was_stalled {
            self.inner.wake.notify_one();
        }
    }

    /// How often `item` failed since it was last forgotten.
    #[must_use]
    pub fn failures(&self, item: &T) -> u32 {
        self.with(|state| state.failures.get(item).copied().unwrap_or_default())
    }

    /// Waits for the next item. The item counts as being processed until [`Self::done`].
    pub async fn get(&self) -> T {
        loop {
            let notified = self.inner.wake.notified();
            let next_due = match self.with(State::take) {
                Ok(item) => {
                    // Wake another worker, in case more items are ready.
                    self.inner.wake.notify_one();
                    return item;
                }
                Err(next_due) => next_due,
            };
            match next_due {
                None => notified.await,
                Some(due) => {
                    tokio::select! { () = notified => {}, () = tokio::time::sleep_until(due) => {} }
                }
            }
        }
    }

    /// Marks `item` as processed. It is queued again if it was added in the meantime.
    pub fn done(&self, item: &T) {
        let again = self.with(|state| {
            state.working.remove(item);
            state.waiting.contains_key(item).then(|| state.ready.push_back(item.clone())).is_some()
        });
        if again {
            self.inner.wake.notify_one();
        }
    }

    /// How long an item that is being processed had waited in the queue.
    #[must_use]
    pub fn waited(&self, item: &T) -> Duration {
        self.with(|state| state.working.get(item).copied().unwrap_or_default())
    }

    /// The number of queued items, excluding delayed ones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.with(|state| state.waiting.len())
    }

    /// Whether no item waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn with<R>(&self, f: impl FnOnce(&mut State<T>) -> R) -> R {
        f(&mut self.inner.state.lock())
    }
}

impl<T: Clone + Eq + Hash> State<T> {
    fn add(&mut self, item: T) {
        if let Some(at) = self.due.remove(&item) {
            self.delayed.remove(&at);
        }
        if let Entry::Vacant(new) = self.waiting.entry(item.clone()) {
            new.insert(Instant::now());
            if !self.working.contains_key(&item) {
                self.ready.push_back(item);
            }
        }
    }

    fn delay(&mut self, item: T, at: Instant) {
        if self.waiting.contains_key(&item) || self.due.get(&item).is_some_and(|due| due.0 <= at) {
            return;
        }
        self.sequence += 1;
        let at = (at, self.sequence);
        if let Some(later) = self.due.insert(item.clone(), at) {
            self.delayed.remove(&later);
        }
        self.delayed.insert(at, item);
    }

    /// Records that an attempt met no outage. Returns whether the previous one did.
    fn unstall(&mut self, item: &T) -> bool {
        let was_stalled = self.stalled.remove(item).is_some();
        if was_stalled {
            self.has_recovered = true;
            self.probe_at = self.probe_at.min(Instant::now() + RESUME_DELAY);
        }
        was_stalled
    }

    /// Queues the stalled item that is due next or, after a recovery, all of them.
    fn probe(&mut self, now: Instant) {
        let count = if std::mem::take(&mut self.has_recovered) { usize::MAX } else { 1 };
        let stalled = self.delayed.values().filter(|item| self.stalled.contains_key(*item));
        for item in stalled.take(count).cloned().collect::<Vec<_>>() {
            self.add(item);
        }
        self.probe_at = now + PROBE_INTERVAL;
    }

    /// Takes the next ready item. If there is none, `Err` holds the time at which the next delayed item is
    /// due, if any.
    fn take(&mut self) -> Result<T, Option<Instant>> {
        let now = Instant::now();
        if !self.stalled.is_empty() && self.probe_at <= now {
            self.probe(now);
        }
        while let Some(entry) = self.delayed.first_entry() {
            if entry.key().0 > now {
                break;
            }
            let item = entry.remove();
            self.due.remove(&item);
            self.add(item);
        }
        match self.ready.pop_front() {
            Some(item) => {
                let since = self.waiting.remove(&item);
                self.working.insert(item.clone(), since.map(|since| now - since).unwrap_or_default());
                Ok(item)
            }
            None => {
                let due = self.delayed.first_key_value().map(|(at, _)| at.0);
                Err(due.map(|due| if self.stalled.is_empty() { due } else { due.min(self.probe_at) }))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_longest_delay_is_clamped() {
        let queue = WorkQueue::default();
        let begun = Instant::now();
        queue.add_after("a", Duration::MAX);
        assert_eq!(queue.get().await, "a");
        assert!(begun.elapsed() >= MAX_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn an_item_is_worked_on_once_at_a_time() {
        let queue = WorkQueue::default();
        queue.add("a");
        queue.add("a");
        queue.add("b");
        assert_eq!(queue.get().await, "a");
        queue.add("a");
        assert_eq!(queue.get().await, "b");
        let early = tokio::time::timeout(Duration::from_secs(1), queue.get()).await;
        assert!(early.is_err(), "a is still being worked on");
        queue.done(&"a");
        assert_eq!(queue.get().await, "a");
        assert_eq!(queue.waited(&"a"), Duration::from_secs(1));
        assert!(queue.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_doubles_and_the_shorter_delay_wins() {
        let queue = WorkQueue::new(Backoff { first: Duration::from_secs(1), most: Duration::from_secs(3) });
        let check = async |expect: u64| {
            let start = Instant::now();
            queue.add_rate_limited("x");
            queue.add_after("x", Duration::from_secs(100));
            assert_eq!(queue.get().await, "x");
            queue.done(&"x");
            assert_eq!(start.elapsed().as_secs(), expect);
        };
        check(1).await;
        check(2).await;
        check(3).await;
        queue.forget(&"x");
        assert_eq!(queue.failures(&"x"), 0);
    }

    /// Works on `items` items until a minute after an outage. Item 0 always fails. Returns the number of attempts
    /// during the outage, the time from its end to the last success, and the attempts of item 0 after it.
    async fn outage(items: u32, length: Duration) -> (u64, Duration, u32) {
        let (queue, end) = (WorkQueue::default(), Instant::now() + length);
        (0..items).for_each(|item| queue.add(item));
        let (mut during, mut last, mut succeeded, mut bad) = (0, end, 0, 0);
        while let Ok(item) = tokio::time::timeout_at(end + Duration::from_secs(60), queue.get()).await {
            if Instant::now() < end {
                during += 1;
                queue.add_stalled(item);
            } else if item == 0 {
                bad += 1;
                queue.add_rate_limited(item);
            } else {
                (last, succeeded) = (Instant::now(), succeeded + 1);
                queue.forget(&item);
            }
            queue.done(&item);
        }
        assert_eq!(succeeded, items - 1);
        (during, last - end, bad)
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_items_resume_soon_after_an_outage_of_any_length() {
        for (items, seconds) in [(2, 45), (2, 200), (500, 200), (50, 3607), (3, 2 * 24 * 3600 + 1)] {
            let (during, recovery, bad) = outage(items, Duration::from_secs(seconds)).await;
            assert!(recovery < Duration::from_secs(3), "{recovery:?} after {seconds} s");
            // The probes are all that is added to the backoff: 14 attempts, and then one a minute.
            assert!(
                during <= u64::from(items) * (15 + seconds / 60) + seconds / 2 + 1,
                "{during} in {seconds} s"
            );
            assert_eq!(bad, 14, "a bad item backs off from the start, and is never probed");
        }
    }
}

//! A priority level: a number of seats, and per-flow queues that are served round-robin.
//!
//! Invariants:
//! - A level can always use its own seats, whatever other levels do.
//! - Beyond those, it borrows only lendable seats, and only while the server has free seats.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// The concurrency and queue limits of a level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Limits {
    /// The level's own seats.
    pub(super) seats: usize,
    /// Maximum number of seats borrowed from other levels.
    pub(super) borrowed: usize,
    /// Maximum number of queued requests in the level; `flow` is the maximum per flow. With 0, requests are
    /// rejected instead of queued.
    pub(super) waiting: usize,
    pub(super) flow: usize,
}

/// The seats of all levels together.
#[derive(Debug, Default)]
pub(super) struct Pool {
    pub(super) total: AtomicUsize,
    /// The number of seats that levels may lend.
    pub(super) lendable: AtomicUsize,
    used: AtomicUsize,
    borrowed: AtomicUsize,
}

/// A priority level.
#[derive(Debug, Default)]
pub(super) struct Level {
    pool: Arc<Pool>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    limits: Limits,
    used: usize,
    waiting: usize,
    flows: HashMap<String, VecDeque<Waiter>>,
    /// Flows with waiting requests, the next one first.
    turns: VecDeque<String>,
}

#[derive(Debug)]
struct Waiter {
    width: usize,
    seats: oneshot::Sender<Seats>,
}

/// Seats held by a running request, released on drop.
#[derive(Debug)]
pub(crate) struct Seats {
    level: Arc<Level>,
    width: usize,
}

impl Drop for Seats {
    fn drop(&mut self) {
        self.level
            .clone()
            .update_and_dispatch(|level, state| level.set_used_seats(state, state.used - self.width));
    }
}

/// Why a request was rejected: the values of upstream's `reason` metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RejectReason {
    ConcurrencyLimit,
    QueueFull,
    TimeOut,
}

impl Level {
    /// A level with no seats until its limits are set.
    pub(super) fn new(pool: Arc<Pool>) -> Arc<Self> {
        Arc::new(Self { pool, state: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Changes the limits and dispatches the queued requests that now fit.
    pub(super) fn set(self: &Arc<Self>, limits: Limits) {
        self.clone().update_and_dispatch(|level, state| {
            let used = state.used;
            level.set_used_seats(state, 0);
            state.limits = limits;
            level.set_used_seats(state, used);
        });
    }

    /// Waits for `width` seats, at most for `timeout`.
    pub(super) async fn enter(
        self: &Arc<Self>,
        flow: &str,
        width: usize,
        timeout: Duration,
    ) -> Result<Seats, RejectReason> {
        let seats = {
            let mut state = self.lock();
            if state.waiting == 0 && self.has_free_seats(&state, width) {
                let used = state.used + width;
                self.set_used_seats(&mut state, used);
                return Ok(Seats { level: self.clone(), width });
            }
            state.queue(flow, width)?
        };
        let mut place = QueuePosition { level: self, seats: Some(seats) };
        match tokio::time::timeout(timeout, place.seats.as_mut().expect("until it is dropped")).await {
            Ok(Ok(seats)) => Ok(seats),
            _ => Err(RejectReason::TimeOut),
        }
    }

    /// Whether a request of `width` seats can run now. A request wider than the whole level runs alone.
    fn has_free_seats(&self, state: &State, width: usize) -> bool {
        let (own, used) = (state.limits.seats, state.used + width);
        let borrows = || {
            let more = used - own.max(state.used);
            used <= own + state.limits.borrowed
                && self.pool.used.load(Relaxed) + width <= self.pool.total.load(Relaxed)
                && self.pool.borrowed.load(Relaxed) + more <= self.pool.lendable.load(Relaxed)
        };
        used <= own || state.used == 0 && own > 0 || borrows()
    }

    /// Sets the level's number of used seats and updates the pool's totals.
    fn set_used_seats(&self, state: &mut State, used: usize) {
        let borrowed = |used: usize| used.saturating_sub(state.limits.seats);
        for (sum, before, now) in
            [(&self.pool.used, state.used, used), (&self.pool.borrowed, borrowed(state.used), borrowed(used))]
        {
            sum.fetch_add(now, Relaxed);
            sum.fetch_sub(before, Relaxed);
        }
        state.used = used;
    }

    /// Applies `change` to the state, then hands free seats to queued requests.
    fn update_and_dispatch(self: Arc<Self>, change: impl FnOnce(&Self, &mut State)) {
        let mut given = Vec::new();
        let mut state = self.lock();
        change(&self, &mut state);
        while let Some(waiter) = state.next(|state, width| self.has_free_seats(state, width)) {
            let used = state.used + waiter.width;
            self.set_used_seats(&mut state, used);
            given.push((waiter.seats, Seats { level: self.clone(), width: waiter.width }));
        }
        drop(state);
        // If the request was cancelled, the send fails and dropping the seats releases them.
        given.into_iter().for_each(|(waiter, seats)| drop(waiter.send(seats)));
    }
}

/// A request's position in a queue. Dropping it lets the requests behind it proceed.
struct QueuePosition<'a> {
    level: &'a Arc<Level>,
    seats: Option<oneshot::Receiver<Seats>>,
}

impl Drop for QueuePosition<'_> {
    fn drop(&mut self) {
        self.seats = None;
        self.level.clone().update_and_dispatch(|_, _| ());
    }
}

impl State {
    fn queue(&mut self, flow: &str, width: usize) -> Result<oneshot::Receiver<Seats>, RejectReason> {
        if self.limits.waiting == 0 {
            return Err(RejectReason::ConcurrencyLimit);
        }
        let is_full = |state: &Self| {
            let own = state.flows.get(flow).map_or(0, VecDeque::len);
            state.waiting >= state.limits.waiting || own >= state.limits.flow
        };
        if is_full(self) {
            self.remove_cancelled();
            if is_full(self) {
                return Err(RejectReason::QueueFull);
            }
        }
        let (seats, receiver) = oneshot::channel();
        let queue = self.flows.entry(flow.to_owned()).or_default();
        if queue.is_empty() {
            self.turns.push_back(flow.to_owned());
        }
        queue.push_back(Waiter { width, seats });
        self.waiting += 1;
        Ok(receiver)
    }

    /// Removes queued requests that were cancelled or timed out.
    fn remove_cancelled(&mut self) {
        for queue in self.flows.values_mut() {
            queue.retain(|waiter| !waiter.seats.is_closed());
        }
        self.flows.retain(|_, queue| !queue.is_empty());
        self.turns.retain(|flow| self.flows.contains_key(flow));
        self.waiting = self.flows.values().map(VecDeque::len).sum();
    }

    /// Dequeues the next request in round-robin order, if enough seats are free for it.
    fn next(&mut self, has_room: impl Fn(&Self, usize) -> bool) -> Option<Waiter> {
        loop {
            let front = self.flows.get(self.turns.front()?)?.front()?;
            let is_gone = front.seats.is_closed();
            if !is_gone && !has_room(self, front.width) {
                return None;
            }
            let flow = self.turns.pop_front()?;
            let queue = self.flows.get_mut(&flow)?;
            let waiter = queue.pop_front();
            self.waiting -= 1;
            match (queue.is_empty(), is_gone) {
                (true, _) => drop(self.flows.remove(&flow)),
                // A cancelled request does not use up its flow's turn.
                (false, true) => self.turns.push_front(flow),
                (false, false) => self.turns.push_back(flow),
            }
            if !is_gone {
                return waiter;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::Future;

    const LONG: Duration = Duration::from_secs(60);

    fn level(seats: usize, waiting: usize, flow: usize) -> Arc<Level> {
        let level = Level::new(Arc::default());
        level.set(Limits { seats, waiting, flow, ..Limits::default() });
        level
    }

    /// Used seats, waiting requests, flows and turns of a level.
    fn left(level: &Level) -> [usize; 4] {
        let state = level.lock();
        [state.used, state.waiting, state.flows.len(), state.turns.len()]
    }

    /// Polls a request once, so that it is queued.
    fn begin<T>(request: &mut std::pin::Pin<Box<impl Future<Output = T>>>) -> Option<T> {
        use futures::FutureExt;
        request.now_or_never()
    }

    #[tokio::test]
    async fn flows_take_turns() {
        let level = level(1, 100, 10);
        let first = level.enter("a", 1, LONG).await.unwrap();
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = tokio::task::JoinSet::new();
        for (flow, number) in [("a", 1), ("a", 2), ("a", 3), ("b", 1), ("c", 1), ("b", 2)] {
            let (level, order) = (level.clone(), order.clone());
            tasks.spawn(async move {
                let _seats = level.enter(flow, 1, LONG).await.unwrap();
                order.lock().push(format!("{flow}{number}"));
            });
            tokio::task::yield_now().await;
        }
        drop(first);
        tasks.join_all().await;
        assert_eq!(*order.lock(), ["a1", "b1", "c1", "a2", "b2", "a3"]);
        assert_eq!(left(&level), [0; 4]);
    }

    #[tokio::test]
    async fn waits_and_queues_are_bounded() {
        let level = level(2, 3, 2);
        let wide = level.enter("a", 5, LONG).await.unwrap();
        let timeout = Duration::from_millis(50);
        let mut waiting = ["a", "a", "b"].map(|flow| Box::pin(level.enter(flow, 1, timeout)));
        assert!(waiting.iter_mut().all(|request| begin(request).is_none()));
        assert_eq!(level.enter("b", 1, timeout).await.err(), Some(RejectReason::QueueFull));
        let [first, second, third] = waiting;
        assert_eq!(first.await.err(), Some(RejectReason::TimeOut));
        // Cancelling the other requests frees their queue positions.
        drop((second, third));
        let mut last = Box::pin(level.enter("a", 2, LONG));
        assert!(begin(&mut last).is_none());
        drop(wide);
        drop(last.await.unwrap());
        assert_eq!(left(&level), [0; 4]);
        level.set(Limits { seats: 1, ..Limits::default() });
        let one = level.enter("a", 1, LONG).await.unwrap();
        assert_eq!(level.enter("a", 1, LONG).await.err(), Some(RejectReason::ConcurrencyLimit));
        drop(one);
    }
    #[tokio::test]
    async fn seats_that_others_lend_are_borrowed() {
        let pool = Arc::new(Pool { total: 4.into(), lendable: 1.into(), ..Pool::default() });
        let [busy, idle] = [(); 2].map(|()| {
            let level = Level::new(pool.clone());
            level.set(Limits { seats: 2, borrowed: 9, ..Limits::default() });
            level
        });
        let enter = async |level: &Arc<Level>| level.enter("a", 1, LONG).await.ok();
        let three = [enter(&busy).await, enter(&busy).await, enter(&busy).await];
        assert!(three.iter().all(Option::is_some) && enter(&busy).await.is_none(), "only one is lendable");
        let two = [enter(&idle).await, enter(&idle).await];
        assert!(two.iter().all(Option::is_some), "its own seats are its own");
        assert_eq!((pool.used.load(Relaxed), pool.borrowed.load(Relaxed)), (5, 1));
        busy.set(Limits { seats: 3, ..Limits::default() });
        assert_eq!((pool.used.load(Relaxed), pool.borrowed.load(Relaxed)), (5, 0));
        drop((three, two));
        assert_eq!((pool.used.load(Relaxed), pool.borrowed.load(Relaxed)), (0, 0));
    }

    #[tokio::test]
    async fn a_cancelled_request_does_not_block_the_queue() {
        let level = level(3, 9, 9);
        let _one = level.enter("a", 1, LONG).await.unwrap();
        let mut wide = Box::pin(level.enter("a", 3, LONG));
        assert!(begin(&mut wide).is_none());
        let mut narrow = Box::pin(level.enter("b", 1, LONG));
        assert!(begin(&mut narrow).is_none());
        drop(wide);
        assert!(begin(&mut narrow).is_some_and(|seats| seats.is_ok()));
    }
}

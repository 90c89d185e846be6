//! Batching of requests to the store. A round trip and a Raft log entry cost far more than adding one more
//! request to them.
//!
//! Invariants:
//! - A batch is sent after all of its requests have arrived. At low concurrency, no request waits for more.
//! - A batch that hangs delays the next one by at most [`PATIENCE`].
//! - A request that is cancelled before it is sent is left out. A batch is cancelled once all its requests
//!   are.

use futures::future::join_all;
use std::{sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, timeout_at},
};

/// Number of concurrent requests at which batching starts. It is above five, so that the five workers of one
/// controller do not trigger batching on their own.
const CROWD: usize = 6;
/// Number of requests in a full batch, which is sent without waiting. This is the most that one call to the
/// store's Batch service accepts.
const FULL: usize = raft::etcd::pb::batch::MOST_TXNS;
/// After a response, the next batch waits for the answered clients to send their next requests. It waits four
/// times the latency of that response, but at most this long.
const LINGER: Duration = Duration::from_millis(10);
/// Maximum time that the next batch waits for the batch in flight to finish.
const PATIENCE: Duration = Duration::from_millis(20);

/// Collects requests of type `Q` into batches and returns their responses of type `A`.
pub(crate) struct Batches<Q, A>(Arc<Line<Q, A>>);

struct Line<Q, A> {
    state: Mutex<State<Q, A>>,
    /// Wakes the task of the next batch to recheck whether the batch is due.
    changed: Notify,
}

struct State<Q, A> {
    /// The next batch.
    waiting: Vec<(Q, oneshot::Sender<A>)>,
    load: Load,
}

/// The load on the store, which determines when the next batch is sent.
#[derive(Clone, Copy)]
struct Load {
    /// Whether requests wait for the ones in flight even at low concurrency.
    serial: bool,
    /// Number of requests in flight.
    under_way: usize,
    /// Number of requests that were in flight or waiting when the last response arrived.
    crowd: usize,
    /// Until this time, the next batch waits to reach `crowd` requests again, because a client that got a
    /// response tends to send another request.
    expected: Instant,
}

impl Load {
    /// Returns the time until which the next batch should wait for more requests, or `None` to send it now.
    /// The batch has `waiting` requests, and the first of them arrived at `since`.
    fn wait(&self, waiting: usize, since: Instant) -> Option<Instant> {
        let present = self.under_way + waiting;
        let is_crowded = present.max(self.crowd) >= CROWD;
        if waiting >= FULL {
            None
        } else if self.under_way > 0 {
            (is_crowded || self.serial).then_some(since + PATIENCE)
        } else {
            (is_crowded && present < self.crowd).then_some(self.expected)
        }
    }
}

impl<Q, A> Default for Batches<Q, A> {
    fn default() -> Self {
        let load = Load { serial: false, under_way: 0, crowd: 0, expected: Instant::now() };
        Self(Arc::new(Line {
            state: Mutex::new(State { waiting: Vec::new(), load }),
            changed: Notify::new(),
        }))
    }
}

impl<Q: Send + 'static, A: Send + 'static> Batches<Q, A> {
    /// Creates a batcher that waits for the batch in flight even at low concurrency. Meant for fast requests
    /// where one call to the store serves the whole batch.
    pub(crate) fn serial() -> Self {
        let batches = Self::default();
        batches.0.state().load.serial = true;
        batches
    }

    /// Submits a request and returns its response. The `send` of the first request in a batch sends the whole
    /// batch and returns the responses in request order. Returns `None` if `send` gave no response for this
    /// request.
    pub(crate) async fn ask<F>(
        &self,
        request: Q,
        send: impl FnOnce(Vec<Q>) -> F + Send + 'static,
    ) -> Option<A>
    where
        F: Future<Output = Vec<A>> + Send + 'static,
    {
        if let Some(_under_way) = self.0.alone() {
            // Boxed, or a request that joins a batch would also hold and copy the large future of a whole
            // call.
            return Box::pin(send(vec![request])).await.pop();
        }
        let (done, answer) = oneshot::channel();
        if self.0.join(request, done) {
            let line = self.0.clone();
            tokio::spawn(async move { line.carry(send).await });
        }
        answer.await.ok()
    }
}

impl<Q, A> Line<Q, A> {
    fn state(&self) -> MutexGuard<'_, State<Q, A>> {
        self.state.lock()
    }

    /// Counts a request as in flight if it can be sent at once, without a batch.
    fn alone(&self) -> Option<UnderWay<'_, Q, A>> {
        let (mut state, now) = (self.state(), Instant::now());
        let is_due = state.waiting.is_empty() && state.load.wait(1, now).is_none_or(|until| until <= now);
        is_due.then(|| self.begin(&mut state.load, 1))
    }

    /// Adds a request to the next batch. Returns whether it is the first request of that batch.
    fn join(&self, request: Q, done: oneshot::Sender<A>) -> bool {
        let mut state = self.state();
        state.waiting.push((request, done));
        if state.load.wait(state.waiting.len(), Instant::now()).is_none() {
            self.changed.notify_one();
        }
        state.waiting.len() == 1
    }

    /// Sends the next batch when it is due and delivers the responses.
    async fn carry<F: Future<Output = Vec<A>>>(&self, send: impl FnOnce(Vec<Q>) -> F) {
        let since = Instant::now();
        while let Some(until) = self.wait(since) {
            let _ = timeout_at(until, self.changed.notified()).await;
        }
        let (requests, mut clients, under_way) = self.take();
        let answers = tokio::select! {
            biased;
            _ = join_all(clients.iter_mut().map(oneshot::Sender::closed)) => return,
            answers = send(requests) => answers,
        };
        drop(under_way);
        for (client, answer) in clients.into_iter().zip(answers) {
            // Fails only if the client has cancelled its request.
            let _ = client.send(answer);
        }
    }

    fn wait(&self, since: Instant) -> Option<Instant> {
        let state = self.state();
        state.load.wait(state.waiting.len(), since).filter(|until| *until > Instant::now())
    }

    /// Takes the next batch from the queue.
    fn take(&self) -> (Vec<Q>, Vec<oneshot::Sender<A>>, UnderWay<'_, Q, A>) {
        let mut state = self.state();
        let (requests, clients): (Vec<_>, _) =
            state.waiting.drain(..).filter(|(_, done)| !done.is_closed()).unzip();
        let under_way = self.begin(&mut state.load, requests.len());
        (requests, clients, under_way)
    }

    fn begin(&self, load: &mut Load, requests: usize) -> UnderWay<'_, Q, A> {
        load.under_way += requests;
        UnderWay { line: self, requests, sent: Instant::now() }
    }
}

/// A guard that counts requests as in flight until it is dropped.
struct UnderWay<'a, Q, A> {
    line: &'a Line<Q, A>,
    requests: usize,
    sent: Instant,
}

impl<Q, A> Drop for UnderWay<'_, Q, A> {
    fn drop(&mut self) {
        let (mut state, now) = (self.line.state(), Instant::now());
        let sent = state.load.under_way;
        state.load = Load {
            under_way: sent - self.requests,
            crowd: sent + state.waiting.len(),
            expected: now + LINGER.min(4 * (now - self.sent)),
            ..state.load
        };
        if !state.waiting.is_empty() {
            self.line.changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{sleep, timeout};

    const ANSWER: Duration = Duration::from_millis(4);

    /// A store that answers a number with its double.
    #[derive(Default)]
    struct Store {
        batches: Batches<usize, usize>,
        seen: Arc<Mutex<Vec<Vec<usize>>>>,
    }

    impl Store {
        async fn ask(&self, number: usize, takes: Duration) {
            let seen = self.seen.clone();
            let send = async move |numbers: Vec<usize>| {
                seen.lock().push(numbers.clone());
                sleep(takes).await;
                numbers.iter().map(|number| 2 * number).collect()
            };
            assert_eq!(self.batches.ask(number, send).await, Some(2 * number));
        }

        /// Runs clients that send ten requests each, with up to 3 ms between a response and the next request.
        async fn serve(&self, clients: usize) {
            let client = async |number: usize| {
                for _ in 0..10 {
                    sleep(Duration::from_millis(number as u64 % 4)).await;
                    self.ask(number, ANSWER).await;
                }
            };
            join_all((0..clients).map(client)).await;
        }

        fn sizes(&self) -> Vec<usize> {
            self.seen.lock().iter().map(Vec::len).collect()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn few_clients_never_wait() {
        let (store, begun) = (Store::default(), Instant::now());
        store.serve(CROWD - 1).await;
        assert_eq!(store.sizes(), [1; 10 * (CROWD - 1)]);
        assert_eq!(begun.elapsed(), 10 * (Duration::from_millis(3) + ANSWER));
    }

    #[tokio::test(start_paused = true)]
    async fn serial_requests_never_join_a_batch_that_was_sent_before_they_came() {
        let store = Store { batches: Batches::serial(), ..Store::default() };
        join_all((0..3).map(|number| store.ask(number, ANSWER))).await;
        assert_eq!(*store.seen.lock(), [vec![0], vec![1, 2]]);
    }

    #[tokio::test(start_paused = true)]
    async fn many_clients_go_together_and_one_that_follows_waits_once() {
        let store = Store::default();
        store.serve(20).await;
        let sizes = store.sizes();
        assert!(sizes.iter().filter(|size| **size == 20).count() >= 8, "{sizes:?}");
        for longest in [LINGER + ANSWER, ANSWER] {
            let begun = Instant::now();
            store.ask(0, ANSWER).await;
            assert!(begun.elapsed() <= longest, "{:?}", begun.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_hang_hold_up_others_for_a_moment_and_end_with_their_clients() {
        let store = Store::default();
        let hanging = join_all((0..2 * CROWD).map(|number| store.ask(number, Duration::from_secs(3600))));
        let later = async {
            sleep(2 * PATIENCE).await;
            timeout(PATIENCE + 2 * ANSWER, store.ask(100, ANSWER)).await.unwrap();
        };
        let (hung, ()) = tokio::join!(timeout(Duration::from_secs(1), hanging), later);
        assert!(hung.is_err());
        sleep(ANSWER).await;
        assert_eq!(store.batches.0.state().load.under_way, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_whose_client_has_gone_is_not_sent() {
        let store = Store::default();
        let first = join_all((0..CROWD - 1).map(|number| store.ask(number, ANSWER)));
        let gone = timeout(ANSWER / 2, store.ask(100, ANSWER));
        let (_, gone, ()) = tokio::join!(biased; first, gone, store.ask(101, ANSWER));
        assert!(gone.is_err());
        assert_eq!(store.seen.lock()[CROWD - 1..], [[101]]);
    }

    #[test]
    fn a_full_batch_waits_for_nothing() {
        let now = Instant::now();
        let load = Load { serial: false, under_way: 100, crowd: 500, expected: now + LINGER };
        assert_eq!(load.wait(FULL - 1, now), Some(now + PATIENCE));
        assert_eq!(load.wait(FULL, now), None);
    }
}

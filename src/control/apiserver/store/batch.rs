//! Batching of requests to the store. A round trip and a Raft log entry cost far more than adding one more
//! request to them.
//!
//! Invariants:
//! - A batch consists of the requests that arrived while an earlier call was in flight. No request waits for
//!   another one to arrive, and none joins a call that was sent before it.
//! - A call that hangs delays the next batch by at most [`MAX_BATCH_DELAY`].
//! - A request that is cancelled before it is sent is left out. A batch is cancelled once all its requests
//!   are.

use futures::future::join_all;
use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::timeout,
};

/// Number of requests in a full batch, which is sent without waiting. This is the most that one call to the
/// store's Batch service accepts.
const MAX_BATCH_LEN: usize = etcd::pb::batch::MAX_TXNS;
/// Maximum time that the next batch waits for a call in flight to finish.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(20);

/// Collects requests of type `Q` into batches and returns their responses of type `A`.
pub(crate) struct Batches<Q, A>(Arc<Queue<Q, A>>);

struct Queue<Q, A> {
    state: Mutex<State<Q, A>>,
    /// Wakes the task of the next batch when the batch may be due.
    changed: Notify,
}

struct State<Q, A> {
    /// The next batch.
    waiting: Vec<(Q, oneshot::Sender<A>)>,
    /// Number of calls in flight.
    calls: usize,
}

impl<Q, A> Default for Batches<Q, A> {
    fn default() -> Self {
        let state = Mutex::new(State { waiting: Vec::new(), calls: 0 });
        Self(Arc::new(Queue { state, changed: Notify::new() }))
    }
}

impl<Q: Send + 'static, A: Send + 'static> Batches<Q, A> {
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
        if let Some(_call) = self.0.try_begin_unbatched() {
            // Boxed, or a request that joins a batch would also hold and copy the large future of a whole
            // call.
            return Box::pin(send(vec![request])).await.pop();
        }
        let (done, answer) = oneshot::channel();
        if self.0.join(request, done) {
            let queue = self.0.clone();
            tokio::spawn(async move { queue.send_next_batch(send).await });
        }
        answer.await.ok()
    }
}

impl<Q, A> Queue<Q, A> {
    /// Counts a call as in flight if a request can be sent at once, without a batch.
    fn try_begin_unbatched(&self) -> Option<Call<'_, Q, A>> {
        let mut state = self.state.lock();
        (state.waiting.is_empty() && state.calls == 0).then(|| self.begin(&mut state))
    }

    /// Adds a request to the next batch. Returns whether it is the first request of that batch.
    fn join(&self, request: Q, done: oneshot::Sender<A>) -> bool {
        let mut state = self.state.lock();
        state.waiting.push((request, done));
        if state.waiting.len() == MAX_BATCH_LEN {
            self.changed.notify_one();
        }
        state.waiting.len() == 1
    }

    fn is_due(&self) -> bool {
        let state = self.state.lock();
        state.calls == 0 || state.waiting.len() >= MAX_BATCH_LEN
    }

    /// Sends the next batch when it is due and delivers the responses.
    async fn send_next_batch<F: Future<Output = Vec<A>>>(&self, send: impl FnOnce(Vec<Q>) -> F) {
        let due = async {
            while !self.is_due() {
                self.changed.notified().await;
            }
        };
        let _ = timeout(MAX_BATCH_DELAY, due).await;
        let (requests, mut clients, call) = self.take();
        let answers = tokio::select! {
            biased;
            _ = join_all(clients.iter_mut().map(oneshot::Sender::closed)) => return,
            answers = send(requests) => answers,
        };
        drop(call);
        for (client, answer) in clients.into_iter().zip(answers) {
            // Fails only if the client has cancelled its request.
            let _ = client.send(answer);
        }
    }

    /// Takes the next batch from the queue.
    fn take(&self) -> (Vec<Q>, Vec<oneshot::Sender<A>>, Call<'_, Q, A>) {
        let mut state = self.state.lock();
        let (requests, clients) = state.waiting.drain(..).filter(|(_, done)| !done.is_closed()).unzip();
        (requests, clients, self.begin(&mut state))
    }

    fn begin(&self, state: &mut State<Q, A>) -> Call<'_, Q, A> {
        state.calls += 1;
        Call(self)
    }
}

/// A guard that counts a call as in flight until it is dropped.
struct Call<'a, Q, A>(&'a Queue<Q, A>);

impl<Q, A> Drop for Call<'_, Q, A> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.calls -= 1;
        if !state.waiting.is_empty() {
            self.0.changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, sleep};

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

        /// Sends concurrent requests and returns the time until the last response.
        async fn burst(&self, requests: usize) -> Duration {
            let begun = Instant::now();
            join_all((0..requests).map(|number| self.ask(number, ANSWER))).await;
            begun.elapsed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_is_what_arrived_during_the_call_in_flight() {
        let store = Store::default();
        assert_eq!(store.burst(4).await, 2 * ANSWER);
        assert_eq!(*store.seen.lock(), [vec![0], vec![1, 2, 3]]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_after_a_burst_does_not_wait_for_others() {
        let store = Store::default();
        store.burst(20).await;
        assert_eq!(store.burst(1).await, ANSWER);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_batch_does_not_wait() {
        assert_eq!(Store::default().burst(1 + MAX_BATCH_LEN).await, ANSWER);
    }

    #[tokio::test(start_paused = true)]
    async fn hung_requests_delay_others_briefly_and_are_cancelled_with_their_clients() {
        let store = Store::default();
        let hanging = join_all((0..12).map(|number| store.ask(number, Duration::from_secs(3600))));
        let later = async {
            sleep(2 * MAX_BATCH_DELAY).await;
            assert_eq!(store.burst(1).await, MAX_BATCH_DELAY + ANSWER);
        };
        let (hung, ()) = tokio::join!(timeout(Duration::from_secs(1), hanging), later);
        assert!(hung.is_err());
        sleep(ANSWER).await;
        assert_eq!(store.batches.0.state.lock().calls, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_request_is_not_sent() {
        let store = Store::default();
        let cancelled = timeout(ANSWER / 2, store.ask(1, ANSWER));
        let ((), cancelled, ()) = tokio::join!(biased; store.ask(0, ANSWER), cancelled, store.ask(2, ANSWER));
        assert!(cancelled.is_err());
        assert_eq!(*store.seen.lock(), [[0], [2]]);
    }
}

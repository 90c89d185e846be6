//! Runs the controllers: work queues, workers, and retries with exponential backoff.
//!
//! Invariants:
//! - A key is reconciled by one worker at a time, and only after the stores reflect the previous pass's writes, so a
//!   stale cache never causes a duplicate.
//! - All writes use the leader's fenced client.
//! - A pass that waits for a metrics API, which a third party may serve, does not occupy a worker.
//! - A key whose read or write met an outage is retried soon after the outage, however long its backoff has grown.
//! - A key whose pass panics is retried with backoff, and no other key or controller is affected.

mod key_states;
#[cfg(test)]
mod tests;

use std::{collections::HashMap, sync::Arc, time::Duration};

use client::{
    Clock, WorkQueue,
    tasks::{contain, contained, spawn_restarting},
};
use key_states::{EXPECTATION_TIMEOUT, KeyStates};
use parking_lot::{Mutex, RwLock};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
};

use crate::framework::{
    controller::{Action, Answer, Context, Controller, Key, Plan, Question},
    executor::{Api, Expectation, Failure},
    metrics::{Metrics, Timer},
    store::{Change, Stores},
};

/// Interval for rechecking whether the stores reflect a key's writes. Usually their watch events wake the key
/// sooner.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The longest delay of a requeue. A field such as `tolerationSeconds` can exceed what a clock represents.
const MAX_REQUEUE_DELAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum rounds of questions in one pass.
const MAX_READ_ROUNDS: usize = 16;

/// An enabled controller.
pub(crate) struct EnabledController {
    pub(crate) name: &'static str,
    pub(crate) workers: usize,
    pub(crate) controller: Arc<dyn Controller>,
}

/// The stores and controllers, which outlive leadership terms. Work queues exist only during a term.
pub(crate) struct Runner {
    pub(crate) stores: Stores,
    members: Vec<EnabledController>,
    clock: Arc<dyn Clock>,
    metrics: Metrics,
    term: RwLock<Option<Vec<WorkQueue<Key>>>>,
}

impl Runner {
    pub(crate) fn new(members: Vec<EnabledController>, clock: Arc<dyn Clock>, metrics: Metrics) -> Self {
        Self { stores: Stores::default(), members, clock, metrics, term: RwLock::new(None) }
    }

    /// Notifies every controller of a change and, while leading, enqueues the affected keys.
    pub(crate) fn dispatch(&self, change: &Change) {
        let uptime = self.clock.uptime();
        let term = self.term.read();
        for (at, member) in self.members.iter().enumerate() {
            contain(|| member.controller.observe(&self.stores, change, uptime));
            let keys = contain(|| member.controller.wake(&self.stores, change)).unwrap_or_default();
            let Some(queue) = term.as_ref().and_then(|t| t.get(at)) else { continue };
            for key in keys {
                self.metrics.added(member.name);
                queue.add(key);
                self.metrics.depth(member.name, queue.len());
            }
        }
    }

    /// Runs the workers until dropped. The stores must have synced.
    pub(crate) async fn lead(self: Arc<Self>, client: client::Client, host: String) {
        let queues: Vec<WorkQueue<Key>> = self.members.iter().map(|_| WorkQueue::default()).collect();
        let mut tasks = JoinSet::new();
        // Install the queues before listing the keys, so that a change in between is seen twice rather than
        // missed.
        let term = Term::begin(&self, queues.clone());
        for (member, queue) in self.members.iter().zip(&queues) {
            let recorder = client::Recorder::new(&client, member.name, &host, &mut tasks);
            let pool = Arc::new(WorkerPool {
                runner: self.clone(),
                name: member.name,
                controller: member.controller.clone(),
                queue: queue.clone(),
                api: Api::new(client.kube(), recorder),
                key_states: Mutex::default(),
                workers: Arc::new(Semaphore::new(member.workers)),
            });
            spawn_restarting(&mut tasks, member.name, pool, WorkerPool::begin);
        }
        tasks.join_all().await;
        drop(term);
    }
}

/// A leadership term. While this guard exists, changes enqueue keys.
struct Term<'a>(&'a Runner);

impl<'a> Term<'a> {
    fn begin(runner: &'a Runner, queues: Vec<WorkQueue<Key>>) -> Self {
        *runner.term.write() = Some(queues);
        Self(runner)
    }
}

impl Drop for Term<'_> {
    fn drop(&mut self) {
        *self.0.term.write() = None;
    }
}

/// The work queue and workers of one controller during a leadership term.
struct WorkerPool {
    runner: Arc<Runner>,
    name: &'static str,
    controller: Arc<dyn Controller>,
    queue: WorkQueue<Key>,
    api: Api,
    key_states: Mutex<KeyStates>,
    workers: Arc<Semaphore>,
}

/// The worker permit of a pass; `None` while the pass waits for a metrics API.
type Worker = Option<OwnedSemaphorePermit>;

impl WorkerPool {
    /// Queues all keys, and works until dropped.
    async fn begin(self: Arc<Self>) {
        let stores = &self.runner.stores;
        self.controller.begin(stores, self.runner.clock.uptime());
        self.controller.keys(stores).into_iter().for_each(|key| self.queue.add(key));
        self.work().await;
    }

    async fn work(self: Arc<Self>) {
        let mut passes = JoinSet::new();
        loop {
            // Take the key before the permit: an idle loop must not hold a permit that a resuming pass needs.
            let key = self.queue.get().await;
            let Ok(worker) = self.workers.clone().acquire_owned().await else { return };
            passes.spawn(self.clone().pass(key, worker));
            while passes.try_join_next().is_some() {}
        }
    }

    async fn pass(self: Arc<Self>, key: Key, worker: OwnedSemaphorePermit) {
        let timer = self.runner.metrics.work(self.name, self.queue.waited(&key));
        if contained(self.process(&key, &mut Some(worker), timer)).await.is_none() {
            tracing::error!(controller = self.name, %key, "reconcile ended in a panic; retrying");
            self.runner.metrics.retried(self.name);
            self.queue.add_rate_limited(key.clone());
        }
        self.queue.done(&key);
        self.runner.metrics.depth(self.name, self.queue.len());
    }

    async fn process(&self, key: &Key, worker: &mut Worker, timer: Timer<'_>) {
        if !self.key_states.lock().has_seen_own_writes(&self.runner.stores, key) {
            return self.queue.add_after(key.clone(), RECHECK_INTERVAL);
        }
        let failure = self.key_states.lock().last_failure(key);
        let (plan, has_missed_answers) = self.decide(key, worker, failure.as_deref()).await;
        let (outcome, waits) = self.perform(plan.actions).await;
        let message = match &outcome {
            Ok(()) => None,
            // Controllers publish failures in conditions and events. A stale cache is not one.
            Err(error) if error.is_stale() => failure.clone(),
            Err(error) => Some(error.message()),
        };
        let is_repeated = message == failure;
        self.key_states.lock().save(key, waits, message);
        match outcome {
            Ok(()) => {
                if has_missed_answers {
                    self.queue.add_stalled(key.clone());
                } else {
                    self.queue.forget(key);
                }
                if let Some(after) = plan.requeue {
                    self.queue.add_after(key.clone(), after.min(MAX_REQUEUE_DELAY));
                }
            }
            Err(error) => self.retry(key, &error, is_repeated),
        }
        drop(timer);
    }

    /// Logs a failed pass and requeues its key. `is_repeated` says that the previous pass failed in the same way.
    fn retry(&self, key: &Key, error: &Failure, is_repeated: bool) {
        // These are expected: after a conflict or a UID mismatch the newer object is about to arrive, and a
        // terminating namespace accepts no new objects.
        let is_expected = error.code() == 409 || error.is_uid_mismatch() || error.is_terminating();
        if is_expected || (is_repeated && error.is_outage()) {
            tracing::debug!(controller = self.name, %key, %error, "reconcile failed; retrying");
        } else {
            tracing::warn!(controller = self.name, %key, error = error as &dyn std::error::Error, "reconcile failed; retrying");
        }
        self.runner.metrics.retried(self.name);
        if error.is_outage() {
            self.queue.add_stalled(key.clone());
        } else {
            self.queue.add_rate_limited(key.clone());
        }
    }

    /// Calls the reconciler until it has no more questions. Also returns whether a question met an outage.
    async fn decide(&self, key: &Key, worker: &mut Worker, failure: Option<&str>) -> (Plan, bool) {
        let mut has_missed_answers = false;
        let mut answers: HashMap<Question, Answer> = HashMap::new();
        for _ in 0..MAX_READ_ROUNDS {
            let context = Context {
                stores: &self.runner.stores,
                now: self.runner.clock.now(),
                uptime: self.runner.clock.uptime(),
                failure,
                answers: &answers,
            };
            let plan = self.controller.reconcile(&context, key);
            if plan.questions.is_empty() {
                return (plan, has_missed_answers);
            }
            if plan.questions.iter().any(|question| matches!(question, Question::Metrics(_))) {
                *worker = None;
            }
            let (more, is_outage) = self.api.ask(plan.questions).await;
            answers.extend(more);
            has_missed_answers |= is_outage;
            if worker.is_none() {
                *worker = self.workers.clone().acquire_owned().await.ok();
            }
        }
        tracing::error!(controller = self.name, %key, "too many rounds of API reads in one reconcile; retrying later");
        (Plan { requeue: Some(EXPECTATION_TIMEOUT), ..Plan::none() }, has_missed_answers)
    }

    async fn perform(&self, actions: Vec<Action>) -> (Result<(), Failure>, Vec<Expectation>) {
        let mut waits = Vec::new();
        for action in actions {
            match self.api.perform(action).await {
                Ok(more) => waits.extend(more),
                Err(failure) => return (Err(failure), waits),
            }
        }
        (Ok(()), waits)
    }
}

//! Runs the controllers: work queues, workers, and retries with exponential backoff.
//!
//! Invariants:
//! - A key is reconciled by one worker at a time, and only after the stores reflect the previous pass's writes, so a
//!   stale cache never causes a duplicate.
//! - All writes use the leader's fenced client.
//! - A pass that waits for a metrics API, which a third party may serve, does not occupy a worker.

#[cfg(test)]
mod tests;

use std::{collections::HashMap, sync::Arc, time::Duration};

use client::{Clock, WorkQueue};
use parking_lot::{Mutex, RwLock};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::Instant,
};

use crate::framework::{
    controller::{Action, Answer, Context, Controller, Key, Plan, Question},
    executor::{Api, Failure, Wait},
    metrics::{Metrics, Timer},
    store::{Change, Stores},
};

/// How soon to see again whether own writes have arrived; their events usually come first.
const PEEK: Duration = Duration::from_millis(20);
/// After this long a write is taken as seen: its object may have come and gone between two lists.
const PATIENCE: Duration = Duration::from_secs(30);
/// Rounds of questions in one pass.
const ROUNDS: usize = 16;

/// A controller that takes part.
pub(crate) struct Member {
    pub(crate) name: &'static str,
    pub(crate) workers: usize,
    pub(crate) controller: Arc<dyn Controller>,
}

/// What lasts over terms: stores and controllers. Queues last for a term.
pub(crate) struct Runner {
    pub(crate) stores: Stores,
    members: Vec<Member>,
    clock: Arc<dyn Clock>,
    metrics: Metrics,
    term: RwLock<Option<Vec<WorkQueue<Key>>>>,
}

impl Runner {
    pub(crate) fn new(members: Vec<Member>, clock: Arc<dyn Clock>, metrics: Metrics) -> Self {
        Self { stores: Stores::default(), members, clock, metrics, term: RwLock::new(None) }
    }

    /// Tells every controller of a change; wakes what it concerns while leading.
    pub(crate) fn dispatch(&self, change: &Change) {
        let uptime = self.clock.uptime();
        let term = self.term.read();
        for (at, member) in self.members.iter().enumerate() {
            member.controller.observe(&self.stores, change, uptime);
            let keys = member.controller.wake(&self.stores, change);
            let Some(queue) = term.as_ref().and_then(|t| t.get(at)) else { continue };
            for key in keys {
                self.metrics.added(member.name);
                queue.add(key);
            }
            self.metrics.depth(member.name, queue.len());
        }
    }

    /// Works until dropped. The stores must have been filled.
    pub(crate) async fn lead(self: Arc<Self>, client: client::Client, host: String) {
        let queues: Vec<WorkQueue<Key>> = self.members.iter().map(|_| WorkQueue::default()).collect();
        let mut tasks = JoinSet::new();
        // First the queues, then everything there is: a change in between is seen twice, never not at all.
        let term = Term::begin(&self, queues.clone());
        let uptime = self.clock.uptime();
        for (member, queue) in self.members.iter().zip(&queues) {
            member.controller.begin(&self.stores, uptime);
            member.controller.keys(&self.stores).into_iter().for_each(|key| queue.add(key));
            let recorder = client::Recorder::new(&client, member.name, &host, &mut tasks);
            let desk = Arc::new(Desk {
                runner: self.clone(),
                name: member.name,
                controller: member.controller.clone(),
                queue: queue.clone(),
                api: Api::new(client.kube(), recorder),
                memory: Mutex::default(),
                workers: Arc::new(Semaphore::new(member.workers)),
            });
            tasks.spawn(desk.work());
        }
        while let Some(ended) = tasks.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a worker ended");
            }
        }
        drop(term);
    }
}

/// While it lives, changes wake keys.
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

/// What is remembered of a key between passes.
struct Memory {
    waits: Vec<Wait>,
    until: Instant,
    failure: Option<String>,
}

/// One controller's workers' place during a term.
struct Desk {
    runner: Arc<Runner>,
    name: &'static str,
    controller: Arc<dyn Controller>,
    queue: WorkQueue<Key>,
    api: Api,
    memory: Mutex<HashMap<Key, Memory>>,
    workers: Arc<Semaphore>,
}

/// One of a desk's workers, taken by a pass; none while the pass does without.
type Worker = Option<OwnedSemaphorePermit>;

impl Desk {
    async fn work(self: Arc<Self>) {
        let mut passes = JoinSet::new();
        loop {
            // The key first: an idle desk must leave its workers to passes that go on.
            let key = self.queue.get().await;
            let Ok(worker) = self.workers.clone().acquire_owned().await else { return };
            passes.spawn(self.clone().pass(key, worker));
            while let Some(ended) = passes.try_join_next() {
                if let Err(error) = ended {
                    tracing::error!(controller = self.name, %error, "a pass did not come to its end");
                }
            }
        }
    }

    async fn pass(self: Arc<Self>, key: Key, worker: OwnedSemaphorePermit) {
        let timer = self.runner.metrics.work(self.name, self.queue.waited(&key));
        self.one(&key, &mut Some(worker), timer).await;
        self.queue.done(&key);
        self.runner.metrics.depth(self.name, self.queue.len());
    }

    async fn one(&self, key: &Key, worker: &mut Worker, timer: Timer<'_>) {
        if !self.has_seen_own_writes(key) {
            return self.queue.add_after(key.clone(), PEEK);
        }
        let failure = self.remembered(key);
        let plan = self.decide(key, worker, failure.as_deref()).await;
        let (outcome, waits) = self.perform(plan.actions).await;
        let message = outcome.as_ref().err().map(Failure::message);
        self.remember(key, waits, message);
        match outcome {
            Ok(()) => {
                self.queue.forget(key);
                if let Some(after) = plan.requeue {
                    self.queue.add_after(key.clone(), after);
                }
            }
            Err(error) => {
                // A conflict means that somebody was faster; the newer object is on its way. In a namespace that is
                // going there is nothing to be done.
                if error.code() == 409 || error.is_terminating() {
                    tracing::debug!(controller = self.name, %key, %error, "trying again");
                } else {
                    tracing::warn!(controller = self.name, %key, error = &error as &dyn std::error::Error, "trying again");
                }
                self.runner.metrics.retried(self.name);
                self.queue.add_rate_limited(key.clone());
            }
        }
        drop(timer);
    }

    /// Calls the reconciler until it asks nothing more.
    async fn decide(&self, key: &Key, worker: &mut Worker, failure: Option<&str>) -> Plan {
        let mut answers: HashMap<Question, Answer> = HashMap::new();
        for _ in 0..ROUNDS {
            let context = Context {
                stores: &self.runner.stores,
                now: self.runner.clock.now(),
                uptime: self.runner.clock.uptime(),
                failure,
                answers: &answers,
            };
            let plan = self.controller.reconcile(&context, key);
            if plan.questions.is_empty() {
                return plan;
            }
            if plan.questions.iter().any(|question| matches!(question, Question::Metrics(_))) {
                *worker = None;
            }
            answers.extend(self.api.ask(plan.questions).await);
            if worker.is_none() {
                *worker = self.workers.clone().acquire_owned().await.ok();
            }
        }
        tracing::error!(controller = self.name, %key, "asked too many questions; looking again later");
        Plan { requeue: Some(PATIENCE), ..Plan::none() }
    }

    async fn perform(&self, actions: Vec<Action>) -> (Result<(), Failure>, Vec<Wait>) {
        let mut waits = Vec::new();
        for action in actions {
            match self.api.perform(action).await {
                Ok(more) => waits.extend(more),
                Err(failure) => return (Err(failure), waits),
            }
        }
        (Ok(()), waits)
    }

    fn has_seen_own_writes(&self, key: &Key) -> bool {
        let mut memory = self.memory.lock();
        let Some(known) = memory.get_mut(key) else { return true };
        let stores = &self.runner.stores;
        known.waits.retain(|wait| !is_seen(stores, wait));
        known.waits.is_empty() || known.until <= Instant::now()
    }

    fn remembered(&self, key: &Key) -> Option<String> {
        self.memory.lock().get(key)?.failure.clone()
    }

    fn remember(&self, key: &Key, waits: Vec<Wait>, failure: Option<String>) {
        let mut memory = self.memory.lock();
        if waits.is_empty() && failure.is_none() {
            memory.remove(key);
        } else {
            memory.insert(key.clone(), Memory { waits, until: Instant::now() + PATIENCE, failure });
        }
    }
}

fn is_seen(stores: &Stores, wait: &Wait) -> bool {
    match wait {
        Wait::Version(resource, key, version) => stores.has_seen(resource, key, *version),
        Wait::Leaving(resource, key, uid) => stores.is_leaving(resource, key, uid),
    }
}

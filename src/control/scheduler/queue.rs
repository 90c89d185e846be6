//! The scheduling queue: pending pods that are active, in backoff, unschedulable or gated. Time is a
//! parameter.
//!
//! Invariants:
//! - From when a pod is added until it is removed, it is in exactly one state, so no pod is lost.
//! - Active pods are ordered by priority, then by waiting time.
//! - The backoff doubles with each failure: by default 1 s, 2 s, 4 s, 8 s, at most 10 s.
//! - Of the pods that an outage has stalled, one is retried every [`PROBE_INTERVAL`]. When one is bound, the backoff
//!   of all ends.
//! - An event during a pod's scheduling attempt counts as if it came after the attempt.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crate::event::Event;
use crate::plugins::ROWS;
use crate::pod::PendingPod;

/// An unschedulable pod is retried after this time even without an event.
const MAX_UNSCHEDULABLE_TIME: Duration = Duration::from_secs(5 * 60);

/// How often one stalled pod is retried before its backoff has passed.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Sort key of active pods: priority, time of becoming active, then sequence number.
type Rank = (Reverse<i32>, Duration, u64);

/// The state of a pod in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QueueState {
    Ready(Rank),
    /// In backoff until this time.
    Backoff(Duration),
    /// Unschedulable since this time, waiting for an event.
    Waiting(Duration),
    /// Held back by a scheduling gate.
    Gated,
    /// Being scheduled or bound.
    InFlight,
}

#[derive(Clone, Debug)]
struct Entry {
    pod: Arc<PendingPod>,
    state: QueueState,
    attempts: u32,
    /// When the pod was first added.
    added: Duration,
    /// Earliest time of the next attempt.
    not_before: Duration,
    /// Plug-ins that rejected the pod in its last attempt.
    rejected_by: BTreeSet<&'static str>,
    number: u64,
    /// The event count at the start of the last attempt; `None` if the pod has changed since.
    tried_after: Option<u64>,
}

/// The initial and the maximum backoff of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    pub(crate) first: Duration,
    pub(crate) last: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { first: Duration::from_secs(1), last: Duration::from_secs(10) }
    }
}

impl Backoff {
    fn after(self, attempts: u32) -> Duration {
        let doubled = 2u32.saturating_pow(attempts.saturating_sub(1));
        self.first.saturating_mul(doubled).min(self.last)
    }
}

/// The number of pods in each sub-queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lengths {
    /// Ready to be tried.
    pub active: usize,
    /// In backoff.
    pub backoff: usize,
    /// Unschedulable, waiting for an event.
    pub unschedulable: usize,
    /// Held back by a scheduling gate.
    pub gated: usize,
}

/// The scheduling queue. Times are durations since an origin that the caller chooses.
#[derive(Debug, Default)]
pub struct Queue {
    pods: HashMap<String, Entry>,
    ready: BTreeSet<(Rank, String)>,
    backoff: BTreeSet<(Duration, String)>,
    waiting: BTreeSet<(Duration, String)>,
    /// The pods whose last binding met an outage.
    stalled: BTreeSet<String>,
    /// When a stalled pod is next retried early.
    probe_at: Duration,
    gated: usize,
    events: u64,
    numbers: u64,
    waits: Backoff,
}

impl Queue {
    /// An empty queue.
    #[must_use]
    pub fn new(waits: Backoff) -> Self {
        Self { waits, ..Self::default() }
    }

    /// Adds or updates an unbound pod.
    pub fn set(&mut self, pod: Arc<PendingPod>, now: Duration) {
        let uid = pod.uid().to_owned();
        let Some(entry) = self.pods.get_mut(&uid) else { return self.insert(uid, pod, now) };
        let old = std::mem::replace(&mut entry.pod, pod.clone());
        if !old.schedules_differently(&pod) {
            return;
        }
        match entry.state {
            QueueState::InFlight => entry.tried_after = None,
            QueueState::Backoff(_) if !pod.gated() => {}
            _ if pod.gated() => self.set_state(&uid, QueueState::Gated),
            _ => self.requeue(&uid, now),
        }
    }

    fn insert(&mut self, uid: String, pod: Arc<PendingPod>, now: Duration) {
        self.numbers += 1;
        let entry = Entry {
            pod,
            state: QueueState::InFlight,
            attempts: 0,
            added: now,
            not_before: now,
            rejected_by: BTreeSet::new(),
            number: self.numbers,
            tried_after: None,
        };
        let gated = entry.pod.gated();
        self.pods.insert(uid.clone(), entry);
        if gated { self.set_state(&uid, QueueState::Gated) } else { self.requeue(&uid, now) }
    }

    /// Removes a pod that was deleted or bound.
    pub fn remove(&mut self, uid: &str) {
        self.leave(uid);
        self.pods.remove(uid);
        self.stalled.remove(uid);
    }

    /// Removes a bound pod. If it was stalled, the outage is over.
    pub(crate) fn bound(&mut self, uid: &str, now: Duration) {
        if self.stalled.contains(uid) {
            self.resume_stalled(now);
        }
        self.remove(uid);
    }

    /// Records that a pod which has just [failed](Queue::failed) met an outage.
    pub(crate) fn stall(&mut self, uid: &str, now: Duration) {
        if !self.pods.contains_key(uid) {
            return;
        }
        self.stalled.insert(uid.to_owned());
        if self.probe_at <= now {
            self.probe_at = now + PROBE_INTERVAL;
            self.shorten_backoff(uid, self.probe_at, now);
        }
    }

    fn resume_stalled(&mut self, now: Duration) {
        for uid in std::mem::take(&mut self.stalled) {
            self.shorten_backoff(&uid, now, now);
        }
    }

    fn shorten_backoff(&mut self, uid: &str, until: Duration, now: Duration) {
        let Some(entry) = self.pods.get_mut(uid) else { return };
        entry.not_before = entry.not_before.min(until);
        if matches!(entry.state, QueueState::Backoff(_)) {
            self.requeue(uid, now);
        }
    }

    /// Takes the next pod to schedule. It stays in flight until `unschedulable`, `failed` or `remove` is
    /// called.
    pub fn pop(&mut self, now: Duration) -> Option<Arc<PendingPod>> {
        self.flush(now);
        let uid = self.ready.first()?.1.clone();
        self.take(uid)
    }

    /// Takes the next pod for which `wanted` is true.
    pub(crate) fn pop_if(
        &mut self,
        now: Duration,
        wanted: impl Fn(&PendingPod) -> bool,
    ) -> Option<Arc<PendingPod>> {
        self.flush(now);
        let is_wanted = |uid: &String| self.pods.get(uid).is_some_and(|entry| wanted(&entry.pod));
        let uid = self.ready.iter().map(|(_, uid)| uid).find(|uid| is_wanted(uid))?.clone();
        self.take(uid)
    }

    fn take(&mut self, uid: String) -> Option<Arc<PendingPod>> {
        self.set_state(&uid, QueueState::InFlight);
        let entry = self.pods.get_mut(&uid)?;
        entry.tried_after = Some(self.events);
        entry.attempts += 1;
        Some(entry.pod.clone())
    }

    /// Records that the plug-ins in `rejected_by` found the pod unschedulable.
    pub fn unschedulable(&mut self, uid: &str, rejected_by: BTreeSet<&'static str>, now: Duration) {
        let (waits, events) = (self.waits, self.events);
        let Some(entry) = self.in_flight(uid) else { return };
        entry.not_before = now + waits.after(entry.attempts);
        entry.rejected_by = rejected_by;
        // Any event during the attempt causes a retry: the rejecting plug-ins were not yet known, so their
        // hints did not run.
        match (entry.pod.gated(), entry.tried_after != Some(events)) {
            (true, _) => self.set_state(uid, QueueState::Gated),
            (_, true) => self.requeue(uid, now),
            _ => self.set_state(uid, QueueState::Waiting(now)),
        }
    }

    /// Records an error that is unrelated to fit, such as a failed binding. The pod is retried after a
    /// backoff.
    pub fn failed(&mut self, uid: &str, now: Duration) {
        let waits = self.waits;
        self.stalled.remove(uid);
        let Some(entry) = self.in_flight(uid) else { return };
        entry.not_before = now + waits.after(entry.attempts);
        if entry.pod.gated() { self.set_state(uid, QueueState::Gated) } else { self.requeue(uid, now) }
    }

    /// Retries an unschedulable pod after its backoff. Used when its status was not written or its victims
    /// were not deleted, because then no event will requeue the pod.
    pub(crate) fn retry(&mut self, uid: &str, now: Duration) {
        if self.pods.get(uid).is_some_and(|entry| matches!(entry.state, QueueState::Waiting(_))) {
            self.requeue(uid, now);
        }
    }

    /// Retries an unschedulable pod without backoff.
    pub(crate) fn retry_now(&mut self, uid: &str, now: Duration) {
        self.shorten_backoff(uid, now, now);
        self.retry(uid, now);
    }

    /// Retries without backoff the pods of a higher priority that the event may help.
    pub(crate) fn retry_now_above(&mut self, priority: i32, event: &Event, now: Duration) {
        let uids = self.waiting.iter().chain(&self.backoff).map(|(_, uid)| uid);
        let is_helped = |entry: &Entry| entry.pod.priority() > priority && may_help(event, entry);
        for uid in uids.filter(|uid| is_helped(&self.pods[*uid])).cloned().collect::<Vec<_>>() {
            self.retry_now(&uid, now);
        }
    }

    /// The newest version of a pod; `None` once it is bound or deleted.
    pub(crate) fn pod(&self, uid: &str) -> Option<&Arc<PendingPod>> {
        self.pods.get(uid).map(|entry| &entry.pod)
    }

    /// Requeues the pods that are in flight, stalled or unschedulable, at the start of a leadership term. The previous
    /// term may have ended before it made their writes.
    pub fn recover(&mut self, now: Duration) {
        for (_, uid) in self.waiting.clone() {
            self.requeue(&uid, now);
        }
        let lost = self.pods.iter().filter(|(_, e)| e.state == QueueState::InFlight);
        for uid in lost.map(|(uid, _)| uid.clone()).collect::<Vec<_>>() {
            self.failed(&uid, now);
            self.shorten_backoff(&uid, now + self.waits.first, now);
        }
        self.resume_stalled(now);
    }

    fn in_flight(&mut self, uid: &str) -> Option<&mut Entry> {
        self.pods.get_mut(uid).filter(|e| e.state == QueueState::InFlight)
    }

    /// Requeues the unschedulable pods that the event may help.
    pub fn event(&mut self, event: &Event, now: Duration) {
        self.events += 1;
        let waiting = self.waiting.iter().map(|(_, uid)| uid);
        let helped: Vec<String> = waiting.filter(|uid| may_help(event, &self.pods[*uid])).cloned().collect();
        for uid in helped {
            self.requeue(&uid, now);
        }
    }

    /// Activates a pod without backoff if `plugin` rejected it.
    pub(crate) fn activate(&mut self, uid: &str, plugin: &str, now: Duration) {
        let Some(entry) = self.pods.get_mut(uid) else { return };
        if matches!(entry.state, QueueState::Waiting(_)) && entry.rejected_by.contains(plugin) {
            entry.not_before = now;
            self.requeue(uid, now);
        }
    }

    /// The next time at which a timer makes a pod available to [`Queue::pop`].
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        let backoff = self.backoff.first().map(|(until, _)| *until);
        let waiting = self.waiting.first().map(|(since, _)| *since + MAX_UNSCHEDULABLE_TIME);
        backoff.into_iter().chain(waiting).min()
    }

    /// When the pod was first added, and its number of attempts.
    #[must_use]
    pub fn history(&self, uid: &str) -> Option<(Duration, u32)> {
        self.pods.get(uid).map(|e| (e.added, e.attempts))
    }

    /// The number of pods in each sub-queue.
    #[must_use]
    pub fn lengths(&self) -> Lengths {
        Lengths {
            active: self.ready.len(),
            backoff: self.backoff.len(),
            unschedulable: self.waiting.len(),
            gated: self.gated,
        }
    }

    fn flush(&mut self, now: Duration) {
        while let Some((_, uid)) = self.backoff.first().filter(|(until, _)| *until <= now).cloned() {
            self.requeue(&uid, now);
        }
        while let Some((_, uid)) =
            self.waiting.first().filter(|(since, _)| *since + MAX_UNSCHEDULABLE_TIME <= now).cloned()
        {
            self.requeue(&uid, now);
        }
    }

    /// Moves a pod to the active queue, or to backoff if its backoff has not expired.
    fn requeue(&mut self, uid: &str, now: Duration) {
        let Some(entry) = self.pods.get(uid) else { return };
        let state = if entry.not_before > now {
            QueueState::Backoff(entry.not_before)
        } else {
            QueueState::Ready((Reverse(entry.pod.priority()), now, entry.number))
        };
        self.set_state(uid, state);
    }

    fn leave(&mut self, uid: &str) {
        match self.pods.get(uid).map(|e| e.state) {
            Some(QueueState::Ready(rank)) => {
                self.ready.remove(&(rank, uid.to_owned()));
            }
            Some(QueueState::Backoff(until)) => {
                self.backoff.remove(&(until, uid.to_owned()));
            }
            Some(QueueState::Waiting(since)) => {
                self.waiting.remove(&(since, uid.to_owned()));
            }
            Some(QueueState::Gated) => self.gated -= 1,
            Some(QueueState::InFlight) | None => {}
        }
    }

    /// Moves a pod to another state. All state changes go through this function.
    fn set_state(&mut self, uid: &str, state: QueueState) {
        self.leave(uid);
        let Some(entry) = self.pods.get_mut(uid) else { return };
        entry.state = state;
        match state {
            QueueState::Ready(rank) => {
                self.ready.insert((rank, uid.to_owned()));
            }
            QueueState::Backoff(until) => {
                self.backoff.insert((until, uid.to_owned()));
            }
            QueueState::Waiting(since) => {
                self.waiting.insert((since, uid.to_owned()));
            }
            QueueState::Gated => self.gated += 1,
            QueueState::InFlight => {}
        }
    }
}

/// Whether the event may make the pod schedulable. If no rejecting plug-in is recorded (as without nodes),
/// any event may.
fn may_help(event: &Event, entry: &Entry) -> bool {
    let refused = |name: &str| entry.rejected_by.contains(name);
    entry.rejected_by.is_empty() || ROWS.iter().any(|row| refused(row.name) && (row.hint)(event, &entry.pod))
}

#[cfg(test)]
mod tests;

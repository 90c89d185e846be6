//! A correct store with concurrent clients and watchers, which produces legal histories from a seed.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};

use super::facts::{FINAL_READS, versions};
use super::testing::{TIMED_OUT, fault};
use crate::history::{
    ANCHOR, Call, Change, Event, Failure, Fault, History, Outcome, Request, SECOND, Time, Version, Watch,
};

const CLIENTS: usize = 6;
const WATCHERS: usize = 2;
/// The simulated time of one step.
const STEP: Time = SECOND / 100;

/// The objects at a revision.
#[derive(Clone, Default)]
struct State {
    revision: u64,
    objects: BTreeMap<u64, Version>,
}

impl State {
    fn list(&self) -> Outcome {
        Outcome::List { revision: self.revision, items: self.objects.values().copied().collect() }
    }
}

#[derive(Default)]
struct Store {
    state: State,
    /// An earlier state, which serves cached lists.
    cache: State,
    log: BTreeMap<u64, Change>,
}

impl Store {
    fn apply(&mut self, request: Request) -> Outcome {
        let current = request.key().and_then(|key| self.state.objects.get(&key)).copied();
        match (request, current) {
            (Request::List, _) => self.state.list(),
            (Request::CachedList, _) => self.cache.list(),
            (Request::Create { key, value }, _) => self.put(key, value),
            (_, None) => Outcome::NotFound,
            (Request::Get { .. }, Some(current)) => Outcome::Object(current),
            (_, Some(current)) if request.replaces() != Some(current.revision) => Outcome::Conflict,
            (Request::Update { key, value, .. }, _) => self.put(key, value),
            (Request::Delete { key, .. }, _) => {
                self.commit(Change::Delete { key });
                self.state.objects.remove(&key);
                Outcome::Deleted
            }
        }
    }

    fn put(&mut self, key: u64, value: u64) -> Outcome {
        let version = Version { key, value, revision: self.commit(Change::Put { key, value }) };
        self.state.objects.insert(key, version);
        Outcome::Object(version)
    }

    fn commit(&mut self, change: Change) -> u64 {
        self.state.revision += 1;
        self.log.insert(self.state.revision, change);
        self.state.revision
    }
}

/// A run in progress. In each step, one client or watcher advances.
pub(super) struct Simulation {
    random: StdRng,
    now: Time,
    store: Store,
    /// The request of each client. Its outcome is a timeout until the store has applied it.
    pending: [Option<Call>; CLIENTS],
    /// Requests that timed out and can still reach the store.
    delayed: Vec<Request>,
    /// The revision at which the clients last saw each key.
    seen: BTreeMap<u64, u64>,
    watches: [Watch; WATCHERS],
    history: History,
}

impl Simulation {
    pub(super) fn new(seed: u64) -> Self {
        let mut simulation = Self {
            random: StdRng::seed_from_u64(seed),
            now: 0,
            store: Store::default(),
            pending: Default::default(),
            delayed: Vec::new(),
            seen: BTreeMap::new(),
            watches: std::array::from_fn(|_| watch(0, 1)),
            history: History::default(),
        };
        simulation.call(Request::Create { key: ANCHOR, value: 0 });
        simulation.store.cache = simulation.store.state.clone();
        simulation
    }

    pub(super) fn run(mut self, steps: usize) -> Self {
        for _ in 0..steps {
            self.now += STEP;
            match self.random.random_range(0..100) {
                0..70 => self.advance_client(),
                70..95 => self.advance_watcher(),
                95..97 => self.store.cache = self.store.state.clone(),
                // An object outside the workload is written.
                97..99 => self.store.state.revision += 1,
                _ => drop(self.delayed.pop().map(|request| self.store.apply(request))),
            }
        }
        self
    }

    /// Saves a snapshot, runs on, and restores the snapshot with a higher revision.
    pub(super) fn restore(self, steps: usize) -> Self {
        let (start, objects) = (self.now, self.store.state.objects.clone());
        let mut it = self.run(steps);
        let state = State { revision: it.store.state.revision + 1000, objects };
        for index in 0..WATCHERS {
            it.restart_watch(index, state.revision);
        }
        it.store = Store { cache: state.clone(), state, log: BTreeMap::new() };
        it.history.add(Fault { start, end: it.now, ..fault("restore", 0, 0) });
        it
    }

    /// Ends the run: records each pending request with its current outcome, and then makes the final list
    /// requests.
    pub(super) fn finish(mut self) -> History {
        for call in std::mem::take(&mut self.pending).into_iter().flatten() {
            self.history.add(Call { end: self.now, ..call });
        }
        for _ in 0..FINAL_READS {
            self.call(Request::List);
        }
        self.history.watches.extend(self.watches);
        self.history
    }

    fn call(&mut self, request: Request) {
        self.now += STEP;
        let outcome = self.store.apply(request);
        self.history.add(Call { outcome, ..sent(0, self.now, request) });
    }

    /// Lets a client send a request, or the store apply it, or the client get its outcome.
    fn advance_client(&mut self) {
        let client = self.random.random_range(0..CLIENTS);
        let Some(mut call) = self.pending[client].take() else {
            self.pending[client] = Some(sent(client, self.now, self.choose_request()));
            return;
        };
        match (call.outcome != TIMED_OUT, self.random.random_range(0..20)) {
            (false, 0) => call.outcome = Outcome::Failed(Failure::Refused("429".into())),
            (false, 1) => self.delayed.push(call.request),
            (false, _) => {
                self.pending[client] = Some(Call { outcome: self.store.apply(call.request), ..call });
                return;
            }
            (true, 0 | 1) => call.outcome = Outcome::Failed(Failure::Cut("reset".into())),
            (true, _) => self.learn(&call),
        }
        self.history.add(Call { end: self.now, ..call });
    }

    fn choose_request(&mut self) -> Request {
        let value = self.now;
        let create = Request::Create { key: value, value };
        let Some((&key, &expects)) = self.seen.iter().choose(&mut self.random) else { return create };
        let weights = [
            (create, if self.seen.len() < 8 { 2 } else { 0 }),
            (Request::Update { key, value, expects }, 8),
            (Request::Delete { key, expects }, 1),
            (Request::Get { key }, 6),
            (Request::List, 1),
            (Request::CachedList, 1),
        ];
        weights.choose_weighted(&mut self.random, |&(_, weight)| weight).unwrap().0
    }

    fn learn(&mut self, call: &Call) {
        let versions = versions(call).iter().filter(|version| version.key != ANCHOR);
        self.seen.extend(versions.map(|version| (version.key, version.revision)));
        if let (Some(key), Outcome::NotFound) = (call.request.key(), &call.outcome) {
            self.seen.remove(&key);
        }
    }

    /// Lets a watcher get its next event, or a bookmark if there is none, or resume on a new connection.
    fn advance_watcher(&mut self) {
        let index = self.random.random_range(0..WATCHERS);
        let watch = &mut self.watches[index];
        let reached = watch.events.last().map_or(watch.from, |event| event.revision);
        if self.random.random_ratio(1, 50) {
            return self.restart_watch(index, reached);
        }
        let next = self.store.log.range(reached + 1..).next();
        let (&revision, &change) = next.unwrap_or((&self.store.state.revision, &Change::Bookmark));
        watch.events.push(Event { at: self.now, revision, change });
    }

    fn restart_watch(&mut self, index: usize, from: u64) {
        self.history.add(std::mem::replace(&mut self.watches[index], watch(self.now, from)));
    }
}

fn sent(client: usize, at: Time, request: Request) -> Call {
    Call { client, server: "m1".into(), start: at, end: at, request, outcome: TIMED_OUT }
}

fn watch(start: Time, from: u64) -> Watch {
    Watch { server: "m1".into(), start, from, events: Vec::new() }
}

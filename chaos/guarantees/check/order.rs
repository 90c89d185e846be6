//! Reconstructs the total order of writes from the clients' observations. The checkers compare responses with it.
//!
//! A write is placed at the revision in its response. If it got no response, it is placed at the revision at
//! which a client observed its value or its event. A conflict is reported as a violation. If nobody observed
//! a revision, it is attributed to the only write that could have produced it, or reported as `Ambiguous` if
//! several could have. A commit log, if there is one, counts as an observation of every revision.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::matching::Matching;
use super::model::{Change, Model};
use super::{CommitLog, Rule, Violation};
use crate::history::{Answer, Call, History, Kv, Request, Write};

/// The revision of an empty store.
pub(super) const INITIAL_REVISION: i64 = 1;

/// One revision.
#[derive(Clone, Debug)]
pub(super) struct Commit {
    /// The revision.
    pub(super) revision: i64,
    /// The index of the call that wrote the revision; `None` if a lease ended, or if no call fits.
    pub(super) call: Option<usize>,
    /// The changes, in key order or in the transaction's order.
    pub(super) changes: Vec<Change>,
}

/// All revisions of a history.
#[derive(Clone, Debug, Default)]
pub(super) struct Order {
    commits: Vec<Commit>,
}

impl Order {
    /// All revisions.
    pub(super) fn commits(&self) -> &[Commit] {
        &self.commits
    }

    /// The commit of a revision, if it exists.
    pub(super) fn commit(&self, revision: i64) -> Option<&Commit> {
        self.commits.get(usize::try_from(revision - INITIAL_REVISION - 1).ok()?)
    }

    /// The latest revision.
    pub(super) fn last(&self) -> i64 {
        self.commits.last().map_or(INITIAL_REVISION, |commit| commit.revision)
    }

    /// Puts the writes of a history in order.
    pub(super) fn reconstruct(history: &History, log: &CommitLog) -> (Self, Vec<Violation>) {
        let mut evidence = Evidence::new(history, log);
        evidence.add_answers();
        evidence.add_values();
        evidence.add_times();
        let commits = evidence.replay_all();
        (Self { commits }, evidence.found)
    }

    /// Reports each revision whose replayed changes differ from those in `log`.
    pub(super) fn compare(&self, log: &CommitLog) -> Vec<Violation> {
        let revisions: BTreeSet<i64> =
            (INITIAL_REVISION + 1..=self.last()).chain(log.keys().copied()).collect();
        let compare = |revision: i64| {
            let changes = self.commit(revision).into_iter().flat_map(|commit| &commit.changes);
            let expected: Vec<Kv> = changes.map(|change| change.record(revision)).collect();
            let applied = log.get(&revision);
            let text = || format!("revision {revision} was applied as {applied:?} instead of {expected:?}");
            (applied != Some(&expected)).then(|| Violation::new(Rule::Applied, text()))
        };
        revisions.into_iter().filter_map(compare).collect()
    }
}

/// Whether a request wrote, according to its response.
enum Effect {
    Wrote(i64),
    WroteNothing,
    Unknown,
}

fn effect(call: &Call) -> Effect {
    match (&call.answer, &call.request) {
        (
            Answer::Unknown { .. },
            Request::Put { .. } | Request::Delete { .. } | Request::Txn { .. } | Request::RangeAndPut { .. },
        ) => Effect::Unknown,
        (Answer::Put { revision, .. } | Answer::RangeAndPut { revision, .. }, _) => Effect::Wrote(*revision),
        (Answer::Delete { revision, deleted, .. }, _) if *deleted > 0 => Effect::Wrote(*revision),
        (Answer::Txn { revision, succeeded: true, kvs }, Request::Txn { then, .. }) => {
            let changed = |(write, prev): (&Write, &Option<Kv>)| write.value().is_some() || prev.is_some();
            if then.iter().zip(kvs).any(changed) { Effect::Wrote(*revision) } else { Effect::WroteNothing }
        }
        _ => Effect::WroteNothing,
    }
}

/// The values that a request would write.
fn values(request: &Request) -> Vec<&str> {
    match request {
        Request::Put { value, .. } | Request::RangeAndPut { value, .. } => vec![value],
        Request::Txn { then, .. } => then.iter().filter_map(Write::value).collect(),
        _ => Vec::new(),
    }
}

struct Evidence<'a> {
    history: &'a History,
    log: &'a CommitLog,
    /// The call index by revision.
    call_at: BTreeMap<i64, usize>,
    /// The revision by call index.
    revision_of: HashMap<usize, i64>,
    /// The calls of the revisions that no response and no value places.
    inferred: Matching,
    /// The keys of delete events and of tombstones, by revision.
    deletions: BTreeMap<i64, BTreeSet<&'a str>>,
    /// For each revision, the earliest time at which a client saw it or a later one.
    first_seen: Vec<u64>,
    found: Vec<Violation>,
}

impl<'a> Evidence<'a> {
    fn new(history: &'a History, log: &'a CommitLog) -> Self {
        Self {
            history,
            log,
            call_at: BTreeMap::new(),
            revision_of: HashMap::new(),
            inferred: Matching::default(),
            deletions: BTreeMap::new(),
            first_seen: Vec::new(),
            found: Vec::new(),
        }
    }

    fn report(&mut self, rule: Rule, text: String) {
        self.found.push(Violation::new(rule, text));
    }

    fn assign(&mut self, call: usize, revision: i64) {
        let calls = &self.history.calls;
        match self.call_at.insert(revision, call) {
            Some(other) if other != call => {
                let text =
                    format!("revision {revision} was written by {:?} and by {:?}", calls[other], calls[call]);
                self.report(Rule::OneRevision, text);
            }
            _ => {}
        }
        if revision <= INITIAL_REVISION {
            self.report(
                Rule::OneRevision,
                format!("no write can have revision {revision}: {:?}", calls[call]),
            );
        }
        self.revision_of.insert(call, revision);
    }

    fn add_answers(&mut self) {
        for (index, call) in self.history.calls.iter().enumerate() {
            if let Effect::Wrote(revision) = effect(call) {
                self.assign(index, revision);
            }
        }
    }

    /// Places writes by the mod revisions of the values that clients observed.
    fn add_values(&mut self) {
        let history = self.history;
        let mut writers = HashMap::new();
        for (index, call) in history.calls.iter().enumerate() {
            writers.extend(values(&call.request).into_iter().map(|value| (value, index)));
        }
        let mut seen: HashSet<&Kv> = history.calls.iter().flat_map(|call| call.answer.kvs()).collect();
        for event in history.watches.iter().flat_map(|w| &w.responses).flat_map(|r| &r.events) {
            seen.extend(&event.prev);
            if event.deleted {
                self.deletions.entry(event.kv.modified).or_default().insert(&event.kv.key);
            } else {
                seen.insert(&event.kv);
            }
        }
        for kv in self.log.values().flatten() {
            if kv.is_tombstone() {
                self.deletions.entry(kv.modified).or_default().insert(&kv.key);
            } else {
                seen.insert(kv);
            }
        }
        let mut seen: Vec<&Kv> = seen.into_iter().collect();
        seen.sort_by_key(|kv| (kv.modified, &kv.key));
        for kv in seen {
            self.add_value(kv, writers.get(kv.value.as_str()).copied());
        }
    }

    fn add_value(&mut self, kv: &Kv, writer: Option<usize>) {
        let Some(index) = writer else {
            return self.report(Rule::Phantom, format!("no request wrote {kv:?}"));
        };
        let call = &self.history.calls[index];
        match (self.revision_of.get(&index), effect(call)) {
            (Some(revision), _) if *revision == kv.modified => {}
            (Some(revision), _) => {
                let text = format!("seen as {kv:?}, but written at revision {revision}: {call:?}");
                self.report(Rule::Once, text);
            }
            (None, Effect::Unknown) => self.assign(index, kv.modified),
            (None, _) => {
                self.report(Rule::Phantom, format!("seen as {kv:?}, but it wrote nothing: {call:?}"))
            }
        }
    }

    fn add_times(&mut self) {
        let calls = self.history.calls.iter().filter_map(|c| Some((c.answer.revision()?, c.returned)));
        let responses = self.history.watches.iter().flat_map(|w| &w.responses);
        let responses = responses.map(|r| {
            let last = r.events.iter().map(|event| event.kv.modified).max();
            (r.revision.max(last.unwrap_or_default()), r.at)
        });
        let mut times: Vec<(i64, u64)> = calls.chain(responses).collect();
        let max = INITIAL_REVISION + i64::try_from(self.history.calls.len()).unwrap_or(i64::MAX);
        if let Some((revision, at)) = times.iter().find(|(revision, _)| *revision > max).copied() {
            self.report(
                Rule::Gap,
                format!("revision {revision}, seen at {at}, exceeds the number of requests"),
            );
            times.retain(|(revision, _)| *revision <= max);
        }
        let last = times
            .iter()
            .map(|(revision, _)| *revision)
            .chain(self.call_at.keys().chain(self.log.keys()).copied())
            .max();
        let last = last.unwrap_or(INITIAL_REVISION).clamp(INITIAL_REVISION, max);
        self.first_seen = vec![u64::MAX; usize::try_from(last).unwrap_or_default() + 1];
        for (revision, at) in times {
            if let Some(first_seen) = usize::try_from(revision).ok().and_then(|r| self.first_seen.get_mut(r))
            {
                *first_seen = at.min(*first_seen);
            }
        }
        for revision in (1..self.first_seen.len()).rev() {
            self.first_seen[revision - 1] = self.first_seen[revision - 1].min(self.first_seen[revision]);
        }
    }

    fn first_seen(&self, revision: i64) -> u64 {
        usize::try_from(revision).ok().and_then(|r| self.first_seen.get(r)).copied().unwrap_or(u64::MAX)
    }

    /// Replays the call of each revision in order.
    fn replay_all(&mut self) -> Vec<Commit> {
        let mut store = Model::new();
        let mut commits = Vec::new();
        let last = i64::try_from(self.first_seen.len()).unwrap_or(i64::MAX) - 1;
        for revision in INITIAL_REVISION + 1..=last {
            let commit = self.explain(&store, revision);
            store.commit(&commit.changes);
            commits.push(commit);
        }
        for commit in &mut commits {
            commit.call = self.inferred.call_at(commit.revision).or(commit.call);
        }
        commits
    }

    /// Attributes a revision to its known call, else to the end of a lease, else to a call with unknown outcome.
    fn explain(&mut self, store: &Model, revision: i64) -> Commit {
        let known = self.call_at.get(&revision).copied();
        if known.is_none()
            && let Some(changes) = self.ended_lease(store, revision)
        {
            return Commit { revision, call: None, changes };
        }
        let call = known.or_else(|| self.infer_writer(store, revision));
        let changes = call.map(|call| self.replay(store, revision, call)).unwrap_or_default();
        Commit { revision, call, changes }
    }

    /// The changes of a revision that deleted exactly the keys of one lease.
    fn ended_lease(&self, store: &Model, revision: i64) -> Option<Vec<Change>> {
        let deleted = self.deletions.get(&revision)?;
        let lease = store.get(deleted.first()?).map(|kv| kv.lease).filter(|lease| *lease != 0)?;
        let changes = store.revoke(lease);
        changes.iter().map(|change| change.key.as_str()).eq(deleted.iter().copied()).then_some(changes)
    }

    fn replay(&mut self, store: &Model, revision: i64, index: usize) -> Vec<Change> {
        let call = &self.history.calls[index];
        if call.invoked > self.first_seen(revision) {
            let first_seen = self.first_seen(revision);
            let text =
                format!("revision {revision} or a later one was known at {first_seen}, before {call:?}");
            self.report(Rule::Causality, text);
        }
        if !may_write(store, &call.request) {
            let text = format!("it wrote revision {revision}, but the conditions did not hold: {call:?}");
            self.report(Rule::Condition, text);
        }
        store.changes(&call.request)
    }

    /// Finds the call with unknown outcome that could have written a revision for which no value was observed.
    fn infer_writer(&mut self, store: &Model, revision: i64) -> Option<usize> {
        let deleted = self.deletions.get(&revision).cloned().unwrap_or_default();
        let mut candidates: Vec<(usize, Vec<Change>)> = Vec::new();
        for (index, call) in self.history.calls.iter().enumerate() {
            let open = matches!(effect(call), Effect::Unknown) && !self.revision_of.contains_key(&index);
            if open && call.invoked <= self.first_seen(revision) && may_write(store, &call.request) {
                let changes = store.changes(&call.request);
                let deletes: BTreeSet<&str> =
                    changes.iter().filter(|c| c.kv.is_none()).map(|c| c.key.as_str()).collect();
                if !changes.is_empty() && deletes.is_superset(&deleted) {
                    candidates.push((index, changes));
                }
            }
        }
        // Prefer the call with the fewest changes. Among those, prefer a transaction, because its conditions
        // may not hold at any other revision.
        let general = |request: &Request| !matches!(request, Request::Txn { .. });
        candidates
            .sort_by_key(|(index, changes)| (changes.len(), general(&self.history.calls[*index].request)));
        let mut outcomes = candidates.iter().filter_map(|(_, changes)| {
            let alike = candidates.iter().filter(|(_, other)| other == changes).map(|(index, _)| *index);
            Some((changes, self.inferred.with(revision, alike.collect())?))
        });
        let Some((changes, inferred)) = outcomes.next() else {
            self.report(Rule::Gap, format!("no request can have written revision {revision}"));
            return None;
        };
        if deleted.is_empty() && outcomes.any(|(other, _)| other != changes) {
            self.report(Rule::Ambiguous, format!("several requests can have written revision {revision}"));
        }
        self.inferred = inferred;
        self.inferred.call_at(revision)
    }
}

fn may_write(store: &Model, request: &Request) -> bool {
    match request {
        Request::Txn { expect, .. } => store.holds(expect),
        _ => true,
    }
}

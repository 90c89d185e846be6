//! Small histories for the tests of the rules.

use super::{Finding, judge};
use crate::history::{
    ANCHOR, Call, Change, Event, Failure, Fault, History, Outcome, Record, Request, SECOND, Time, Version,
    Watch,
};

pub(super) const TIMED_OUT: Outcome = Outcome::Failed(Failure::TimedOut);

/// A verified fault without victims. Its times are in seconds.
pub(super) fn fault(kind: &str, start: u64, end: u64) -> Fault {
    Fault { kind: kind.into(), start: start * SECOND, end: end * SECOND, verified: true, ..Fault::default() }
}

pub(super) fn put(key: u64, revision: u64) -> (u64, Change) {
    (revision, Change::Put { key, value: revision })
}

pub(super) fn deleted(key: u64, revision: u64) -> (u64, Change) {
    (revision, Change::Delete { key })
}

pub(super) fn bookmark(revision: u64) -> (u64, Change) {
    (revision, Change::Bookmark)
}

fn version(key: u64, revision: u64) -> Version {
    Version { key, value: revision, revision }
}

/// Builds a history in which each request follows the one before it, and each value equals its revision.
pub(super) struct Script {
    history: History,
    now: Time,
}

impl Script {
    /// Starts a history in which the key `ANCHOR` has been created.
    pub(super) fn new() -> Self {
        Self { history: History::default(), now: 0 }.create(ANCHOR, 1)
    }

    pub(super) fn with(mut self, record: impl Into<Record>) -> Self {
        self.history.add(record);
        self
    }

    pub(super) fn create(self, key: u64, revision: u64) -> Self {
        self.call(Request::Create { key, value: revision }, Outcome::Object(version(key, revision)))
    }

    pub(super) fn update(self, key: u64, expects: u64, revision: u64) -> Self {
        self.call(Request::Update { key, value: revision, expects }, Outcome::Object(version(key, revision)))
    }

    pub(super) fn delete(self, key: u64, expects: u64) -> Self {
        self.call(Request::Delete { key, expects }, Outcome::Deleted)
    }

    pub(super) fn get(self, key: u64, revision: Option<u64>) -> Self {
        self.call(
            Request::Get { key },
            revision.map_or(Outcome::NotFound, |it| Outcome::Object(version(key, it))),
        )
    }

    /// A list of the anchor and these keys, each with its revision.
    pub(super) fn list(self, revision: u64, items: &[(u64, u64)]) -> Self {
        let items =
            [(ANCHOR, 1)].iter().chain(items).map(|&(key, revision)| version(key, revision)).collect();
        self.call(Request::List, Outcome::List { revision, items })
    }

    pub(super) fn watch(mut self, from: u64, events: &[(u64, Change)]) -> Self {
        let at = self.tick();
        let events = events.iter().map(|&(revision, change)| Event { at, revision, change }).collect();
        self.with(Watch { server: "m1".into(), start: at, from, events })
    }

    /// Adds a restore from a snapshot. `lost` adds the requests that are made during the restore. The script
    /// continues after the restore's grace period.
    pub(super) fn restore(mut self, lost: fn(Self) -> Self) -> Self {
        let start = self.tick();
        let mut script = lost(self);
        let end = script.tick();
        script.now += 60 * SECOND;
        script.with(Fault { start, end, ..fault("restore", 0, 0) })
    }

    /// Replaces the outcome of the last call.
    pub(super) fn answered(self, outcome: Outcome) -> Self {
        self.amend(|call| call.outcome = outcome)
    }

    /// Makes the last call overlap the one before it.
    pub(super) fn concurrent(self) -> Self {
        self.amend(|call| call.start -= 2)
    }

    /// Makes the last call a cached list.
    pub(super) fn cached(self) -> Self {
        self.amend(|call| call.request = Request::CachedList)
    }

    /// Makes the last call return no items, not even the anchor.
    pub(super) fn emptied(self) -> Self {
        self.answered(Outcome::List { revision: 0, items: Vec::new() })
    }

    pub(super) fn finding(&self, rule: &str) -> Finding {
        judge(&self.history).into_iter().find(|finding| finding.rule.name == rule).expect("the rule exists")
    }

    #[track_caller]
    pub(super) fn obeys(&self, rule: &str) {
        let violations = self.finding(rule).violations;
        assert!(violations.is_empty(), "{violations:#?}");
    }

    /// Asserts that there is exactly one violation of the rule, and that its message contains the text.
    #[track_caller]
    pub(super) fn violates(&self, rule: &str, text: &str) {
        let violations = self.finding(rule).violations;
        assert!(matches!(&violations[..], [only] if only.message.contains(text)), "{violations:#?}");
    }

    fn tick(&mut self) -> Time {
        self.now += 1;
        self.now
    }

    fn call(mut self, request: Request, outcome: Outcome) -> Self {
        let (start, end) = (self.tick(), self.tick());
        self.with(Call { client: 0, server: "m1".into(), start, end, request, outcome })
    }

    fn amend(mut self, change: impl FnOnce(&mut Call)) -> Self {
        change(self.history.calls.last_mut().expect("a script has a call"));
        self
    }
}

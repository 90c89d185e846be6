//! The identity of a history: one unbroken sequence of a store's states. The store keeps it in a `Ledger`, so all
//! masters agree on it, and it is copied, restored and lost with the data. Pure functions decide when another begins.
//!
//! Invariants:
//! - A master puts a token into the ledger before it writes that token to the bucket. A token in the bucket that the
//!   ledger lacks was thus written by another copy of this store.
//! - In doubt, a new history begins. That costs space, while a shared one could cost data.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use volume_model::backups::Lineage;

/// The least number of revisions that a restore or a recovery of the store skips.
pub const REVISION_BUMP: i64 = 1_000_000_000;

/// The event with which a history began.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Cause {
    /// The store began empty.
    NewStore,
    Restore,
    Recover,
    /// A master's disk was copied, or set back to a snapshot.
    Copy,
    #[default]
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct History {
    pub(super) id: String,
    /// The history from whose data this one began, if that had an ID.
    pub(super) parent: Option<String>,
    pub(super) cause: Cause,
    pub(super) began: Timestamp,
    /// The store's cluster ID.
    pub(super) store: String,
}

/// Hashes of the properties that tell a machine from a copy of its disk, by name.
pub(super) type Machine = BTreeMap<String, String>;

/// The value of the store's key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Ledger {
    pub(super) history: History,
    /// The histories beside its parent that the volumes' data come from, each with the time at which they left it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) earlier: BTreeMap<String, Timestamp>,
    /// The masters, by the IDs of their store members.
    members: BTreeMap<String, Seat>,
}

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
struct Seat {
    machine: Machine,
    token: Option<String>,
    /// The token before, which the bucket still has if an upload failed.
    previous: Option<String>,
}

/// The ledger as a master has read it from its store.
#[derive(Clone, Debug, Default)]
pub(super) struct Reading {
    pub(super) ledger: Option<Ledger>,
    pub(super) store: String,
    pub(super) revision: i64,
    /// The revision at which the ledger was written.
    pub(super) written: i64,
}

/// The master that reads the ledger.
#[derive(Clone, Debug)]
pub(super) struct Reader {
    pub(super) member: String,
    pub(super) machine: Machine,
}

/// The token that the bucket has of this master in a history.
#[derive(Clone, Debug)]
pub(super) struct Seen {
    pub(super) history: String,
    pub(super) token: Option<String>,
}

impl Reading {
    /// The ledger that the store must have before this master does any work. `random` is used as a new history's ID.
    pub(super) fn settle(
        &self,
        reader: &Reader,
        seen: Option<&Seen>,
        random: &str,
        now: Timestamp,
    ) -> Ledger {
        let begin = |cause, parent: Option<&Ledger>| {
            let earlier = parent.map(|ledger| ledger.lineage().ancestors).unwrap_or_default();
            let parent = parent.map(|ledger| ledger.history.id.clone());
            let history = History { id: random.into(), parent, cause, began: now, store: self.store.clone() };
            Ledger { history, earlier, members: BTreeMap::new() }
        };
        let mut ledger = match self.ledger.as_ref() {
            None if self.revision < REVISION_BUMP => begin(Cause::NewStore, None),
            None => begin(Cause::Restore, None),
            Some(old) if old.history.store != self.store => begin(Cause::Restore, Some(old)),
            Some(old) if old.is_copied(reader, seen) => begin(Cause::Copy, Some(old)),
            Some(old) if self.revision - self.written >= REVISION_BUMP => begin(Cause::Recover, Some(old)),
            Some(old) => old.clone(),
        };
        ledger.members.entry(reader.member.clone()).or_default().machine.extend(reader.machine.clone());
        ledger
    }

    /// Whether `ledger` must be written. An old one is written again, so that ordinary changes never add up to
    /// [`REVISION_BUMP`].
    pub(super) fn needs(&self, ledger: &Ledger) -> bool {
        self.ledger.as_ref() != Some(ledger) || self.revision - self.written > REVISION_BUMP / 10
    }
}

impl Ledger {
    pub(super) fn lineage(&self) -> Lineage {
        let mut ancestors = self.earlier.clone();
        ancestors.extend(self.history.parent.clone().map(|parent| (parent, self.history.began)));
        Lineage { own: self.history.id.clone(), ancestors }
    }

    fn is_copied(&self, reader: &Reader, seen: Option<&Seen>) -> bool {
        let Seat { machine, token, previous } = self.members.get(&reader.member).cloned().unwrap_or_default();
        let differs = |(name, hash): (&String, &String)| machine.get(name).is_some_and(|known| known != hash);
        let is_foreign = |seen: &Seen| {
            seen.history == self.history.id
                && seen.token.is_some()
                && seen.token != token
                && seen.token != previous
        };
        reader.machine.iter().any(differs) || seen.is_some_and(is_foreign)
    }

    pub(super) fn token(&self, member: &str) -> Option<String> {
        self.members.get(member)?.token.clone()
    }

    /// Gives a master a new token, unless the bucket has yet to receive its current one.
    pub(super) fn renew(mut self, member: &str, seen: &Seen, random: &str) -> Self {
        let seat = self.members.get_mut(member).filter(|_| seen.history == self.history.id);
        if let Some(seat) = seat.filter(|seat| seat.token == seen.token) {
            seat.previous = seat.token.replace(random.into());
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader(member: &str, machine: &[(&str, &str)]) -> Reader {
        let machine = machine.iter().map(|(name, hash)| ((*name).into(), (*hash).into())).collect();
        Reader { member: member.into(), machine }
    }

    #[test]
    fn a_history_ends_where_the_store_or_a_machine_is_replaced() {
        let (m1, now) = (reader("1", &[("id", "a"), ("mac", "b")]), Timestamp::UNIX_EPOCH);
        let seen = |token: Option<&str>| Seen { history: "old".into(), token: token.map(str::to_owned) };
        let empty = Reading { store: "s".into(), revision: 9, written: 5, ledger: None };
        let ledger = empty.settle(&m1, None, "old", now).renew("1", &seen(None), "t1");
        let ledger = ledger.renew("1", &seen(Some("t1")), "t2").renew("1", &seen(Some("t1")), "t3");
        assert_eq!((ledger.history.cause, ledger.token("1")), (Cause::NewStore, Some("t2".into())));
        let running = Reading { ledger: Some(ledger), ..empty.clone() };
        let check = |reading: &Reading, reader: &Reader, token: Option<&str>, expect: Option<Cause>| {
            let history = reading.settle(reader, Some(&seen(token)), "new", now).history;
            assert_eq!((history.id == "new").then_some(history.cause), expect, "{reader:?} sees {token:?}");
        };
        for token in [None, Some("t1"), Some("t2")] {
            check(&running, &m1, token, None);
        }
        check(&running, &m1, Some("t3"), Some(Cause::Copy));
        check(&running, &reader("1", &[("id", "a")]), None, None);
        check(&running, &reader("1", &[("id", "a"), ("mac", "x")]), None, Some(Cause::Copy));
        check(&running, &reader("2", &[("id", "x")]), None, None);
        check(&running, &reader("2", &[("id", "x")]), Some("t9"), Some(Cause::Copy));
        check(&Reading { store: "r".into(), ..running.clone() }, &m1, None, Some(Cause::Restore));
        check(&Reading { revision: REVISION_BUMP + 5, ..running.clone() }, &m1, None, Some(Cause::Recover));
        let recovered = Reading { revision: 2 * REVISION_BUMP, ..running.clone() };
        check(&recovered, &reader("1", &[("id", "x")]), None, Some(Cause::Copy));
        check(&Reading { revision: REVISION_BUMP, ..empty }, &m1, None, Some(Cause::Restore));
        let busy = Reading { revision: REVISION_BUMP / 2, ..running.clone() };
        let same = running.settle(&m1, None, "new", now);
        assert!(busy.needs(&same) && !running.needs(&same));
    }

    #[test]
    fn a_history_knows_when_it_left_each_ancestor() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let restore = |ledger, (id, second): (&str, i64)| {
            let reading = Reading { ledger, store: id.into(), ..Reading::default() };
            Some(reading.settle(&reader("1", &[]), None, id, at(second)))
        };
        let last = [("a", 1), ("b", 2), ("c", 3)].into_iter().fold(None, restore).unwrap();
        let ancestors = [("a".into(), at(2)), ("b".into(), at(3))].into();
        assert_eq!(last.lineage(), Lineage { own: "c".into(), ancestors });
    }

    #[test]
    fn the_bump_is_that_of_the_store() {
        assert_eq!(raft::backup::NewMember::alone("data".into()).bump_revision, REVISION_BUMP.unsigned_abs());
    }
}

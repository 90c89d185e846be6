//! The effect of each command on the state. Pure, except that values are read through [`Values`].
//!
//! Invariants:
//! - The same commands give the same state, revisions, events and responses on every member.
//! - A command is validated before anything changes, so it is atomic.
//! - A command that changes no key does not advance the revision.

use crate::{
    level,
    mvcc::{
        command::{
            Alarm, AlarmKind, Command, Delete, Fault, KeyValue, Member, Op, Outcome, Put, Range, Response,
            Txn,
        },
        index::{Index, Live, Written},
        lease::{self, Grant, Lease, Leases},
        query::{check_revision_in_txn, find, holds},
        record::Record,
        revision::{KeyRange, Revision},
        sums::Sums,
    },
};
use bytes::Bytes;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

/// The source of records.
pub(crate) trait Values {
    /// The record of a revision. `None` if it is missing or compacted.
    fn load(&self, revision: Revision) -> io::Result<Option<Arc<KeyValue>>>;

    /// The records of several revisions, in the given order.
    fn records(&self, revisions: &[Revision]) -> io::Result<Vec<Option<Record>>> {
        let load = |revision: &Revision| Ok(self.load(*revision)?.as_deref().map(Record::from));
        revisions.iter().map(load).collect()
    }
}

/// The replicated state, without the values.
pub(crate) struct State {
    pub(crate) index: Index,
    /// The latest revision; an empty store is at 1.
    pub(crate) revision: i64,
    /// Reads before this revision are refused. -1 before the first compaction, as in etcd.
    pub(crate) compacted: i64,
    pub(crate) leases: Leases,
    /// The number of lease grants since the process started.
    pub(crate) grants: u64,
    /// The members that have published their identity.
    pub(crate) members: BTreeMap<u64, Member>,
    pub(crate) alarms: BTreeSet<Alarm>,
    /// The members that vote.
    pub(crate) voters: BTreeSet<u64>,
    /// When the newest change was proposed, in milliseconds since 1970; 0 if unknown. It never decreases.
    pub(crate) time: i64,
    /// The cluster level.
    pub(crate) level: u32,
    /// Checksums of the writes since the process started.
    pub(crate) sums: Sums,
}

impl State {
    /// Whether writes that add data are refused: a `NoSpace` alarm is raised, or no majority of voters has free
    /// disk space. A full disk on a minority of the voters affects only those members.
    pub(crate) fn is_full(&self) -> bool {
        let of_disk = |member: &&u64| {
            let alarm = Alarm { kind: AlarmKind::DiskFull, member: **member };
            self.alarms.contains(&alarm)
        };
        let full = self.voters.iter().filter(of_disk).count();
        let quota = self.alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
        quota || (full > 0 && self.voters.len() - full <= self.voters.len() / 2)
    }
}

impl Default for State {
    fn default() -> Self {
        Self {
            index: Index::default(),
            revision: 1,
            compacted: -1,
            leases: Leases::new(),
            grants: 0,
            members: BTreeMap::new(),
            alarms: BTreeSet::new(),
            voters: BTreeSet::new(),
            time: 0,
            level: level::FIRST,
            sums: Sums::default(),
        }
    }
}

/// The changes of a batch of commands, which `consensus/state_machine.rs` writes to disk and gives to
/// watchers.
#[derive(Default)]
pub(crate) struct Effects {
    /// New records, in order.
    pub(crate) records: BTreeMap<Revision, Arc<KeyValue>>,
    /// Changes by revision, in order.
    pub(crate) commits: Vec<Commit>,
    /// Lease IDs with the TTL if granted, or `None` if revoked.
    pub(crate) leases: Vec<(i64, Option<i64>)>,
    /// Members that published their identity.
    pub(crate) members: Vec<Member>,
    /// The IDs of removed members.
    pub(crate) removed_members: Vec<u64>,
    /// Alarms raised (`true`) or cleared.
    pub(crate) alarms: Vec<(Alarm, bool)>,
    /// Compacted records, to be deleted from disk.
    pub(crate) removed: Vec<Revision>,
    /// The state's new time, if the batch set one.
    pub(crate) time: Option<i64>,
    /// The cluster level, if it was raised.
    pub(crate) level: Option<u32>,
    /// A `Skip` command advanced the revision.
    pub(crate) skipped: bool,
}

/// The changes of one revision.
#[derive(Debug)]
pub(crate) struct Commit {
    pub(crate) revision: i64,
    /// Its changes, in the transaction's order.
    pub(crate) changes: Vec<Change>,
}

/// One change of a key.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    /// The key after the change; version 0 for a deletion.
    pub(crate) kv: Arc<KeyValue>,
    /// The record of its previous value, if it had one.
    pub(crate) prev: Option<Revision>,
}

/// Reads records from the current batch first, then from disk.
struct Overlay<'a> {
    records: &'a BTreeMap<Revision, Arc<KeyValue>>,
    disk: &'a dyn Values,
}

impl Values for Overlay<'_> {
    fn load(&self, revision: Revision) -> io::Result<Option<Arc<KeyValue>>> {
        match self.records.get(&revision) {
            Some(record) => Ok(Some(record.clone())),
            None => self.disk.load(revision),
        }
    }
}

/// Why a command ended early: it was refused, or the disk failed.
enum Abort {
    Fault(Fault),
    Disk(io::Error),
}

impl From<Fault> for Abort {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<io::Error> for Abort {
    fn from(error: io::Error) -> Self {
        Self::Disk(error)
    }
}

/// Advances the state's time to `time`, at which the commands about to be applied were proposed.
pub(crate) fn advance_time(state: &mut State, time: i64, effects: &mut Effects) {
    // A new leader's clock may be behind its predecessor's.
    state.time = state.time.max(time);
    effects.time = Some(state.time);
}

/// Applies one command. Only a disk failure is an error; a refusal is an ordinary outcome.
pub(crate) fn apply(
    state: &mut State,
    disk: &dyn Values,
    command: &Command,
    effects: &mut Effects,
) -> io::Result<Outcome> {
    let mut write = Write { changes: Vec::new(), state, disk, effects };
    let result = match write.command(command) {
        Ok(response) => Ok(response),
        Err(Abort::Fault(fault)) => Err(fault),
        Err(Abort::Disk(error)) => return Err(error),
    };
    write.finish();
    Ok(Outcome { revision: state.revision, result })
}

/// A command being applied.
struct Write<'a> {
    state: &'a mut State,
    disk: &'a dyn Values,
    effects: &'a mut Effects,
    changes: Vec<Change>,
}

impl Write<'_> {
    fn command(&mut self, command: &Command) -> Result<Response, Abort> {
        self.check_alarms(command)?;
        match command {
            Command::Put(put) => {
                self.check_lease(put)?;
                self.check_present(put)?;
                self.put(put)
            }
            Command::Delete(delete) => self.delete(delete),
            Command::Txn(txn) => self.txn(txn),
            Command::Compact(revision) => self.compact(*revision),
            Command::Grant { id, ttl } => self.grant(*id, *ttl),
            Command::Revoke(id) => self.revoke(*id),
            Command::Member(member) => {
                self.state.members.insert(member.id, member.clone());
                self.effects.members.push(member.clone());
                Ok(Response::Done)
            }
            Command::Alarm { alarm, raise } => Ok(self.alarm(*alarm, *raise)),
            Command::Level(level) => {
                self.state.level = level::readable(*level, level::NEWEST)?.max(self.state.level);
                self.effects.level = Some(self.state.level);
                Ok(Response::Done)
            }
            Command::Skip(revisions) => {
                self.state.revision = self.state.revision.saturating_add(*revisions);
                self.effects.skipped = true;
                self.compact(self.state.revision)
            }
        }
    }

    /// CORRUPT blocks all writes; NOSPACE blocks those that add data.
    fn check_alarms(&self, command: &Command) -> Result<(), Fault> {
        let corrupt = || self.state.alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt);
        match command {
            Command::Member(_) | Command::Alarm { .. } => Ok(()),
            command if command.writes() && corrupt() => Err(Fault::Corrupt),
            command if command.grows() && self.state.is_full() => Err(Fault::NoSpace),
            _ => Ok(()),
        }
    }

    fn alarm(&mut self, alarm: Alarm, raise: bool) -> Response {
        let was = self.state.alarms.contains(&alarm);
        if was != raise {
            self.effects.alarms.push((alarm, raise));
        }
        if raise {
            self.state.alarms.insert(alarm);
        } else {
            self.state.alarms.remove(&alarm);
        }
        Response::Alarm((raise || was).then_some(alarm))
    }

    fn finish(self) {
        if !self.changes.is_empty() {
            self.state.revision += 1;
            self.changes.iter().for_each(|change| self.state.sums.add(&change.kv));
            self.effects.commits.push(Commit { revision: self.state.revision, changes: self.changes });
        }
    }

    fn next(&self) -> Revision {
        let sub = u32::try_from(self.changes.len()).expect("a transaction is bounded far below 2^32 changes");
        Revision { main: self.state.revision + 1, sub }
    }

    fn load(&self, revision: Revision) -> io::Result<Option<Arc<KeyValue>>> {
        Overlay { records: &self.effects.records, disk: self.disk }.load(revision)
    }

    fn record(&mut self, at: Revision, kv: KeyValue, prev: Option<Revision>) {
        let kv = Arc::new(kv);
        self.effects.records.insert(at, kv.clone());
        self.changes.push(Change { kv, prev });
    }

    fn check_present(&self, put: &Put) -> Result<(), Fault> {
        let keeps = put.ignore_value || put.ignore_lease;
        if keeps && self.state.index.live(&put.key).is_none() { Err(Fault::KeyNotFound) } else { Ok(()) }
    }

    fn check_lease(&self, put: &Put) -> Result<(), Fault> {
        let known = put.lease == 0 || self.state.leases.contains_key(&put.lease);
        if known { Ok(()) } else { Err(Fault::LeaseNotFound) }
    }

    fn put(&mut self, put: &Put) -> Result<Response, Abort> {
        let wanted = put.prev_kv || put.ignore_value;
        let old = if wanted { self.state.index.live(&put.key) } else { None };
        let old_kv = match old {
            Some(live) => self.load(live.modified)?,
            None => None,
        };
        let value = match &old_kv {
            Some(kv) if put.ignore_value => kv.value.clone(),
            _ => put.value.clone(),
        };
        let at = self.next();
        let lease = if put.ignore_lease { None } else { Some(put.lease) };
        let Written { old, before, live } = self.state.index.put(&put.key, &value, at, lease);
        // A newly created key has no previous value, even if the same revision deleted it first.
        let before = if live.create < at.main { before } else { None };
        lease::attach(&mut self.state.leases, &put.key, old.map_or(0, |old| old.lease), live.lease);
        self.record(at, key_value(&put.key, live, value), before);
        let prev = if put.prev_kv { old_kv.map(|kv| KeyValue::clone(&kv)) } else { None };
        Ok(Response::Put(prev))
    }

    fn delete(&mut self, delete: &Delete) -> Result<Response, Abort> {
        let range = KeyRange::new(&delete.key, &delete.end);
        let found: Vec<(Bytes, Live)> =
            self.state.index.alive(&range).map(|(key, live)| (key.clone(), live)).collect();
        let mut prev = Vec::new();
        for (_, live) in &found {
            if delete.prev_kv {
                prev.extend(self.load(live.modified)?.map(|kv| KeyValue::clone(&kv)));
            }
        }
        for (key, live) in &found {
            self.delete_key(key, *live);
        }
        Ok(Response::Delete { deleted: i64::try_from(found.len()).unwrap_or(i64::MAX), prev })
    }

    fn delete_key(&mut self, key: &Bytes, live: Live) {
        let at = self.next();
        let before = self.state.index.delete(key, at);
        lease::attach(&mut self.state.leases, key, live.lease, 0);
        let kv = KeyValue { key: key.clone(), modified: at.main, ..KeyValue::default() };
        self.record(at, kv, before);
    }

    fn txn(&mut self, txn: &Txn) -> Result<Response, Abort> {
        // As in etcd, all comparisons, including nested ones, are evaluated before anything changes.
        let mut path = Vec::new();
        self.choose_branches(txn, &mut path)?;
        self.check_txn(txn, &mut path.iter(), &|write, op| match op {
            Op::Put(put) => write.check_present(put).and_then(|()| write.check_lease(put)),
            _ => Ok(()),
        })?;
        self.check_txn(txn, &mut path.iter(), &|write, op| match op {
            Op::Range(range) => check_revision_in_txn(write.state, range.revision),
            _ => Ok(()),
        })?;
        self.run_txn(txn, &mut path.iter())
    }

    fn choose_branches(&self, txn: &Txn, path: &mut Vec<bool>) -> Result<(), Abort> {
        let overlay = Overlay { records: &self.effects.records, disk: self.disk };
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded = succeeded && holds(&self.state.index, &overlay, compare)?;
        }
        path.push(succeeded);
        for op in chosen(txn, succeeded) {
            if let Op::Txn(inner) = op {
                self.choose_branches(inner, path)?;
            }
        }
        Ok(())
    }

    /// Checks each operation of the chosen branches.
    fn check_txn(
        &self,
        txn: &Txn,
        path: &mut std::slice::Iter<'_, bool>,
        check: &dyn Fn(&Self, &Op) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        for op in chosen(txn, path.next().copied().unwrap_or_default()) {
            match op {
                Op::Txn(inner) => self.check_txn(inner, path, check)?,
                op => check(self, op)?,
            }
        }
        Ok(())
    }

    fn run_txn(&mut self, txn: &Txn, path: &mut std::slice::Iter<'_, bool>) -> Result<Response, Abort> {
        let succeeded = path.next().copied().unwrap_or_default();
        let mut responses = Vec::new();
        for op in chosen(txn, succeeded) {
            responses.push(match op {
                Op::Range(range) => self.range(range)?,
                Op::Put(put) => self.put(put)?,
                Op::Delete(delete) => self.delete(delete)?,
                Op::Txn(inner) => self.run_txn(inner, path)?,
            });
        }
        Ok(Response::Txn { succeeded, responses })
    }

    /// A read within a transaction sees what the transaction has written so far.
    fn range(&self, query: &Range) -> Result<Response, Abort> {
        let overlay = Overlay { records: &self.effects.records, disk: self.disk };
        let at = if query.revision > 0 { query.revision } else { self.next().main };
        Ok(Response::Range(find(&self.state.index, query, at).read(query, None, &overlay)?))
    }

    fn compact(&mut self, revision: i64) -> Result<Response, Abort> {
        if revision <= self.state.compacted {
            return Err(Fault::Compacted.into());
        }
        if revision > self.state.revision {
            return Err(Fault::FutureRevision.into());
        }
        self.state.compacted = revision;
        self.effects.removed.extend(self.state.index.compact(revision));
        Ok(Response::Done)
    }

    fn grant(&mut self, id: i64, ttl: i64) -> Result<Response, Abort> {
        if self.state.leases.contains_key(&id) {
            return Err(Fault::LeaseExists.into());
        }
        self.state.grants += 1;
        let grant = Grant { ttl, number: self.state.grants };
        self.state.leases.insert(id, Lease { grant, ..Lease::default() });
        self.effects.leases.push((id, Some(ttl)));
        Ok(Response::Done)
    }

    fn revoke(&mut self, id: i64) -> Result<Response, Abort> {
        let lease = self.state.leases.remove(&id).ok_or(Fault::LeaseNotFound)?;
        self.effects.leases.push((id, None));
        for key in &lease.keys {
            if let Some(live) = self.state.index.live(key) {
                self.delete_key(key, live);
            }
        }
        Ok(Response::Done)
    }
}

fn chosen(txn: &Txn, succeeded: bool) -> &[Op] {
    if succeeded { &txn.success } else { &txn.failure }
}

fn key_value(key: &Bytes, live: Live, value: Bytes) -> KeyValue {
    KeyValue {
        key: key.clone(),
        value,
        create: live.create,
        modified: live.modified.main,
        version: live.version,
        lease: live.lease,
    }
}

#[cfg(test)]
mod tests;

//! Observes the members from inside, and keeps the commit log against which the clients' history is checked.
//!
//! It checks that all members apply the same entries once, in order, with the same outcomes and changes; that
//! revisions have no gaps; and that a restarted member remembers its vote.

use super::{call::text, require, world::World};
use crate::{
    mvcc::{
        command::{KeyValue, Outcome},
        state::Commit,
    },
    types::{LogId, TypeConfig, Vote},
};
use guarantees::{CommitLog, history::Kv};
use openraft::{errors::RaftError, raft::VoteResponse};
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    rc::Rc,
    time::Duration,
};

/// The record of applied entries, changes and votes.
#[derive(Default)]
pub(super) struct Observer {
    /// By index: the log ID, and a hash of the outcomes.
    entries: BTreeMap<u64, (LogId, u64)>,
    /// The changes of each revision, as the first member applied them.
    pub(super) commits: CommitLog,
    /// The keys at the newest revision.
    pub(super) keys: BTreeMap<String, Kv>,
    /// By lease ID: when the first member deleted the lease's keys.
    pub(super) ended_leases: BTreeMap<i64, Duration>,
    /// The newest vote that each member has sent.
    votes: BTreeMap<u64, Vote>,
}

impl Observer {
    pub(super) fn revision(&self) -> i64 {
        self.commits.last_key_value().map_or(1, |(revision, _)| *revision)
    }

    /// The size of all values that were written.
    pub(super) fn written_bytes(&self) -> u64 {
        self.commits.values().flatten().map(|kv| kv.value.len() as u64).sum()
    }

    fn record_entry(&mut self, before: Option<LogId>, id: LogId, outcomes: &[Outcome]) -> Result<(), String> {
        let expect = before.map_or(0, |before| before.index + 1);
        if id.index != expect {
            return Err(format!("entry {id} was applied after {before:?}"));
        }
        let mut hash = DefaultHasher::new();
        format!("{outcomes:?}").hash(&mut hash);
        let now = (id, hash.finish());
        let first = self.entries.entry(id.index).or_insert(now);
        if *first == now { Ok(()) } else { Err(format!("entry {id} came out differently than {}", first.0)) }
    }

    fn record_commit(&mut self, commit: &Commit, at: Duration) -> Result<(), String> {
        let kvs: Vec<Kv> = commit.changes.iter().map(|change| history_kv(&change.kv)).collect();
        let next = self.revision() + 1;
        if commit.revision > next {
            return Err(format!("revision {} came after {}", commit.revision, next - 1));
        }
        if let Some(first) = self.commits.get(&commit.revision) {
            return require(*first == kvs, || {
                format!("revision {} was {first:?} and then {kvs:?}", commit.revision)
            });
        }
        for kv in &kvs {
            if !kv.is_tombstone() {
                self.keys.insert(kv.key.clone(), kv.clone());
            } else if let Some(leased) = self.keys.remove(&kv.key).filter(|kv| kv.lease != 0) {
                self.ended_leases.entry(leased.lease).or_insert(at);
            }
        }
        self.commits.insert(commit.revision, kvs);
        Ok(())
    }

    /// Excuses the votes that a disk has lost when it was set back.
    pub(super) fn forget_votes(&mut self) {
        self.votes.clear();
    }

    /// Checks that the vote on a restarted member's disk is not older than the last that it sent.
    pub(super) fn check_vote(&self, member: u64, vote: Option<Vote>) -> Result<(), String> {
        let sent = self.votes.get(&member).copied();
        if vote >= sent {
            Ok(())
        } else {
            Err(format!("{member:x} sent vote {sent:?}, but its disk has {vote:?}"))
        }
    }
}

fn history_kv(kv: &KeyValue) -> Kv {
    let (key, value) = (text(&kv.key), text(&kv.value));
    Kv { key, value, create: kv.create, modified: kv.modified, version: kv.version, lease: kv.lease }
}

/// Records a member's reply to a vote request.
pub(crate) fn voted(member: u64, reply: &Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>>) {
    let (Some(world), Ok(reply)) = (World::current(), reply) else { return };
    let mut observer = world.observer.borrow_mut();
    let sent = observer.votes.entry(member).or_insert(reply.vote);
    if *sent < reply.vote {
        *sent = reply.vote;
    }
}

fn observe(path: &Path, check: impl FnOnce(&Rc<World>) -> Result<(), String>) {
    let Some(world) = World::current() else { return };
    if let Err(problem) = check(&world) {
        world.fail(format!("host {:?}: {problem}", world.host_of(path)));
    }
}

/// Records that a member applied entry `id` after `before`.
pub(crate) fn applied(path: &Path, before: Option<LogId>, id: LogId, outcomes: &[Outcome]) {
    observe(path, |world| world.observer.borrow_mut().record_entry(before, id, outcomes));
}

/// Counts an installed snapshot.
pub(crate) fn installed(path: &Path) {
    observe(path, |world| {
        world.count("installed-snapshots");
        Ok(())
    });
}

/// Records the changes that a member applied.
pub(crate) fn changed(path: &Path, commits: &[Commit]) {
    let at = simulation::elapsed();
    observe(path, |world| {
        commits.iter().try_for_each(|commit| world.observer.borrow_mut().record_commit(commit, at))
    });
}

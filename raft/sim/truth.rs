//! The committed history as the state machines report it, against which the clients' history is checked.
//!
//! It also checks that all members apply the same entries once, in order, with the same outcomes and changes;
//! that revisions have no gaps; and that a restarted member remembers its vote.

use super::world::World;
use crate::{
    mvcc::{
        command::{KeyValue, Outcome},
        state::Commit,
    },
    types::{LogId, TypeConfig, Vote},
};
use openraft::{errors::RaftError, raft::VoteResponse};
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    rc::Rc,
    time::Duration,
};

/// The changes of a revision, as the first member applied them.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) at: Duration,
    /// The keys after the change; version 0 for a deletion.
    pub(super) kvs: Vec<KeyValue>,
}

/// The record of applied entries, changes and votes.
#[derive(Default)]
pub(super) struct Truth {
    /// By index: the log ID, and a hash of the outcomes.
    entries: BTreeMap<u64, (LogId, u64)>,
    /// The changes of each revision.
    pub(super) commits: BTreeMap<i64, Change>,
    /// The newest vote that each member has sent.
    votes: BTreeMap<u64, Vote>,
}

impl Truth {
    pub(super) fn revision(&self) -> i64 {
        self.commits.last_key_value().map_or(1, |(revision, _)| *revision)
    }

    fn entry(&mut self, before: Option<LogId>, id: LogId, outcomes: &[Outcome]) -> Result<(), String> {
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

    fn commit(&mut self, commit: &Commit, at: Duration) -> Result<(), String> {
        let kvs: Vec<KeyValue> = commit.changes.iter().map(|change| KeyValue::clone(&change.kv)).collect();
        let next = self.revision() + 1;
        if commit.revision > next {
            return Err(format!("revision {} came after {}", commit.revision, next - 1));
        }
        let first = self.commits.entry(commit.revision).or_insert_with(|| Change { at, kvs: kvs.clone() });
        if first.kvs == kvs {
            return Ok(());
        }
        Err(format!("revision {} was {:?} and then {kvs:?}", commit.revision, first.kvs))
    }
}

impl Truth {
    /// Checks that the vote on a restarted member's disk is not older than the last that it sent.
    pub(super) fn remembers(&self, member: u64, vote: Option<Vote>) -> Result<(), String> {
        let told = self.votes.get(&member).copied();
        if vote >= told {
            Ok(())
        } else {
            Err(format!("{member:x} sent vote {told:?}, but its disk has {vote:?}"))
        }
    }
}

/// Records a member's reply to a vote request.
pub(crate) fn voted(member: u64, reply: &Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>>) {
    let (Some(world), Ok(reply)) = (World::current(), reply) else { return };
    let mut truth = world.truth.borrow_mut();
    let told = truth.votes.entry(member).or_insert(reply.vote);
    if *told < reply.vote {
        *told = reply.vote;
    }
}

fn told(path: &Path, tell: impl FnOnce(&Rc<World>) -> Result<(), String>) {
    let Some(world) = World::current() else { return };
    if let Err(problem) = tell(&world) {
        world.broke(format!("seat {:?}: {problem}", world.seat_of(path)));
    }
}

/// Records that a member applied entry `id` after `before`.
pub(crate) fn applied(path: &Path, before: Option<LogId>, id: LogId, outcomes: &[Outcome]) {
    told(path, |world| world.truth.borrow_mut().entry(before, id, outcomes));
}

/// Counts an installed snapshot.
pub(crate) fn installed(path: &Path) {
    told(path, |world| {
        world.count("installed-snapshots");
        Ok(())
    });
}

/// Records the changes that a member applied.
pub(crate) fn changed(path: &Path, commits: &[Commit]) {
    let at = turmoil::sim_elapsed().unwrap_or_default();
    told(path, |world| commits.iter().try_for_each(|commit| world.truth.borrow_mut().commit(commit, at)));
}

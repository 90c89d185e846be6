//! The state machine's data, on disk and in memory. `mvcc/state.rs` defines the commands' effects.
//!
//! Invariants:
//! - A batch of entries, its last index and the revision are written atomically, so a restart neither repeats
//!   nor skips an entry. Batches are not synced: after a crash they are replayed from the log.
//! - Readers see all of a batch or none of it. Its revision is published under the same lock, so neither
//!   readers nor watchers are ever ahead of the other.

mod space;

pub(crate) use space::Space;

use crate::{
    consensus::applier::{self, Applier, Item},
    identity,
    level::Levels,
    mvcc::{
        command::{Alarm, AlarmKind, Fault, KeyValue, Member, Outcome, Range, RangeResult},
        lease::{Grant, Lease},
        query, record,
        revision::{KeyRange, Position, Revision},
        state::{self, Change, Commit, Effects, State, Values},
        watch::Hub,
    },
    storage::{
        copy_mark::CopyMark,
        engine::Engine,
        schema::{self, KV, META, SNAPSHOT, Saved, revision_of},
        scrub::{self, Scrub},
        snapshot::{self, SnapshotData},
        values::Disk,
    },
    types::{Entry, Membership, SnapshotMeta},
    work::{self, Failure, More, Sender, mutant},
};
use openraft::{EntryPayload, entry::RaftEntry};
use platform::threads;
use prometheus_client::metrics::histogram::Histogram;
use std::{
    collections::BTreeSet,
    io,
    num::NonZeroU64,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{oneshot, watch};

/// Bytes of history read at a time for a lagging watcher.
const HISTORY_BYTES: usize = 1 << 20;
/// Up to this many values are read under the state's lock; larger reads release it first.
const MAX_INLINE_VALUES: usize = 16;

pub(crate) struct StateMachine {
    pub(crate) engine: Engine,
    folder: PathBuf,
    pub(crate) levels: Levels,
    inner: RwLock<Inner>,
    /// Keeps records from being deleted while they are read. A reader that has released `inner` holds it
    /// shared, and deleting records takes it exclusively. Never lock it before `inner`.
    removing: Arc<RwLock<()>>,
    hub: Hub,
    meter: space::Meter,
    applied: watch::Sender<u64>,
    pub(crate) copy_mark: CopyMark,
    /// A copy of the removed member IDs, for callers that must not wait for `inner`.
    removed: RwLock<BTreeSet<u64>>,
    /// The folder for incoming snapshots.
    pub(crate) spool: PathBuf,
    scrub: Sender<Scrub>,
    /// The error that stopped the apply thread.
    pub(crate) failure: Failure,
    /// The durations of writing applied entries to the database, in seconds.
    pub(crate) commits: Histogram,
}

struct Inner {
    state: State,
    saved: Saved,
}

#[derive(Debug)]
pub(crate) enum HistoryError {
    /// The history is compacted up to this revision.
    Compacted(i64),
    Disk(io::Error),
}

impl From<io::Error> for HistoryError {
    fn from(error: io::Error) -> Self {
        Self::Disk(error)
    }
}

impl StateMachine {
    /// Opens or creates the state and starts its threads. `supported` is the highest supported cluster level.
    pub(crate) fn open(folder: &Path, supported: u32) -> io::Result<(Arc<Self>, Applier)> {
        let spool = folder.join("snap");
        std::fs::create_dir_all(&spool)?;
        let engine = schema::open(folder)?;
        snapshot::resume(&engine, &spool)?;
        let (state, saved) = schema::load(&engine)?;
        let levels = Levels::new(supported);
        identity::record_level(folder, &levels, state.level)?;
        let mut inner = Inner { state, saved };
        let garbage = inner.state.index.compact(inner.state.compacted);
        let removing: Arc<RwLock<()>> = Arc::default();
        let scrubbed = engine.clone();
        let exclusive = removing.clone();
        let scrub = work::spawn("scrub", move |first, _: More<'_, _>| {
            scrub::delete_records(&scrubbed, &exclusive, first)
        })?;
        let machine = Arc::new(Self {
            removed: RwLock::new(inner.saved.removed.clone()),
            hub: Hub::new(inner.state.revision),
            meter: space::Meter::default(),
            applied: watch::Sender::new(inner.saved.applied.map_or(0, |id| id.index)),
            copy_mark: CopyMark::new(folder),
            engine,
            folder: folder.into(),
            levels,
            inner: RwLock::new(inner),
            removing,
            spool,
            scrub,
            failure: Failure::default(),
            commits: crate::metrics::disk_seconds(),
        });
        machine.meter.update(&mut machine.write().state);
        machine.scrub(garbage);
        let thread = machine.clone();
        let jobs = work::spawn("apply", move |first, more| applier::run_jobs(&thread, first, more))?;
        Ok((machine.clone(), Applier::new(machine, jobs)))
    }

    fn scrub(&self, removed: Vec<Revision>) {
        if !removed.is_empty() {
            // Fails only if the scrub thread has stopped after an error, which it has logged.
            let _ = self.scrub.send(Scrub { removed, done: None });
        }
    }

    /// Waits until the records of earlier compactions are deleted from disk.
    pub(crate) async fn wait_scrubbed(&self) -> io::Result<()> {
        let (done, waiter) = oneshot::channel();
        let stopped = || io::Error::other("compacted records cannot be removed");
        self.scrub.send(Scrub { removed: Vec::new(), done: Some(done) }).map_err(|_| stopped())?;
        waiter.await.map_err(|_| stopped())
    }

    fn read(&self) -> RwLockReadGuard<'_, Inner> {
        self.inner.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Inner> {
        self.inner.write()
    }

    /// Prevents the removal of records while the guard is held.
    fn pin_records(&self) -> RwLockReadGuard<'_, ()> {
        self.removing.read()
    }

    /// Whether a reader would get the locks without waiting.
    pub(crate) fn is_idle(&self) -> bool {
        self.inner.try_read().is_some() && self.removing.try_read().is_some()
    }

    /// Waits until an entry is applied, or the state machine is dropped.
    pub(crate) fn wait_applied(&self, index: u64) -> impl Future<Output = ()> + use<> {
        let mut applied = self.applied.subscribe();
        async move { drop(applied.wait_for(|applied| *applied >= index).await) }
    }

    /// The recent changes, for watchers.
    pub(crate) fn hub(&self) -> &Hub {
        &self.hub
    }

    /// The index of the last entry applied.
    pub(crate) fn applied(&self) -> u64 {
        *self.applied.borrow()
    }

    pub(crate) fn revision(&self) -> i64 {
        self.hub.revision()
    }

    pub(crate) fn compacted(&self) -> i64 {
        self.read().state.compacted
    }

    /// Answers a read, with the revision it was answered at.
    pub(crate) fn range(
        &self,
        query: &Range,
        max_bytes: Option<NonZeroU64>,
    ) -> io::Result<(i64, Result<RangeResult, Fault>)> {
        let inner = self.read();
        let revision = inner.state.revision;
        if let Err(fault) = query::check_revision(&inner.state, query.revision) {
            return Ok((revision, Err(fault)));
        }
        let at = if query.revision > 0 { query.revision } else { revision };
        let found = query::find(&inner.state.index, query, at);
        if found.len() <= MAX_INLINE_VALUES {
            return Ok((revision, Ok(found.read(query, max_bytes, &Disk(&self.engine))?)));
        }
        let _pinned = self.pin_records();
        drop(inner);
        Ok((revision, Ok(found.read(query, max_bytes, &Disk(&self.engine))?)))
    }

    /// A key's value before a change. `None` if it had none or that value is compacted.
    pub(crate) fn previous_value(&self, change: &Change) -> io::Result<Option<Arc<KeyValue>>> {
        change.prev.map_or(Ok(None), |prev| Disk(&self.engine).load(prev))
    }

    /// The changes from a revision on: whole revisions, about [`HISTORY_BYTES`] at a time.
    pub(crate) fn history(&self, from: i64) -> Result<Vec<Commit>, HistoryError> {
        let there =
            |compacted| if from < compacted { Err(HistoryError::Compacted(compacted)) } else { Ok(()) };
        // Release the lock before reading the disk.
        let view = {
            let inner = self.read();
            there(inner.state.compacted)?;
            self.engine.view()
        };
        let (mut records, mut bytes) = (Vec::<(Revision, KeyValue)>::new(), 0);
        view.scan(KV, &Revision { main: from, sub: 0 }.to_bytes(), &mut |key, value| {
            let at = revision_of(key)?;
            if bytes > HISTORY_BYTES && records.last().is_some_and(|(last, _)| last.main != at.main) {
                return Ok(false);
            }
            bytes += value.len();
            records.push((at, record::decode(value)?));
            Ok(true)
        })?;
        let inner = self.read();
        there(inner.state.compacted)?;
        if mutant!(SkipsCompacted) {
            records.retain(|(at, _)| at.main > inner.state.compacted);
        }
        let mut commits: Vec<Commit> = Vec::new();
        for (at, kv) in records {
            if commits.last().is_none_or(|last| last.revision != at.main) {
                commits.push(Commit { revision: at.main, changes: Vec::new() });
            }
            let prev = if kv.create < at.main { inner.state.index.before(&kv.key, at) } else { None };
            if let Some(commit) = commits.last_mut()
                && inner.state.index.has_revision(&kv.key, at)
            {
                commit.changes.push(Change { kv: Arc::new(kv), prev });
            }
        }
        Ok(commits)
    }

    /// All leases with their grants.
    pub(crate) async fn leases(self: &Arc<Self>) -> io::Result<Vec<(i64, Grant)>> {
        self.with_state(|state| state.leases.iter().map(|(id, lease)| (*id, lease.grant)).collect()).await
    }

    pub(crate) fn lease(&self, id: i64) -> Option<Lease> {
        self.read().state.leases.get(&id).cloned()
    }

    /// Runs `f` on the state: inline if the lock is free, otherwise on a blocking thread.
    pub(crate) async fn with_state<T: Send + 'static>(
        self: &Arc<Self>,
        f: impl FnOnce(&State) -> T + Send + 'static,
    ) -> io::Result<T> {
        if let Some(inner) = self.inner.try_read() {
            return Ok(f(&inner.state));
        }
        let machine = self.clone();
        threads::blocking(move || f(&machine.read().state)).await
    }

    /// The members that have published their identity.
    pub(crate) fn members(&self) -> Vec<Member> {
        self.read().state.members.values().cloned().collect()
    }

    pub(crate) fn is_removed(&self, id: u64) -> bool {
        self.removed.read().contains(&id)
    }

    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        self.read().state.alarms.iter().copied().collect()
    }

    /// Whether the CORRUPT alarm is raised.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.read().state.alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt)
    }

    /// Whether the cluster refuses writes for lack of space, or member `id` has a full disk.
    pub(crate) fn is_full(&self, id: u64) -> bool {
        let state = &self.read().state;
        state.is_full() || state.alarms.contains(&Alarm { kind: AlarmKind::DiskFull, member: id })
    }

    /// The metadata of the latest batch.
    pub(crate) fn saved(&self) -> Saved {
        self.read().saved.clone()
    }

    /// The last applied index, with its revision and time.
    pub(crate) fn position(&self) -> Position {
        let inner = self.read();
        let index = inner.saved.applied.map_or(0, |id| id.index);
        Position { index, revision: inner.state.revision, time: inner.state.time }
    }

    /// Hashes the records visible at `revision` (0: the latest), so compaction up to there does not change
    /// the hash. Returns the hash, the hashed revision and the compacted revision.
    pub(crate) fn hash(&self, revision: i64) -> io::Result<Result<(u32, i64, i64), Fault>> {
        use sha2::Digest;
        let inner = self.read();
        if let Err(fault) = query::check_revision(&inner.state, revision) {
            return Ok(Err(fault));
        }
        let at = if revision > 0 { revision } else { inner.state.revision };
        let compacted = inner.state.compacted;
        let mut seen: Vec<Revision> =
            inner.state.index.range(&KeyRange::all(), at).map(|(_, at)| at).collect();
        let view = self.engine.view();
        // Release the lock before reading the disk.
        drop(inner);
        seen.sort_unstable();
        let mut seen = seen.into_iter().peekable();
        let mut hash = sha2::Sha256::new();
        view.scan(KV, &[], &mut |key, value| {
            if seen.next_if_eq(&revision_of(key)?).is_some() {
                hash.update(key);
                hash.update(value);
            }
            Ok(seen.peek().is_some())
        })?;
        let digest = hash.finalize();
        Ok(Ok((u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]), at, compacted)))
    }

    /// Applies log entries in one atomic batch and sends their outcomes.
    pub(crate) fn apply(&self, entries: Vec<Item>) -> io::Result<()> {
        self.apply_to(self.write(), entries)
    }

    /// As [`StateMachine::apply`], but returns the entries unapplied if it would wait for readers or the
    /// disk.
    pub(crate) fn try_apply(&self, entries: Vec<Item>) -> io::Result<Option<Vec<Item>>> {
        if self.engine.may_stall() {
            return Ok(Some(entries));
        }
        match self.inner.try_write() {
            Some(inner) => self.apply_to(inner, entries).map(|()| None),
            None => Ok(Some(entries)),
        }
    }

    fn apply_to(&self, mut inner: RwLockWriteGuard<'_, Inner>, entries: Vec<Item>) -> io::Result<()> {
        let mut effects = Effects::default();
        let mut replies = Vec::new();
        for (entry, responder) in entries {
            #[cfg(test)]
            let (before, id) = (inner.saved.applied, entry.log_id());
            let outcomes = self.apply_entry(&mut inner, entry, &mut effects)?;
            #[cfg(test)]
            crate::sim::observer::applied(&self.spool, before, id, &outcomes);
            replies.extend(responder.map(|responder| (responder, outcomes)));
        }
        let revision = inner.state.revision;
        inner.saved.revision = revision;
        inner.saved.compacted = inner.state.compacted;
        if let Some(level) = effects.level {
            identity::record_level(&self.folder, &self.levels, level)?;
        }
        let begun = std::time::Instant::now();
        schema::write(&self.engine, &effects, &inner.saved)?;
        self.commits.observe(begun.elapsed().as_secs_f64());
        self.meter.update(&mut inner.state);
        let index = inner.saved.applied.map_or(0, |id| id.index);
        if !effects.removed_members.is_empty() {
            self.notify_removed(&inner.saved);
        }
        #[cfg(test)]
        crate::sim::observer::changed(&self.spool, &effects.commits);
        if effects.skipped {
            self.hub.reset(revision);
        } else {
            self.hub.publish(effects.commits);
        }
        drop(inner);
        self.scrub(effects.removed);
        self.applied.send_replace(index);
        for (responder, outcomes) in replies {
            responder.send(outcomes);
        }
        Ok(())
    }

    fn notify_removed(&self, saved: &Saved) {
        *self.removed.write() = saved.removed.clone();
    }

    fn apply_entry(
        &self,
        inner: &mut Inner,
        entry: Entry,
        effects: &mut Effects,
    ) -> io::Result<Vec<Outcome>> {
        let id = entry.log_id();
        inner.state.sums.enter(id.index);
        let mut outcomes = Vec::new();
        match entry.payload {
            EntryPayload::Normal(batch) => {
                state::advance_time(&mut inner.state, batch.time, effects);
                let commands = batch.commands.open()?;
                outcomes.reserve_exact(commands.len());
                for command in &commands {
                    outcomes.push(state::apply(&mut inner.state, &Disk(&self.engine), command, effects)?);
                }
            }
            EntryPayload::Membership(members) => {
                let membership = Membership::new(Some(id), members);
                let left: BTreeSet<u64> = membership.nodes().map(|(id, _)| *id).collect();
                let before = inner.saved.membership.nodes().map(|(id, _)| *id);
                let removed: Vec<u64> = before.filter(|id| !left.contains(id)).collect();
                for id in &removed {
                    inner.state.members.remove(id);
                    // Only the removed member itself would have cleared this alarm.
                    let alarm = Alarm { kind: AlarmKind::DiskFull, member: *id };
                    if inner.state.alarms.remove(&alarm) {
                        effects.alarms.push((alarm, false));
                    }
                }
                inner.state.voters = membership.voter_ids().collect();
                effects.removed_members.extend(&removed);
                inner.saved.removed.extend(removed);
                inner.saved.membership = membership;
            }
            EntryPayload::Blank => {}
        }
        inner.saved.applied = Some(id);
        Ok(outcomes)
    }

    /// Replaces the state with a snapshot. Readers wait meanwhile.
    pub(crate) fn install(&self, meta: &SnapshotMeta, data: SnapshotData) -> io::Result<()> {
        if mutant!(PanicsOnSnapshots) && self.revision() > 1 && self.hub.since(self.revision()).is_none() {
            panic!("a second state within a short time");
        }
        let file = snapshot::spool(data, &self.spool)?;
        let mut inner = self.write();
        let exclusive = self.removing.write();
        self.copy_mark.set()?;
        snapshot::install(&self.engine, meta, &file)?;
        let (state, saved) = schema::load(&self.engine)?;
        // Before the load, an earlier scrub could delete a tombstone whose value the snapshot has brought back.
        drop(exclusive);
        identity::record_level(&self.folder, &self.levels, state.level)?;
        let index = saved.applied.map_or(0, |id| id.index);
        *inner = Inner { state, saved };
        let compacted = inner.state.compacted;
        let garbage = inner.state.index.compact(compacted);
        self.meter.replace(&mut inner.state);
        self.notify_removed(&inner.saved);
        if !mutant!(InstallsSilently) {
            self.hub.reset(inner.state.revision);
        }
        drop(inner);
        self.scrub(garbage);
        #[cfg(test)]
        crate::sim::observer::installed(&self.spool);
        self.applied.send_replace(index);
        Ok(())
    }

    /// Syncs everything applied, so that the log up to there may be purged.
    pub(crate) fn sync(&self) -> io::Result<Saved> {
        let saved = self.saved();
        let mut batch = self.engine.batch();
        batch.put(META, SNAPSHOT, &[])?;
        batch.write()?;
        if !mutant!(CutsUnsettled) {
            self.engine.sync()?;
        }
        Ok(saved)
    }

    /// Whether the log may have been purged, in which case a peer may need a snapshot.
    pub(crate) fn has_snapshot(&self) -> io::Result<bool> {
        Ok(self.engine.get(META, SNAPSHOT)?.is_some())
    }
}

#[cfg(test)]
mod tests;

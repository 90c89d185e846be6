//! openraft's handle to the state machine, and the thread that applies entries.
//!
//! Invariants:
//! - Entries are applied in log order: by the apply thread, or inline if they are few and cheap, the queue is
//!   empty and nothing would block.
//! - openraft counts queued entries as applied. The queue is bounded, and [`StateMachine::applied`] has the
//!   real index.
//! - After an error nothing more is applied and the member stops.

use crate::{
    consensus::state_machine::StateMachine,
    mvcc::command::{Command, Op, Txn},
    storage::snapshot::{self, Snapshot, SnapshotData},
    types::{Entry, LogId, Membership, SnapshotMeta, TypeConfig},
    work::{More, Sender},
};
use futures::{Stream, TryStreamExt};
use openraft::{
    EntryPayload, RaftSnapshotBuilder,
    storage::{ApplyResponder, EntryResponder, RaftStateMachine},
};
use platform::threads;
use std::{io, ops::ControlFlow, sync::Arc};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// A batch of entries to apply is full once it holds this many commands.
const MAX_BATCH_COMMANDS: usize = 512;
/// Maximum number of commands applied inline, on openraft's thread.
const MAX_INLINE_COMMANDS: usize = 4;
/// Maximum number of comparisons and operations in a transaction that is applied inline.
const MAX_INLINE_OPS: usize = 16;
/// Maximum number of chunks in the apply queue.
const MAX_QUEUED_CHUNKS: usize = 16;

pub(crate) type Raft = openraft::Raft<TypeConfig, Applier>;

type Done = oneshot::Sender<io::Result<()>>;

/// A log entry, and the responder for its outcome if a client is waiting.
pub(crate) type Item = (Entry, Option<ApplyResponder<TypeConfig>>);

/// A job for the apply thread.
pub(crate) enum Job {
    Apply(Vec<Item>, OwnedSemaphorePermit),
    Install(SnapshotMeta, SnapshotData, Done),
    /// Signals that all earlier jobs are done.
    Barrier(Done),
}

/// One iteration of the apply thread. Stops the thread if a job fails.
pub(crate) fn run_jobs(machine: &StateMachine, first: Job, more: More<'_, Job>) -> ControlFlow<()> {
    let mut next = Some(first);
    while let Some(job) = next.take() {
        let result = match job {
            Job::Apply(entries, _permit) => {
                let (entries, other) = merge_queued(entries, more);
                next = other;
                // Record the failure before the permit is released, or later entries would be applied inline,
                // after a gap.
                machine.apply(entries).inspect_err(|error| machine.failure.set("the state", error))
            }
            Job::Install(meta, data, done) => {
                // Record the failure before openraft learns of it and stops the member.
                let installed = machine.install(&meta, data);
                answer(done, installed.inspect_err(|error| machine.failure.set("the state", error)))
            }
            Job::Barrier(done) => answer(done, Ok(())),
        };
        if let Err(error) = result {
            machine.failure.set("the state", &error);
            return ControlFlow::Break(());
        }
    }
    ControlFlow::Continue(())
}

/// Merges further queued entries into the batch. Also returns the first job that does not fit.
fn merge_queued(mut entries: Vec<Item>, more: More<'_, Job>) -> (Vec<Item>, Option<Job>) {
    while let Some(job) = more() {
        match job {
            Job::Apply(more, _permit)
                if total_commands(&entries) + total_commands(&more) <= MAX_BATCH_COMMANDS =>
            {
                entries.extend(more)
            }
            other => return (entries, Some(other)),
        }
    }
    (entries, None)
}

/// The number of commands in an entry; 1 for blank and membership entries.
fn command_count((entry, _): &Item) -> usize {
    match &entry.payload {
        EntryPayload::Normal(batch) => batch.commands.count,
        _ => 1,
    }
}

fn total_commands(entries: &[Item]) -> usize {
    entries.iter().map(command_count).sum()
}

/// Whether the entries cost little, however large the state is. Heartbeats wait while entries are applied inline.
fn are_cheap(entries: &[Item]) -> bool {
    let is_cheap_entry = |(entry, _): &Item| match &entry.payload {
        EntryPayload::Normal(batch) => batch.commands.open().is_ok_and(|all| all.iter().all(is_cheap)),
        _ => true,
    };
    total_commands(entries) <= MAX_INLINE_COMMANDS && entries.iter().all(is_cheap_entry)
}

/// Whether a command touches only a few keys, and syncs no file.
fn is_cheap(command: &Command) -> bool {
    let is_one_key = |op: &Op| match op {
        Op::Put(_) => true,
        Op::Range(range) => range.end.is_empty(),
        Op::Delete(delete) => delete.end.is_empty(),
        Op::Txn(_) => false,
    };
    match command {
        Command::Put(_) | Command::Grant { .. } => true,
        Command::Delete(delete) => delete.end.is_empty(),
        Command::Txn(Txn { compare, success, failure }) => {
            compare.len() + success.len() + failure.len() <= MAX_INLINE_OPS
                && compare.iter().all(|compare| compare.end.is_empty())
                && success.iter().chain(failure).all(is_one_key)
        }
        _ => false,
    }
}

fn answer(done: Done, result: io::Result<()>) -> io::Result<()> {
    let copy = match &result {
        Ok(()) => Ok(()),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    };
    // The receiver is gone only during shutdown.
    let _ = done.send(copy);
    result
}

/// openraft's handle to the apply thread.
#[derive(Clone)]
pub(crate) struct Applier {
    machine: Arc<StateMachine>,
    jobs: Sender<Job>,
    permits: Arc<Semaphore>,
}

impl Applier {
    pub(crate) fn new(machine: Arc<StateMachine>, jobs: Sender<Job>) -> Self {
        Self { machine, jobs, permits: Arc::new(Semaphore::new(MAX_QUEUED_CHUNKS)) }
    }

    /// Whether the apply thread has finished all entries: a job holds its permit until it is done.
    fn is_idle(&self) -> bool {
        self.permits.available_permits() == MAX_QUEUED_CHUNKS && self.machine.failure.get().is_none()
    }

    /// Queues `job`, unless an earlier job has failed. The explicit check is needed because the queue closes
    /// only shortly after a failure.
    fn send(&self, job: Job) -> io::Result<()> {
        let is_sent = self.machine.failure.get().is_none() && self.jobs.send(job).is_ok();
        if is_sent { Ok(()) } else { Err(self.machine.failure.stopped()) }
    }

    async fn job(&self, make: impl FnOnce(Done) -> Job) -> io::Result<()> {
        let (done, waiter) = oneshot::channel();
        self.send(make(done))?;
        waiter.await.map_err(|_| self.machine.failure.stopped())?
    }
}

/// Collects the next batch of entries to apply.
async fn next<S>(entries: &mut S) -> io::Result<Option<Vec<Item>>>
where
    S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin,
{
    let mut chunk = Vec::new();
    let mut commands = 0;
    while commands < MAX_BATCH_COMMANDS
        && let Some(entry) = entries.try_next().await?
    {
        commands += command_count(&entry);
        chunk.push(entry);
    }
    Ok(if chunk.is_empty() { None } else { Some(chunk) })
}

impl RaftStateMachine<TypeConfig> for Applier {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        self.job(Job::Barrier).await?;
        let saved = self.machine.saved();
        Ok((saved.applied, saved.membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        while let Some(mut chunk) = next(&mut entries).await? {
            if self.is_idle() && are_cheap(&chunk) {
                chunk = match self
                    .machine
                    .try_apply(chunk)
                    .inspect_err(|error| self.machine.failure.set("the state", error))?
                {
                    Some(chunk) => chunk,
                    None => continue,
                };
            }
            let permit = self.permits.clone().acquire_owned().await.map_err(io::Error::other)?;
            self.send(Job::Apply(chunk, permit))?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let meta = meta.clone();
        self.job(|done| Job::Install(meta, snapshot, done)).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let machine = self.machine.clone();
        let asked = machine.clone();
        if !threads::blocking(move || asked.has_snapshot()).await.flatten()? {
            return Ok(None);
        }
        snapshot::live(machine.engine.clone()).await.map(Some)
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Applier {
    type SnapshotData = SnapshotData;

    /// The state on disk serves as the snapshot, so it only has to be synced. It is read when it is sent.
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        // openraft expects the snapshot to include the entries that are still queued.
        self.job(Job::Barrier).await?;
        let machine = self.machine.clone();
        let saved = threads::blocking(move || machine.sync()).await?;
        // openraft keeps only an error's text.
        let saved = saved.inspect_err(|error| self.machine.failure.set("the state", error))?;
        let mut snapshot = snapshot::live(self.machine.engine.clone()).await?;
        snapshot.meta.last_log_id = saved.applied;
        snapshot.meta.last_membership = saved.membership;
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::command::{Batch, Compare, Comparison, Delete, Put, Range, Target};
    use openraft::entry::RaftEntry;

    #[test]
    fn only_commands_on_a_few_keys_are_applied_inline() {
        let check = |commands: &[Command], expect: bool| {
            let batch = Batch { time: 0, commands: commands.iter().cloned().collect() };
            let entry = Entry::new_normal(openraft::testing::log_id::<TypeConfig>(1, 1, 1), batch);
            assert_eq!(are_cheap(&[(entry, None)]), expect, "{commands:?}");
        };
        let put = || Command::Put(Put::default());
        let txn = |compare, failure| Command::Txn(Txn { compare, success: Vec::new(), failure });
        for (end, expect) in [("", true), ("z", false)] {
            let delete = Delete { end: end.into(), ..Delete::default() };
            let (comparison, target) = (Comparison::Equal, Target::Modified(1));
            let compare = Compare { key: "a".into(), end: end.into(), comparison, target };
            check(&[put(), Command::Delete(delete.clone())], expect);
            check(&[txn(vec![compare], Vec::new())], expect);
            check(&[txn(Vec::new(), vec![Op::Delete(delete)])], expect);
            check(&[txn(Vec::new(), vec![Op::Range(Range { end: end.into(), ..Range::default() })])], expect);
        }
        check(&[txn(Vec::new(), vec![Op::Put(Put::default()); MAX_INLINE_OPS + 1])], false);
        check(&vec![put(); MAX_INLINE_COMMANDS + 1], false);
        for costly in [Command::Compact(1), Command::Revoke(1), Command::Skip(1), Command::Level(3)] {
            check(&[costly], false);
        }
    }
}

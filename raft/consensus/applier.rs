//! openraft's handle to the state, and the thread behind it.
//!
//! Keeps true: the state is changed in the log's order, by one thread, or at once by openraft's when there is little
//! to do, nothing in line before it and nobody to wait for; otherwise openraft does not wait until entries are
//! applied: what it takes for applied is on its way here, boundedly much of it. What is applied in truth,
//! [`StateMachine::applied`] tells. After an error nothing more is applied and the member stops.

use crate::{
    consensus::state_machine::StateMachine,
    storage::snapshot::{self, Snapshot, SnapshotData},
    types::{Entry, LogId, Membership, SnapshotMeta, TypeConfig},
    work::{self, More, Sender},
};
use futures::{Stream, TryStreamExt};
use openraft::{
    EntryPayload, RaftSnapshotBuilder,
    storage::{ApplyResponder, EntryResponder, RaftStateMachine},
};
use std::{io, ops::ControlFlow, sync::Arc};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// Commands of log entries after which a batch to be applied is full.
const BATCH: usize = 512;
/// Commands applied at once, at most.
const FEW: usize = 4;
/// Chunks of entries in line to be applied, at most.
const BACKLOG: usize = 16;

/// The group, with this state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, Applier>;

type Done = oneshot::Sender<io::Result<()>>;

/// A log entry, and who waits for what comes of it.
pub(crate) type Item = (Entry, Option<ApplyResponder<TypeConfig>>);

/// What the one thread that changes the state is asked to do.
pub(crate) enum Job {
    Apply(Vec<Item>, OwnedSemaphorePermit),
    Install(SnapshotMeta, SnapshotData, Done),
    /// Only to tell that everything before it is done.
    Barrier(Done),
}

/// The thread's turn: does jobs until one fails.
pub(crate) fn job_turn(machine: &StateMachine, first: Job, more: More<'_, Job>) -> ControlFlow<()> {
    let mut next = Some(first);
    while let Some(job) = next.take() {
        let result = match job {
            Job::Apply(entries, _place) => {
                let (entries, other) = gather(entries, more);
                next = other;
                // The failure is known before the place is free, or later entries would be applied at once, after a gap.
                machine.apply(entries).inspect_err(|error| machine.failure.set("the state", error))
            }
            Job::Install(meta, data, done) => answer(done, machine.install(&meta, data)),
            Job::Barrier(done) => answer(done, Ok(())),
        };
        if let Err(error) = result {
            machine.failure.set("the state", &error);
            return ControlFlow::Break(());
        }
    }
    ControlFlow::Continue(())
}

/// What else is in line to be applied goes into the same batch. Returns the first job that does not fit, too.
fn gather(mut entries: Vec<Item>, more: More<'_, Job>) -> (Vec<Item>, Option<Job>) {
    while let Some(job) = more() {
        match job {
            Job::Apply(more, _place) if weight_of_all(&entries) + weight_of_all(&more) <= BATCH => {
                entries.extend(more)
            }
            other => return (entries, Some(other)),
        }
    }
    (entries, None)
}

/// Commands in an entry, or one.
fn weight((entry, _): &Item) -> usize {
    match &entry.payload {
        EntryPayload::Normal(batch) => batch.commands.count,
        _ => 1,
    }
}

fn weight_of_all(entries: &[Item]) -> usize {
    entries.iter().map(weight).sum()
}

fn answer(done: Done, result: io::Result<()>) -> io::Result<()> {
    let told = match &result {
        Ok(()) => Ok(()),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    };
    // Nobody waiting any more means that the group is shutting down.
    let _ = done.send(told);
    result
}

/// openraft's handle to the thread that changes the state.
#[derive(Clone)]
pub(crate) struct Applier {
    machine: Arc<StateMachine>,
    jobs: Sender<Job>,
    places: Arc<Semaphore>,
}

impl Applier {
    /// For a thread that takes these jobs.
    pub(crate) fn new(machine: Arc<StateMachine>, jobs: Sender<Job>) -> Self {
        Self { machine, jobs, places: Arc::new(Semaphore::new(BACKLOG)) }
    }

    /// Whether the thread has done all of its work: a job keeps its place until its end.
    fn is_idle(&self) -> bool {
        self.places.available_permits() == BACKLOG && self.machine.failure.get().is_none()
    }

    /// Puts a job in line, unless one has failed: the thread's queue stays open for a moment after that.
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

/// Entries that are applied together.
async fn next<S>(entries: &mut S) -> io::Result<Option<Vec<Item>>>
where
    S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin,
{
    let (mut chunk, mut commands) = (Vec::new(), 0);
    while commands < BATCH
        && let Some(entry) = entries.try_next().await?
    {
        commands += weight(&entry);
        chunk.push(entry);
    }
    Ok((!chunk.is_empty()).then_some(chunk))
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
            if weight_of_all(&chunk) <= FEW && self.is_idle() {
                chunk = match self
                    .machine
                    .try_apply(chunk)
                    .inspect_err(|error| self.machine.failure.set("the state", error))?
                {
                    Some(chunk) => chunk,
                    None => continue,
                };
            }
            let place = self.places.clone().acquire_owned().await.map_err(io::Error::other)?;
            self.send(Job::Apply(chunk, place))?;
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
        if !work::blocking(move || asked.has_snapshot()).await.flatten()? {
            return Ok(None);
        }
        snapshot::live(machine.engine.clone()).await.map(Some)
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Applier {
    type SnapshotData = SnapshotData;

    /// The state on disk is itself the snapshot: it only has to be safe on the disk. Its bytes are read when they
    /// are sent.
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        // openraft expects everything in it that it takes for applied.
        self.job(Job::Barrier).await?;
        let machine = self.machine.clone();
        let saved = work::blocking(move || machine.settle()).await??;
        let mut snapshot = snapshot::live(self.machine.engine.clone()).await?;
        snapshot.meta.last_log_id = saved.applied;
        snapshot.meta.last_membership = saved.membership;
        Ok(snapshot)
    }
}

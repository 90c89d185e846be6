//! Applies archived log entries to a base, up to a revision or time.
//!
//! Invariants:
//! - Entries are applied once, in order, by the same code as on a member.
//! - The resulting revision is checked against every mark.
//! - A torn or corrupt record ends the replay, which is an error if the goal is not reached yet.

use super::{
    error::BackupError,
    plan::{Goal, RestorePlan},
    report,
};
use crate::{
    archive::{
        folder::Segment,
        segment::{Header, Reader, Record},
    },
    mvcc::{
        command::KeyValue,
        revision::Position,
        state::{self, Effects, State},
    },
    storage::{
        engine::Engine,
        schema::{self, KV, Saved},
        values::Disk,
    },
    types::Entry,
};
use openraft::{EntryPayload, entry::RaftEntry};
use std::{io, path::Path};
use tokio_util::sync::CancellationToken;

/// A batch is written once it has this many commands, or commands of this size.
const BATCH_COMMANDS: usize = 512;
const BATCH_BYTES: usize = 4 << 20;

/// Receives each changed key, with the time of the change in milliseconds since 1970.
pub(super) type Observer<'a> = &'a mut dyn FnMut(i64, &KeyValue);

/// The commands that are applied, but not yet written.
#[derive(Default)]
struct Pending {
    commands: usize,
    bytes: usize,
}

/// A replay in progress.
pub(crate) struct Replay<'a> {
    engine: &'a Engine,
    state: State,
    saved: Saved,
    at: u64,
    effects: Effects,
    pending: Pending,
    /// Every change up to this time has been read.
    complete_until: i64,
    /// The member whose segments are replayed.
    head: Option<Header>,
    observer: Option<Observer<'a>>,
}

impl<'a> Replay<'a> {
    /// `engine` must already hold the state from `plan.base`.
    pub(crate) fn new(engine: &'a Engine, plan: &RestorePlan) -> Result<Self, BackupError> {
        let (state, saved) = schema::load(engine).map_err(|source| damaged(&plan.base.path, source))?;
        let at = saved.applied.map_or(0, |id| id.index);
        // The base of an empty store has its time only in its name.
        let complete_until = plan.base.at.time;
        let effects = Effects::default();
        let pending = Pending::default();
        Ok(Self { engine, state, saved, at, effects, pending, complete_until, head: None, observer: None })
    }

    pub(super) fn observed_by(self, observer: Observer<'a>) -> Self {
        Self { observer: Some(observer), ..self }
    }

    /// Replays up to the goal, and returns the position reached.
    pub(crate) fn run(
        mut self,
        goal: Goal,
        plan: &RestorePlan,
        stop: &CancellationToken,
    ) -> Result<Position, BackupError> {
        let mut there = false;
        for segment in &plan.segments {
            there = self.replay_segment(goal, segment, stop)?;
            if there {
                break;
            }
            if segment.last.is_some_and(|last| last > self.at) {
                let cut = io::Error::new(io::ErrorKind::UnexpectedEof, "its last entries are missing");
                return Err(damaged(&segment.path, cut));
            }
        }
        self.write().map_err(|source| damaged(&plan.base.path, source))?;
        let reached = self.position();
        let complete_until = Position { time: reached.time.max(self.complete_until), ..reached };
        if there || goal.is_reached(complete_until) {
            return Ok(reached);
        }
        let why =
            format!("it ends at revision {} of {}", reached.revision, report::time(complete_until.time));
        Err(BackupError::Unreachable { goal: goal.to_string(), why })
    }

    /// Replays a segment. Returns whether the goal was reached.
    fn replay_segment(
        &mut self,
        goal: Goal,
        segment: &Segment,
        stop: &CancellationToken,
    ) -> Result<bool, BackupError> {
        // An unfinished segment may have a torn tail, which is not an error.
        let ends = |source| match segment.last {
            None => Ok(false),
            Some(_) => Err(damaged(&segment.path, source)),
        };
        let mut reader = match Reader::open(&segment.path) {
            Ok(reader) => reader,
            Err(source) => return ends(source),
        };
        let wrong = |source| damaged(&segment.path, source);
        self.check_header(reader.head).map_err(wrong)?;
        loop {
            if stop.is_cancelled() {
                return Err(BackupError::Interrupted);
            }
            match reader.next() {
                Ok(None) => return Ok(false),
                Ok(Some(record)) => {
                    if self.step(goal, record).map_err(wrong)? {
                        return Ok(true);
                    }
                }
                Err(source) => return ends(source),
            }
        }
    }

    fn check_header(&mut self, head: Header) -> io::Result<()> {
        match self.head.replace(head) {
            Some(other) if other != head => Err(invalid(format!("{head:?} differs from {other:?}"))),
            _ => Ok(()),
        }
    }

    fn position(&self) -> Position {
        Position { index: self.at, revision: self.state.revision, time: self.state.time }
    }

    /// Applies `record`. Returns `true` if the replay had already reached `goal` before this record.
    fn step(&mut self, goal: Goal, record: Record) -> io::Result<bool> {
        match record {
            Record::Mark(at) if at.index == self.at && at.revision != self.state.revision => {
                Err(invalid(format!(
                    "entry {} originally led to revision {}, but the replay reached {}",
                    at.index, at.revision, self.state.revision
                )))
            }
            Record::Mark(at) => {
                self.complete_until = self.complete_until.max(at.time);
                Ok(false)
            }
            Record::Header(_) => Ok(false),
            Record::Entry(entry) if entry.index() <= self.at => Ok(false),
            Record::Entry(entry) if entry.index() != self.at + 1 => {
                Err(invalid(format!("entry {} follows entry {}", entry.index(), self.at)))
            }
            Record::Entry(entry) => self.entry(goal, entry),
        }
    }

    fn entry(&mut self, goal: Goal, entry: Entry) -> io::Result<bool> {
        let index = entry.index();
        if let EntryPayload::Normal(batch) = entry.payload {
            for command in batch.commands.open()? {
                let over = match goal {
                    Goal::Revision(revision) => self.state.revision >= revision,
                    // The state's time never decreases, so all following entries are later too.
                    Goal::Time(time) => batch.time > time,
                    Goal::Latest => false,
                };
                if over {
                    return Ok(true);
                }
                state::advance_time(&mut self.state, batch.time, &mut self.effects);
                let known = self.effects.commits.len();
                state::apply(&mut self.state, &Disk(self.engine), &command, &mut self.effects)?;
                if let Some(observer) = &mut self.observer {
                    let changes = self.effects.commits[known..].iter().flat_map(|commit| &commit.changes);
                    changes.for_each(|change| observer(self.state.time, &change.kv));
                }
            }
            self.pending.commands += batch.commands.count;
            self.pending.bytes += batch.commands.bytes();
        }
        self.at = index;
        if self.pending.commands >= BATCH_COMMANDS || self.pending.bytes >= BATCH_BYTES {
            self.write()?;
        }
        Ok(false)
    }

    fn write(&mut self) -> io::Result<()> {
        let effects = std::mem::take(&mut self.effects);
        self.pending = Pending::default();
        self.saved.revision = self.state.revision;
        self.saved.compacted = self.state.compacted;
        schema::write(self.engine, &effects, &self.saved)?;
        let mut batch = self.engine.batch();
        for revision in &effects.removed {
            batch.delete(KV, &revision.to_bytes())?;
        }
        batch.write()
    }
}

fn damaged(path: &Path, source: io::Error) -> BackupError {
    match source.kind() {
        io::ErrorKind::Unsupported => BackupError::Version { path: path.into(), source },
        _ => BackupError::DamagedArchive { path: path.into(), source },
    }
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

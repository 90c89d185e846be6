//! The disk work of a standby: it takes its volume's snapshots, and makes one of them the data for pods.
//!
//! Invariants:
//! - Only the folder that its label names can change it, and no stream runs while it gets another role.
//! - A failed cycle leaves the last complete snapshot, also if everything is sent anew.
//! - A cycle without changes writes nothing.

mod creation;
pub(crate) mod record;

use std::{
    collections::BTreeMap,
    io::Read,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use meta::rules::local_volume::Location;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use volume_model::{
    disk::Label,
    replication::{Intake, Replication, Span, advance},
};

use self::record::Record;
use super::{btrfs, wire::Reader};
use crate::{
    Error,
    error::Result,
    folders::{Hold, data, folder, image::Image, labels, space::Space, target::Target},
};

/// The number of streams that may fail to apply before everything is requested. One alone may have been damaged.
const MAX_FAILURES: u32 = 2;
/// How often a stream is told to end while other work waits for it.
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(100);
/// The time after a promotion from which new changes show that its switch was given up.
const PROMOTION_LIFETIME: Duration = Duration::from_secs(300);

static STANDBYS: Mutex<BTreeMap<PathBuf, Arc<Standby>>> = Mutex::new(BTreeMap::new());

/// A folder with the role of a standby.
pub(crate) struct Standby {
    root: PathBuf,
    name: String,
    /// Held during any work on the image.
    turn: Mutex<()>,
    /// Notified to end a stream. A node that has lost power does not close its connection.
    pub(crate) interrupted: Notify,
    memory: Mutex<Memory>,
}

/// The facts that are not worth a write.
#[derive(Default)]
struct Memory {
    /// The newest span, with the end that cycles without changes have given it.
    newest: Option<Span>,
    /// The last answer of the volume's machine. At first, it is assumed to have just answered.
    answered: Timestamp,
    is_silent: bool,
    /// Whether other work waits for the turn.
    is_awaited: bool,
    failures: u32,
    error: Option<String>,
}

/// A standby's answer at the start of a cycle.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct State {
    pub(crate) spans: Vec<Span>,
    /// The snapshot to which changes can be applied.
    pub(crate) base: Option<Timestamp>,
}

impl Standby {
    /// `None` if the folder has another role.
    pub(crate) fn find(root: &Path, name: &str) -> Result<Option<Arc<Self>>> {
        Ok(labels::read(root, name)?.and_then(|label| Self::labelled(root, name, &label)))
    }

    /// As [`Self::find`], for a folder whose label is known.
    pub(crate) fn labelled(root: &Path, name: &str, label: &Label) -> Option<Arc<Self>> {
        let new = || {
            let memory = Memory { answered: Timestamp::now(), ..Memory::default() }.into();
            Arc::new(Self {
                root: root.into(),
                name: name.into(),
                turn: Mutex::default(),
                interrupted: Notify::new(),
                memory,
            })
        };
        label.is_standby().then(|| STANDBYS.lock().entry(folder(root, name)).or_insert_with(new).clone())
    }

    fn folder(&self) -> PathBuf {
        folder(&self.root, &self.name)
    }

    /// Ends a running stream, and keeps others away.
    fn take_turn(&self) -> MutexGuard<'_, ()> {
        loop {
            self.memory.lock().is_awaited = true;
            self.interrupted.notify_waiters();
            if let Some(turn) = self.turn.try_lock_for(INTERRUPT_INTERVAL) {
                self.memory.lock().is_awaited = false;
                return turn;
            }
        }
    }

    /// The label, if it permits changes from this folder.
    pub(crate) fn admit(&self, from: &Location) -> Result<Label> {
        labels::read(&self.root, &self.name)?.filter(|label| label.follows(from)).ok_or_else(|| refusal(from))
    }

    fn record(&self) -> Result<Record> {
        let mut record = Record::read(&self.folder())?;
        if let (Some(stored), Some(newest)) = (record.spans.last_mut(), self.memory.lock().newest)
            && stored.from == newest.from
        {
            *stored = newest;
        }
        Ok(record)
    }

    pub(crate) fn report(&self) -> Replication {
        let spans = self.record().inspect_err(|error| self.note_fault(error)).unwrap_or_default().spans;
        let memory = self.memory.lock();
        Replication {
            spans,
            silent_since: memory.is_silent.then_some(memory.answered),
            error: memory.error.clone(),
        }
    }

    pub(crate) fn answered(&self) -> Timestamp {
        self.memory.lock().answered
    }

    /// Notes whether the volume's machine answers now.
    pub(crate) fn note_answer(&self, has_answered: bool) {
        let mut memory = self.memory.lock();
        memory.is_silent = !has_answered;
        if has_answered {
            memory.answered = Timestamp::now();
        }
    }

    fn note_fault(&self, error: &Error) {
        self.memory.lock().error = Some(error.chain());
    }

    /// Begins a cycle. The image is created for the first.
    pub(crate) fn begin(&self, space: &Space, from: &Location) -> Result<State> {
        let _turn = self.take_turn();
        let label = self.admit(from)?;
        self.note_answer(true);
        let hold = creation::open(space, &self.name, &label, from);
        let hold = hold.inspect_err(|error| self.note_fault(error))?;
        let spans = self.record()?.spans;
        let is_usable = |time: &Timestamp| {
            self.memory.lock().failures < MAX_FAILURES
                && btrfs::is_subvolume(Image(&hold.0).moment(*time).path())
        };
        Ok(State { base: spans.last().map(|span| span.from).filter(is_usable), spans })
    }

    /// Ends a cycle. `stream` is read unless the standby has the snapshot of `new`. The moment `keep` stays too.
    pub(crate) fn complete(
        &self,
        space: &Space,
        from: &Location,
        new: Span,
        keep: Option<Timestamp>,
        mut stream: impl Read + Send,
    ) -> Result<()> {
        let _turn = self.turn.lock();
        let label = self.admit(from)?;
        let mut record = self.record()?;
        if record.spans.last().is_none_or(|span| span.from != new.from) {
            let folder = &self.folder();
            let mut target = Target::of_standby(
                space,
                &self.name,
                label.image_bytes(),
                Hold::open(&self.root, &self.name)?,
            );
            let faulty = |error: &Error| self.note_fault(error);
            btrfs::prune(folder, &snapshot_names(folder, &record.spans)).inspect_err(faulty)?;
            withdraw_promotion(folder, &mut record).inspect_err(faulty)?;
            record.spans = advance(&record.spans, new, keep);
            for step in Intake::order() {
                match step {
                    Intake::Receive => self.receive(&mut target, new.from, &mut stream),
                    Intake::Sync => target.sync().inspect_err(faulty),
                    Intake::Record => record.write(folder).inspect_err(faulty),
                    Intake::Prune => {
                        btrfs::prune(folder, &snapshot_names(folder, &record.spans)).inspect_err(faulty)
                    }
                }?;
            }
        }
        *self.memory.lock() = Memory { newest: Some(new), answered: Timestamp::now(), ..Memory::default() };
        Ok(())
    }

    fn receive(
        &self,
        target: &mut Target<'_>,
        time: Timestamp,
        stream: &mut (dyn Read + Send),
    ) -> Result<()> {
        let check = || if self.memory.lock().is_awaited { Err(interruption()) } else { Ok(()) };
        let mut reader = Reader::new(stream, &check);
        let name = btrfs::name(&Image(&target.partial).moment(time));
        let Err(error) = btrfs::receive(target, &name, &mut reader) else { return Ok(()) };
        let mut memory = self.memory.lock();
        if reader.is_cut && !reader.has_source_failed {
            return Err(error);
        }
        if target.has_max_size() && memory.failures < MAX_FAILURES {
            // A whole copy may fit where a difference does not, because that has new holes as zeros.
            memory.failures = MAX_FAILURES;
        } else if target.cannot_grow() || memory.failures >= MAX_FAILURES && !reader.has_source_failed {
            memory.error = Some(error.chain());
        } else {
            memory.failures = memory.failures.saturating_add(1);
        }
        Err(error)
    }

    /// Chooses the data that pods get if the folder becomes the current copy. It stays a standby until then.
    pub(crate) fn promote(&self, moment: Timestamp) -> Result<()> {
        let _turn = self.take_turn();
        if Self::find(&self.root, &self.name)?.is_none() {
            return Err(Error::Volume(format!("local volume {} is no longer a standby", self.name)));
        }
        self.set_data(moment)
    }

    fn set_data(&self, moment: Timestamp) -> Result<()> {
        let hold = Hold::open(&self.root, &self.name)?;
        let spans = self.record()?.spans;
        let chosen = spans.iter().position(|span| span.contains(moment));
        let chosen =
            chosen.ok_or_else(|| Error::Volume(format!("the standby lacks the data of {moment:.3}")))?;
        let names = snapshot_names(&hold.0, &spans);
        btrfs::prune(&hold.0, &names)?;
        btrfs::replace_data(&hold.0, Some(&names[chosen]))?;
        btrfs::prune(&hold.0, &names)?;
        Image(&hold.0).sync()?;
        Record { spans, promoted: Some(Timestamp::now()) }.write(&hold.0)
    }

    /// Readies the image for the label `next`. It gets its newest data, unless a master has chosen others for pods.
    pub(in crate::folders) fn retire(
        &self,
        next: &Label,
        relabel: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        self.end(|| {
            // An earlier request may have done it meanwhile, and pods may be writing.
            if Self::find(&self.root, &self.name)?.is_some() {
                self.prepare_for(next)?;
            }
            relabel()
        })
    }

    fn prepare_for(&self, next: &Label) -> Result<()> {
        let hold = Hold::open(&self.root, &self.name)?;
        let Record { spans, promoted } = self.record()?;
        let incomplete = || Error::Volume(format!("the standby {} has no complete data", self.name));
        if promoted.is_none() || !next.is_current() {
            self.set_data(spans.last().ok_or_else(incomplete)?.to)?;
        }
        btrfs::prune(&hold.0, &snapshot_names(&hold.0, &spans))?;
        if !btrfs::is_subvolume(&data(&hold.0)) {
            return Err(incomplete());
        }
        Image(&hold.0).allow_devices(true)
    }

    /// Runs the work after which the folder is no standby any more.
    pub(in crate::folders) fn end(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let _turn = self.take_turn();
        work()?;
        STANDBYS.lock().remove(&self.folder());
        Ok(())
    }
}

/// Empties the pods' subvolume after a switch that was given up, or after a move from this image. It would keep its blocks.
fn withdraw_promotion(folder: &Path, record: &mut Record) -> Result<()> {
    let is_old =
        |time: &mut Timestamp| Timestamp::now().duration_since(*time).unsigned_abs() > PROMOTION_LIFETIME;
    if record.promoted.take_if(is_old).is_none() {
        return Ok(());
    }
    record.write(folder)?;
    btrfs::replace_data(folder, None)
}

/// The answer to a folder that may not send changes. It tells nothing about this node's folders.
pub(crate) fn refusal(from: &Location) -> Error {
    Error::Forbidden(format!("the node has no such standby of {from}"))
}

pub(crate) fn interruption() -> Error {
    Error::Volume("a later request has ended the cycle".into())
}

fn snapshot_names(folder: &Path, spans: &[Span]) -> Vec<String> {
    spans.iter().map(|span| btrfs::name(&Image(folder).moment(span.from))).collect()
}

//! Takes the space that `sizing` decides on from the node's disk: for claims, for snapshots, and as pods write.
//!
//! Invariants:
//! - A snapshot exists only after its headroom was reserved.
//! - An idle image causes no writes and runs no programs.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use meta::rules::local_volume::Kind;
use parking_lot::Mutex;

use super::{Space, label, name_of};
use crate::{
    Error,
    error::Result,
    folders::{
        Hold, data, entries,
        image::{
            Image, Snapshot,
            sizing::{
                Facts, Level, MIB, MIN_RESIZED_BYTES, Permits, Record, Step, first_limit, with_metadata,
            },
        },
        kind,
    },
};

/// The pause after a step has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);
/// The time for which headroom is kept for the next snapshot, or after shrinking has failed.
const SHRINK_DELAY: Duration = Duration::from_secs(900);
const DEFRAGMENT_INTERVAL: Duration = Duration::from_secs(600);

/// The history of each image, by folder. Its lock serializes the changes of that image.
static HISTORIES: Mutex<BTreeMap<PathBuf, Arc<Mutex<History>>>> = Mutex::new(BTreeMap::new());

/// The recent past of an image.
#[derive(Default)]
struct History {
    /// The level at the last look.
    level: Level,
    /// The free bytes at the last sync, less those that `extend` has promised since.
    unpromised: u64,
    /// The flags that end the copies from its snapshots.
    snapshots: Vec<Weak<AtomicBool>>,
    /// Whether it grew since its files exceeded the limit.
    was_relieved: bool,
    failed: Option<Instant>,
    shrink_delayed: Option<Instant>,
    defragmented: Option<Instant>,
    /// The overhead that defragmenting could not free; the maximum while it runs.
    lasting_overhead: u64,
}

impl History {
    fn of(folder: &Path) -> Arc<Mutex<Self>> {
        HISTORIES.lock().entry(folder.to_owned()).or_default().clone()
    }

    fn permits(&self, image: &Image, facts: Facts) -> Permits {
        let is_undisturbed = image.snapshots().next().is_none() && self.lasting_overhead < u64::MAX;
        let has_risen = facts.content.overhead.saturating_sub(self.lasting_overhead) > facts.record.limit / 4;
        // Defragmenting frees nothing until the snapshot of a standby is replaced.
        let is_pinned = image.has_moments() && !is_within(self.shrink_delayed, RETRY_INTERVAL);
        Permits {
            relief: !self.was_relieved,
            defragment: is_undisturbed
                && !is_pinned
                && has_risen
                && !is_within(self.defragmented, DEFRAGMENT_INTERVAL),
            shrink: is_undisturbed && !is_within(self.shrink_delayed, SHRINK_DELAY),
        }
    }
}

fn is_within(event: Option<Instant>, period: Duration) -> bool {
    event.is_some_and(|event| event.elapsed() < period)
}

impl Space {
    /// Takes a snapshot of a held, mounted image. It is atomic, so it has a state that a loss of power could have left.
    pub(crate) fn snapshot(&self, folder: &Path) -> Result<Snapshot> {
        let image = Image(folder);
        let history = History::of(folder);
        let mut history = history.lock();
        self.before_snapshot(&image, &mut history)?;
        let snapshot = image.snapshot(None)?;
        self.after_snapshot(&image, &mut history, &snapshot).map(|()| snapshot)
    }

    /// Reserves the headroom for a standby's snapshot: before it, and again once it is `taken`. Pods may be paused in between.
    pub(crate) fn reserve_for_moment(&self, folder: &Path, taken: Option<&Snapshot>) -> Result<()> {
        let history = History::of(folder);
        match taken {
            None => self.before_snapshot(&Image(folder), &mut history.lock()),
            Some(snapshot) => self.after_snapshot(&Image(folder), &mut history.lock(), snapshot),
        }
    }

    fn before_snapshot(&self, image: &Image, history: &mut History) -> Result<()> {
        history.shrink_delayed = Some(Instant::now());
        image.sync()?;
        self.reserve_for_snapshot(image)
    }

    /// Pods may have written more in between.
    fn after_snapshot(&self, image: &Image, history: &mut History, snapshot: &Snapshot) -> Result<()> {
        history.snapshots.retain(|flag| flag.strong_count() > 0);
        history.snapshots.push(snapshot.revocation());
        self.reserve_for_snapshot(image)
    }

    fn reserve_for_snapshot(&self, image: &Image) -> Result<()> {
        let mut facts = image.estimate()?;
        if facts.exceeds_limit() {
            facts = image.facts()?;
        }
        let size = facts.size_for_snapshot().map_err(|why| Error::Volume(why.into()))?;
        self.enlarge(image, size).map_err(|error| Error::NoHeadroom(error.chain()))?;
        image.set_record(Record { shared: facts.level.used().next_multiple_of(MIB), ..facts.record })
    }

    /// Enlarges a mounted image that is being filled, until `bytes` more can be written. The caller writes no more
    /// than that before its next call.
    pub(crate) fn extend(&self, folder: &Path, bytes: u64) -> Result<()> {
        let image = Image(folder);
        let history = History::of(folder);
        let mut history = history.lock();
        let mut level = image.level()?;
        level.free = level.free.min(std::mem::take(&mut history.unpromised));
        if level.size_for(bytes).is_some() {
            image.sync()?;
            if let Some(size) = image.level()?.size_for(bytes) {
                self.enlarge(&image, size)?;
                image.set_record(Record { limit: image.level()?.size, is_new: true, ..image.record()? })?;
            }
            level = image.level()?;
        }
        history.unpromised = level.free.saturating_sub(with_metadata(bytes));
        Ok(())
    }

    /// Enlarges an image for a claim of `bytes`, also while pods use it. An interrupted call is completed by the next.
    pub(crate) fn grow(&self, name: &str, bytes: u64) -> Result<()> {
        if Kind::of(name) != Kind::Image {
            return Err(Error::Volume(format!("local volume {name} has no size")));
        }
        let hold = Hold::open(&self.root, name)?;
        let image = Image(&hold.0);
        let history = History::of(&hold.0);
        let _turn = history.lock();
        let Facts { mut record, level, .. } = image.estimate()?;
        let with_same_headroom = level.size.saturating_add(bytes.saturating_sub(record.limit));
        record.claimed = record.claimed.max(bytes);
        record.limit = record.limit.max(bytes);
        self.enlarge(&image, record.size_for_overwrites(level.used()).min(with_same_headroom).max(bytes))?;
        image.set_record(record)
    }

    /// Readies an image for a pod. `bytes` is the size that its claim needs. A pod also starts without headroom.
    pub fn prepare(&self, name: &str, bytes: u64) {
        if Kind::of(name) != Kind::Image {
            return;
        }
        let prepared =
            Hold::open(&self.root, name).and_then(|hold| self.prepare_image(&Image(&hold.0), bytes));
        if let Err(error) = prepared {
            tracing::warn!(
                volume = name,
                error = error.chain(),
                "a local volume may not hold its claim's size"
            );
        }
    }

    fn prepare_image(&self, image: &Image, bytes: u64) -> Result<()> {
        let history = History::of(image.0);
        let _turn = history.lock();
        image.sync()?;
        let Facts { mut record, level, .. } = image.estimate()?;
        let was_new = std::mem::take(&mut record.is_new);
        record.claimed = record.claimed.max(bytes);
        if was_new {
            record.limit = first_limit(record.claimed, level.used());
            // The pod waits for a walk only if the result depends on it.
            if record.limit > record.claimed {
                record.limit = first_limit(record.claimed, image.exact_facts()?.content.files);
            }
            if image.began_as_snapshot()? {
                record.shared = level.used();
            }
        }
        record.limit = record.limit.max(record.claimed);
        image.set_record(record)?;
        let is_within_limit = was_new || level.used() <= record.limit;
        let size = if is_within_limit { record.size_for_overwrites(level.used()) } else { record.limit };
        let enlarged = self.enlarge_as_possible(image, size);
        enlarged.and(image.write_in_place())
    }

    /// Makes `size` bytes of an image usable. Its ballast is used first.
    fn enlarge(&self, image: &Image, size: u64) -> Result<()> {
        image.fill_holes();
        let level = image.level()?;
        if size <= level.size {
            return Ok(());
        }
        let size = size.div_ceil(MIB).saturating_mul(MIB);
        if size > level.size + level.ballast {
            let bytes = size.max(MIN_RESIZED_BYTES).max(image.bytes());
            // Without a record, the file's new size would count as the claim's.
            image.set_record(image.record()?)?;
            let owner = label(&self.root, name_of(image.0));
            self.with(bytes - image.bytes(), owner.as_ref(), || image.allocate(bytes))?;
            image.grow()?;
        }
        image.remove_ballast(size.saturating_sub(image.level()?.size))?;
        // Both steps can give too much. This fails if a pod has taken that already.
        let _ = image.add_ballast(image.level()?.size.saturating_sub(size));
        Ok(())
    }

    /// As [`Self::enlarge`], but takes the space that the disk has before it fails.
    fn enlarge_as_possible(&self, image: &Image, size: u64) -> Result<()> {
        self.enlarge(image, size).inspect_err(|_| {
            let possible = (image.bytes() + self.available()) / MIB * MIB;
            let _ = self.enlarge(image, possible.min(size));
        })
    }

    /// Adjusts the mounted images to their content. Returns whether one has changed since the last call.
    pub fn adjust(&self) -> bool {
        HISTORIES.lock().retain(|folder, history| Arc::strong_count(history) > 1 || folder.exists());
        let mut has_changed = false;
        for folder in
            entries(&self.all()).filter(|folder| kind(folder) == Kind::Image && data(folder).exists())
        {
            match self.adjust_image(&Image(&folder)) {
                Ok(changed) => has_changed |= changed,
                Err(error) => {
                    History::of(&folder).lock().failed = Some(Instant::now());
                    let volume = name_of(&folder);
                    tracing::warn!(
                        volume,
                        error = error.chain(),
                        "a local volume may not hold its claim's size"
                    );
                }
            }
        }
        has_changed
    }

    fn adjust_image(&self, image: &Image) -> Result<bool> {
        if image.holes() > 0 {
            fill_holes(image);
        }
        if image.record()?.is_new {
            return Ok(false);
        }
        let facts = image.facts()?;
        let history = History::of(image.0);
        let Some(mut history) = history.try_lock() else { return Ok(true) };
        let has_changed = std::mem::replace(&mut history.level, facts.level) != facts.level;
        history.was_relieved &= facts.exceeds_limit();
        if !is_within(history.failed, RETRY_INTERVAL)
            && facts.next_step(history.permits(image, facts)).is_some()
        {
            let hold = Hold::open(&self.root, name_of(image.0))?;
            // A step that is only retried is not worth a walk.
            let is_retry = !has_changed && is_within(history.failed, 2 * RETRY_INTERVAL);
            let facts = if is_retry { facts } else { image.exact_facts()? };
            self.take_step(hold, facts, &mut history)?;
        }
        Ok(has_changed)
    }

    fn take_step(&self, hold: Hold, facts: Facts, history: &mut History) -> Result<()> {
        let image = Image(&hold.0);
        let permits = history.permits(&image, facts);
        match facts.next_step(permits) {
            None => Ok(()),
            Some(Step::AddBallast(bytes)) => image.add_ballast(bytes),
            Some(Step::Defragment) => in_background(hold, defragment),
            Some(Step::ShrinkTo(_)) => in_background(hold, shrink),
            Some(Step::GrowTo(size)) => {
                let grown = self.enlarge_as_possible(&image, size);
                history.was_relieved = grown.is_ok() && facts.exceeds_limit();
                let facts = Facts { level: image.level()?, ..facts };
                if facts.is_claim_reduced() {
                    revoke_snapshots(&image, history)?;
                }
                if grown.is_err() && permits.defragment && facts.needs_defragmenting() {
                    in_background(hold, defragment)?;
                }
                grown
            }
        }
    }
}

/// Reserves the blocks again that fstrim(8) has freed. They were promised, so the thresholds do not apply.
fn fill_holes(image: &Image) {
    let history = History::of(image.0);
    if let Some(_turn) = history.try_lock() {
        image.fill_holes();
    }
}

/// Gives the snapshots' space to the pods. One that is being sent cannot be deleted until its copy has ended.
fn revoke_snapshots(image: &Image, history: &mut History) -> Result<()> {
    for flag in history.snapshots.drain(..).filter_map(|flag| flag.upgrade()) {
        flag.store(true, Ordering::Relaxed);
    }
    image.remove_snapshots().and(image.remove_moments(None))
}

/// Starts slow work, for which the other images must not wait.
fn in_background(hold: Hold, work: fn(&Image) -> Result<()>) -> Result<()> {
    let folder = hold.0.clone();
    let run = move || {
        if let Err(error) = work(&Image(&hold.0)) {
            let volume = name_of(&hold.0);
            tracing::warn!(volume, error = error.chain(), "cannot give back a local volume's headroom");
        }
        drop(hold);
    };
    let started = std::thread::Builder::new().name("volume".into()).spawn(run);
    started.map(drop).map_err(Error::file("start a thread for", &folder))
}

/// The image can grow and have snapshots meanwhile.
fn defragment(image: &Image) -> Result<()> {
    let history = History::of(image.0);
    if std::mem::replace(&mut history.lock().lasting_overhead, u64::MAX) == u64::MAX {
        return Ok(());
    }
    let done = image.defragment();
    let content = image.exact_facts().map(|facts| facts.content).unwrap_or_default();
    let mut history = history.lock();
    history.defragmented = Some(Instant::now());
    // After a snapshot in between, the overhead says nothing about the next attempt.
    history.lasting_overhead =
        if is_within(history.shrink_delayed, SHRINK_DELAY) { 0 } else { content.overhead };
    done
}

fn shrink(image: &Image) -> Result<()> {
    let history = History::of(image.0);
    let mut history = history.lock();
    // A snapshot may have come first.
    let facts = image.facts()?;
    let Some(Step::ShrinkTo(size)) = facts.next_step(history.permits(image, facts)) else { return Ok(()) };
    image.set_record(Record { shared: facts.level.used(), ..facts.record })?;
    image.shrink(size).inspect_err(|_| history.shrink_delayed = Some(Instant::now()))
}

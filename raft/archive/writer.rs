//! The only writer of an archive folder. It runs on its own thread; `archive.rs` decides when it writes.
//!
//! Invariants: entries follow each other without a gap, or a new base begins; after an error the folder is
//! reopened, and a torn tail is removed before anything is appended.

use super::{
    folder::{Listing, base_name, last_generation, of_generation, segment_name},
    segment::{Header, Reader, Record, Writer},
    tip::Tip,
};
use crate::{
    backup::file::{Framing, SnapshotFile},
    mvcc::revision::Position,
    types::Entry,
};
use bytes::Bytes;
use openraft::entry::RaftEntry;
use serve::file::sync;
use std::{
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io::{self, BufWriter, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::sync::mpsc;

/// Size after which a segment is closed.
const MAX_SEGMENT_BYTES: u64 = 16 << 20;
/// The time for which entries stay unsynced beside the Raft log, from which they are archived again after a power loss.
/// On another disk they are synced at once, because that disk may outlive the log.
const SYNC_DELAY: Duration = Duration::from_secs(30);
const PARTIAL_BASE: &str = "base.part";

/// Limits of an archive's disk usage, in bytes. 0 is no limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) max_size: u64,
    pub(crate) min_free: u64,
}

/// A folder that is open for writing.
pub(crate) struct FolderWriter {
    folder: PathBuf,
    /// How often the store was set back.
    generation: u64,
    limits: Limits,
    sync_delay: Duration,
    head: Header,
    segment: Option<(u64, Writer)>,
    /// The last archived index. `None` until there is a base.
    end: Option<u64>,
    /// The folder's lock, held until this is dropped.
    _lock: File,
}

impl FolderWriter {
    /// Opens a member's newest folder or creates its `first`, and repairs what a crash left.
    pub(crate) fn open(first: &Path, data_dir: &Path, head: Header, limits: Limits) -> io::Result<Self> {
        let generation = last_generation(first)?;
        let path = of_generation(first, generation);
        let folder = path.as_path();
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        let lock = OpenOptions::new().create(true).append(true).mode(0o600).open(folder.join("lock"))?;
        // Other errors are ignored, so a file system without locks works. The data directory's lock already
        // excludes a second writer.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(io::Error::other("another process is writing to this archive folder"));
        }
        match fs::remove_file(folder.join(PARTIAL_BASE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        for segment in Listing::read(folder)?.segments.iter().filter(|segment| segment.last.is_none()) {
            repair_segment(folder, &segment.path, segment.first)?;
        }
        let end = Listing::read(folder)?.end();
        let is_beside_log = fs::metadata(folder)?.dev() == fs::metadata(data_dir)?.dev();
        let sync_delay = if is_beside_log { SYNC_DELAY } else { Duration::ZERO };
        Ok(Self { folder: path, generation, limits, sync_delay, head, segment: None, end, _lock: lock })
    }

    /// The last archived index. `None` until there is a base.
    pub(crate) fn end(&self) -> Option<u64> {
        self.end
    }

    pub(super) fn tip(&self) -> io::Result<Option<Tip>> {
        Ok(Tip::read(&Listing::read(&self.folder)?))
    }

    /// Continues in an empty folder, and returns the former one.
    pub(super) fn begin_next_folder(&mut self, first: &Path, data_dir: &Path) -> io::Result<PathBuf> {
        // On a file system without locks, this file marks the folder that a master uploads.
        fs::remove_file(self.folder.join("lock"))?;
        DirBuilder::new().mode(0o700).create(of_generation(first, self.generation + 1))?;
        sync(first.parent().unwrap_or(first))?;
        let next = Self::open(first, data_dir, self.head, self.limits)?;
        Ok(std::mem::replace(self, next).folder)
    }

    /// Fails if the file system has less free space than the archive must leave.
    pub(crate) fn check_space(&self) -> io::Result<()> {
        let (found, least) = (platform::current().disk_space(&self.folder)?, self.limits.min_free);
        if found.available >= least {
            return Ok(());
        }
        let why = format!("less than {least} bytes are free (--archive-min-free-bytes)");
        Err(io::Error::new(io::ErrorKind::StorageFull, why))
    }

    /// Returns `false` if a new base is due. None is due if the newest base is at index `last`, or if it is
    /// younger than `age` and the segments after it take at most a quarter of the size limit. Their size
    /// matters because segments can be removed only once a newer base exists.
    pub(crate) fn has_base(&self, age: Duration, last: u64) -> io::Result<bool> {
        let listing = Listing::read(&self.folder)?;
        let Some(base) = listing.bases.last() else { return Ok(false) };
        let made = fs::metadata(&base.path)?.modified()?;
        // If the clock was set back, the base counts as young.
        let is_young = made.elapsed().map_or(true, |elapsed| elapsed < age);
        let log = listing.segments.iter().filter(|segment| segment.first > base.at.index);
        let max = self.limits.max_size;
        let is_short = max == 0 || log.map(|segment| size(&segment.path)).sum::<u64>() <= max / 4;
        Ok(base.at.index == last || (is_young && is_short))
    }

    /// Appends entries, which must follow the last archived one.
    pub(crate) fn append(&mut self, entries: Vec<Entry>) -> io::Result<Option<u64>> {
        for entry in entries {
            let index = entry.index();
            if self.end.is_none_or(|end| end + 1 != index) {
                return Err(io::Error::other(format!("entry {index} does not follow {:?}", self.end)));
            }
            self.segment(index)?.add(&Record::Entry(entry))?;
            self.end = Some(index);
        }
        Ok(self.end)
    }

    /// Closes the current segment when the entries that should follow have already been purged from the Raft
    /// log. A new base must be written next.
    pub(crate) fn close_at_gap(&mut self) -> io::Result<()> {
        self.close_segment()?;
        self.end = None;
        Ok(())
    }

    /// Records the time up to which the archive is complete, and syncs the entries that are due.
    pub(crate) fn mark(&mut self, at: Position) -> io::Result<()> {
        if self.end != Some(at.index) {
            return self.sync(self.sync_delay);
        }
        let writer = self.segment(at.index + 1)?;
        writer.add(&Record::Mark(at))?;
        self.sync(self.sync_delay)?;
        let full = self.segment.as_ref().is_some_and(|(_, writer)| writer.bytes > MAX_SEGMENT_BYTES);
        if full { self.close_segment() } else { Ok(()) }
    }

    /// Syncs the entries if one is older than `delay`.
    pub(crate) fn sync(&mut self, delay: Duration) -> io::Result<()> {
        self.segment.as_mut().map_or(Ok(()), |(_, writer)| writer.sync_entries(delay))
    }

    /// Returns the segment that is being written. If there is none, starts one at log index `first`.
    fn segment(&mut self, first: u64) -> io::Result<&mut Writer> {
        if self.segment.is_none() {
            let writer = Writer::create(&self.folder.join(segment_name(first, None)), self.head)?;
            sync(&self.folder)?;
            self.segment = Some((first, writer));
        }
        let (_, writer) = self.segment.as_mut().ok_or(io::ErrorKind::NotFound)?;
        Ok(writer)
    }

    /// Closes the current segment and gives it its final name.
    fn close_segment(&mut self) -> io::Result<()> {
        let Some((first, mut writer)) = self.segment.take() else { return Ok(()) };
        writer.sync()?;
        rename(&self.folder, first, self.end.filter(|end| *end >= first))
    }

    /// Writes a base and verifies the file. An empty store has no time, so its base gets `asked`. That time must
    /// precede the snapshot, or the base would seem to hold later writes.
    pub(crate) fn base(
        &mut self,
        mut chunks: mpsc::Receiver<io::Result<Bytes>>,
        asked: i64,
    ) -> io::Result<Position> {
        let part = self.folder.join(PARTIAL_BASE);
        let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&part)?;
        let (mut file, mut framing) = (BufWriter::new(file), Framing::default());
        while let Some(chunk) = chunks.blocking_recv() {
            self.check_space()?;
            file.write_all(&framing.chunk(&chunk?)?)?;
        }
        file.write_all(&framing.end())?;
        file.flush()?;
        file.get_ref().sync_all()?;
        let status = SnapshotFile::open(&part, false).map_err(io::Error::other)?.status;
        let index = status.saved.applied.map_or(0, |id| id.index);
        // The time between a set-back store's last write and now belongs to the former folder.
        let is_set_back = self.generation > 0 && Listing::read(&self.folder)?.bases.is_empty();
        let time = if status.time == 0 || is_set_back { status.time.max(asked) } else { status.time };
        let at = Position { index, revision: status.saved.revision, time };
        self.close_segment()?;
        fs::rename(&part, self.folder.join(base_name(at)))?;
        sync(&self.folder)?;
        // If the segments lag behind this base, keep `end`, so that the entries in between are still
        // archived.
        self.end = self.end.or(Some(index));
        Ok(at)
    }

    /// Removes the files that are needed only to restore to a point earlier than `from`. Also removes the
    /// oldest files if the folder exceeds its size limit.
    pub(crate) fn retain(&self, from: Option<i64>) -> io::Result<()> {
        let (listing, max) = (Listing::read(&self.folder)?, self.limits.max_size);
        let fits = if max == 0 { None } else { listing.oldest_time_within(max, size) };
        let Some(from) = from.max(fits) else { return Ok(()) };
        for path in listing.outdated(from) {
            tracing::info!(file = %path.display(), "removing an outdated archive file");
            fs::remove_file(path)?;
        }
        Ok(())
    }
}

/// Truncates a segment's torn tail after a crash, and closes the segment.
fn repair_segment(folder: &Path, path: &Path, first: u64) -> io::Result<()> {
    let (mut last, mut sound) = (None, 0);
    if let Ok(mut reader) = Reader::open(path) {
        // Everything from the first unreadable record on is dropped.
        while let Ok(Some(record)) = reader.next() {
            if let Record::Entry(entry) = record {
                last = Some(entry.index());
            }
        }
        sound = reader.sound;
    }
    if last.is_some() {
        let file = OpenOptions::new().write(true).open(path)?;
        file.set_len(sound)?;
        file.sync_all()?;
    }
    rename(folder, first, last)
}

/// Gives a segment its final name, or deletes it if it has no entries.
fn rename(folder: &Path, first: u64, last: Option<u64>) -> io::Result<()> {
    let part = folder.join(segment_name(first, None));
    match last {
        Some(_) => fs::rename(part, folder.join(segment_name(first, last)))?,
        None => fs::remove_file(part)?,
    }
    sync(folder)
}

fn size(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |file| file.len())
}

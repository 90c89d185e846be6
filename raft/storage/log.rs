//! The Raft log and this member's vote, on disk. The newest entries are also cached in memory (`tail.rs`).
//!
//! Invariants:
//! - One thread writes everything in request order, so an append never overtakes a vote.
//! - Nothing is acknowledged before its fsync. Queued writes share one fsync.
//! - After a failed write the member stops, because it is unknown which bytes are on disk.
//! - The log has no gaps; this is checked at startup.

pub(crate) mod repair;
mod writer;

use crate::{
    mvcc::command::{Batch, Command, RECOVERY_REVISION_BUMP},
    storage::{
        disk_latency::DiskLatency,
        durable_mark::{Mark, Marker},
        engine::{self, Engine, Usage},
        frozen::{self, Frozen},
        tail::Tail,
    },
    types::{Entry, LogId, PeerNode, TypeConfig, Vote},
    work::{Failure, Sender, mutant},
};
use openraft::{
    RaftLogReader,
    entry::RaftEntry,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use platform::{disk::OpenGuard, threads};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::{mpsc, oneshot};
use writer::{Done, Write, write_queued};

const META: &str = "meta";
const LOG: &str = "log";
const FAMILIES: &[&str] = &[META, LOG];
const VOTE: &[u8] = b"vote";
const PURGED: &[u8] = b"purged";
const COMMITTED: &[u8] = b"committed";

/// Bytes of entries read for one message to a peer.
const MAX_READ_BYTES: usize = 2 << 20;

/// Handle to the log; clones are readers and writers of the same one.
#[derive(Clone)]
pub(crate) struct Log {
    shared: Arc<Shared>,
    writer: Sender<Write>,
}

struct Shared {
    engine: Engine,
    tail: RwLock<Tail>,
    /// The first index that is not purged. Earlier entries may still be on disk.
    first: AtomicU64,
    /// The commit index, held here until the next append writes it. Storing it only speeds up a restart.
    committed: Mutex<Option<LogId>>,
    fsync: Box<dyn Fn(std::time::Duration) + Send + Sync>,
    disk_latency: Arc<DiskLatency>,
    marked: bool,
    failure: Failure,
}

impl Log {
    /// Opens or creates the log, checks it and starts its writer. `fsync` gets the duration of each fsync.
    pub(crate) fn open(
        path: &Path,
        fsync: impl Fn(std::time::Duration) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let engine = open_database(path)?;
        let mut marker = open_marker(path)?;
        let first = check(&engine, &marker.mark)?;
        let marked = marker.mark != Mark::default();
        if marked {
            // A crash can leave an older vote in the mark, and openraft never saves the same vote again.
            marker.set(Mark { vote: read_meta(&engine, VOTE)?, ..marker.mark.clone() })?;
        }
        let shared = Arc::new(Shared {
            tail: RwLock::default(),
            first: AtomicU64::new(first),
            committed: Mutex::default(),
            engine,
            fsync: Box::new(fsync),
            disk_latency: Arc::new(DiskLatency::new()),
            marked,
            failure: Failure::default(),
        });
        shared.disk_latency.set_durable(last(&shared.engine)?.map_or(0, |id| id.index));
        let (writer, queue) = mpsc::unbounded_channel();
        threads::spawn("log", write_queued(shared.clone(), marker, queue))?;
        Ok(Self { shared, writer })
    }

    /// Holds the guard until the log is closed.
    pub(crate) fn hold_guard(&self, open: OpenGuard) {
        self.shared.engine.hold_guard(open);
    }

    /// The last entry of the log, purged or not.
    pub(crate) fn last(&self) -> io::Result<Option<LogId>> {
        last(&self.shared.engine)
    }

    /// Whether a mark file existed at startup, so that the log's end was verified against it.
    pub(crate) fn is_marked(&self) -> bool {
        self.shared.marked
    }

    /// Whether this is the verified log of a member that has run, and not an empty one in its place.
    pub(crate) fn is_whole(&self) -> io::Result<bool> {
        Ok(self.is_marked() && self.vote()?.is_some())
    }

    /// The first index that is not purged.
    pub(crate) fn first(&self) -> u64 {
        self.shared.first.load(Ordering::Acquire)
    }

    /// Bytes of entries, on disk and in memtables.
    pub(crate) fn size(&self) -> u64 {
        self.shared.engine.size(LOG).0
    }

    /// The last purged entry.
    pub(crate) fn purged(&self) -> io::Result<Option<LogId>> {
        self.read_meta(PURGED)
    }

    pub(crate) fn vote(&self) -> io::Result<Option<Vote>> {
        self.read_meta(VOTE)
    }

    /// The error that stopped the writer.
    pub(crate) fn failure(&self) -> Option<io::Error> {
        self.shared.failure.get()
    }

    /// The corruption that was found in the log's database.
    pub(crate) fn damage(&self) -> Option<io::Error> {
        self.shared.engine.damage()
    }

    pub(crate) fn disk_latency(&self) -> Arc<DiskLatency> {
        self.shared.disk_latency.clone()
    }

    /// For `--force-new-cluster`, before Raft starts: appends an entry that makes member `id` the only voter,
    /// and one that skips the revisions that lost members may have issued. They follow `last`, which is the last
    /// applied entry if the state is ahead of the log.
    pub(crate) fn force(&self, last: LogId, id: u64, node: PeerNode) -> io::Result<()> {
        let alone = openraft::Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, node)]));
        let at = |after| LogId::new(last.leader_id, last.index + after);
        let skip = Batch { time: 0, commands: [Command::Skip(RECOVERY_REVISION_BUMP)].into_iter().collect() };
        let entries =
            [Entry::new_membership(at(1), alone.map_err(io::Error::other)?), Entry::new_normal(at(2), skip)];
        let mut batch = self.shared.engine.batch();
        if self.last()? < Some(last) {
            batch.put(META, PURGED, &frozen::encode(&last))?;
            self.shared.first.store(last.index + 1, Ordering::Release);
        }
        if let Some(vote) = self.vote_for_leader_of(last)? {
            batch.put(META, VOTE, &frozen::encode(&vote))?;
        }
        for entry in entries {
            batch.put(LOG, &entry.log_id.index.to_be_bytes(), &frozen::encode(&entry))?;
        }
        batch.write()?;
        self.shared.engine.sync()
    }

    /// The vote that must be saved before this member has `entry`, unless its own is at least as new.
    pub(crate) fn vote_for_leader_of(&self, entry: LogId) -> io::Result<Option<Vote>> {
        let vote = Vote::new(entry.leader_id.term, entry.leader_id.node_id);
        Ok((self.vote()? < Some(vote)).then_some(vote))
    }

    /// Initializes an empty log as purged up to `after`. Call it only before Raft starts.
    pub(crate) fn begin(&self, after: LogId, vote: &Vote) -> io::Result<()> {
        let mut batch = self.shared.engine.batch();
        batch.put(META, PURGED, &frozen::encode(&after))?;
        batch.put(META, VOTE, &frozen::encode(vote))?;
        batch.write()?;
        self.shared.engine.sync()
    }

    fn read_meta<T: Frozen>(&self, key: &[u8]) -> io::Result<Option<T>> {
        read_meta(&self.shared.engine, key)
    }

    fn send(&self, write: Write) -> io::Result<()> {
        self.writer.send(write).map_err(|_| self.shared.failure.stopped())
    }

    async fn wait(&self, make: impl FnOnce(Done) -> Write) -> io::Result<()> {
        let (done, waiter) = oneshot::channel();
        self.send(make(done))?;
        waiter.await.map_err(|_| self.shared.failure.stopped())?
    }
}

fn open_database(path: &Path) -> io::Result<Engine> {
    engine::open(path, FAMILIES, Usage::Log)
}

fn open_marker(path: &Path) -> io::Result<Marker> {
    Marker::open(&path.with_extension("mark"))
}

fn read_meta<T: Frozen>(engine: &Engine, key: &[u8]) -> io::Result<Option<T>> {
    engine.get(META, key)?.map(|bytes| frozen::decode(&bytes)).transpose()
}

fn last(engine: &Engine) -> io::Result<Option<LogId>> {
    let last = engine.last(LOG)?.map(|(_, bytes)| frozen::decode::<Entry>(&bytes)).transpose()?;
    let ids = last.map(|entry| entry.log_id()).into_iter().chain(read_meta(engine, PURGED)?);
    // By index, because an entry that a purge has left on disk may be an uncommitted one of a later term.
    Ok(ids.max_by_key(|id| id.index))
}

/// Checks that the log reaches the mark, has no gaps and can be decoded. Returns the first index that is not
/// purged.
fn check(engine: &Engine, mark: &Mark) -> io::Result<u64> {
    let vote: Option<Vote> = read_meta(engine, VOTE)?;
    if let Some(lacks) = mark.lacks(last(engine)?.map(|id| id.index), vote.as_ref()) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, lacks));
    }
    let purged: Option<LogId> = read_meta(engine, PURGED)?;
    let mut expect = purged.map(|id| id.index + 1);
    let first = expect.unwrap_or_default();
    engine.scan(LOG, &first.to_be_bytes(), &mut |key, bytes| {
        let index = index_of(key)?;
        frozen::decode::<Entry>(bytes)?;
        if expect.is_some_and(|expect| expect != index) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the log has a hole before entry {index}: this disk lost acknowledged entries"),
            ));
        }
        expect = Some(index + 1);
        Ok(true)
    })?;
    Ok(first)
}

fn index_of(key: &[u8]) -> io::Result<u64> {
    key.try_into()
        .map(u64::from_be_bytes)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "bad log key"))
}

impl Shared {
    fn tail(&self) -> parking_lot::RwLockWriteGuard<'_, Tail> {
        self.tail.write()
    }

    fn committed(&self) -> MutexGuard<'_, Option<LogId>> {
        self.committed.lock()
    }

    /// The entries of `[from, to)`, if they are all in memory.
    fn read_tail(&self, from: u64, to: u64, limit: usize) -> Option<Vec<Entry>> {
        self.tail.read().read(from, to, limit)
    }

    /// The entries of `[from, to)`, from the disk and the tail. Entries not yet on disk are always in the
    /// tail.
    fn read(&self, from: u64, to: u64, limit: usize) -> io::Result<Vec<Entry>> {
        let from = from.max(self.first.load(Ordering::Acquire));
        let (first, newest) = {
            let tail = self.tail.read();
            let first = tail.first().filter(|first| *first < to).unwrap_or(to);
            (first.max(from), tail.read(first.max(from), to, limit).unwrap_or_default())
        };
        if first <= from {
            return Ok(newest);
        }
        let mut entries = self.read_disk(from, first, limit)?;
        if entries.is_empty() || limit == usize::MAX {
            entries.extend(newest);
        }
        Ok(entries)
    }

    fn read_disk(&self, from: u64, to: u64, limit: usize) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut budget = limit;
        self.engine.scan(LOG, &from.to_be_bytes(), &mut |key, bytes| {
            if index_of(key)? >= to || (bytes.len() > budget && !entries.is_empty()) {
                return Ok(false);
            }
            budget = budget.saturating_sub(bytes.len());
            entries.push(frozen::decode(bytes)?);
            Ok(true)
        })?;
        Ok(entries)
    }
}

fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => last + 1,
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl Log {
    /// Reads from the disk on a blocking thread, so that openraft's thread never waits.
    async fn read(&self, from: u64, to: u64, limit: usize) -> io::Result<Vec<Entry>> {
        if let Some(entries) = self.shared.read_tail(from, to, limit) {
            return Ok(entries);
        }
        let shared = self.shared.clone();
        threads::blocking(move || shared.read(from, to, limit)).await.flatten()
    }

    /// The first [`MAX_READ_BYTES`] of the entries in `[from, to)`. Purged entries are omitted.
    pub(crate) async fn read_limited(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        self.read(from, to, MAX_READ_BYTES).await
    }
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (from, to) = half_open(&range);
        self.read(from, to, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        self.read(from, to, MAX_READ_BYTES).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.vote()
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState { last_purged_log_id: self.purged()?, last_log_id: self.last()? })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = frozen::encode(vote);
        if mutant!(ForgetsVote) && self.vote()?.is_some() {
            return Ok(());
        }
        if mutant!(OvertakesVote) {
            let unsaved = oneshot::channel().0;
            return self.send(Write::Vote { vote, done: unsaved });
        }
        self.wait(|done| Write::Vote { vote, done }).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        *self.shared.committed() = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.wait(Write::Barrier).await?;
        if let Some(committed) = *self.shared.committed() {
            return Ok(Some(committed));
        }
        Ok(self.read_meta::<Option<LogId>>(COMMITTED)?.flatten())
    }

    async fn append<I>(&mut self, entries: I, done: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut records = Vec::new();
        {
            let mut tail = self.shared.tail();
            for entry in entries {
                let bytes = frozen::encode(&entry);
                let index = entry.index();
                tail.push(entry, bytes.len());
                records.push((index, bytes));
            }
        }
        // Write the commit index with this append. A separate write would wake the writer for each commit.
        let committed = self.shared.committed().take();
        self.send(Write::Append { entries: records, committed, done })
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.map_or(0, |last| last.index + 1);
        self.wait(|done| Write::Truncate { from, done }).await?;
        self.shared.tail().truncate(from);
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.wait(|done| Write::Purge { upto, done }).await?;
        self.shared.first.store(upto.index + 1, Ordering::Release);
        self.shared.tail().purge(upto.index);
        Ok(())
    }
}

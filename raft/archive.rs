//! The archive for point-in-time restore: bases (full snapshots) and segments (the log entries after them).
//!
//! Invariants:
//! - Each member writes its own applied entries to its own folder, `DIR/CLUSTER/MEMBER-INSTANCE`. So the
//!   archive holds only committed entries, and a leader change leaves no gap.
//! - The archive never blocks the store. Failures are logged and counted, and if the log is purged past the
//!   archive's end, a new base follows.
//! - A folder holds one history. If the store does not continue it, it stays as it is, and
//!   `MEMBER-INSTANCE-1` follows. No path is used twice, so a copy in a bucket cannot mix them either.
//! - Times are the leader's proposal times, so they are equal in all members' folders.

pub(crate) mod folder;
pub(crate) mod segment;
mod tip;
mod writer;

use crate::{
    consensus::node::Node,
    flags::Config,
    metrics::Metrics,
    mvcc::revision::Position,
    storage::{
        log::Log,
        snapshot::{self, SnapshotData},
    },
    work,
};
use openraft::entry::RaftEntry;
use platform::threads;
use segment::Header;
use std::{
    io,
    path::PathBuf,
    sync::{Arc, mpsc},
    time::Duration,
};
use tip::Verdict;
use tokio::sync::oneshot;
use writer::{FolderWriter, Limits};

/// Timeout for confirming with a quorum that this member has all entries, and for archiving the last entries
/// at shutdown, in a fast cluster.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);
/// An entry that is younger than this gives a mark its time, so no quorum is asked.
const MAX_ENTRY_AGE: Duration = Duration::from_secs(1);
/// Pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(4);
/// How often files that `--archive-retention` and `--archive-max-bytes` no longer allow are removed.
const RETENTION_INTERVAL: Duration = Duration::from_secs(60);

type Job = Box<dyn FnOnce(&mut Option<FolderWriter>) + Send>;

/// A member's archive.
pub(crate) struct Archiver {
    config: Arc<Config>,
    node: Arc<Node>,
    log: Log,
    metrics: Metrics,
    /// The member's first folder.
    folder: PathBuf,
    head: Header,
    /// Jobs for the thread that writes the archive.
    jobs: mpsc::Sender<Job>,
    retained: Option<tokio::time::Instant>,
    /// The latest time at which a quorum confirmed that this member had all entries. Every later mark (a
    /// record of how far the archive is complete) carries at least this time, because a restore from a new
    /// base does not read the marks before that base.
    confirmed: i64,
    /// Whether the store is known to continue the history in the folder.
    is_checked: bool,
}

impl Archiver {
    /// `None` without `--archive-dir`.
    pub(crate) fn new(
        config: &Arc<Config>,
        node: &Arc<Node>,
        log: Log,
        metrics: &Metrics,
        instance: u64,
    ) -> Option<Self> {
        let folder = config.flags.archive_dir.as_ref()?;
        let folder = folder.join(format!("{:016x}", config.cluster));
        let folder = folder.join(format!("{:016x}-{instance:016x}", config.id));
        let head = Header { cluster: config.cluster, member: config.id, instance };
        let (jobs, queue) = mpsc::channel::<Job>();
        #[expect(clippy::disallowed_methods, reason = "the archive is not simulated")]
        let thread = std::thread::Builder::new().name("archive".into()).spawn(move || {
            let mut writer = None;
            while let Ok(job) = queue.recv() {
                platform::tasks::contain(|| job(&mut writer));
            }
        });
        if let Err(error) = thread {
            tracing::warn!(%error, "archiving is disabled: cannot start its thread");
            return None;
        }
        let (config, node, metrics) = (config.clone(), node.clone(), metrics.clone());
        Some(Self {
            config,
            node,
            log,
            metrics,
            folder,
            head,
            jobs,
            retained: None,
            confirmed: 0,
            is_checked: false,
        })
    }

    /// Archives new entries at every interval. Never returns.
    pub(crate) async fn run(archiver: &mut Option<Self>) {
        let Some(archiver) = archiver else { return std::future::pending().await };
        loop {
            let next = match archiver.archive_new_entries(true).await {
                Ok(()) => archiver.node.local.next_tick(archiver.config.flags.archive_interval),
                Err(error) => {
                    tracing::warn!(%error, folder = %archiver.folder.display(), "cannot write the archive");
                    archiver.metrics.archive_failed();
                    tokio::time::Instant::now() + RETRY_INTERVAL
                }
            };
            tokio::time::sleep_until(next).await;
        }
    }

    /// Archives the last entries at shutdown.
    pub(crate) async fn finish(archiver: Option<Self>) {
        let Some(mut archiver) = archiver else { return };
        let node = archiver.node.clone();
        let last = async {
            archiver.archive_new_entries(false).await?;
            archiver.run_job(|writer| writer.sync(Duration::ZERO)).await
        };
        if !matches!(node.within(SYNC_TIMEOUT, last).await, Ok(Ok(()))) {
            tracing::warn!(
                "the archive lacks the last entries: they are added when this member starts again"
            );
        }
    }

    /// Runs `what` on the archive's thread. After an error, the next job reopens the folder.
    async fn run_job<T: Send + 'static>(
        &self,
        what: impl FnOnce(&mut FolderWriter) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (done, waiter) = oneshot::channel();
        let (folder, head) = (self.folder.clone(), self.head);
        let flags = &self.config.flags;
        let limits = Limits { max_size: flags.archive_max_bytes, min_free: flags.archive_min_free_bytes };
        let data_dir = flags.data_dir.clone();
        let job: Job = Box::new(move |writer| {
            let result = match writer
                .take()
                .map_or_else(|| FolderWriter::open(&folder, &data_dir, head, limits), Ok)
            {
                Ok(mut open) => what(&mut open).inspect(|_| *writer = Some(open)),
                Err(error) => Err(error),
            };
            // The receiver is gone only during shutdown.
            let _ = done.send(result);
        });
        let ended = || io::Error::other("the archive's job ended in a panic");
        self.jobs.send(job).map_err(|_| ended())?;
        waiter.await.map_err(|_| ended())?
    }

    /// Archives the new entries. With `ask`, first confirms with a quorum that this member is current.
    async fn archive_new_entries(&mut self, ask: bool) -> io::Result<()> {
        let asked = work::now();
        let age = u64::try_from(asked - self.position().await?.time).map(Duration::from_millis);
        let is_recent = age.is_ok_and(|age| age < self.config.flags.archive_interval.min(MAX_ENTRY_AGE));
        let ask = ask && !(is_recent && self.is_checked);
        let confirmed =
            ask && matches!(self.node.within(SYNC_TIMEOUT, self.node.linearize()).await, Ok(Ok(())));
        let at = self.position().await?;
        // An empty store has no time of its own. Only a quorum can confirm that the cluster is still empty.
        if at.index == 0 || (at.time == 0 && !confirmed) {
            return Ok(());
        }
        self.is_checked = self.is_checked || self.check_history(at.index, confirmed).await?;
        if !self.is_checked {
            return Ok(());
        }
        // Remove outdated files first, because that may free the space needed for the writes below.
        self.retain().await?;
        let age = self.config.flags.archive_base_interval;
        let inspect = move |writer: &mut FolderWriter| {
            writer.check_space()?;
            Ok((writer.end(), writer.end().is_some() && writer.has_base(age, at.index)?))
        };
        let (end, has_base) = self.run_job(inspect).await?;
        let end = if has_base { end } else { self.base(asked).await? };
        if self.entries(end, at.index, asked).await? == Some(at.index) {
            // Every write acknowledged before `asked` is now in the archive.
            if confirmed {
                self.confirmed = asked;
            }
            let time = at.time.max(self.confirmed);
            self.run_job(move |writer| writer.mark(Position { time, ..at })).await?;
            self.metrics.archived(Position { time, ..at });
        }
        Ok(())
    }

    /// Begins another folder if the store does not continue the present one. Returns `false` while that is undecided.
    async fn check_history(&self, applied: u64, is_current: bool) -> io::Result<bool> {
        let Some(tip) = self.run_job(|writer| writer.tip()).await? else { return Ok(true) };
        let index = tip.index();
        let entries = self.log.read_limited(index, index + 1).await?;
        let verdict = tip.verdict(entries.iter().find(|entry| entry.index() == index), applied, is_current);
        if verdict == Verdict::Diverged {
            let data_dir = self.config.flags.data_dir.clone();
            let first = self.folder.clone();
            let former = self.run_job(move |writer| writer.begin_next_folder(&first, &data_dir)).await?;
            tracing::warn!(former = %former.display(), "the store was set back: its archive continues in a new folder");
        }
        Ok(verdict != Verdict::Undecided)
    }

    async fn position(&self) -> io::Result<Position> {
        let machine = self.node.local.machine.clone();
        if machine.is_idle() {
            Ok(machine.position())
        } else {
            threads::blocking(move || machine.position()).await
        }
    }

    /// Writes a base. If the store is empty, the base gets the time `asked`. Returns the last archived index.
    async fn base(&self, asked: i64) -> io::Result<Option<u64>> {
        let SnapshotData::Live(chunks) =
            snapshot::live(self.node.local.machine.engine.clone()).await?.snapshot
        else {
            return Err(io::Error::other("a live snapshot is not a file"));
        };
        let (at, end) = self.run_job(move |writer| Ok((writer.base(chunks, asked)?, writer.end()))).await?;
        tracing::info!(revision = at.revision, "wrote a base of the archive");
        Ok(end)
    }

    /// Archives the entries after `end`, up to `last`. Returns the last archived index.
    async fn entries(&self, mut end: Option<u64>, last: u64, asked: i64) -> io::Result<Option<u64>> {
        while let Some(from) = end.map(|end| end + 1).filter(|from| *from <= last) {
            let entries = self.log.read_limited(from, last + 1).await?;
            if entries.first().is_none_or(|entry| entry.index() != from) {
                tracing::warn!(from, "the log is purged past the archive's end: writing a new base");
                self.run_job(FolderWriter::close_at_gap).await?;
                return self.base(asked).await;
            }
            end = self.run_job(|writer| writer.append(entries)).await?;
        }
        Ok(end)
    }

    async fn retain(&mut self) -> io::Result<()> {
        let retention = self.config.flags.archive_retention;
        if self.retained.is_some_and(|at| at.elapsed() < RETENTION_INTERVAL) {
            return Ok(());
        }
        self.retained = Some(tokio::time::Instant::now());
        let from = work::now().saturating_sub(i64::try_from(retention.as_millis()).unwrap_or(i64::MAX));
        self.run_job(move |writer| writer.retain((!retention.is_zero()).then_some(from))).await
    }
}

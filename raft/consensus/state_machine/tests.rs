//! openraft's storage test suite on RocksDB and in memory, and the cases that the suite does not cover.

use super::*;
use crate::{
    mvcc::{
        command::{Batch, Command, Put},
        record::Record,
    },
    storage::{engine::rocksdb::RocksDb, log::Log},
    types::TypeConfig,
};
use openraft::{
    RaftLogReader, RaftSnapshotBuilder, StorageError,
    storage::{RaftLogStorage, RaftStateMachine},
    testing::log::StoreBuilder,
};
use platform::disk::OpenGuard;
use simulation::disk::{Disk, Faults};
use std::{
    convert::Infallible,
    time::{Duration, Instant},
};
use tokio::sync::mpsc;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A temporary folder for databases. Dropping it waits until they are closed, because RocksDB crashes if the
/// process exits while a database is closing.
struct TestDir {
    folder: tempfile::TempDir,
    open: OpenGuard,
    closed: mpsc::Receiver<Infallible>,
}

impl TestDir {
    fn new() -> Self {
        let (open, closed) = mpsc::channel(1);
        Self { folder: tempfile::tempdir().unwrap(), open, closed }
    }

    fn in_memory() -> Self {
        let dir = Self::new();
        Disk::default().mount(dir.folder.path());
        dir
    }

    fn machine(&self) -> io::Result<(Arc<StateMachine>, Applier)> {
        let (machine, applier) = StateMachine::open(self.folder.path(), crate::level::NEWEST)?;
        machine.engine.hold_guard(self.open.clone());
        Ok((machine, applier))
    }

    fn log(&self) -> io::Result<Log> {
        let log = Log::open(&self.folder.path().join("log"), |_| {})?;
        log.hold_guard(self.open.clone());
        Ok(log)
    }

    /// Waits until the databases are closed. An attempt to open one before that would already rotate its `LOG`.
    fn close(&mut self) {
        let (open, closed) = mpsc::channel(1);
        self.open = open;
        let mut closed = std::mem::replace(&mut self.closed, closed);
        let begun = Instant::now();
        while !matches!(closed.try_recv(), Err(mpsc::error::TryRecvError::Disconnected)) {
            assert!(begun.elapsed() < TIMEOUT || std::thread::panicking(), "a database is not closed");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        self.close();
    }
}

struct Builder(fn() -> TestDir);

impl StoreBuilder<TypeConfig, Log, Applier, TestDir> for Builder {
    async fn build(&self) -> Result<(TestDir, Log, Applier), StorageError<TypeConfig>> {
        let dir = self.0();
        let (log, (_, applier)) = (dir.log().unwrap(), dir.machine().unwrap());
        Ok((dir, log, applier))
    }
}

#[test]
fn openraft_accepts_the_log_and_the_state() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let suite = openraft::testing::log::Suite::<TypeConfig, Log, Applier, Builder, TestDir>::test_all;
    for dir in [TestDir::new, TestDir::in_memory] {
        runtime.block_on(suite(Builder(dir))).unwrap();
    }
}

fn entry(index: u64, key: &str, value: &str) -> Entry {
    let put = Put { key: key.to_owned().into(), value: value.to_owned().into(), ..Put::default() };
    of(index, Command::Put(put))
}

fn of(index: u64, command: Command) -> Entry {
    let id = openraft::testing::log_id::<TypeConfig>(1, 1, index);
    Entry {
        log_id: id,
        payload: EntryPayload::Normal(Batch { time: 0, commands: [command].into_iter().collect() }),
    }
}

fn all() -> Range {
    Range { key: vec![0].into(), end: vec![0].into(), ..Range::default() }
}

fn machine_with(dir: &TestDir, entries: u64) -> (Arc<StateMachine>, Applier) {
    let (machine, applier) = dir.machine().unwrap();
    for index in 0..entries {
        let key = format!("k{}", index % 7);
        machine.apply(vec![(entry(index, &key, &format!("v{index}")), None)]).unwrap();
    }
    (machine, applier)
}

/// A response takes its data first, and the revision for its header afterwards.
#[test]
fn no_reader_sees_data_of_a_revision_that_is_not_published() {
    const ENTRIES: u64 = 5000;
    let readers: [fn(&StateMachine) -> Option<i64>; 3] = [
        |machine| Some(machine.hub().since(machine.revision() + 1)?.last()?.revision),
        |machine| Some(machine.history(machine.revision()).unwrap().last()?.revision),
        |machine| Some(machine.range(&all(), None).unwrap().0),
    ];
    for (reader, read) in readers.into_iter().enumerate() {
        let dir = TestDir::new();
        let (machine, _applier) = machine_with(&dir, 1);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for index in 1..ENTRIES {
                    machine.apply(vec![(entry(index, "k", "v"), None)]).unwrap();
                }
            });
            while !writer.is_finished() {
                let seen = read(&machine);
                let published = machine.revision();
                assert!(seen <= Some(published), "reader {reader} saw {seen:?} at {published}");
            }
        });
    }
}

/// Inline apply runs on the thread that sends heartbeats, so it must not block.
#[test]
fn entries_are_not_applied_at_once_while_the_disk_lags() {
    let dir = TestDir::new();
    let (machine, _applier) = machine_with(&dir, 3);
    let engine: &RocksDb = (&*machine.engine as &dyn std::any::Any).downcast_ref().unwrap();
    machine.engine.sync().unwrap();
    assert!(machine.try_apply(vec![(entry(3, "k", "v"), None)]).unwrap().is_none());
    engine.stall(KV, true);
    let back = machine.try_apply(vec![(entry(4, "k", "v"), None)]).unwrap();
    assert_eq!((back.map(|entries| entries.len()), machine.applied()), (Some(1), 3));
    engine.stall(KV, false);
    assert!(machine.try_apply(vec![(entry(4, "k", "v"), None)]).unwrap().is_none());
    assert_eq!(machine.applied(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_failed_write_nothing_is_written_and_errors_name_the_cause() {
    let (dir, disk) = (TestDir::new(), Disk::default());
    disk.mount(dir.folder.path());
    let (mut log, (machine, mut applier)) = (dir.log().unwrap(), dir.machine().unwrap());
    disk.set(Faults { writes: true, ..Faults::default() });
    let vote = crate::types::Vote::new(1, 1);
    let cause = log.save_vote(&vote).await.unwrap_err();
    let later = log.save_vote(&vote).await.unwrap_err();
    assert_eq!(later.to_string(), format!("the log cannot be written: {cause}"));
    // A batch of 20 entries is applied asynchronously, so `apply` returns before the write fails.
    let entries = (0..20).map(|index| Ok((entry(index, "k", "v"), None)));
    applier.apply(futures::stream::iter(entries)).await.unwrap();
    let later = applier.applied_state().await.unwrap_err();
    assert_eq!(later.to_string(), format!("the state cannot be written: {cause}"));
    let next = futures::stream::iter([Ok((entry(20, "k", "v"), None))]);
    assert!(applier.apply(next).await.is_err());
    assert_eq!(machine.saved().applied.map(|id| id.index), Some(19), "an entry was applied after a gap");
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_are_refused_after_a_failure_while_the_thread_still_runs() {
    let dir = TestDir::in_memory();
    let (machine, mut applier) = machine_with(&dir, 1);
    machine.failure.set("the state", &std::io::Error::other("no space"));
    let refused = applier.apply(futures::stream::iter([Ok((entry(1, "k", "v"), None))])).await;
    assert_eq!(refused.unwrap_err().to_string(), "the state cannot be written: no space");
}

/// Members must get equal hashes however far each has compacted.
#[test]
fn compaction_does_not_change_the_hash_of_a_readable_revision() {
    let dir = TestDir::in_memory();
    let (machine, _applier) = machine_with(&dir, 30);
    let hash = |revision| machine.hash(revision).unwrap().unwrap().0;
    let before = [20, 25, 31].map(hash);
    assert!(before[0] != before[1] && before[1] != before[2]);
    machine.apply(vec![(of(30, Command::Compact(20)), None)]).unwrap();
    assert_eq!([20, 25, 31].map(hash), before);
}

#[test]
fn a_restart_neither_reapplies_nor_loses_entries() {
    [TestDir::new(), TestDir::in_memory()].into_iter().for_each(check_restart);
}

fn check_restart(mut dir: TestDir) {
    let (machine, applier) = machine_with(&dir, 30);
    machine.apply(vec![(of(30, Command::Compact(20)), None)]).unwrap();
    let (before, hash, saved) =
        (machine.range(&all(), None).unwrap(), machine.hash(0).unwrap(), machine.saved());
    drop((machine, applier));
    dir.close();
    let (machine, _applier) = dir.machine().unwrap();
    assert_eq!(machine.range(&all(), None).unwrap(), before);
    assert_eq!(machine.hash(0).unwrap(), hash);
    assert_eq!(machine.saved().applied, saved.applied);
    assert!(matches!(machine.history(19), Err(HistoryError::Compacted(20))));
    let history = machine.history(20).unwrap();
    assert_eq!(history.iter().map(|c| c.revision).collect::<Vec<_>>(), (20..=31).collect::<Vec<_>>());
}

/// A bulk read returns the same as single reads, however far apart the revisions are, in any order, and even
/// if some are missing.
#[test]
fn a_bulk_read_equals_single_reads() {
    [TestDir::new(), TestDir::in_memory()].into_iter().for_each(check_values);
}

fn check_values(dir: TestDir) {
    let (machine, _applier) = machine_with(&dir, 300);
    let view = Disk(&machine.engine);
    for step in [1, 2, 3, 7, 50] {
        let mut wanted: Vec<Revision> =
            (2..400).step_by(step).map(|main| Revision { main, sub: 0 }).collect();
        wanted.extend([Revision { main: 3, sub: 5 }, Revision { main: 1, sub: 0 }]);
        wanted.sort_unstable_by_key(|revision| revision.main * 7919 % 401);
        let expect: Vec<_> =
            wanted.iter().map(|r| view.load(*r).unwrap().map(|kv| Record::from(&*kv))).collect();
        assert_eq!(view.records(&wanted).unwrap(), expect, "every {step}");
        assert_eq!(expect.iter().flatten().count(), (2..302).step_by(step).count());
    }
    assert_eq!(view.records(&[]).unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn installing_a_snapshot_reproduces_the_state() {
    for (one, other) in [(TestDir::new(), TestDir::new()), (TestDir::new(), TestDir::in_memory())] {
        check_snapshot(one, other).await;
    }
}

async fn check_snapshot(one: TestDir, other: TestDir) {
    let (machine, mut applier) = machine_with(&one, 50);
    let (copy, mut receiver) = machine_with(&other, 3);
    let snapshot = applier.build_snapshot().await.unwrap();
    // What is written after the snapshot began is not in it.
    machine.apply(vec![(entry(50, "late", "x"), None)]).unwrap();
    receiver.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
    assert_eq!(copy.hash(0).unwrap(), machine.hash(51).unwrap());
    assert_eq!((copy.revision(), copy.saved().applied), (51, snapshot.meta.last_log_id));
    assert_eq!(copy.history(2).unwrap().len(), 50);
    assert_eq!(std::fs::read_dir(&copy.spool).unwrap().count(), 0);
}

#[test]
fn an_interrupted_installation_resumes_in_a_moved_directory() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (source, mut old, new) = (TestDir::new(), TestDir::new(), TestDir::new());
    let (machine, _applier) = machine_with(&source, 50);
    let (copy, receiver) = machine_with(&old, 3);
    let taken = runtime.block_on(snapshot::live(machine.engine.clone())).unwrap();
    let file = snapshot::spool(taken.snapshot, &copy.spool).unwrap();
    // Without its file, the installation stops after it has written its marker.
    let aside = file.with_extension("aside");
    std::fs::rename(&file, &aside).unwrap();
    assert!(snapshot::install(&copy.engine, &taken.meta, &file).is_err());
    std::fs::rename(&aside, &file).unwrap();
    drop((copy, receiver));
    old.close();
    std::fs::rename(old.folder.path(), new.folder.path()).unwrap();
    let (copy, _receiver) = new.machine().unwrap();
    assert_eq!(copy.hash(0).unwrap(), machine.hash(0).unwrap());
    assert_eq!(copy.saved().applied, taken.meta.last_log_id);
    assert_eq!(std::fs::read_dir(&copy.spool).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_in_the_log_is_detected_at_startup() {
    let mut dir = TestDir::new();
    {
        let mut log = dir.log().unwrap();
        for index in [1, 2, 4] {
            let (done, flushed) = tokio::sync::oneshot::channel();
            let _ = done.send(());
            log.append([entry(index, "k", "v")], openraft::storage::IOFlushed::noop()).await.unwrap();
            flushed.await.unwrap();
        }
        // Waits for the writer.
        log.read_committed().await.unwrap();
    }
    dir.close();
    let error = dir.log().err().expect("a hole was not found");
    assert!(error.to_string().contains("hole before entry 4"), "{error}");
}

/// After a restart, older entries are only on disk and newer ones are in memory. One read spans both.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_may_begin_on_disk_and_end_in_memory() {
    let mut dir = TestDir::new();
    {
        let mut log = dir.log().unwrap();
        log.append((0..10).map(|index| entry(index, "k", "v")), openraft::storage::IOFlushed::noop())
            .await
            .unwrap();
        log.read_committed().await.unwrap();
    }
    dir.close();
    let mut log = dir.log().unwrap();
    log.append((10..20).map(|index| entry(index, "k", "v")), openraft::storage::IOFlushed::noop())
        .await
        .unwrap();
    let mut check = async |from: u64, to: u64, expect: std::ops::Range<u64>| {
        let read = log.try_get_log_entries(from..to).await.unwrap();
        assert_eq!(
            read.iter().map(RaftEntry::index).collect::<Vec<_>>(),
            expect.collect::<Vec<_>>(),
            "{from}..{to}"
        );
    };
    check(0, 20, 0..20).await;
    check(5, 15, 5..15).await;
    check(2, 8, 2..8).await;
    check(12, 14, 12..14).await;
    check(15, 99, 15..20).await;
    check(20, 30, 20..20).await;
}

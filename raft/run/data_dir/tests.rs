//! Data directories on RocksDB that have lost a part, and what opening them makes of the rest.

use super::*;
use crate::{
    flags::Flags,
    mvcc::command::{Batch, Command, Put},
    storage::{
        durable_mark::{Mark, Marker},
        engine::{self, Usage},
    },
    types::{Entry, TypeConfig, Vote},
};
use openraft::{
    RaftLogReader,
    entry::RaftEntry,
    storage::{IOFlushed, RaftLogStorage},
};
use std::{fs, ops::RangeInclusive, path::PathBuf};
use tokio::sync::mpsc;

const VALUE_BYTES: usize = 3000;

fn id(index: u64) -> LogId {
    openraft::testing::log_id::<TypeConfig>(1 + index / 10, 1, index)
}

fn entry(index: u64) -> Entry {
    let put = Put { key: format!("k{index}.").into(), value: vec![7; VALUE_BYTES].into(), ..Put::default() };
    Entry::new_normal(id(index), Batch { time: 0, commands: [Command::Put(put)].into_iter().collect() })
}

fn vote() -> Vote {
    Vote::new(99, 2)
}

/// The data directory of a stopped member.
struct Directory(tempfile::TempDir);

impl Directory {
    /// The log has the entries after `purged` up to `last`, and the state has applied those up to `applied`.
    async fn new(purged: Option<u64>, applied: u64, last: u64) -> Self {
        let this = Self(tempfile::tempdir().unwrap());
        let fill = async |mut log: Log, machine: Arc<StateMachine>| {
            log.save_vote(&vote()).await.unwrap();
            for index in 0..=last {
                log.append([entry(index)], IOFlushed::noop()).await.unwrap();
                log.read_committed().await.unwrap();
            }
            machine.apply((0..=applied).map(|index| (entry(index), None)).collect()).unwrap();
            if let Some(purged) = purged {
                log.purge(id(purged)).await.unwrap();
            }
        };
        this.with("", fill).await.unwrap();
        this
    }

    fn path(&self, name: &str) -> PathBuf {
        identity::folder(self.0.path()).join(name)
    }

    /// Opens the directory for `act`, and waits until it is closed.
    async fn with<T>(
        &self,
        flags: &str,
        act: impl AsyncFnOnce(Log, Arc<StateMachine>) -> T,
    ) -> Result<T, Error> {
        let flags = Flags::parsed(&format!("--data-dir {} {flags}", self.0.path().display())).unwrap();
        let (guard, mut closed) = mpsc::channel(1);
        let identity = |config: &Config| Ok(Identity::new(config.cluster, config.id, config.token));
        let done = match open(&Config::new(flags).unwrap(), identity, Metrics::default(), guard) {
            Ok((log, machine, _applier, _)) => Ok(act(log, machine).await),
            Err(error) => Err(error),
        };
        closed.recv().await;
        done
    }

    /// The indexes of the log's entries. They must follow the purged entry without a gap, and the vote must be kept.
    async fn entries(&self, flags: &str) -> Result<Vec<u64>, Error> {
        let read = async |mut log: Log, _| {
            let purged = log.purged().unwrap();
            assert_eq!(purged, purged.map(|purged| id(purged.index)));
            assert!(!flags.is_empty() || log.vote().unwrap() == Some(vote()));
            let indexes = Vec::from_iter(log.try_get_log_entries(..).await.unwrap().iter().map(Entry::index));
            let first = purged.map_or(0, |purged| purged.index + 1);
            assert_eq!(indexes, Vec::from_iter((first..).take(indexes.len())));
            indexes
        };
        self.with(flags, read).await
    }

    /// Flips a bit in the value of an entry, in the file of the log or of the state that has it.
    fn damage(&self, database: &str, index: u64) {
        let has_flipped = |path: PathBuf| {
            let mut bytes = fs::read(&path).unwrap();
            let key = format!("k{index}.");
            let Some(at) = bytes.windows(key.len()).position(|part| part == key.as_bytes()) else {
                return false;
            };
            bytes[at] ^= 1;
            fs::write(path, bytes).is_ok()
        };
        let files = fs::read_dir(self.path(database)).unwrap().map(|entry| entry.unwrap().path());
        let mut files =
            files.filter(|path| path.extension().is_some_and(|kind| kind == "sst" || kind == "log"));
        assert!(files.any(has_flipped), "no file has entry {index}");
    }

    fn delete_entry(&self, index: u64) {
        let log = engine::open(&self.path("log"), &["meta", "log"], Usage::Log).unwrap();
        let mut batch = log.batch();
        batch.delete("log", &index.to_be_bytes()).unwrap();
        batch.write().unwrap();
        log.sync().unwrap();
    }
}

fn indexes(range: RangeInclusive<u64>) -> Vec<u64> {
    range.collect()
}

/// A stored log may lack the entry after the purged ones.
#[tokio::test]
async fn a_hole_that_the_state_has_applied_is_closed() {
    let check = async |applied, last, flags, expect: Vec<u64>| {
        let directory = Directory::new(Some(8), applied, last).await;
        directory.delete_entry(9);
        assert_eq!(directory.entries(flags).await.unwrap(), expect);
        assert_eq!(directory.entries("").await.unwrap(), expect, "the second start");
    };
    check(15, 20, "", indexes(11..=20)).await;
    check(9, 20, "", indexes(10..=20)).await;
    check(9, 9, "", Vec::new()).await;
    check(15, 20, "--force-new-cluster", indexes(11..=22)).await;
}

#[tokio::test]
async fn a_hole_that_the_state_has_not_applied_is_data_loss() {
    for (applied, hole) in [(8, 9), (12, 15), (8, 20)] {
        let directory = Directory::new(Some(8), applied, 20).await;
        directory.delete_entry(hole);
        let opened = directory.entries("").await;
        assert!(matches!(opened, Err(Error::Damaged { .. })), "{opened:?}");
    }
}

/// New entries are in the write-ahead log. A restart moves them into a table.
async fn with_damaged_entry(applied: u64, damaged: u64, is_in_table: bool) -> Directory {
    let directory = Directory::new(Some(8), applied, 40).await;
    if is_in_table {
        directory.entries("").await.unwrap();
    }
    directory.damage("log", damaged);
    directory
}

#[tokio::test]
async fn damaged_entries_that_the_state_has_applied_cost_nothing() {
    for (applied, damaged, is_in_table) in
        [(30, 12, true), (40, 40, true), (30, 2, false), (30, 30, false), (40, 39, false)]
    {
        let directory = with_damaged_entry(applied, damaged, is_in_table).await;
        for start in 0..2 {
            let entries = directory.entries("").await;
            assert_eq!(entries.unwrap(), indexes(applied + 1..=40), "entry {damaged}, start {start}");
        }
    }
}

#[tokio::test]
async fn a_damaged_entry_that_may_be_needed_is_data_loss() {
    // After the last record, no other proves that the damaged one had no further entry or vote.
    for (applied, damaged, is_in_table) in [(20, 35, true), (20, 21, false), (40, 40, false)] {
        let directory = with_damaged_entry(applied, damaged, is_in_table).await;
        let opened = directory.entries("").await;
        assert!(matches!(opened, Err(Error::Damaged { .. })), "entry {damaged}: {opened:?}");
        assert!(!directory.path("log.new").exists() && !directory.path("log.lost").exists());
    }
}

/// After a power loss the mark may be older than a vote in the damaged record.
#[tokio::test]
async fn a_damaged_record_after_the_mark_is_data_loss() {
    let directory = with_damaged_entry(30, 20, false).await;
    let mut marker = Marker::open(&directory.path("log.mark")).unwrap();
    marker.lower(20).unwrap();
    assert!(matches!(directory.entries("").await, Err(Error::Damaged { .. })));
}

/// A repair takes the vote from the mark.
#[tokio::test]
async fn a_start_brings_the_vote_in_the_mark_up_to_date() {
    let directory = Directory::new(None, 3, 3).await;
    let marker = || Marker::open(&directory.path("log.mark")).unwrap();
    marker().set(Mark { last: Some(3), vote: Some(Vote::new(1, 1)) }).unwrap();
    directory.entries("").await.unwrap();
    assert_eq!(marker().mark, Mark { last: Some(3), vote: Some(vote()) });
}

#[tokio::test]
async fn a_repair_that_a_crash_interrupted_is_completed() {
    let directory = with_damaged_entry(30, 12, false).await;
    directory.entries("").await.unwrap();
    fs::rename(directory.path("log"), directory.path("log.new")).unwrap();
    assert_eq!(directory.entries("").await.unwrap(), indexes(31..=40));
}

/// The log ends with the membership and the skip of revisions.
#[tokio::test]
async fn a_forced_cluster_begins_after_the_state_and_the_readable_entries() {
    const FORCE: &str = "--force-new-cluster";
    let ahead = Directory::new(Some(8), 15, 12).await;
    assert_eq!(ahead.entries(FORCE).await.unwrap(), [16, 17]);
    let damaged = with_damaged_entry(20, 25, false).await;
    assert_eq!(damaged.entries(FORCE).await.unwrap(), indexes(21..=26));
    for has_mark in [true, false] {
        let without_log = Directory::new(Some(8), 15, 18).await;
        fs::remove_dir_all(without_log.path("log")).unwrap();
        if !has_mark {
            fs::remove_file(without_log.path("log.mark")).unwrap();
        }
        assert!(without_log.entries("").await.unwrap_err().is_data_loss());
        assert_eq!(without_log.entries(FORCE).await.unwrap(), [16, 17]);
        assert!(without_log.with("", async |log, _| log.vote().unwrap().is_some()).await.unwrap());
    }
}

#[tokio::test]
async fn a_damaged_state_is_rebuilt_only_from_a_whole_log() {
    let damaged = async |purged| {
        let directory = Directory::new(purged, 15, 20).await;
        directory.damage("state", 0);
        directory
    };
    let whole = damaged(None).await;
    assert_eq!(whole.with("", async |_, machine| machine.saved().applied).await.unwrap(), None);
    assert_eq!(whole.entries("").await.unwrap(), indexes(0..=20));
    let purged = damaged(Some(8)).await;
    assert!(matches!(purged.entries("").await, Err(Error::LostState { .. })));
    let without_log = damaged(None).await;
    fs::remove_dir_all(without_log.path("log")).unwrap();
    fs::remove_file(without_log.path("log.mark")).unwrap();
    assert!(matches!(without_log.entries("").await, Err(Error::Damaged { .. })));
    assert!(!purged.path("state.lost").exists() && !without_log.path("state.lost").exists());
}

#[tokio::test]
async fn a_store_that_is_deleted_on_a_full_disk_does_not_restart() {
    let place = tempfile::tempdir().unwrap();
    let path = place.path();
    check_kept_during(path, async {}).await.expect("the disk may be full at the first start");
    let folder = identity::folder(path);
    fs::create_dir_all(folder.join("log")).unwrap();
    fs::write(folder.join("log/CURRENT"), "").unwrap();
    check_kept_during(path, async {}).await.unwrap();
    let checked = check_kept_during(path, async { fs::remove_dir_all(&folder).unwrap() }).await;
    assert!(matches!(checked, Err(Error::Deleted { .. })), "{checked:?}");
}

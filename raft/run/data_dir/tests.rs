//! Data directories on RocksDB that have lost a part, and what opening them makes of the rest.

use super::*;
use crate::{
    flags::Flags,
    mvcc::command::{Batch, Command, Put},
    storage::engine::{self, Usage},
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
    let put = Put { key: format!("k{index}").into(), value: vec![7; VALUE_BYTES].into(), ..Put::default() };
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

/// A purge of 1.0.0 could delete the entry after the purged ones.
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

//! Other programs read the keys of a moment from an archive, and the archive leaves free space on its disk.

use crate::{
    harness::{Cluster, port, put, undisturbed},
    metrics::{gauge, until_archived},
};
use jiff::Timestamp;
use raft::backup::history::locate;
use std::{
    path::Path,
    time::{Duration, Instant},
};

/// A member that archives, and the port of its metrics.
async fn archiving(archive: &Path, more: &str) -> (Cluster, u16) {
    let metrics = port::free().unwrap();
    let flags = format!(
        "--archive-dir {} --archive-interval 40ms --listen-metrics-urls http://127.0.0.1:{metrics} {more}",
        archive.display()
    );
    (Cluster::started(1, Box::leak(flags.into_boxed_str())).await, metrics)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_keys_of_a_moment_are_read() {
    let place = tempfile::tempdir_in(undisturbed()).unwrap();
    let archive = place.path().join("archive");
    let (cluster, metrics) = archiving(&archive, "").await;
    let write = async |key: &str, value: &str| {
        let answer = cluster.kv(0).put(put(key, value)).await.unwrap().into_inner();
        until_archived(metrics, answer.header.unwrap().revision).await;
    };
    write("a/1", "old").await;
    write("b/1", "other").await;
    let then = Timestamp::now();
    // The archive's times are whole milliseconds.
    tokio::time::sleep(Duration::from_millis(2)).await;
    write("a/1", "new").await;
    let keys = |time| {
        let moment = locate(&[&archive], time).map_err(|error| error.to_string())?;
        Ok::<_, String>(moment.keys(place.path(), |key| key.starts_with("a/")).unwrap())
    };
    assert_eq!(keys(Some(then)), Ok(vec![("a/1".into(), "old".into())]));
    assert_eq!(keys(None), Ok(vec![("a/1".into(), "new".into())]));
    assert!(keys(Some(Timestamp::UNIX_EPOCH)).unwrap_err().contains("it begins at 2"));
    assert!(keys(Some(Timestamp::MAX)).unwrap_err().contains("the last moment before it is 2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn archiving_pauses_below_the_minimum_of_free_space() {
    let place = tempfile::tempdir_in(undisturbed()).unwrap();
    let (cluster, metrics) = archiving(place.path(), &format!("--archive-min-free-bytes {}", u64::MAX)).await;
    cluster.kv(0).put(put("k", "v")).await.unwrap();
    let begun = Instant::now();
    while gauge(metrics, "trireme_store_archive_failures_total").await == 0 {
        assert!(begun.elapsed() < Duration::from_secs(30), "no failure is counted");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(locate(&[place.path()], None).unwrap_err().to_string().ends_with("it is empty"));
}

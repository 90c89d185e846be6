//! Reading the keys at a point in time from an archive, and the archive's limits on size and free space.

use super::metrics::{gauge, until_archived};
use crate::harness::{Cluster, fast_temp_dir, port, put};
use jiff::Timestamp;
use raft::backup::history::{Moment, locate};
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

fn values(moment: &Moment, scratch: &Path, prefix: &str) -> Vec<(String, bytes::Bytes)> {
    moment.keys(scratch).unwrap().values(|key| key.starts_with(prefix)).map(Result::unwrap).collect()
}

/// Writes a key, and waits until that is archived.
async fn write(cluster: &Cluster, metrics: u16, key: &str, value: &str) {
    let answer = cluster.kv(0).put(put(key, value)).await.unwrap().into_inner();
    until_archived(metrics, answer.header.unwrap().revision).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_read_at_a_point_in_time() {
    let place = tempfile::tempdir_in(fast_temp_dir()).unwrap();
    let archive = place.path().join("archive");
    let (cluster, metrics) = archiving(&archive, "").await;
    write(&cluster, metrics, "a/1", "old").await;
    write(&cluster, metrics, "b/1", "other").await;
    let then = Timestamp::now();
    // The archive's times are whole milliseconds.
    tokio::time::sleep(Duration::from_millis(2)).await;
    write(&cluster, metrics, "a/1", "new").await;
    let keys = |time| {
        let moment = locate(&[&archive], time).map_err(|error| error.to_string())?;
        Ok::<_, String>(values(&moment, place.path(), "a/"))
    };
    assert_eq!(keys(Some(then)), Ok(vec![("a/1".into(), "old".into())]));
    assert_eq!(keys(None), Ok(vec![("a/1".into(), "new".into())]));
    assert!(keys(Some(Timestamp::UNIX_EPOCH)).unwrap_err().contains("it begins at 2"));
    assert!(keys(Some(Timestamp::MAX)).unwrap_err().contains("the last moment before it is 2"));
}

/// The archive of a member that stopped between its first base and its first segment.
#[tokio::test(flavor = "multi_thread")]
async fn the_base_of_an_empty_store_restores_its_own_time() {
    let place = tempfile::tempdir_in(fast_temp_dir()).unwrap();
    let archive = place.path().join("archive");
    let (mut cluster, metrics) = archiving(&archive, "").await;
    until_archived(metrics, 1).await;
    write(&cluster, metrics, "a", "b").await;
    cluster.stop(0).await;
    for file in std::fs::read_dir(locate(&[&archive], None).unwrap().folder).unwrap().flatten() {
        if file.file_name().to_string_lossy().starts_with("log-") {
            std::fs::remove_file(file.path()).unwrap();
        }
    }
    assert_eq!(values(&locate(&[&archive], None).unwrap(), place.path(), ""), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn archiving_pauses_below_the_minimum_of_free_space() {
    let place = tempfile::tempdir_in(fast_temp_dir()).unwrap();
    let (cluster, metrics) = archiving(place.path(), &format!("--archive-min-free-bytes {}", u64::MAX)).await;
    cluster.kv(0).put(put("k", "v")).await.unwrap();
    let begun = Instant::now();
    while gauge(metrics, "trireme_store_archive_failures_total").await == 0 {
        assert!(begun.elapsed() < Duration::from_secs(30), "no failure is counted");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(locate(&[place.path()], None).unwrap_err().to_string().ends_with("it is empty"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_of_a_restored_cluster_does_not_cover_earlier_times() {
    let place = tempfile::tempdir_in(fast_temp_dir()).unwrap();
    let (mut cluster, metrics) = archiving(place.path(), "").await;
    write(&cluster, metrics, "k", "old").await;
    super::lose_all(&mut cluster).await;
    let old = locate(&[place.path()], None).unwrap();
    let gap = old.time + Duration::from_millis(1);
    let words = format!("restore --archive {} {}", place.path().display(), super::member(&cluster, 0));
    super::store(&words).await.unwrap();
    cluster.start(0);
    cluster.leader().await;
    write(&cluster, metrics, "k", "new").await;
    assert_ne!(locate(&[place.path()], None).unwrap().folder, old.folder);
    assert_eq!(locate(&[place.path()], Some(old.time)).unwrap(), old);
    assert!(
        locate(&[place.path()], Some(gap)).unwrap_err().to_string().contains("the last moment before it")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_files_are_deleted_above_the_size_limit() {
    let place = tempfile::tempdir_in(fast_temp_dir()).unwrap();
    let (mut cluster, metrics) = archiving(place.path(), "--archive-max-bytes 20000").await;
    write(&cluster, metrics, "k", "first").await;
    let first = Some(locate(&[place.path()], None).unwrap().time);
    for _ in 0..4 {
        write(&cluster, metrics, "k", &"v".repeat(10_000)).await;
    }
    // The limit is applied once a minute, and at a start.
    cluster.stop(0).await;
    cluster.start(0);
    cluster.leader().await;
    write(&cluster, metrics, "k", "last").await;
    assert!(locate(&[place.path()], first).unwrap_err().to_string().contains("it begins at"));
    let newest = locate(&[place.path()], None).unwrap();
    assert_eq!(values(&newest, place.path(), ""), [("k".into(), "last".into())]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_is_set_back_begins_a_new_archive() {
    let place = tempfile::tempdir_in(fast_temp_dir()).unwrap();
    let archive = place.path().join("archive");
    let (mut cluster, metrics) = archiving(&archive, "").await;
    write(&cluster, metrics, "a", "early").await;
    cluster.stop(0).await;
    let copy = cluster.folder.path().join("copy");
    let copied = tokio::process::Command::new("cp").arg("-a").arg(cluster.data(0)).arg(&copy).status().await;
    assert!(copied.unwrap().success());
    cluster.start(0);
    cluster.leader().await;
    write(&cluster, metrics, "b", "lost").await;
    let then = Timestamp::now();
    for _ in 0..5 {
        write(&cluster, metrics, "b", "lost").await;
    }
    cluster.stop(0).await;
    let former = locate(&[&archive], None).unwrap().folder;
    let folders = || std::fs::read_dir(former.parent().unwrap()).unwrap().count();
    assert_eq!(folders(), 1, "a restart continues the archive");

    super::put_aside(&cluster, 0);
    std::fs::rename(&copy, cluster.data(0)).unwrap();
    cluster.start(0);
    cluster.leader().await;
    until_archived(metrics, 2).await;
    write(&cluster, metrics, "c", "new").await;
    cluster.stop(0).await;
    cluster.start(0);
    cluster.leader().await;
    write(&cluster, metrics, "d", "new").await;
    let keys = |time: Option<Timestamp>| {
        let found = values(&locate(&[&archive], time).unwrap(), place.path(), "");
        Vec::from_iter(found.into_iter().map(|(key, _)| key))
    };
    assert_eq!(keys(None), ["a", "c", "d"]);
    assert_eq!(keys(Some(then)), ["a", "b"]);
    assert_eq!(folders(), 2);
}

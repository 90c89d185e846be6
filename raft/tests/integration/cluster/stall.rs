//! Members as separate processes with slow or failing disks. `fsync.c` intercepts their syncs.

use super::{members::id, write};
use crate::harness::{Cluster, MAX_WRITE_GAP, TIMEOUT, all, keys, member_flags, put};
use etcd::pb::{self, cluster_client::ClusterClient, maintenance_client::MaintenanceClient};
use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

/// Runs a member in this test binary, for `Cluster::start_process`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "started by other tests"]
async fn member_process() {
    let Ok(command) = std::env::var("MEMBER") else { return };
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let flags = member_flags(&command);
    raft::run(flags, etcd::InProcess::default(), CancellationToken::new()).await.unwrap();
}

/// Compiles `fsync.c` into a library for `LD_PRELOAD`.
fn shim(folder: &Path) -> PathBuf {
    let (source, shim) =
        (concat!(env!("CARGO_MANIFEST_DIR"), "/tests/integration/cluster/fsync.c"), folder.join("fsync.so"));
    let built =
        std::process::Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&shim).arg(source).status();
    assert!(built.unwrap().success(), "this test needs a C compiler");
    shim
}

fn stall(cluster: &Cluster, number: usize) -> PathBuf {
    cluster.data(number).with_extension("stall")
}

async fn slow_cluster() -> Cluster {
    let mut cluster = Cluster::new(3, "").await;
    let shim = shim(cluster.folder.path());
    for number in 0..3 {
        let stall = stall(&cluster, number);
        cluster.start_process(number, &[("LD_PRELOAD", &shim), ("FSYNC_STALL", &stall)]);
    }
    cluster.leader().await;
    cluster
}

/// The leader's ID and the term, as one member reports them.
async fn leader_and_term(cluster: &Cluster, through: usize) -> (u64, u64) {
    let status = MaintenanceClient::new(cluster.channel(through)).status(pb::StatusRequest {}).await;
    let status = status.unwrap().into_inner();
    (status.leader, status.raft_term)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_stalls_transfers_leadership_and_does_not_regain_it() {
    let cluster = slow_cluster().await;
    let leader = cluster.leader().await;
    let number = id(&cluster, leader).await;
    let others: Vec<usize> = (0..3).filter(|n| *n != leader).collect();
    let stop = CancellationToken::new();
    let writer = tokio::spawn(write(others.iter().map(|n| cluster.kv(*n)).collect(), stop.clone()));
    std::fs::write(stall(&cluster, leader), "2000").unwrap();
    let begun = Instant::now();
    while [0, number].contains(&leader_and_term(&cluster, others[0]).await.0) {
        assert!(begun.elapsed() < TIMEOUT, "it leads although its disk stalls");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("handed over {:?} after the disk began to stall", begun.elapsed());
    // The slow member does not lead again, even on request.
    let new = cluster.leader().await;
    let request = pb::MoveLeaderRequest { target_id: number };
    // The request fails, or another member takes over instead.
    let _ = MaintenanceClient::new(cluster.channel(new)).move_leader(request).await;
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(4) {
        assert_ne!(leader_and_term(&cluster, others[0]).await.0, number, "it leads again");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    std::fs::remove_file(stall(&cluster, leader)).unwrap();
    cluster.leader().await;
    stop.cancel();
    let (acknowledged, gap) = writer.await.unwrap();
    println!("{} writes, longest gap {gap:?}", acknowledged.len());
    assert!(acknowledged.len() > 5 && gap < MAX_WRITE_GAP, "{} {gap:?}", acknowledged.len());
    cluster.agree().await;
    let there = keys(&mut cluster.kv(leader)).await;
    assert!(acknowledged.iter().all(|key| there.contains(key)), "an acknowledged write is lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_does_not_change_when_all_disks_stall() {
    let cluster = slow_cluster().await;
    let leader = cluster.leader().await;
    let (_, term) = leader_and_term(&cluster, leader).await;
    let mut kv = cluster.kv(leader);
    kv.put(put("before", "")).await.unwrap();
    for member in 0..3 {
        std::fs::write(stall(&cluster, member), "1500").unwrap();
    }
    for key in ["a", "b", "c"] {
        kv.put(put(key, "")).await.unwrap();
        assert_eq!(leader_and_term(&cluster, leader).await.1, term, "there was an election");
    }
    for member in 0..3 {
        std::fs::remove_file(stall(&cluster, member)).unwrap();
    }
    assert_eq!(kv.range(all()).await.unwrap().into_inner().count, 4);
}

/// The member with the hung disk still answers signals, but the two that remain could commit nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_leaves_a_hung_disk_in_the_majority_is_refused() {
    let cluster = slow_cluster().await;
    let leader = cluster.leader().await;
    cluster.published().await;
    let (hung, healthy) = ((leader + 1) % 3, id(&cluster, (leader + 2) % 3).await);
    std::fs::write(stall(&cluster, hung), "60000").unwrap();
    let begun = Instant::now();
    // A disk counts as hung after two seconds.
    while begun.elapsed() < Duration::from_secs(4) {
        cluster.kv(leader).put(put("k", "before")).await.unwrap();
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let removal = pb::MemberRemoveRequest { id: healthy };
    let refusal = ClusterClient::new(cluster.channel(leader)).member_remove(removal).await.unwrap_err();
    assert!(refusal.message().contains("not enough started members"), "{refusal}");
    cluster.kv(leader).put(put("k", "after")).await.unwrap();
}

/// Entries that the others acknowledged and this member had not yet synced do not count as data loss.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_killed_while_its_disk_stalls_keeps_its_id() {
    let mut cluster = slow_cluster().await;
    let follower = (cluster.leader().await + 1) % 3;
    let number = id(&cluster, follower).await;
    std::fs::write(stall(&cluster, follower), "60000").unwrap();
    let mut kv = cluster.kv((follower + 1) % 3);
    // Write few entries: the leader sends only a limited number to a follower that acknowledges none.
    for key in 0..20 {
        kv.put(put(&format!("k{key}"), "")).await.unwrap();
    }
    // The follower applies what the others committed, without having synced any of it.
    let begun = Instant::now();
    let here = pb::RangeRequest { serializable: true, ..all() };
    while cluster.kv(follower).range(here.clone()).await.unwrap().into_inner().count < 10 {
        assert!(begun.elapsed() < TIMEOUT, "it does not follow");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.kill(follower).await;
    std::fs::remove_file(stall(&cluster, follower)).unwrap();
    cluster.start(follower);
    cluster.leader().await;
    cluster.agree().await;
    assert_eq!(keys(&mut cluster.kv(follower)).await.len(), 20);
    assert_eq!(id(&cluster, follower).await, number);
}

/// After a failed fsync the data may be gone from the page cache too, so the member must not continue.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_exits_immediately_when_its_disk_fails() {
    let mut cluster = slow_cluster().await;
    let failing = cluster.leader().await;
    let others: Vec<usize> = (0..3).filter(|n| *n != failing).collect();
    let stop = CancellationToken::new();
    let writer = tokio::spawn(write(others.iter().map(|n| cluster.kv(*n)).collect(), stop.clone()));
    std::fs::write(stall(&cluster, failing), "EIO").unwrap();
    let member = cluster.members[failing].take().unwrap();
    let ended = tokio::time::timeout(TIMEOUT, member.task).await;
    let log = std::fs::read_to_string(cluster.data(failing).with_extension("log")).unwrap();
    assert!(ended.is_ok() && log.contains("Input/output error"), "{log}");
    cluster.leader().await;
    std::fs::remove_file(stall(&cluster, failing)).unwrap();
    cluster.start(failing);
    cluster.leader().await;
    stop.cancel();
    let (acknowledged, gap) = writer.await.unwrap();
    println!("{} writes, longest gap {gap:?}", acknowledged.len());
    cluster.agree().await;
    let there = keys(&mut cluster.kv(failing)).await;
    assert!(!there.is_empty() && acknowledged.iter().all(|key| there.contains(key)), "a write is lost");
}

/// The marker that records a snapshot installation in progress refers to the snapshot's file, so that file's
/// directory entry must be synced first.
#[tokio::test(flavor = "multi_thread")]
async fn the_folder_of_a_received_snapshot_is_synced_with_it() {
    let mut cluster = Cluster::new(3, "--snapshot-count=40").await;
    cluster.start(0);
    cluster.start(1);
    cluster.leader().await;
    let mut kv = cluster.kv(0);
    for number in 0..200 {
        kv.put(put(&format!("k{}", number % 50), &format!("v{number}"))).await.unwrap();
    }
    let (shim, log) = (shim(cluster.folder.path()), cluster.data(2).with_extension("synced"));
    cluster.start_process(2, &[("LD_PRELOAD", &shim), ("FSYNC_LOG", &log)]);
    cluster.leader().await;
    cluster.agree().await;
    let synced = std::fs::read_to_string(log).unwrap();
    let mut lines = synced.lines();
    assert!(lines.any(|line| line.ends_with(".recv")), "a snapshot was received: {synced}");
    assert!(lines.any(|line| line.ends_with("/member/snap")), "{synced}");
}

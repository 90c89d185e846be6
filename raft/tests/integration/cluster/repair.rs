//! Members whose log or state alone is damaged repair themselves, and keep their ID and their vote. One whose
//! history the cluster has lost gets a new ID.

use super::{
    loss::{files, flip},
    members::id,
};
use crate::harness::{Cluster, HANG_TIMEOUT, keys, put};
use std::{
    fs,
    os::unix::fs::FileExt,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

/// Waits until a member has set a database aside, and agrees with the others under the ID `old`.
async fn until_repaired(cluster: &Cluster, number: usize, old: u64, database: &str) {
    let begun = Instant::now();
    while !cluster.data(number).join(format!("member/{database}.lost")).exists() {
        assert!(begun.elapsed() < HANG_TIMEOUT, "the member is not repaired");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.leader().await;
    cluster.agree().await;
    assert_eq!(id(cluster, number).await, old);
}

/// Writes 100 keys, and stops all members. Their logs are purged. Returns their IDs.
async fn stopped(size: usize) -> (Cluster, Vec<u64>) {
    let mut cluster = Cluster::started(size, "--snapshot-count=40").await;
    for number in 0..100 {
        cluster.kv(0).put(put(&format!("k{number}"), "x")).await.unwrap();
    }
    cluster.agree().await;
    let mut ids = Vec::new();
    for number in 0..size {
        ids.push(id(&cluster, number).await);
    }
    for number in 0..size {
        cluster.stop(number).await;
    }
    (cluster, ids)
}

/// Damages the folders of two of three members, so that no quorum could replace either. Afterwards they must be one.
async fn check_majority(harm: impl Fn(&Path)) {
    let (mut cluster, ids) = stopped(3).await;
    (0..2).for_each(|number| harm(&cluster.data(number).join("member")));
    (0..3).for_each(|number| cluster.start(number));
    cluster.leader().await;
    cluster.agree().await;
    cluster.stop(2).await;
    cluster.leader().await;
    for (number, old) in ids.into_iter().enumerate().take(2) {
        cluster.kv(number).put(put("later", "")).await.unwrap();
        assert_eq!((id(&cluster, number).await, keys(&mut cluster.kv(number)).await.len()), (old, 101));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_survives_bit_flips_in_its_logs() {
    check_majority(|member| flip(&member.join("log"))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_survives_bit_flips_in_its_states() {
    check_majority(|member| flip(&member.join("state"))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_survives_the_loss_of_its_states() {
    check_majority(|member| fs::remove_dir_all(member.join("state")).unwrap()).await;
}

/// The copy is ahead of the member's log, and of a later term than its vote.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_gets_a_state_that_is_ahead_of_its_log() {
    let (mut cluster, ids) = stopped(3).await;
    (1..3).for_each(|number| cluster.start(number));
    cluster.leader().await;
    cluster.kv(1).put(put("later", "")).await.unwrap();
    cluster.agree().await;
    flip(&cluster.data(0).join("member/state"));
    cluster.start(0);
    until_repaired(&cluster, 0, ids[0], "state").await;
    cluster.stop(1).await;
    cluster.leader().await;
    cluster.kv(0).put(put("counts", "")).await.unwrap();
    assert_eq!(keys(&mut cluster.kv(0)).await.len(), 102);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_member_rebuilds_its_state_from_its_log() {
    let mut cluster = Cluster::started(1, "").await;
    cluster.kv(0).put(put("k", "v")).await.unwrap();
    let old = id(&cluster, 0).await;
    cluster.stop(0).await;
    flip(&cluster.data(0).join("member/state"));
    cluster.start(0);
    until_repaired(&cluster, 0, old, "state").await;
    assert_eq!(keys(&mut cluster.kv(0)).await, ["k"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_works_from_the_state_alone() {
    let (mut cluster, _) = stopped(3).await;
    fs::remove_dir_all(cluster.data(0).join("member/log")).unwrap();
    for (flags, key, count) in [("--force-new-cluster", "forced", 101), ("", "restarted", 102)] {
        cluster.start_with(0, flags);
        cluster.leader().await;
        let written = cluster.kv(0).put(put(key, "")).await.unwrap().into_inner();
        assert_eq!(written.header.unwrap().revision, 1_000_000_001 + count);
        assert_eq!(keys(&mut cluster.kv(0)).await.len(), usize::try_from(count).unwrap());
        cluster.stop(0).await;
    }
}

/// Starts three members, and damages the tables of a running follower. Returns its number and its ID.
async fn damage_while_running(flags: &'static str) -> (Cluster, usize, u64) {
    let mut cluster = Cluster::started(3, flags).await;
    let lost = (cluster.leader().await + 1) % 3;
    let old = id(&cluster, lost).await;
    // The values are too large for the block cache.
    for number in 0..8 {
        cluster.kv(lost).put(put(&format!("k{number}"), &"x".repeat(1 << 20))).await.unwrap();
    }
    cluster.agree().await;
    cluster.stop(lost).await;
    cluster.start(lost);
    cluster.leader().await;
    for table in files(&cluster.data(lost).join("member/state"), "sst") {
        let file = fs::File::options().write(true).open(table).unwrap();
        let length = usize::try_from(file.metadata().unwrap().len()).unwrap();
        file.write_all_at(&vec![0xff; length], 0).unwrap();
    }
    (cluster, lost, old)
}

/// Only a client's read fails. The member keeps its vote for as long as the quorum needs it.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_repaired_after_a_read_finds_a_damaged_table() {
    let (mut cluster, lost, old) = damage_while_running("").await;
    let (leader, third) = ((lost + 2) % 3, (lost + 1) % 3);
    cluster.stop(third).await;
    let read = etcd::pb::RangeRequest { key: "k0".into(), serializable: true, ..Default::default() };
    let refusal = cluster.kv(lost).range(read).await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::DataLoss, "{refusal}");
    // The member checks for damage every five seconds.
    tokio::time::sleep(Duration::from_secs(8)).await;
    cluster.kv(leader).put(put("later", "")).await.unwrap();
    cluster.start(third);
    cluster.leader().await;
    until_repaired(&cluster, lost, old, "state").await;
}

/// A write reads the key's former value, and a snapshot reads the state. Either failure stops the Raft group.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_repaired_after_a_damaged_table_stops_it() {
    let (cluster, lost, old) = damage_while_running("--snapshot-count=40").await;
    for _ in 0..100 {
        cluster.kv((lost + 1) % 3).put(put("k0", "v")).await.unwrap();
    }
    until_repaired(&cluster, lost, old, "state").await;
}

/// The leader finds the damage when it reads the entries for a member that was down.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_repaired_after_it_reads_a_damaged_log() {
    let mut cluster = Cluster::started(3, "").await;
    let leader = cluster.leader().await;
    let (old, behind) = (id(&cluster, leader).await, (leader + 1) % 3);
    cluster.stop(behind).await;
    // The first entries leave the memory for a table.
    for number in 0..12 {
        cluster.kv(leader).put(put(&format!("k{number}"), &"x".repeat(1 << 20))).await.unwrap();
    }
    let tables = files(&cluster.data(leader).join("member/log"), "sst").into_iter();
    let table = tables.filter(|table| fs::metadata(table).unwrap().len() > 2 << 20).min().unwrap();
    fs::File::options().write(true).open(table).unwrap().write_all_at(b"damage", 2 << 20).unwrap();
    cluster.start(behind);
    until_repaired(&cluster, leader, old, "log").await;
    assert_eq!(keys(&mut cluster.kv(behind)).await.len(), 12);
}

/// Member 1 forgets writes that only member 2 has too, and elects member 0, which never had them.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_writes_that_the_cluster_has_lost_sets_them_aside_and_rejoins() {
    let (mut cluster, ids) = stopped(3).await;
    let (data, earlier) = (cluster.data(1), cluster.data(1).with_extension("earlier"));
    assert!(Command::new("cp").arg("-a").args([&data, &earlier]).status().unwrap().success());
    (1..3).for_each(|number| cluster.start(number));
    cluster.leader().await;
    for number in 0..5 {
        cluster.kv(2).put(put(&format!("lost{number}"), "")).await.unwrap();
    }
    cluster.stop(1).await;
    cluster.stop(2).await;
    fs::remove_dir_all(&data).and_then(|()| fs::rename(&earlier, &data)).unwrap();
    // The later history needs the higher term, whatever the members' IDs are.
    for round in 0..4 {
        (0..2).for_each(|number| cluster.start(number));
        cluster.leader().await;
        cluster.kv(0).put(put("later", "")).await.unwrap();
        for number in (0..2).filter(|_| round < 3) {
            cluster.stop(number).await;
        }
    }
    cluster.start(2);
    let is_aside = |entry: fs::DirEntry| entry.file_name().to_string_lossy().starts_with("member.lost");
    let begun = Instant::now();
    while !fs::read_dir(cluster.data(2)).unwrap().flatten().any(is_aside) {
        assert!(begun.elapsed() < HANG_TIMEOUT, "the member keeps its own history");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.leader().await;
    cluster.agree().await;
    assert_ne!(id(&cluster, 2).await, ids[2]);
    assert_eq!(keys(&mut cluster.kv(2)).await.len(), 101);
}

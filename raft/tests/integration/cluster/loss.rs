//! Members that detect data loss rejoin by themselves, and no acknowledged write is lost. They get a new ID only if
//! they may have lost a vote, or an entry that their state has not applied. `repair.rs` has the other cases.

use super::{
    members::{add, id, list, until},
    write,
};
use crate::harness::{Cluster, HANG_TIMEOUT, MAX_WRITE_GAP, keys, put};
use etcd::pb::{StatusRequest, maintenance_client::MaintenanceClient};
use rocksdb::{ColumnFamilyDescriptor, DB, Options};
use sha2::{Digest, Sha256};
use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

/// The promised time within which a member that lost its data is a voter again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Copies a folder of files and folders.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

pub(super) fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

/// Flips a bit in the middle of each table and each write-ahead log of a database.
pub(super) fn flip(database: &Path) {
    let found = [files(database, "sst"), files(database, "log")].concat();
    let mut flipped = 0;
    for path in found {
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        if let Some(byte) = bytes.get_mut(middle) {
            *byte ^= 0x10;
            flipped += 1;
            fs::write(path, bytes).unwrap();
        }
    }
    assert!(flipped > 0);
}

/// A stopped member's data directory, and an `earlier` copy of it.
struct Lost<'a> {
    data: &'a Path,
    earlier: &'a Path,
}

impl Lost<'_> {
    fn member(&self, name: &str) -> PathBuf {
        self.data.join("member").join(name)
    }
}

/// Stops one of three members, damages its data with `lose` while the others write, and waits until it is
/// back.
async fn check(lose: impl FnOnce(&Lost)) -> Cluster {
    // A low snapshot count, so that the log is also purged.
    let mut cluster = Cluster::started(3, "--snapshot-count=40").await;
    let leader = cluster.leader().await;
    let lost = (leader + 1) % 3;
    let left: Vec<usize> = (0..3).filter(|number| *number != lost).collect();
    let old = id(&cluster, lost).await;
    for number in 0..50 {
        cluster.kv(lost).put(put(&format!("before{number}"), "x")).await.unwrap();
    }
    let stop = CancellationToken::new();
    let writer = tokio::spawn(write(left.iter().map(|n| cluster.kv(*n)).collect(), stop.clone()));
    cluster.stop(lost).await;
    let earlier = cluster.folder.path().join("earlier");
    copy(&cluster.data(lost), &earlier);
    cluster.start(lost);
    cluster.leader().await;
    for number in 0..50 {
        cluster.kv(lost).put(put(&format!("later{number}"), "x")).await.unwrap();
    }
    cluster.stop(lost).await;
    lose(&Lost { data: &cluster.data(lost), earlier: &earlier });
    let begun = Instant::now();
    cluster.start(lost);
    let url = cluster.peer_url(lost);
    loop {
        let members = list(&cluster, left[0]).await;
        let back = members.iter().find(|member| member.peer_ur_ls.contains(&url));
        let is_back =
            back.is_some_and(|member| member.id != old && !member.is_learner && !member.name.is_empty());
        if is_back && members.len() == 3 {
            break;
        }
        let ended = cluster.members[lost].as_ref().is_some_and(|member| member.task.is_finished());
        assert!(!ended, "it has ended: {:?}", cluster.ended(lost).await);
        assert!(begun.elapsed() < RECOVERY_TIMEOUT, "it is not back: {members:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    println!("back as a voter after {:?}", begun.elapsed());
    stop.cancel();
    let (acknowledged, gap) = writer.await.unwrap();
    println!("{} writes meanwhile, longest gap {gap:?}", acknowledged.len());
    assert!(acknowledged.len() > 5 && gap < MAX_WRITE_GAP, "{} {gap:?}", acknowledged.len());
    cluster.leader().await;
    cluster.agree().await;
    let there = keys(&mut cluster.kv(lost)).await;
    assert!(acknowledged.iter().all(|key| there.contains(key)), "an acknowledged write is lost");
    assert_eq!(there.iter().filter(|key| !key.starts_with('w')).count(), 100);
    // The new member counts towards the quorum, and keeps its new ID across a restart.
    cluster.stop(left[0]).await;
    cluster.leader().await;
    cluster.kv(lost).put(put("counts", "")).await.unwrap();
    cluster.start(left[0]);
    cluster.stop(lost).await;
    cluster.start(lost);
    cluster.leader().await;
    cluster.agree().await;
    assert_ne!(id(&cluster, lost).await, old);
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_rejoins_after_losing_its_data_directory() {
    check(|lost| fs::remove_dir_all(lost.data).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_rejoins_after_losing_its_log() {
    let mut cluster = check(|lost| fs::remove_dir_all(lost.member("log")).unwrap()).await;
    // A data directory with the old ID is refused.
    let number = (0..3).find(|n| cluster.folder.path().join(format!("m{n}")).join("member/log").exists());
    assert!(number.is_some());
    let lost = (0..3).find(|n| !quarantined(&cluster.data(*n)).is_empty()).unwrap();
    cluster.stop(lost).await;
    fs::remove_dir_all(cluster.data(lost)).unwrap();
    copy(&cluster.folder.path().join("earlier"), &cluster.data(lost));
    cluster.start(lost);
    let ended = cluster.ended(lost).await;
    assert!(matches!(ended, Err(raft::Error::Removed { .. })), "{ended:?}");
}

fn quarantined(data: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(data).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("member.lost-")).collect()
}

/// Only the log is replaced with an older copy.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_rejoins_after_losing_the_end_of_its_log() {
    check(|lost| {
        fs::remove_dir_all(lost.member("log")).unwrap();
        copy(&lost.earlier.join("member/log"), &lost.member("log"));
    })
    .await;
}

/// Only the last record is cut. RocksDB takes it for a write torn by a power loss.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_rejoins_after_losing_its_last_log_record() {
    check(|lost| {
        let logs = files(&lost.member("log"), "log").into_iter();
        let log = logs.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
        let bytes = fs::read(&log).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        // Cut deep enough to reach an entry: the last record may be a purge, whose loss is harmless.
        fs::write(log, &bytes[..end - 100]).unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_rejoins_after_bit_flips_in_its_log_and_its_state() {
    check(|lost| ["log", "state"].into_iter().for_each(|database| flip(&lost.member(database)))).await;
}

/// Waits until the member `lost` of three is a voter with another ID than `old`, and agrees with the others.
pub(super) async fn until_replaced(cluster: &Cluster, lost: usize, old: u64) {
    let begun = Instant::now();
    let back = |members: &[etcd::pb::Member]| {
        members.len() == 3 && members.iter().all(|member| member.id != old && !member.is_learner)
    };
    while !back(&list(cluster, (lost + 1) % 3).await) {
        assert!(begun.elapsed() < RECOVERY_TIMEOUT, "the member is not replaced");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    println!("found out and back as a voter after {:?}", begun.elapsed());
    cluster.leader().await;
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_rejoins_after_losing_its_vote() {
    check(|lost| {
        let parts =
            ["default", "meta", "log"].map(|part| ColumnFamilyDescriptor::new(part, Options::default()));
        let log = DB::open_cf_descriptors(&Options::default(), lost.member("log"), parts).unwrap();
        let meta = log.cf_handle("meta").unwrap();
        assert!(log.get_cf(&meta, "vote").unwrap().is_some());
        log.delete_cf(&meta, "vote").unwrap();
        // Remove the mark file too, which also has the vote.
        fs::remove_file(lost.member("log.mark")).unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_rejoins_after_losing_its_identity_file() {
    check(|lost| fs::remove_file(lost.member("identity")).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_rejoins_after_its_identity_file_is_damaged() {
    check(|lost| fs::write(lost.member("identity"), "damaged").unwrap()).await;
}

/// A member that was added later, and so runs with `--initial-cluster-state=existing`, loses all its data.
#[tokio::test(flavor = "multi_thread")]
async fn an_added_member_rejoins_after_losing_its_data_directory() {
    let mut cluster = Cluster::started(3, "").await;
    let (added, old) = add(&mut cluster, 0, false).await;
    let voters = |members: &[etcd::pb::Member]| {
        members.len() == 4 && members.iter().all(|member| !member.is_learner && !member.name.is_empty())
    };
    until(&cluster, 0, "four voters", voters).await;
    cluster.kv(added).put(put("k", "v")).await.unwrap();
    cluster.stop(added).await;
    fs::remove_dir_all(cluster.data(added)).unwrap();
    cluster.start(added);
    let url = cluster.peer_url(added);
    until(&cluster, 0, "four voters, one with a new ID", |members| {
        voters(members) && members.iter().any(|member| member.id != old && member.peer_ur_ls.contains(&url))
    })
    .await;
    cluster.leader().await;
    cluster.agree().await;
    assert_eq!(keys(&mut cluster.kv(added)).await, ["k"]);
}

/// A member must not vote before it has checked for data loss. The first peer that it queries stays silent,
/// long enough for the other peer to campaign.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_data_does_not_vote() {
    let mut cluster = Cluster::started(3, "").await;
    cluster.kv(0).put(put("k", "v")).await.unwrap();
    cluster.agree().await;
    for number in 0..3 {
        cluster.stop(number).await;
    }
    let mut asked_in_order = [0, 1, 2];
    asked_in_order.sort_by_key(|number| cluster.peer_url(*number));
    let [silent, stands, lost] = asked_in_order;
    fs::remove_dir_all(cluster.data(lost)).unwrap();
    let listener = std::net::TcpListener::bind(("127.0.0.1", cluster.ports[silent].1)).unwrap();
    cluster.start(lost);
    cluster.start(stands);
    let begun = Instant::now();
    while !cluster.members[lost].as_ref().unwrap().task.is_finished() {
        assert!(begun.elapsed() < HANG_TIMEOUT, "the member without data does not end");
        let status = MaintenanceClient::new(cluster.channel(stands)).status(StatusRequest {}).await;
        // The member may not serve yet, or may briefly report the previous leader.
        let leads = status.map(tonic::Response::into_inner);
        let leads = leads.is_ok_and(|status| status.leader == status.header.unwrap().member_id);
        assert!(!leads, "elected with the vote of a member without data");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let ended = cluster.ended(lost).await;
    assert!(matches!(ended, Err(raft::Error::AlreadyBootstrapped { .. })), "{ended:?}");
    drop(listener);
    cluster.start(silent);
    cluster.start(lost);
    until(&cluster, silent, "three voters", |members| {
        members.len() == 3 && members.iter().all(|member| !member.is_learner && !member.name.is_empty())
    })
    .await;
    cluster.leader().await;
    cluster.agree().await;
    assert_eq!(keys(&mut cluster.kv(lost)).await, ["k"]);
}

/// Two of three members lost their data. They exit with an error, and the third keeps the only copy.
#[tokio::test(flavor = "multi_thread")]
async fn a_majority_without_data_cannot_rejoin_automatically() {
    let mut cluster = Cluster::started(3, "").await;
    cluster.kv(0).put(put("k", "v")).await.unwrap();
    cluster.agree().await;
    for number in 0..2 {
        cluster.stop(number).await;
        fs::remove_dir_all(cluster.data(number)).unwrap();
    }
    for number in 0..2 {
        cluster.start(number);
    }
    for number in 0..2 {
        let ended = cluster.ended(number).await;
        assert!(matches!(ended, Err(raft::Error::AlreadyBootstrapped { .. })), "{ended:?}");
    }
    let here = etcd::pb::RangeRequest { serializable: true, ..crate::harness::all() };
    assert_eq!(cluster.kv(2).range(here).await.unwrap().into_inner().count, 1);
    assert!(cluster.kv(2).put(put("l", "w")).await.is_err(), "no new cluster may be bootstrapped");
}

/// After a downgrade, data of a newer version is not treated as damaged, and so is not replaced.
#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_of_another_version_is_not_modified() {
    let mut cluster = Cluster::started(3, "").await;
    cluster.kv(0).put(put("k", "v")).await.unwrap();
    cluster.agree().await;
    let number = id(&cluster, 0).await;
    cluster.stop(0).await;
    let file = cluster.data(0).join("member/identity");
    let own = fs::read(&file).unwrap();
    // A record begins with its format's version and ends with eight bytes of a hash.
    let mut newer = own[..own.len() - 8].to_vec();
    newer[0] += 1;
    let hash = Sha256::digest(&newer);
    newer.extend_from_slice(&hash[..8]);
    fs::write(&file, newer).unwrap();
    cluster.start(0);
    let error = cluster.ended(0).await.unwrap_err().to_string();
    assert!(error.contains("was written by another version of this program"), "{error}");
    fs::write(&file, own).unwrap();
    cluster.start(0);
    cluster.leader().await;
    cluster.agree().await;
    assert_eq!((id(&cluster, 0).await, keys(&mut cluster.kv(0)).await), (number, vec!["k".to_owned()]));
}

/// Simulates a power loss during a log write: the last record has its full length but ends in zeros, and the
/// mark file is lost.
fn tear(data: &Path) {
    let log = files(&data.join("member/log"), "log").into_iter().max().unwrap();
    let (header, length) = ([7, 7, 7, 7], 3000_u16);
    let record = [&header[..], &length.to_le_bytes(), &[1], &[9; 500], &vec![0; 2500]].concat();
    let torn = [fs::read(&log).unwrap(), record].concat();
    fs::write(log, torn).unwrap();
    fs::remove_file(data.join("member/log.mark")).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_power_cut_that_tears_the_logs_of_a_majority_loses_no_data() {
    let mut cluster = Cluster::started(3, "").await;
    for number in 0..20 {
        cluster.kv(0).put(put(&format!("k{number}"), "x")).await.unwrap();
    }
    let before = [id(&cluster, 0).await, id(&cluster, 1).await, id(&cluster, 2).await];
    for number in 0..3 {
        cluster.stop(number).await;
    }
    for number in 0..2 {
        tear(&cluster.data(number));
    }
    for number in 0..3 {
        cluster.start(number);
    }
    cluster.leader().await;
    cluster.agree().await;
    assert_eq!(keys(&mut cluster.kv(0)).await.len(), 20);
    assert_eq!([id(&cluster, 0).await, id(&cluster, 1).await, id(&cluster, 2).await], before);
}

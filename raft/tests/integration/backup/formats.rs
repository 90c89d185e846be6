//! Every build must open the backups, data directories and archives of released formats.
//!
//! `format-2.db` is an `etcdctl snapshot save` of a store that had put k1 to k5 (v1 to v5), granted a lease
//! of an hour, put `leased` with it, and deleted k5. Never change it: a new format gets a new file.
//!
//! `format-2/members.tar.gz` comes from three store members built from git commit 3c951b7, after puts, a
//! lease, a deletion, a compaction and a transaction. It has their data directories (`m2` was killed), the
//! archive of `m0`, and all keys as `etcdctl` printed them.

use super::{Cluster, etcdctl, lose_all, member, store};
use serde_json::Value;
use std::process::Command;

/// The peer ports recorded in those data directories. They are below the range that tests allocate.
const PEER_PORTS: [u16; 3] = [11380, 11381, 11382];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcdctl"]
async fn format_2_is_restored() {
    let mut cluster = Cluster::started(1, "").await;
    lose_all(&mut cluster).await;
    cluster.ports[0].1 = PEER_PORTS[0];
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/integration/backup/format-2.db");
    let printed = store(&format!("snapshot restore {file} {}", member(&cluster, 0))).await.unwrap();
    assert!(printed.starts_with("restored revision 8 into "), "{printed}");
    cluster.start(0);
    cluster.leader().await;
    assert_eq!(etcdctl(&cluster, 0, "get k --prefix").await, "k1\nv1\nk2\nv2\nk3\nv3\nk4\nv4\n");
    let status: Value = serde_json::from_str(&etcdctl(&cluster, 0, "endpoint status -w json").await).unwrap();
    let status = &status[0]["Status"];
    assert_eq!(
        status["header"]["cluster_id"], 9_116_513_901_060_245_725_u64,
        "every build must compute the same cluster ID"
    );
    assert_eq!(status["leader"], status["header"]["member_id"]);
    for field in ["dbSize", "dbSizeInUse", "raftTerm", "raftIndex", "raftAppliedIndex"] {
        assert!(status[field].as_u64() > Some(0), "{field}: {status}");
    }
    let leased = etcdctl(&cluster, 0, "get leased -w json").await;
    assert!(leased.contains("\"lease\":") && leased.contains("\"version\":1"), "{leased}");
    let leases = etcdctl(&cluster, 0, "lease list").await;
    let id = leases.lines().nth(1).expect("one lease");
    let lease = etcdctl(&cluster, 0, &format!("lease timetolive {id} --keys")).await;
    assert!(lease.contains("granted with TTL(3600s)") && lease.contains("leased"), "{lease}");
}

/// Returns a cluster that is not started yet and whose folder holds the files of format 2. Also returns
/// the keys stored in those files.
async fn first_release(size: usize) -> (Cluster, Value) {
    let cluster = Cluster::new(size, "").await;
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/integration/backup/format-2/members.tar.gz");
    let unpacked = Command::new("tar").args(["-xzf", file]).current_dir(cluster.folder.path()).status();
    assert!(unpacked.unwrap().success());
    let keys = std::fs::read(cluster.folder.path().join("keys.json")).unwrap();
    (cluster, serde_json::from_slice(&keys).unwrap())
}

async fn keys(cluster: &Cluster, number: usize) -> Value {
    serde_json::from_str(&etcdctl(cluster, number, "get a --from-key -w json").await).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcdctl"]
async fn data_directories_of_format_2_are_opened() {
    let (mut cluster, before) = first_release(3).await;
    for (number, port) in PEER_PORTS.into_iter().enumerate() {
        cluster.ports[number].1 = port;
    }
    (0..3).for_each(|number| cluster.start(number));
    cluster.leader().await;
    for number in 0..3 {
        let now = keys(&cluster, number).await;
        assert_eq!(now["kvs"], before["kvs"]);
        for field in ["cluster_id", "revision"] {
            assert_eq!(now["header"][field], before["header"][field]);
        }
        assert_eq!(etcdctl(&cluster, number, "get k1 --rev=3").await, "k1\nv1\n", "the history is there");
        let files = std::fs::read_dir(cluster.data(number)).unwrap();
        let lost = files.flatten().find(|file| file.file_name().to_string_lossy().contains("lost"));
        assert!(lost.is_none(), "member {number} discarded its data directory");
    }
    assert!(etcdctl(&cluster, 0, "lease list").await.starts_with("found 1 leases"));
    etcdctl(&cluster, 2, "put new value").await;
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcdctl"]
async fn an_archive_of_format_2_is_restored() {
    let (mut cluster, before) = first_release(1).await;
    lose_all(&mut cluster).await;
    let archive = cluster.folder.path().join("archive");
    store(&format!("restore --archive {} {}", archive.display(), member(&cluster, 0))).await.unwrap();
    cluster.start(0);
    cluster.leader().await;
    assert_eq!(keys(&cluster, 0).await["kvs"], before["kvs"]);
}

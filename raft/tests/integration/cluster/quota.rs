//! The quota: only live data fill it, a full store takes the writes that add nothing, and it recovers by itself.

use crate::harness::{Cluster, TIMEOUT, all};
use etcd::pb::{
    self, alarm_request::AlarmAction, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
};
use rand::{Rng, SeedableRng, rngs::SmallRng};
use std::time::{Duration, Instant};
use tonic::{Code, Status};

const QUOTA: i64 = 8_000_000;
const FLAGS: &str = "--quota-backend-bytes=8000000";
const VALUE: usize = 200_000;

/// A put of a value that does not compress.
fn put(key: &str, bytes: usize) -> pb::PutRequest {
    let mut value = vec![0; bytes];
    SmallRng::seed_from_u64(rand::random()).fill_bytes(&mut value);
    pb::PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() }
}

/// Whether a write was refused for lack of space. Any other error fails the test.
fn is_refused<T>(answer: Result<T, Status>) -> bool {
    let Err(error) = answer else { return false };
    let expect = (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
    assert_eq!((error.code(), error.message()), expect);
    true
}

async fn status(cluster: &Cluster, number: usize) -> pb::StatusResponse {
    MaintenanceClient::new(cluster.channel(number)).status(pb::StatusRequest {}).await.unwrap().into_inner()
}

async fn alarms(cluster: &Cluster, number: usize, action: AlarmAction, member_id: u64) -> usize {
    let request = pb::AlarmRequest { action: action.into(), member_id, alarm: pb::AlarmType::Nospace.into() };
    MaintenanceClient::new(cluster.channel(number)).alarm(request).await.unwrap().into_inner().alarms.len()
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds().await {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn is_readable(cluster: &Cluster, revision: i64) -> bool {
    let read = cluster.kv(0).range(pb::RangeRequest { revision, count_only: true, ..all() }).await;
    read.inspect_err(|error| assert_eq!(error.code(), Code::OutOfRange, "{error}")).is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_compacted_early_and_its_space_is_reclaimed() {
    let cluster = Cluster::started(1, FLAGS).await;
    let mut kv = cluster.kv(0);
    for _ in 0..100 {
        kv.put(put("k", VALUE)).await.unwrap();
    }
    let written = status(&cluster, 0).await;
    assert_eq!((written.db_size_in_use, written.errors.len()), (200_033, 0));
    until("the oldest revision is compacted", async || !is_readable(&cluster, 2).await).await;
    until("the files shrink", async || status(&cluster, 0).await.db_size < QUOTA + (4 << 20)).await;
    assert!(is_readable(&cluster, written.header.unwrap().revision - 10).await, "the newest history stays");
}

#[tokio::test(flavor = "multi_thread")]
async fn history_that_must_be_kept_fills_the_quota_until_a_client_compacts() {
    let cluster = Cluster::started(1, "--quota-backend-bytes=8000000 --auto-compaction-retention=0").await;
    let mut kv = cluster.kv(0);
    for number in 0..41 {
        assert_eq!(is_refused(kv.put(put("k", VALUE)).await), number == 40, "put {number}");
    }
    let full = status(&cluster, 0).await;
    let pb::ResponseHeader { member_id, revision, .. } = full.header.unwrap();
    assert_eq!(full.errors, [format!("memberID:{member_id} alarm:NOSPACE ")]);
    assert!(is_readable(&cluster, 2).await);
    kv.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    kv.put(put("k", VALUE)).await.unwrap();
    until("the files shrink", async || status(&cluster, 0).await.db_size < QUOTA / 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn live_data_fill_the_quota_of_all_members_until_they_are_deleted() {
    let mut cluster = Cluster::started(3, FLAGS).await;
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 7 };
    LeaseClient::new(cluster.channel(0)).lease_grant(grant).await.unwrap();
    cluster.kv(0).put(put("leader", 100)).await.unwrap();
    let fill = async |writer: usize| {
        let mut kv = cluster.kv(writer % 3);
        for number in 0..50 {
            let put = pb::PutRequest { lease: 7, ..put(&format!("{writer}/{number}"), VALUE) };
            if is_refused(kv.put(put).await) {
                return;
            }
        }
        panic!("the quota does not stop writer {writer}");
    };
    futures::future::join_all((0..60).map(fill)).await;
    cluster.stop(2).await;
    cluster.start(2);
    cluster.leader().await;
    // A linearizable read, after which the status includes the writes through the other members.
    assert!(is_readable(&cluster, 0).await);
    let used = status(&cluster, 0).await.db_size_in_use;
    assert!((QUOTA..QUOTA + QUOTA / 4).contains(&used), "{used} bytes are in use");
    for number in 0..3 {
        assert_eq!(alarms(&cluster, number, AlarmAction::Get, 0).await, 1);
        assert_eq!(status(&cluster, number).await.db_size_in_use, used);
        let mut kv = cluster.kv(number);
        assert!(is_refused(kv.put(put("new", 1)).await));
        assert!(is_refused(kv.put(put("leader", 101)).await));
        kv.put(put("leader", 100)).await.unwrap();
    }
    let mut leases = LeaseClient::new(cluster.channel(0));
    assert!(is_refused(leases.lease_grant(pb::LeaseGrantRequest { id: 8, ..grant }).await));
    leases.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await.unwrap();
    for number in 0..3 {
        cluster.kv(number).put(put("new", 1)).await.unwrap();
        assert_eq!(alarms(&cluster, number, AlarmAction::Get, 0).await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stored_alarm_of_an_earlier_release_is_cleared() {
    let cluster = Cluster::started(1, FLAGS).await;
    let member = status(&cluster, 0).await.header.unwrap().member_id;
    assert_eq!(alarms(&cluster, 0, AlarmAction::Activate, member).await, 1);
    until("writes work", async || !is_refused(cluster.kv(0).put(put("k", 1)).await)).await;
    assert_eq!(alarms(&cluster, 0, AlarmAction::Get, 0).await, 0);
}

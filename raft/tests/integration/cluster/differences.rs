//! Members whose stored keys differ, although all their files are intact.

use super::{loss::until_replaced, members::id, next, watch};
use crate::harness::{Cluster, HANG_TIMEOUT, all, put};
use etcd::pb::{self, lease_client::LeaseClient, maintenance_client::MaintenanceClient};
use rocksdb::{DB, IteratorMode, Options};
use std::time::{Duration, Instant};
use tonic::Code;

async fn stop_and_open(cluster: &mut Cluster, member: usize) -> DB {
    cluster.stop(member).await;
    let path = cluster.data(member).join("member/state");
    let options = Options::default();
    DB::open_cf(&options, &path, DB::list_cf(&options, &path).unwrap()).unwrap()
}

/// Stops a member, and gives its newest record another value, or deletes it.
async fn falsify(cluster: &mut Cluster, member: usize, value: Option<u8>) {
    let state = stop_and_open(cluster, member).await;
    let kv = state.cf_handle("kv").unwrap();
    let (key, record) = state.iterator_cf(&kv, IteratorMode::End).next().unwrap().unwrap();
    match value {
        Some(value) => {
            state.put_cf(&kv, key, [record.strip_suffix(b"v").unwrap(), &[value]].concat()).unwrap()
        }
        None => state.delete_cf(&kv, key).unwrap(),
    }
}

async fn with_one_key(members: usize) -> Cluster {
    let cluster = Cluster::started(members, "").await;
    cluster.kv(0).put(put("k", "v")).await.unwrap();
    cluster.agree().await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_starts_with_a_wrong_value_is_replaced_before_it_serves_it() {
    let mut cluster = with_one_key(3).await;
    for (wrong, value) in [(0, Some(b'x')), (1, None)] {
        let old = id(&cluster, wrong).await;
        falsify(&mut cluster, wrong, value).await;
        cluster.start(wrong);
        let begun = Instant::now();
        let read = loop {
            match cluster.kv(wrong).range(all()).await {
                Ok(read) => break read.into_inner().key_values().unwrap(),
                Err(status) => assert!(begun.elapsed() < HANG_TIMEOUT, "{status}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        assert_eq!(Vec::from_iter(read.iter().map(|kv| &kv.value[..])), [b"v"]);
        until_replaced(&cluster, wrong, old).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_returns_decides_and_the_wrong_members_watchers_list_again() {
    let mut cluster = with_one_key(3).await;
    let old = id(&cluster, 0).await;
    falsify(&mut cluster, 0, Some(b'x')).await;
    cluster.stop(2).await;
    cluster.start(0);
    cluster.leader().await;
    cluster.kv(0).range(all()).await.unwrap();
    let (_requests, mut responses) = watch(&cluster, 0, 0, false).await;
    cluster.start(2);
    let response = next(&mut responses).await.unwrap().unwrap();
    assert!(response.canceled && response.compact_revision > 0, "{response:?}");
    until_replaced(&cluster, 0, old).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_members_that_differ_raise_the_alarm_and_keep_their_data() {
    let mut cluster = with_one_key(2).await;
    let old = id(&cluster, 0).await;
    falsify(&mut cluster, 0, Some(b'x')).await;
    cluster.start(0);
    cluster.leader().await;
    let begun = Instant::now();
    let mut maintenance = MaintenanceClient::new(cluster.channel(1));
    while maintenance.alarm(pb::AlarmRequest::default()).await.unwrap().into_inner().alarms.is_empty() {
        assert!(begun.elapsed() < HANG_TIMEOUT, "there is no alarm");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(cluster.kv(1).put(put("k", "w")).await.unwrap_err().code(), Code::DataLoss);
    assert_eq!(id(&cluster, 0).await, old);
}

/// The hash of the keys does not cover leases.
#[tokio::test(flavor = "multi_thread")]
async fn the_checksums_of_new_writes_reveal_a_lost_lease() {
    let mut cluster = with_one_key(3).await;
    let old = id(&cluster, 0).await;
    LeaseClient::new(cluster.channel(0))
        .lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 7 })
        .await
        .unwrap();
    let state = stop_and_open(&mut cluster, 0).await;
    state.delete_cf(&state.cf_handle("lease").unwrap(), 7_i64.to_be_bytes()).unwrap();
    drop(state);
    cluster.start(0);
    cluster.leader().await;
    cluster.kv(0).range(all()).await.unwrap();
    // A checksum covers 1000 entries, and the one in progress at startup is not compared.
    let mut kv = cluster.kv(1);
    for _ in 0..2100 {
        kv.put(pb::PutRequest { lease: 7, ..put("k", "v") }).await.unwrap();
    }
    until_replaced(&cluster, 0, old).await;
}

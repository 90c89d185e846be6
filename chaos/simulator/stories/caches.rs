//! API servers whose store member gets no entries, or whose store is slow.

use std::time::Duration;

use http::Method;
use sandbox::Host;
use serde_json::json;
use simulation::disk::Faults;
use simulation::network::{Verdict, intercept};
use tokio::time::sleep;

use super::{Story, replicated};
use crate::simulator::faults::is_large_peer_packet;
use crate::workloads::Query;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// The master of the store's leader, and another.
async fn leader_and_follower(story: &Story) -> (&Host, &Host) {
    let leader = story.store_leader().await;
    (leader, story.cluster.script.masters().find(|master| *master != leader).unwrap())
}

/// The status code of a GET request to one master.
async fn code(story: &Story, master: &Host, path: &str) -> u16 {
    story.cluster.script.workloads.connect(&master.name).exchange(&Query::get(path)).await.unwrap().0
}

/// The seconds that a member lags, according to the leader's metrics.
async fn lag(story: &Story, leader: &Host, master: &Host) -> u64 {
    let text = story.cluster.store.metrics(&leader.name).await;
    let mut series = text.lines().filter(|line| line.starts_with("trireme_store_lag_seconds{member="));
    let value = series.find_map(|line| line.split_once(&format!("name=\"{}\"}} ", master.name)));
    value.unwrap_or_else(|| panic!("{text}")).1.parse().unwrap()
}

/// Creates a ConfigMap that needs large packets, and returns the path that reads it from a cache.
async fn create_large(story: &Story, master: &Host) -> String {
    let map = json!({"metadata": {"name": "large"}, "data": {"a": "a".repeat(3000)}});
    let api = story.cluster.script.workloads.connect(&master.name);
    assert_eq!(api.exchange(&Query::new(Method::POST, MAPS, &map)).await.unwrap().0, 201);
    format!("{MAPS}/large?resourceVersion=0")
}

#[test]
fn a_cache_follows_another_member_while_its_own_lags() {
    replicated().play(async |story| {
        let (leader, stuck) = leader_and_follower(story).await;
        let victim = story.cluster.machine(stuck);
        let loss =
            intercept(
                move |packet| {
                    if is_large_peer_packet(packet, victim) { Verdict::Drop } else { Verdict::Pass }
                },
            );
        let cached = create_large(story, leader).await;
        sleep(Duration::from_secs(6)).await;
        assert_eq!(code(story, stuck, &cached).await, 200);
        for _ in 0..10 {
            assert_eq!(code(story, stuck, "/readyz").await, 200);
            sleep(Duration::from_secs(1)).await;
        }
        assert!((14..=17).contains(&lag(story, leader, stuck).await));
        assert_eq!(lag(story, leader, leader).await, 0);
        drop(loss);
        while lag(story, leader, stuck).await > 0 {
            assert!(simulation::elapsed() < Duration::from_secs(90), "it does not catch up");
            sleep(Duration::from_secs(1)).await;
        }
    });
}

#[test]
fn a_server_fails_over_to_a_distant_member() {
    replicated().play(async |story| {
        let (leader, stuck) = leader_and_follower(story).await;
        let victim = story.cluster.machine(stuck);
        let _faults = intercept(move |packet| match packet.flow.port {
            2379 if packet.flow.client == victim => Verdict::Delay(Duration::from_millis(200)),
            _ if is_large_peer_packet(packet, victim) => Verdict::Drop,
            _ => Verdict::Pass,
        });
        let cached = create_large(story, leader).await;
        sleep(Duration::from_secs(15)).await;
        assert_eq!(code(story, stuck, &cached).await, 200);
        for _ in 0..10 {
            assert_eq!(code(story, stuck, "/readyz").await, 200);
            sleep(Duration::from_secs(1)).await;
        }
    });
}

#[test]
fn a_server_that_reaches_no_current_member_is_not_ready() {
    replicated().play(async |story| {
        let (leader, stuck) = leader_and_follower(story).await;
        let victim = story.cluster.machine(stuck);
        let loss = intercept(move |packet| {
            let is_failover = packet.flow.client == victim && packet.flow.port == 2379;
            if is_failover || is_large_peer_packet(packet, victim) { Verdict::Drop } else { Verdict::Pass }
        });
        let cached = create_large(story, leader).await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(code(story, stuck, "/readyz/informer-sync").await, 500);
        drop(loss);
        while code(story, stuck, "/readyz").await != 200 {
            assert!(simulation::elapsed() < Duration::from_secs(60), "it stays unready");
            sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(code(story, stuck, &cached).await, 200);
    });
}

#[test]
fn servers_stay_ready_and_writes_succeed_while_syncs_take_a_second() {
    replicated().play(async |story| {
        let (_, follower) = leader_and_follower(story).await;
        let masters = || story.cluster.script.masters();
        let slow = Faults { latency: Duration::from_millis(1000), ..Faults::default() };
        masters().for_each(|master| story.cluster.machine(master).disk().set(slow));
        let api = story.cluster.script.workloads.connect(&follower.name);
        let create = Query::new(Method::POST, MAPS, &json!({"metadata": {"generateName": "a"}}));
        for _ in 0..6 {
            assert_eq!(api.exchange(&create).await.unwrap().0, 201);
            for master in masters() {
                assert_eq!(code(story, master, "/readyz").await, 200, "{}", master.name);
            }
        }
    });
}

//! The clients' view of a master that freezes, loses power, or has a wrong value.

use std::time::Duration;

use futures::future::join_all;
use http::Method;
use sandbox::Host;
use serde_json::json;
use simulation::network::{Verdict, intercept};
use tokio::time::{Instant, sleep, timeout};

use super::{Setting, Story, replicated};
use crate::workloads::{Query, items, keys};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// The longest time without an acknowledged write for any client, from a second before a fault to `after` it.
async fn longest_gap(story: &Story, servers: &[&str], after: Duration, fault: impl FnOnce()) -> Duration {
    let before = Duration::from_secs(1);
    let client = async |server: &&str| {
        let api = story.cluster.script.workloads.connect(server);
        let create = Query::new(Method::POST, MAPS, &json!({"metadata": {"generateName": "a"}}));
        let mut last = Instant::now();
        let mut gap = Duration::ZERO;
        let write = async {
            loop {
                if let Ok((201, _)) = api.exchange(&create).await {
                    gap = gap.max(std::mem::replace(&mut last, Instant::now()).elapsed());
                }
                sleep(Duration::from_millis(40)).await;
            }
        };
        let _ = timeout(before + after, write).await;
        gap.max(last.elapsed())
    };
    let inject = async {
        sleep(before).await;
        fault();
    };
    tokio::join!(join_all(servers.iter().map(client)), inject).0.into_iter().max().unwrap()
}

#[test]
fn a_frozen_master_holds_no_client_for_more_than_two_seconds() {
    replicated().play(async |story| {
        for leads in [true, false] {
            let leader = story.store_leader().await;
            let frozen = story.cluster.script.masters().find(|master| (*master == leader) == leads).unwrap();
            let pause = |is_paused| {
                story.cluster.processes(frozen, None).iter().for_each(|one| one.set_paused(is_paused));
            };
            let gap = longest_gap(story, &["lb"; 6], Duration::from_secs(4), || pause(true)).await;
            assert!((1.0..2.0).contains(&gap.as_secs_f64()), "{}: {gap:?}", frozen.name);
            pause(false);
        }
    });
}

#[test]
fn the_power_loss_of_any_leader_costs_the_others_half_a_second_at_most() {
    replicated().play(async |story| {
        let cluster = &story.cluster;
        for lost in cluster.script.masters() {
            cluster.store.move_leader(&story.store_leader().await.name, lost).await.unwrap();
            let others = cluster.script.masters().filter(|master| *master != lost);
            let others = Vec::from_iter(others.map(|master| master.name.as_str()));
            let gap =
                longest_gap(story, &others, Duration::from_secs(1), || _ = cluster.power_off(lost)).await;
            assert!(gap < Duration::from_millis(500), "{}: {gap:?}", lost.name);
            cluster.boot(lost).unwrap();
        }
    });
}

#[test]
fn a_value_that_becomes_wrong_in_a_running_member_is_repaired() {
    Setting { flags: &["store=--corrupt-check-time=5s"], ..replicated() }.play(async |story| {
        let wrong = story.store_leader().await;
        let value = falsify(story, wrong).await;
        sleep(Duration::from_secs(6)).await;
        story.store_leader().await;
        assert_eq!(story.cluster.store.hashes_agree().await, Ok(()));
        assert_eq!(value().await, "1");
    });
}

#[test]
fn an_api_server_forgets_the_wrong_value_that_it_has_cached() {
    replicated().play(async |story| {
        let cluster = &story.cluster;
        let masters = Vec::from_iter(cluster.script.masters());
        let value = falsify(story, masters[0]).await;
        cluster.power_off(masters[0]);
        cluster.power_off(masters[1]);
        // The member holds reads back while it waits for the third vote, so its API server would list from another.
        let wrong = cluster.machine(masters[0]);
        let no_failover = intercept(move |packet| {
            if packet.flow.client == wrong && packet.flow.port == 2379 {
                Verdict::Drop
            } else {
                Verdict::Pass
            }
        });
        cluster.boot(masters[0]).unwrap();
        sleep(Duration::from_secs(7)).await;
        assert_eq!(value().await, "9", "two members cannot decide");
        drop(no_failover);
        cluster.boot(masters[1]).unwrap();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(value().await, "1");
    });
}

/// Stores the value 1, and changes it on a master's disk. Returns a function that reads it from that master's cache.
async fn falsify(story: &Story, master: &Host) -> impl AsyncFn() -> serde_json::Value {
    let maps = "/api/v1/namespaces/chaos-keys/configmaps";
    story.create("/api/v1/namespaces", "chaos-keys", json!({})).await;
    story.create(maps, "k0", json!({"data": {"value": "1"}})).await;
    sleep(Duration::from_secs(1)).await;
    let state = master.store_data().join("member/state");
    assert_eq!(story.cluster.machine(master).disk().rewrite(&state, keys::falsified), 1);
    let api = story.cluster.script.workloads.connect(&master.name);
    async move || {
        api.send_with_retry(&Query::get(format!("{maps}/k0?resourceVersion=0"))).await.unwrap()["data"]["value"].take()
    }
}

#[test]
fn the_endpoints_settle_while_writes_take_a_second() {
    replicated().play(async |story| {
        let (cluster, path) = (&story.cluster, "/api/v1/namespaces/default/endpoints/kubernetes");
        let masters = Vec::from_iter(cluster.script.masters());
        masters.iter().for_each(|master| cluster.machine(master).disk().set_latency(Duration::from_secs(1)));
        cluster.power_off(masters[0]);
        sleep(Duration::from_secs(20)).await;
        cluster.boot(masters[0]).unwrap();
        sleep(Duration::from_secs(40)).await;
        story.api.close();
        let settled = story.get(path).await;
        assert_eq!(items(&settled["subsets"][0]["addresses"]).len(), 3, "{settled}");
        sleep(Duration::from_secs(20)).await;
        assert_eq!(story.get(path).await, settled);
    });
}

//! The scheduler's leader election: the time until a standby takes over, and the fencing of a deposed leader.

use std::time::Duration;

use http::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::{PODS, SCHEDULER_LEASE, Setting, Story, replicated};
use crate::plan::CONTROL_PLANE;
use crate::workloads::Query;

/// Asserts that a new pod is bound within a limit, counted from `start`.
async fn assert_bound_within(story: &Story, name: &str, start: Instant, limit: Duration) {
    // The story's own connection may lead to the dead master.
    story.api.close();
    while story.api.exchange(&Query::get(SCHEDULER_LEASE)).await.is_err() {}
    story.pod(name, "1", json!({})).await;
    story.bound(name).await;
    assert!(start.elapsed() < limit, "{name} was bound after {:?}", start.elapsed());
}

#[test]
fn a_standby_does_not_wait_for_the_lease_of_a_stopped_or_dead_leader() {
    let flags = &["scheduler=--leader-elect-lease-duration=10s"];
    Setting { flags, ..replicated() }.play(async |story| {
        story.node("w1", "4").await;
        let (cluster, settle) = (&story.cluster, || sleep(Duration::from_secs(3)));

        let stopped = story.leader().await;
        cluster.shut_down(stopped, CONTROL_PLANE).await;
        assert_bound_within(story, "after-stop", Instant::now(), Duration::from_millis(500)).await;
        cluster.release(stopped).unwrap();
        settle().await;

        let killed = story.leader().await;
        cluster.processes(killed, None).into_iter().for_each(simulation::Process::kill);
        assert_bound_within(story, "after-kill", Instant::now(), Duration::from_secs(1)).await;
        cluster.boot(killed).unwrap();
        settle().await;

        cluster.power_off(story.leader().await);
        assert_bound_within(story, "after-power-loss", Instant::now(), Duration::from_secs(2)).await;
    });
}

#[test]
fn a_paused_leader_keeps_its_lease_until_it_expires() {
    let flags = &["scheduler=--leader-elect-lease-duration=10s"];
    Setting { flags, ..replicated() }.play(async |story| {
        let leader = story.leader().await;
        let set_paused = |is_paused| {
            story.cluster.processes(leader, None).iter().for_each(|one| one.set_paused(is_paused))
        };
        set_paused(true);
        sleep(Duration::from_secs(3)).await;
        set_paused(false);
        assert_eq!(story.leader().await.name, leader.name);
    });
}

#[test]
fn an_idle_leader_writes_rarely_and_is_replaced_as_soon_when_it_pauses() {
    replicated().play(async |story| {
        story.node("w1", "4").await;
        let (leader, mut versions) = (story.leader().await, Vec::new());
        sleep(Duration::from_secs(3)).await;
        for _ in 0..120 {
            versions.push(story.get(SCHEDULER_LEASE).await["metadata"]["resourceVersion"].clone());
            sleep(Duration::from_millis(250)).await;
        }
        versions.dedup();
        assert!((3..=5).contains(&versions.len()), "{versions:?}");
        assert_eq!(story.leader().await.name, leader.name);

        story.cluster.processes(leader, None).iter().for_each(|one| one.set_paused(true));
        let start = Instant::now();
        let lease = loop {
            story.api.close();
            let read = timeout(Duration::from_millis(100), story.get(SCHEDULER_LEASE)).await;
            let is_new =
                |lease: &Value| !lease["spec"]["holderIdentity"].as_str().unwrap().starts_with(&leader.name);
            if let Some(lease) = read.ok().filter(is_new) {
                break lease;
            }
            assert!(start.elapsed() < Duration::from_secs(10), "nobody took over");
            sleep(Duration::from_millis(20)).await;
        };
        assert!(start.elapsed() < Duration::from_secs(3), "{lease} after {:?}", start.elapsed());
    });
}

#[test]
fn a_leader_that_standbys_cannot_reach_renews_and_stays() {
    let flags = &["scheduler=--advertise-address=192.0.2.1"];
    Setting { flags, ..replicated() }.play(async |story| {
        let holder = story.get(SCHEDULER_LEASE).await["spec"]["holderIdentity"].clone();
        // Longer than two periods after which the leader tries to be quiet again.
        for _ in 0..30 {
            sleep(Duration::from_secs(5)).await;
            assert_eq!(story.get(SCHEDULER_LEASE).await["spec"]["holderIdentity"], holder);
        }
        story.until(SCHEDULER_LEASE, |lease| lease["spec"]["leaseDurationSeconds"] == 2).await;
    });
}

#[test]
fn a_deposed_leader_binds_nothing() {
    Setting::default().play(async |story| {
        story.node("w1", "2").await;
        // The leader learns of its successor only with its next renewal, half a second after this one.
        let last = story.get(SCHEDULER_LEASE).await;
        story.until(SCHEDULER_LEASE, |lease| *lease != last).await;
        let taken = json!({"spec": {"holderIdentity": "other", "leaseDurationSeconds": 3}});
        story.send(Method::PATCH, SCHEDULER_LEASE, &taken).await;
        story.pod("late", "1", json!({})).await;
        sleep(Duration::from_secs(2)).await;
        assert!(!story.is_bound("late").await);
        assert_eq!(story.bound("late").await, "w1");
    });
}

#[test]
fn a_standby_whose_watch_lags_knows_the_last_binding_when_it_leads() {
    const ROLE: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles/system:kube-scheduler";
    Setting::default().play(async |story| {
        let master = story.leader().await;
        story.node("w1", "2").await;
        story.cluster.processes(master, Some(&["scheduler"])).into_iter().for_each(simulation::Process::kill);
        let taken = json!({"spec": {"holderIdentity": "other", "leaseDurationSeconds": 5}});
        story.send(Method::PATCH, SCHEDULER_LEASE, &taken).await;
        story.pod("waiting", "2", json!({})).await;

        // Without the permission to watch, the standby's cache stays as it was at the start.
        let mut role = story.get(ROLE).await;
        for rule in role["rules"].as_array_mut().unwrap() {
            if rule["resources"].as_array().unwrap().contains(&json!("pods")) {
                rule["verbs"].as_array_mut().unwrap().retain(|verb| verb != "watch");
            }
        }
        story.send(Method::PUT, ROLE, &role).await;
        story.cluster.boot(master).unwrap();
        sleep(Duration::from_secs(2)).await;
        story.pod("bound", "2", json!({"nodeName": "w1"})).await;

        let is_decided = |pod: &Value| pod["status"]["conditions"].is_array();
        let waiting = story.until(&format!("{PODS}/waiting"), is_decided).await;
        assert_eq!(waiting["status"]["conditions"][0]["reason"], "Unschedulable");
    });
}

#[test]
fn a_leader_that_is_elected_while_syncs_take_two_seconds_stays() {
    replicated().play(async |story| {
        let (cluster, first) = (&story.cluster, story.leader().await);
        cluster
            .script
            .masters()
            .for_each(|master| cluster.machine(master).disk().set_latency(Duration::from_secs(2)));
        cluster.power_off(first);
        let lease_after = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            story.api.close();
            story.get(&format!("{SCHEDULER_LEASE}?resourceVersion=0")).await["spec"].clone()
        };
        let (elected, later) = (lease_after(60).await, lease_after(45).await);
        assert!(!elected["holderIdentity"].as_str().unwrap().starts_with(&first.name), "{elected}");
        assert_eq!(elected["acquireTime"], later["acquireTime"]);
        assert_ne!(elected["renewTime"], later["renewTime"]);
    });
}

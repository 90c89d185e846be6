//! The scheduler's leader election: the time until a standby takes over, and the fencing of a deposed leader.

use std::time::Duration;

use http::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{SCHEDULER_LEASE, Setting, Story};
use crate::plan::CONTROL_PLANE;
use crate::workloads::Query;

fn replicated() -> Setting {
    Setting { is_replicated: true, ..Setting::default() }
}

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

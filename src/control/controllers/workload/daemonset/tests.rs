//! DaemonSet tests in a simulated cluster with random event order.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use rand::RngExt;
use serde_json::{Value, json};

use super::*;
use crate::{
    common::{pods, slim_pod::Pod},
    framework::testing::{cluster_meta, merge, meta, world::World},
};

fn template(image: &str) -> Value {
    json!({"metadata": {"labels": {"app": "logs"}}, "spec": {"containers": [{"name": "c", "image": image}]}})
}

fn set(extra: Value) -> Value {
    let mut value = json!({"metadata": meta("logs"), "spec": {"revisionHistoryLimit": 10,
        "selector": {"matchLabels": {"app": "logs"}}, "template": template("logs:1"),
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1, "maxSurge": 0}}}});
    merge(&mut value, &extra);
    value
}

fn to(image: &str) -> Value {
    json!({"spec": {"template": template(image)}})
}

fn node(world: &mut World, name: &str, extra: Value) {
    let mut node = json!({"metadata": cluster_meta(name), "spec": {}});
    merge(&mut node, &extra);
    world.apply::<Node>(node);
}

/// The controller and its cluster.
fn cluster(seed: u64, nodes: usize, extra: Value) -> (DaemonSets, World) {
    let mut world = World::new(seed);
    for name in 1..=nodes {
        node(&mut world, &format!("w{name}"), json!({}));
    }
    world.apply::<DaemonSet>(set(extra));
    (DaemonSets::default(), world)
}

fn act(controller: &DaemonSets, world: &mut World) -> bool {
    world.reconcile(|context| controller.reconcile(context, &Key::new("ns", "logs")))
}

/// Runs the cluster with this controller until nothing changes.
fn run_until_idle(controller: &DaemonSets, world: &mut World, check: impl Fn(&World)) {
    world.run_until_idle(|world| act(controller, world), check);
}

/// Node, image and readiness of the pods that are not terminating, sorted.
fn pods(world: &World) -> Vec<(String, String, bool)> {
    let view = |p: &Arc<Pod>| {
        let image = p.spec.as_ref().unwrap().containers[0].image.clone().unwrap();
        (super::node::of(p).unwrap_or_default().to_owned(), image, pods::is_ready(p))
    };
    let mut pods: Vec<_> =
        world.all::<Pod>().iter().filter(|p| p.metadata.deletion_timestamp.is_none()).map(view).collect();
    pods.sort();
    pods
}

fn on(nodes: &[&str], image: &str) -> Vec<(String, String, bool)> {
    nodes.iter().map(|n| ((*n).to_owned(), image.to_owned(), true)).collect()
}

fn status(world: &World) -> k8s_openapi::api::apps::v1::DaemonSetStatus {
    world.all::<DaemonSet>()[0].status.clone().unwrap()
}

#[test]
fn one_pod_on_each_node_that_should_have_one() {
    for seed in 0..20 {
        let (controller, mut world) = cluster(seed, 2, json!({}));
        node(&mut world, "m1", json!({"spec": {"taints": [{"key": "master", "effect": "NoSchedule"}]}}));
        run_until_idle(&controller, &mut world, |_| {});
        assert_eq!(pods(&world), on(&["w1", "w2"], "logs:1"), "seed {seed}");
        let now = status(&world);
        assert_eq!((now.desired_number_scheduled, now.current_number_scheduled, now.number_ready), (2, 2, 2));
        assert_eq!((now.number_available, now.updated_number_scheduled), (Some(2), Some(2)));
        // One node is added, one is cordoned and tainted, and one becomes ineligible.
        node(&mut world, "w3", json!({}));
        let cordoned = json!({"unschedulable": true, "taints": [
            {"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}, {"key": "a", "effect": "NoSchedule"}]});
        node(&mut world, "w1", json!({"spec": cordoned}));
        node(&mut world, "w2", json!({"spec": {"taints": [{"key": "a", "effect": "NoExecute"}]}}));
        run_until_idle(&controller, &mut world, |_| {});
        assert_eq!(pods(&world), on(&["w1", "w3"], "logs:1"), "seed {seed}");
        let now = status(&world);
        assert_eq!((now.desired_number_scheduled, now.number_misscheduled), (1, 1));
    }
}

#[test]
fn updates_keep_nodes_served() {
    for seed in 0..24 {
        let (surge, unavailable) = [(0, 1), (0, 2), (1, 0), (2, 0)][seed as usize % 4];
        let rolling = json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});
        let (controller, mut world) = cluster(seed, 4, json!({"spec": {"updateStrategy": rolling}}));
        world.broken = vec!["broken", "broken:2", "broken:3"];
        let nodes = ["w1", "w2", "w3", "w4"];
        run_until_idle(&controller, &mut world, |_| {});
        let served = |w: &World| {
            let pods = pods(w);
            let served = nodes.iter().filter(|n| pods.iter().any(|p| p.0 == **n && p.2)).count();
            assert!(served >= 4 - unavailable, "seed {seed}: {pods:?}");
            assert!(pods.len() <= 4 + surge, "seed {seed}: {pods:?}");
        };
        world.edit::<DaemonSet>("logs", &to("logs:2"));
        run_until_idle(&controller, &mut world, served);
        assert_eq!(pods(&world), on(&nodes, "logs:2"), "seed {seed}");
        // Broken versions, however many, get no further than the first one, and can be rolled back.
        for image in world.broken.clone() {
            world.edit::<DaemonSet>("logs", &to(image));
            run_until_idle(&controller, &mut world, served);
            let broken: Vec<String> = pods(&world).into_iter().filter(|p| !p.2).map(|p| p.1).collect();
            assert_eq!(broken, vec![image; surge + unavailable], "seed {seed}");
        }
        world.edit::<DaemonSet>("logs", &to("logs:2"));
        run_until_idle(&controller, &mut world, served);
        assert_eq!(pods(&world), on(&nodes, "logs:2"), "seed {seed}");
    }
}

fn surging() -> Value {
    json!({"spec": {"updateStrategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}}})
}

#[test]
fn a_surge_skips_nodes_that_accept_no_new_pod() {
    for seed in 0..8 {
        let (controller, mut world) = cluster(seed, 3, surging());
        run_until_idle(&controller, &mut world, |_| {});
        node(&mut world, "w1", json!({"spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}}));
        world.edit::<DaemonSet>("logs", &to("logs:2"));
        run_until_idle(&controller, &mut world, |w| {
            assert!(!pods(w).iter().any(|p| p.0 == "w1" && p.1 == "logs:2"))
        });
        assert_eq!(pods(&world), on(&["w2", "w3"], "logs:2"), "seed {seed}");
    }
}

#[test]
fn a_broken_surge_keeps_ready_pods_that_are_not_available_yet() {
    let (controller, mut world) = cluster(1, 2, surging());
    world.broken = vec!["broken"];
    run_until_idle(&controller, &mut world, |_| {});
    world.edit::<DaemonSet>(
        "logs",
        &json!({"spec": {"minReadySeconds": 3600, "template": template("broken")}}),
    );
    run_until_idle(&controller, &mut world, |w| assert_eq!(pods(w).iter().filter(|p| p.2).count(), 2));
    assert_eq!(pods(&world).len(), 3, "maxSurge applies");
}

#[test]
fn random_event_orders_converge() {
    for seed in 0..24 {
        let (controller, mut world) = cluster(seed, 3, json!({}));
        world.prompt = false;
        world.broken = vec!["broken"];
        for _ in 0..300 {
            match world.rng.random_range(0..40) {
                0 => {
                    let image = ["logs:1", "logs:2", "broken"][world.rng.random_range(0..3)];
                    world.edit::<DaemonSet>("logs", &to(image));
                }
                1 => world.fail_random_pod(),
                2 => {
                    let surge = world.rng.random_range(0..2);
                    let rolling = json!({"maxSurge": surge, "maxUnavailable": 1 - surge});
                    world.edit::<DaemonSet>(
                        "logs",
                        &json!({"spec": {"updateStrategy": {"rollingUpdate": rolling}}}),
                    );
                }
                3..12 => _ = act(&controller, &mut world),
                12..26 => _ = world.kubelet(),
                _ => _ = world.deliver(),
            }
            world.pass_time(100);
        }
        world.edit::<DaemonSet>("logs", &to("logs:3"));
        run_until_idle(&controller, &mut world, |_| {});
        assert_eq!(pods(&world), on(&["w1", "w2", "w3"], "logs:3"), "seed {seed}");
    }
}

#[test]
fn on_delete_waits_for_the_user() {
    let (controller, mut world) =
        cluster(1, 2, json!({"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}}}));
    run_until_idle(&controller, &mut world, |_| {});
    world.edit::<DaemonSet>("logs", &to("logs:2"));
    run_until_idle(&controller, &mut world, |_| {});
    assert_eq!(pods(&world), on(&["w1", "w2"], "logs:1"));
    let first = world.all::<Pod>().into_iter().find(|p| pods::node(p) == Some("w1")).unwrap();
    world.delete("Pod", &Key::of_meta(&first.metadata), None, None).unwrap();
    run_until_idle(&controller, &mut world, |_| {});
    assert_eq!(pods(&world), [on(&["w1"], "logs:2"), on(&["w2"], "logs:1")].concat());
}

#[test]
fn failed_pods_are_replaced_more_and_more_slowly() {
    let (controller, mut world) = cluster(1, 1, json!({}));
    for _ in 0..400 {
        while act(&controller, &mut world) {}
        world.kubelet();
        while world.all::<Pod>().iter().any(|p| pods::is_active(p) && pods::node(p).is_some()) {
            world.fail_random_pod();
        }
        world.pass_time(100);
    }
    // Six replacements in 40 s: one immediately, then after delays of 1, 2, 4, 8 and 16 s.
    let replaced = world.events.iter().filter(|e| e.starts_with("FailedDaemonPod")).count();
    assert_eq!(replaced, 6, "{:?}", world.events);
}

#[test]
fn an_empty_selector_is_refused() {
    let (controller, mut world) = cluster(9, 1, json!({"spec": {"selector": {"matchLabels": null}}}));
    act(&controller, &mut world);
    assert!(world.events[0].contains("selecting all pods"), "{:?}", world.events);
    assert!(!act(&controller, &mut world) && world.all::<Pod>().is_empty());
}

#[test]
fn pods_carry_the_generation_of_their_template() {
    let annotations = json!({"deprecated.daemonset.template.generation": "7"});
    let (controller, mut world) = cluster(1, 1, json!({"metadata": {"annotations": annotations}}));
    run_until_idle(&controller, &mut world, |_| {});
    assert_eq!(world.all::<Pod>()[0].labels().unwrap()["pod-template-generation"], "7");
}

#[test]
fn revisions_in_use_are_kept_and_count_against_the_limit() {
    for (limit, expect) in [(0, vec![1, 3]), (1, vec![1, 3]), (2, vec![1, 2, 3])] {
        let spec = json!({"revisionHistoryLimit": limit, "updateStrategy": {"type": "OnDelete", "rollingUpdate": null}});
        let (controller, mut world) = cluster(1, 1, json!({"spec": spec}));
        for image in ["logs:1", "logs:2", "logs:3"] {
            world.edit::<DaemonSet>("logs", &to(image));
            run_until_idle(&controller, &mut world, |_| {});
        }
        let mut numbers: Vec<i64> = world.all::<ControllerRevision>().iter().map(|r| r.revision).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, expect, "limit {limit}");
    }
}

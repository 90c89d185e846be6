//! Tests of the second at which a pod is evicted. Kubernetes gave the expected values, except those of a new leader.

use jiff::SignedDuration;
use serde_json::{Value, json};

use super::*;
use crate::framework::{
    controller::Action,
    testing::{NOON, at, cluster_meta, context, load, merge, meta},
};

/// A change of the node `n`, of its pod `p`, or of the leader.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Sets the NoExecute taints. `x=v` has a value, and `x@-60` was added a minute before second 0.
    Taints(&'static str),
    /// Sets the tolerations. `x` has no limit, and `x:5` has one.
    Tolerations(&'static str),
    /// Replaces the pod with a new one that has these tolerations.
    NewPod(&'static str),
    DeleteNode,
    NewLeader,
}
use Step::{DeleteNode, NewLeader, NewPod, Taints, Tolerations};

fn time(second: i64) -> Timestamp {
    at(NOON) + SignedDuration::from_secs(second)
}

fn taint(text: &str) -> Value {
    let (text, added) =
        text.split_once('@').map_or((text, None), |(text, at)| (text, Some(time(at.parse().unwrap()))));
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    json!({"key": key, "value": value, "effect": NO_EXECUTE, "timeAdded": added.map(|time| time.to_string())})
}

fn toleration(text: &str) -> Value {
    let (key, seconds) =
        text.split_once(':').map_or((text, None), |(key, limit)| (key, limit.parse::<i64>().ok()));
    json!({"key": key, "operator": "Exists", "effect": NO_EXECUTE, "tolerationSeconds": seconds})
}

struct World {
    stores: Stores,
    controller: Eviction,
    pod: Value,
}

impl World {
    fn new() -> Self {
        let pod = json!({"metadata": meta("p"), "spec": {"nodeName": "n", "containers": []}});
        Self { stores: Stores::default(), controller: Eviction::default(), pod }
    }

    fn apply(&mut self, step: Step, second: i64) {
        match step {
            Taints(text) => {
                let taints: Value = text.split_whitespace().map(taint).collect();
                load::<Node>(
                    &self.stores,
                    json!({"metadata": cluster_meta("n"), "spec": {"taints": taints}}),
                );
            }
            Tolerations(text) => {
                self.pod["spec"]["tolerations"] = text.split_whitespace().map(toleration).collect()
            }
            NewPod(text) => {
                let metadata =
                    json!({"uid": second.to_string(), "creationTimestamp": time(second).to_string()});
                merge(&mut self.pod["metadata"], &metadata);
                self.apply(Tolerations(text), second);
            }
            DeleteNode => drop(self.stores.nodes.remove(&self.stores.nodes.all()[0])),
            NewLeader => self.controller.begin(&self.stores, Duration::ZERO),
        }
        load::<Pod>(&self.stores, self.pod.clone());
    }

    fn plan(&self, second: i64) -> Plan {
        self.controller.reconcile(&context(&self.stores, &HashMap::new(), time(second)), &Key::new("ns", "p"))
    }
}

fn deletes(plan: &Plan) -> bool {
    plan.actions.iter().any(|action| matches!(action, Action::Delete { .. }))
}

/// Reconciles after each step and when the plan asks for it, for a minute. Returns the second of the eviction.
fn evicted_at(tolerations: &'static str, taints: &'static str, later: &[(i64, Step)]) -> Option<i64> {
    let mut world = World::new();
    [Tolerations(tolerations), Taints(taints)].into_iter().for_each(|step| world.apply(step, 0));
    let mut due = Some(0);
    (0..60).find(|&second| {
        let steps =
            later.iter().filter(|(at, _)| *at == second).map(|(_, step)| world.apply(*step, second)).count();
        if steps == 0 && due != Some(second) {
            return false;
        }
        let plan = world.plan(second);
        due = plan.requeue.map(|delay| second + i64::try_from(delay.as_secs()).unwrap());
        deletes(&plan)
    })
}

#[test]
fn the_shortest_of_each_taints_first_toleration_counts() {
    for (tolerations, taints, expect) in [
        ("", "", None),
        ("", "x", Some(0)),
        ("x", "x y", Some(0)),
        ("x:0 y", "x y", Some(0)),
        ("x:-5 y", "x y", Some(0)),
        ("x:12 y:6", "x y", Some(6)),
        ("x:12 x:3 y", "x y", Some(12)),
        ("x x:3 y", "x y", None),
        ("x y:3", "x", None),
        ("x:9223372036854775807", "x", None),
        ("x:8", "x@-3600", Some(8)),
        ("x:8", "x@3600", Some(8)),
    ] {
        assert_eq!(evicted_at(tolerations, taints, &[]), expect, "{tolerations} / {taints}");
    }
}

#[test]
fn edits_start_cancel_or_end_a_timer_but_do_not_move_it() {
    for (tolerations, taints, step, expect) in [
        ("x:14", "x", Tolerations("x:22"), Some(14)),
        ("x:14", "x", Tolerations("x:6"), Some(14)),
        ("x:14", "x", Tolerations("x"), None),
        ("x", "x", Tolerations("x:6"), Some(11)),
        ("x:20 y:5", "x", Taints("x y"), Some(20)),
        ("x:20 y:0", "x", Taints("x y"), Some(20)),
        ("x:20", "x", Taints("x y"), Some(5)),
        ("x y:8", "x", Taints("x y"), Some(13)),
        ("x:20 y:10", "x y", Taints("x"), Some(10)),
        ("x y:10", "x y", Taints("x"), None),
        ("x:12 y:12", "x", Taints("y"), Some(12)),
        ("x:12", "x", Taints("x=v"), Some(12)),
        ("x:12", "x", Taints(""), None),
        ("x:12", "x", DeleteNode, Some(12)),
        ("x:8", "x@-3600", NewPod("x:8"), Some(13)),
    ] {
        assert_eq!(
            evicted_at(tolerations, taints, &[(5, step)]),
            expect,
            "{tolerations} / {taints} / {step:?}"
        );
    }
    assert_eq!(evicted_at("x:14", "x", &[(4, Tolerations("x")), (8, Tolerations("x:14"))]), Some(22));
}

#[test]
fn a_new_leader_counts_from_the_taint_or_the_pods_arrival() {
    assert_eq!(evicted_at("x:20", "x@0", &[(10, NewLeader)]), Some(20));
    assert_eq!(evicted_at("x:20", "x", &[(10, NewLeader)]), Some(30));
    assert_eq!(evicted_at("x:20", "x@-3600", &[(5, NewPod("x:20")), (10, NewLeader)]), Some(25));
}

#[test]
fn a_cancelled_eviction_is_reported_once() {
    let mut world = World::new();
    [Tolerations("x:5"), Taints("x")].into_iter().for_each(|step| world.apply(step, 0));
    world.plan(0);
    world.apply(Taints(""), 4);
    let plan = world.plan(4);
    let [Action::Event(event)] = &plan.actions[..] else { panic!("{plan:?}") };
    assert_eq!(event.message, "Cancelling deletion of Pod ns/p");
    assert_eq!(world.plan(9), Plan::none());
}

#[test]
fn an_eviction_is_repeated_until_the_pod_is_marked_and_terminates() {
    let mut world = World::new();
    [Tolerations("x:5"), Taints("x")].into_iter().for_each(|step| world.apply(step, 0));
    assert_eq!([0, 5, 6].map(|second| deletes(&world.plan(second))), [false, true, true]);
    world.pod["metadata"]["deletionTimestamp"] = json!(NOON);
    world.apply(Taints("x"), 7);
    let plan = world.plan(7);
    let Some(Action::Patch { patch, .. }) = plan.actions.first() else { panic!("{plan:?}") };
    let condition = &patch["status"]["conditions"][0];
    assert_eq!(
        (&condition["reason"], &condition["observedGeneration"]),
        (&json!(CONDITION_REASON), &json!(1))
    );
    world.pod["status"] = patch["status"].clone();
    world.apply(Taints("x"), 8);
    assert_eq!(world.plan(8), Plan::none());
}

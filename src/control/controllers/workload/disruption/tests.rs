//! Tests of budgets for pods of Deployments, pods of other controllers, and unmanaged pods.

use std::collections::HashMap;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use serde_json::{Value, json};

use super::*;
use crate::framework::{
    controller::{Action, Answer, Question, Resource},
    store::Delta,
    testing::{NOON, at, context, load, merge, meta},
};

struct World {
    stores: Stores,
    answers: HashMap<Question, Answer>,
    controller: Disruption,
}

impl World {
    /// Creates a budget with `spec`, a Deployment with 4 replicas, and `pods` pods, of which `ready` are
    /// ready.
    fn new(spec: &Value, ready: usize, pods: usize) -> Self {
        let world =
            Self { stores: Stores::default(), answers: HashMap::new(), controller: Disruption::default() };
        load::<Deployment>(
            &world.stores,
            json!({"metadata": meta("web"), "spec": {"replicas": 4,
            "selector": {}, "template": {}}}),
        );
        for set in ["old", "new"] {
            let mut object = json!({"metadata": meta(set), "spec": {"replicas": 2, "selector": {}}});
            object["metadata"]["ownerReferences"] = owner("apps/v1", "Deployment", "web");
            load::<ReplicaSet>(&world.stores, object);
        }
        for n in 0..pods {
            let set = if n % 2 == 0 { "old" } else { "new" };
            world.pod(&format!("p{n}"), &owner("apps/v1", "ReplicaSet", set), n < ready);
        }
        let mut budget =
            json!({"metadata": meta("b"), "spec": {"selector": {"matchLabels": {"app": "web"}}}});
        merge(&mut budget["spec"], spec);
        load::<PodDisruptionBudget>(&world.stores, budget);
        world
    }

    fn pod(&self, name: &str, owners: &Value, ready: bool) {
        let mut pod = json!({"metadata": meta(name), "spec": {"containers": []}, "status": {"phase": "Running",
            "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}]}});
        merge(&mut pod["metadata"], &json!({"labels": {"app": "web"}, "ownerReferences": owners}));
        load::<Pod>(&self.stores, pod);
    }

    fn run(&self, now: &str) -> Plan {
        self.controller.reconcile(&context(&self.stores, &self.answers, at(now)), &Key::new("ns", "b"))
    }

    /// Applies the controller's status update and returns the status.
    fn status(&self, now: &str) -> Value {
        let plan = self.run(now);
        let written = plan.actions.iter().find_map(|action| match action {
            Action::Update { subresource: "status", object, .. } => Some(object.clone()),
            _ => None,
        });
        let object = written.unwrap_or_else(|| panic!("{plan:?}"));
        load::<PodDisruptionBudget>(&self.stores, object.clone());
        object["status"].clone()
    }
}

fn owner(version: &str, kind: &str, name: &str) -> Value {
    json!([{"apiVersion": version, "kind": kind, "name": name, "uid": format!("uid-{name}"), "controller": true}])
}

#[test]
fn numbers_and_percentages() {
    // `expect` holds the status fields `expectedPods`, `desiredHealthy`, `currentHealthy` and
    // `disruptionsAllowed`.
    let check = |spec: Value, (ready, pods): (usize, usize), expect: [i32; 4]| {
        let status = World::new(&spec, ready, pods).status(NOON);
        let fields = ["expectedPods", "desiredHealthy", "currentHealthy", "disruptionsAllowed"];
        assert_eq!(fields.map(|f| status[f].as_i64().unwrap()), expect.map(i64::from), "{spec}");
        assert_eq!(status["observedGeneration"], 1);
        let (value, reason) =
            if expect[3] > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
        assert_eq!(
            (&status["conditions"][0]["status"], &status["conditions"][0]["reason"]),
            (&json!(value), &json!(reason))
        );
    };
    check(json!({"maxUnavailable": 1}), (4, 4), [4, 3, 4, 1]);
    check(json!({"maxUnavailable": 1}), (3, 4), [4, 3, 3, 0]);
    check(json!({"maxUnavailable": 0}), (4, 4), [4, 4, 4, 0]);
    check(json!({"maxUnavailable": "30%"}), (4, 4), [4, 2, 4, 2]);
    check(json!({"maxUnavailable": 9}), (4, 4), [4, 0, 4, 4]);
    check(json!({"minAvailable": 2}), (4, 5), [5, 2, 4, 2]);
    check(json!({"minAvailable": "60%"}), (4, 4), [4, 3, 4, 1]);
    check(json!({"minAvailable": 1}), (0, 0), [0, 1, 0, 0]);
    check(json!({"maxUnavailable": 1, "selector": null}), (4, 4), [0, 0, 0, 0]);
}

#[test]
fn an_unchanged_status_is_not_written() {
    let world = World::new(&json!({"maxUnavailable": 1}), 4, 4);
    world.status(NOON);
    assert_eq!(world.run("2026-01-01T13:00:00Z"), Plan::none());
}

#[test]
fn a_granted_eviction_counts_until_the_pod_is_deleted_or_two_minutes_pass() {
    let world = World::new(&json!({"maxUnavailable": 2}), 4, 4);
    let mut budget = crate::framework::controller::json(&*world.stores.pdbs.named("ns", "b").unwrap());
    merge(
        &mut budget,
        &json!({"status": {"disruptedPods": {"p0": NOON, "gone": NOON}, "currentHealthy": 4,
        "desiredHealthy": 2, "disruptionsAllowed": 1, "expectedPods": 4}}),
    );
    load::<PodDisruptionBudget>(&world.stores, budget);
    // The controller's clock is an hour ahead of the API server's.
    assert_eq!(world.run("2026-01-01T13:00:00Z").requeue, Some(Duration::from_secs(120)));
    let status = world.status("2026-01-01T13:00:30Z");
    assert_eq!((&status["currentHealthy"], &status["disruptionsAllowed"]), (&json!(3), &json!(1)));
    assert_eq!(status["disruptedPods"], json!({"p0": NOON}));
    let status = world.status("2026-01-01T13:02:00Z");
    assert_eq!((&status["currentHealthy"], status.get("disruptedPods")), (&json!(4), None));
}

#[test]
fn controllers_of_other_kinds() {
    let other = |owners: Value| {
        let world = World::new(&json!({"maxUnavailable": "50%"}), 0, 0);
        world.pod("a", &owners, true);
        world.pod("b", &owners, true);
        world
    };
    let database = other(owner("apps/v1", "StatefulSet", "db"));
    load::<StatefulSet>(
        &database.stores,
        json!({"metadata": meta("db"), "spec": {"replicas": 2, "selector": {},
        "template": {}}}),
    );
    assert_eq!(database.status(NOON)["disruptionsAllowed"], 1);
    // Without a scale the budget cannot be evaluated, so it allows no disruptions.
    let job = other(owner("batch/v1", "Job", "job"));
    let condition = &job.status(NOON)["conditions"][0];
    assert_eq!((&condition["status"], &condition["reason"]), (&json!("False"), &json!("SyncFailed")));
    assert_eq!(condition["message"], "jobs.batch does not implement the scale subresource");
    let orphaned = other(owner("apps/v1", "ReplicaSet", "deleted"));
    assert_eq!(orphaned.status(NOON)["conditions"][0]["message"], "found no controllers for pod \"a\"");
    // Pods without a controller do not count as expected.
    let alone = other(json!(null));
    assert_eq!(alone.status(NOON)["expectedPods"], 0);
    assert!(
        matches!(&alone.run(NOON).actions[..], [Action::Event(event)] if event.reason == "UnmanagedPods")
    );
    // A custom kind is resolved through discovery.
    let mut widget = other(owner("example.com/v1", "Widget", "w"));
    let kind = Question::Kind { group: "example.com".into(), kind: "Widget".into() };
    assert_eq!(widget.run(NOON).questions, std::slice::from_ref(&kind));
    let resource = Resource {
        group: "example.com".into(),
        version: "v1".into(),
        kind: "Widget".into(),
        plural: "widgets".into(),
        namespaced: true,
    };
    widget.answers.insert(kind, Answer::Resources(vec![resource], vec![]));
    let [question] = &widget.run(NOON).questions[..] else { panic!("no question") };
    widget.answers.insert(
        question.clone(),
        Answer::Scale { uid: "uid-w".into(), replicas: 2, observed: 2, selector: String::new() },
    );
    assert_eq!(widget.status(NOON)["disruptionsAllowed"], 1);
}

#[test]
fn overlapping_budgets_are_all_updated_and_their_pods_get_a_warning() {
    let (world, controller) = (World::new(&json!({"minAvailable": 1}), 1, 1), Disruption::default());
    let change = Change::Pod(Delta { old: None, new: world.stores.pods.named("ns", "p0") });
    let outcome = || -> Vec<String> {
        let seen = context(&world.stores, &world.answers, at(NOON));
        let keys = controller.wake(&world.stores, &change);
        let word = |action| match action {
            Action::Event(event) => event.reason.to_owned(),
            Action::Update { target, .. } => target.key.name,
            other => panic!("{other:?}"),
        };
        keys.iter().flat_map(|key| controller.reconcile(&seen, key).actions).map(word).collect()
    };
    assert_eq!(outcome(), ["b"]);
    // The API server applies a terminating budget too.
    let mut second = json!({"metadata": meta("c"), "spec": {"minAvailable": 1, "selector": {}}});
    second["metadata"]["deletionTimestamp"] = json!(NOON);
    load::<PodDisruptionBudget>(&world.stores, second);
    assert_eq!(outcome(), ["b", "c", "MultiplePodDisruptionBudgets"]);
}

#[test]
fn a_budget_is_updated_when_a_pod_leaves_its_selector() {
    let world = World::new(&json!({"minAvailable": 0}), 1, 1);
    assert_eq!(world.status(NOON)["disruptionsAllowed"], 1);
    let old = world.stores.pods.named("ns", "p0");
    load::<Pod>(&world.stores, json!({"metadata": meta("p0"), "spec": {"containers": []}}));
    let change = Change::Pod(Delta { old, new: world.stores.pods.named("ns", "p0") });
    assert_eq!(Disruption::default().wake(&world.stores, &change), [Key::new("ns", "b")]);
    assert_eq!(world.status(NOON)["disruptionsAllowed"], 0);
}

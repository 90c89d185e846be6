//! Tests of the self-fencing controller, on a manual clock. A promise of 20 s expires after 27 s.

use meta::rules::fencing::ANNOTATION;
use serde_json::{Value, json};

use super::*;
use crate::framework::testing::{NOON, at, load, merge, meta};

#[derive(Default)]
struct World {
    controller: Fencing,
    stores: Stores,
}

fn lease(version: &str, promised: Option<&str>) -> ObjectMeta {
    ObjectMeta {
        name: Some("n".into()),
        namespace: Some(LEASE_NAMESPACE.into()),
        uid: Some("lease".into()),
        resource_version: Some(version.into()),
        annotations: promised.map(|seconds| [(ANNOTATION.to_owned(), seconds.to_owned())].into()),
        ..ObjectMeta::default()
    }
}

fn found(version: &str) -> Option<Answer> {
    Some(Answer::Meta(Box::new(lease(version, Some("20")))))
}

fn deleted(plan: &Plan) -> Vec<&str> {
    let deletes = plan.actions.iter().filter_map(|action| match action {
        Action::Delete { target, grace: Some(0), uid: Some(_), .. } => Some(target.key.name.as_str()),
        _ => None,
    });
    deletes.collect()
}

impl World {
    /// Version 1 of the Lease, seen at 100 s, and the terminating pod `db-0`.
    fn new() -> Self {
        let world = Self::default();
        world.renew(100, "1", Some("20"));
        world.pod("db-0", &json!({}));
        world
    }

    /// Returns the keys that the renewal wakes.
    fn renew(&self, uptime: u64, version: &str, promised: Option<&str>) -> Vec<Key> {
        let change = self.stores.put(Lease { metadata: lease(version, promised), spec: None });
        self.controller.observe(&self.stores, &change, Duration::from_secs(uptime));
        self.controller.wake(&self.stores, &change)
    }

    /// Adds a terminating StatefulSet pod, with `changes` to its metadata.
    fn pod(&self, name: &str, changes: &Value) {
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "db", "controller": true});
        let mut metadata = meta(name);
        merge(&mut metadata, &json!({"deletionTimestamp": NOON, "ownerReferences": [owner]}));
        merge(&mut metadata, changes);
        load::<Pod>(&self.stores, json!({"metadata": metadata, "spec": {"nodeName": "n", "containers": []}}));
    }

    fn run(&self, uptime: u64, answer: Option<Answer>) -> Plan {
        let read =
            Question::Get(Target { resource: Resource::of::<Lease>(), key: Key::new(LEASE_NAMESPACE, "n") });
        let answers: HashMap<Question, Answer> = answer.map(|answer| (read, answer)).into_iter().collect();
        let uptime = Duration::from_secs(uptime);
        let context =
            Context { stores: &self.stores, now: at(NOON), uptime, failure: None, answers: &answers };
        self.controller.reconcile(&context, &Key::new("", "n"))
    }

    /// A whole reconciliation, in which the read of the Lease gives `answer`.
    fn pass(&self, uptime: u64, answer: Option<Answer>) -> Plan {
        let first = self.run(uptime, None);
        if first.questions.is_empty() { first } else { self.run(uptime, answer) }
    }
}

#[test]
fn a_pod_is_deleted_after_the_promised_time_and_the_margin() {
    let world = World::new();
    assert_eq!(world.pass(124, found("1")), Plan { requeue: Some(Duration::from_secs(3)), ..Plan::none() });
    let plan = world.pass(127, found("1"));
    assert_eq!(deleted(&plan), ["db-0"]);
    assert!(plan.actions.iter().any(|action| matches!(action, Action::Event(e) if e.reason == "SelfFenced")));
}

#[test]
fn the_read_must_find_the_lease_unchanged() {
    for answer in [found("2"), Some(Answer::Absent), Some(Answer::Failed("timeout".into()))] {
        assert_eq!(World::new().pass(200, answer), Plan { requeue: Some(RETRY_DELAY), ..Plan::none() });
    }
}

#[test]
fn only_the_last_renewal_counts() {
    let world = World::new();
    assert!(world.renew(110, "2", Some("20")).is_empty());
    assert!(deleted(&world.pass(136, found("2"))).is_empty());
    assert_eq!(world.renew(140, "3", Some("100")), [Key::new("", "n")]);
    assert!(deleted(&world.pass(254, found("3"))).is_empty());
    assert_eq!(deleted(&world.pass(255, found("3"))), ["db-0"]);
    world.renew(260, "4", None);
    assert_eq!(world.pass(1000, found("4")), Plan::none());
}

#[test]
fn a_relist_or_an_election_does_not_restart_the_wait() {
    let world = World::new();
    world.renew(120, "1", Some("20"));
    world.controller.begin(&world.stores, Duration::from_secs(125));
    assert_eq!(world.controller.keys(&world.stores), [Key::new("", "n")]);
    assert_eq!(deleted(&world.pass(127, found("1"))), ["db-0"]);
}

#[test]
fn only_terminating_stateful_set_pods_are_deleted() {
    let world = World::new();
    world.pod("running", &json!({"deletionTimestamp": null}));
    world.pod("bare", &json!({"ownerReferences": null}));
    world.pod("finalizing", &json!({"deletionGracePeriodSeconds": 0}));
    assert_eq!(deleted(&world.pass(200, found("1"))), ["db-0"]);
}

#[test]
fn a_pod_that_begins_to_terminate_during_the_read_needs_another_read() {
    let world = World::new();
    assert_eq!(world.run(200, None).questions.len(), 1);
    world.pod("db-1", &json!({}));
    assert_eq!(deleted(&world.run(200, found("1"))), ["db-0"]);
}

#[test]
fn a_read_that_began_before_the_expiry_confirms_nothing() {
    let world = World::new();
    assert_eq!(world.run(200, None).questions.len(), 1);
    // The read finds a new renewal, and the process is paused before it handles the response.
    world.renew(200, "2", Some("20"));
    assert!(deleted(&world.run(300, found("2"))).is_empty());
}

//! Table tests of quota status.

use crate::framework::controller::Undiscovered;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Service};

use super::*;
use crate::framework::{
    store::{Delta, Watched},
    testing::{NOON, at, context, load, merge, meta},
};

fn quota(stores: &Stores, hard: Value, status: Value) -> Key {
    let quota: ResourceQuota =
        load(stores, json!({"metadata": meta("q"), "spec": {"hard": hard}, "status": status}));
    Key::of_meta(&quota.metadata)
}

fn pod(phase: &str, cpu: &str) -> Object {
    let containers = json!([{"name": "a", "resources": {"requests": {"cpu": cpu}}}]);
    let pod = json!({"metadata": meta("p"), "spec": {"containers": containers}, "status": {"phase": phase}});
    Object::try_from(pod).unwrap()
}

fn inventory(query: &Query, objects: &[Object]) -> Inventory {
    let Some(meter) = &query.meter else { return Inventory::Count(objects.len().try_into().unwrap()) };
    let mut sum = Amounts::new();
    meter.add(&mut sum, objects.iter().cloned(), at(NOON));
    Inventory::Used(sum)
}

/// Answers a question; `there` holds the existing objects by resource.
fn answer(question: Question, there: &[(&str, Vec<Object>)]) -> (Question, Answer) {
    let answer = match &question {
        Question::Discover => Answer::Resources(
            vec![Resource {
                group: "example.com".into(),
                version: "v1".into(),
                kind: "Widget".into(),
                plural: "widgets".into(),
                namespaced: true,
            }],
            Vec::new(),
        ),
        Question::Inventory(query) => {
            assert_eq!(query.since, "1");
            let plural = query.path.rsplit('/').next().unwrap();
            let found = there.iter().find(|(name, _)| name.split('.').next() == Some(plural));
            found.map_or(Answer::Absent, |(_, found)| Answer::Inventory(inventory(query, found)))
        }
        other => panic!("{other:?}"),
    };
    (question, answer)
}

fn decide(controller: &ResourceQuotas, stores: &Stores, key: &Key, there: &[(&str, Vec<Object>)]) -> Plan {
    let mut answers = HashMap::new();
    loop {
        let plan = controller.reconcile(&context(stores, &answers, at(NOON)), key);
        if plan.questions.is_empty() {
            return plan;
        }
        answers.extend(plan.questions.into_iter().map(|question| answer(question, there)));
    }
}

#[test]
fn usage_is_counted() {
    let check = |hard: Value, there: &[(&str, Vec<Object>)], expect: Value| {
        let stores = Stores::default();
        let key = quota(&stores, hard.clone(), json!({}));
        let plan = decide(&ResourceQuotas::new(MIN_RECOUNT_INTERVAL), &stores, &key, there);
        let [Action::Update { subresource: "status", object, .. }] = &plan.actions[..] else {
            panic!("{plan:?}")
        };
        assert_eq!(object["status"], json!({"hard": hard, "used": expect}));
        assert_eq!(object["metadata"]["resourceVersion"], "1", "only over what was counted after");
    };
    let pods = || vec![pod("Running", "500m"), pod("Succeeded", "1"), pod("Pending", "1")];
    check(
        json!({"pods": "5", "requests.cpu": "4", "count/pods": "9"}),
        &[("pods", pods())],
        json!({"pods": "2", "requests.cpu": "1500m", "count/pods": "3"}),
    );
    check(
        json!({"secrets": "5", "count/widgets.example.com": "4", "count/gadgets.example.com": "1"}),
        &[("secrets", vec![Object::default(); 3]), ("widgets.example.com", vec![Object::default(); 2])],
        json!({"secrets": "3", "count/widgets.example.com": "2", "count/gadgets.example.com": "0"}),
    );
    check(json!({"services": "1"}), &[], json!({"services": "0"}));
}

#[test]
fn failed_discovery_frees_no_quota() {
    let (stores, hard) = (Stores::default(), json!({"count/widgets.example.com": "4"}));
    let key = quota(&stores, hard.clone(), json!({"hard": hard, "used": hard}));
    for answer in [
        Answer::Failed("429".into()),
        Answer::Resources(Vec::new(), vec![Undiscovered::new("example.com/v1", "429")]),
    ] {
        let answers = HashMap::from([(Question::Discover, answer)]);
        let plan =
            ResourceQuotas::new(MIN_RECOUNT_INTERVAL).reconcile(&context(&stores, &answers, at(NOON)), &key);
        assert_eq!(plan, Plan { requeue: Some(RETRY_DELAY * 10), ..Plan::none() });
    }
}

#[test]
fn a_current_status_is_not_rewritten() {
    let (stores, controller) = (Stores::default(), ResourceQuotas::new(Duration::from_secs(300)));
    let hard = json!({"secrets": "5"});
    let key = quota(&stores, hard.clone(), json!({"hard": hard, "used": {"secrets": "3"}}));
    let there = [("secrets", vec![Object::default(); 3])];
    let plan = decide(&controller, &stores, &key, &there);
    assert_eq!(plan, Plan { requeue: Some(controller.period), ..Plan::none() });
    let plan = decide(&controller, &stores, &key, &there);
    assert_eq!(plan, Plan { requeue: Some(RECOUNT_DELAY), ..Plan::none() }, "it was counted a moment ago");
}

#[test]
fn changes_that_enqueue_a_quota() {
    fn check<K: Watched>(limit: &str, old: Value, edit: Value, expect: bool) {
        let (stores, hard) = (Stores::default(), json!({limit: "5"}));
        let key = quota(&stores, hard.clone(), json!({"hard": hard, "used": hard}));
        let mut new = json(&load::<K>(&stores, old));
        merge(&mut new, &edit);
        new["metadata"]["resourceVersion"] = json!("2");
        let change = stores.put(K::decode(&new.to_string()).unwrap());
        assert_eq!(
            ResourceQuotas::new(MIN_RECOUNT_INTERVAL).wake(&stores, &change),
            Vec::from_iter(expect.then_some(key)),
            "{edit}"
        );
    }
    let phase = |phase: &str| json!({"status": {"phase": phase}});
    let of_pod = |was: &str, edit, expect| check::<Pod>("cpu", pod(was, "1").into_value(), edit, expect);
    of_pod("Pending", phase("Running"), false);
    of_pod("Running", phase("Failed"), true);
    of_pod("Failed", phase("Failed"), false);
    of_pod("Running", json!({"metadata": {"generation": 2}}), true);
    of_pod(
        "Running",
        json!({"metadata": {"deletionTimestamp": NOON, "deletionGracePeriodSeconds": 0}}),
        true,
    );
    let service = || json!({"metadata": meta("s"), "spec": {"type": "LoadBalancer"}});
    let without_ports = json!({"spec": {"allocateLoadBalancerNodePorts": false}});
    check::<Service>("services.nodeports", service(), without_ports, true);
    check::<Service>("services.nodeports", service(), json!({"status": {"loadBalancer": {}}}), false);
    let less = json!({"spec": {"resources": {"requests": {"storage": "1"}}}});
    check::<PersistentVolumeClaim>("requests.storage", json!({"metadata": meta("c")}), less.clone(), true);
    check::<PersistentVolumeClaim>("cpu", json!({"metadata": meta("c")}), less, false);
}

#[test]
fn a_charge_is_counted_again_although_no_deletion_is_seen() {
    let stores = Stores::default();
    let controller = ResourceQuotas::new(Duration::from_secs(300));
    let hard = json!({"services": "2"});
    let key = quota(&stores, hard.clone(), json!({"hard": hard, "used": hard}));
    let charge = Change::ResourceQuota(Delta { old: None, new: stores.resource_quotas.get(&key) });
    controller.observe(&stores, &charge, Duration::ZERO);
    assert_eq!(controller.wake(&stores, &charge), std::slice::from_ref(&key));
    let interval =
        |now| controller.schedule(&key).interval(Duration::from_secs(now), controller.period).as_secs();
    assert_eq!([0, 5, 10, 20, 320].map(interval), [5, 5, 10, 20, 300]);

    controller.schedule(&key).counted = Some(Duration::ZERO);
    assert_eq!(controller.schedule(&key).pause(Duration::ZERO), Some(RECOUNT_DELAY));
    let deleted: Service = serde_json::from_value(json!({"metadata": meta("s")})).unwrap();
    controller.observe(
        &stores,
        &Change::Service(Delta { old: Some(deleted.into()), new: None }),
        Duration::ZERO,
    );
    assert_eq!(controller.schedule(&key).pause(Duration::ZERO), Some(MIN_RECOUNT_INTERVAL));
}

#[test]
fn a_deleted_quota_frees_the_quota_of_quotas() {
    let (stores, hard) = (Stores::default(), json!({"resourcequotas": "2"}));
    let key = quota(&stores, hard.clone(), json!({"hard": hard, "used": hard}));
    let other: ResourceQuota = load(&stores, json!({"metadata": meta("other")}));
    let old = stores.resource_quotas.named("ns", "other");
    stores.resource_quotas.remove(&other);
    let change = Change::ResourceQuota(Delta { old, new: None });
    assert_eq!(
        ResourceQuotas::new(MIN_RECOUNT_INTERVAL).wake(&stores, &change),
        [key, Key::new("ns", "other")]
    );
}

#[test]
fn usage_is_counted_again_when_a_terminating_pod_is_overdue() {
    let (stores, hard) = (Stores::default(), json!({"pods": "1"}));
    let key = quota(&stores, hard.clone(), json!({"hard": hard, "used": hard}));
    let mut going = pod("Running", "1").into_value();
    merge(&mut going, &json!({"metadata": {"deletionTimestamp": NOON, "deletionGracePeriodSeconds": 30}}));
    load::<Pod>(&stores, going.clone());
    let there = [("pods", vec![Object::try_from(going).unwrap()])];
    let plan = decide(&ResourceQuotas::new(Duration::from_secs(300)), &stores, &key, &there);
    assert_eq!(plan, Plan { requeue: Some(Duration::from_secs(31)), ..Plan::none() });
}

#[test]
fn a_grace_period_may_end_at_the_latest_timestamp() {
    let (stores, mut going) = (Stores::default(), pod("Running", "1").into_value());
    let grace = jiff::Timestamp::MAX.as_second() - at(NOON).as_second();
    merge(&mut going, &json!({"metadata": {"deletionTimestamp": NOON, "deletionGracePeriodSeconds": grace}}));
    load::<Pod>(&stores, going);
    assert!(next_release(&context(&stores, &HashMap::new(), at(NOON)), "ns").is_some());
}

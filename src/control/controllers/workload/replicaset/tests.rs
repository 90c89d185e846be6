//! Table tests of single passes: a ReplicaSet and its pods in, actions out.

use serde_json::{Value, json};

use super::*;
use crate::framework::{
    controller::Target,
    store::Delta,
    testing::{NOON, at, context, load, meta, reconcile_with_live},
};

fn set(replicas: i32) -> Value {
    json!({"metadata": meta("web"), "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": []}}}})
}

fn pod(name: &str, extra: Value) -> Value {
    let mut pod = json!({"metadata": meta(name), "spec": {"containers": []}, "status": {"phase": "Running"}});
    pod["metadata"]["labels"] = json!({"app": "web"});
    pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "uid-web", "controller": true}]);
    json_patch_merge(&mut pod, &extra);
    pod
}

fn json_patch_merge(into: &mut Value, patch: &Value) {
    crate::framework::testing::merge(into, patch);
}

fn batch(plan: &Plan) -> (usize, Vec<String>) {
    let Some(Action::Batch(list)) = plan.actions.iter().find(|a| matches!(a, Action::Batch(_))) else {
        return (0, Vec::new());
    };
    let creates = list.iter().filter(|a| matches!(a, Action::Create { .. })).count();
    let deletes = list.iter().filter_map(|a| match a {
        Action::Delete { target, .. } => Some(target.key.name.clone()),
        _ => None,
    });
    (creates, deletes.collect())
}

fn run(set: &Value, pods: &[Value]) -> Plan {
    let stores = Stores::default();
    let set: ReplicaSet = load(&stores, set.clone());
    for pod in pods {
        load::<Pod>(&stores, pod.clone());
    }
    reconcile_with_live(&stores, &[Target::of(&set)], |c| reconcile(c, &set, &Losses::default()))
}

#[test]
fn counts() {
    let check = |wanted: i32, pods: &[Value], creates: usize, deletes: &[&str]| {
        let (made, gone) = batch(&run(&set(wanted), pods));
        assert_eq!((made, gone.iter().map(String::as_str).collect::<Vec<_>>()), (creates, deletes.to_vec()));
    };
    let ready = |since: &str| {
        json!({"spec": {"nodeName": "n1"}, "status": {"conditions":
            [{"type": "Ready", "status": "True", "lastTransitionTime": since}]}})
    };
    let old = pod("old", ready("2026-01-01T00:00:00Z"));
    let young = pod("young", ready("2026-01-01T10:00:00Z"));
    check(3, &[], 3, &[]);
    check(1, std::slice::from_ref(&old), 0, &[]);
    check(2, &[old.clone(), pod("failed", json!({"status": {"phase": "Failed"}}))], 1, &[]);
    check(
        1,
        &[old.clone(), pod("going", json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}))],
        0,
        &[],
    );
    check(1, &[old.clone(), young.clone()], 0, &["young"]);
    check(
        1,
        &[old.clone(), pod("unscheduled", json!({"status": {"phase": "Pending"}}))],
        0,
        &["unscheduled"],
    );
    check(1, &[old.clone(), pod("unready", json!({"spec": {"nodeName": "n1"}}))], 0, &["unready"]);
    let cheap = json!({"metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": "-5"}}});
    let mut cheap_old = pod("cheap", ready("2025-01-01T00:00:00Z"));
    json_patch_merge(&mut cheap_old, &cheap);
    check(1, &[cheap_old, young.clone()], 0, &["cheap"]);
    let mut crowded = pod("crowded", ready("2025-01-01T00:00:00Z"));
    crowded["spec"]["nodeName"] = json!("n2");
    let mut crowded2 = crowded.clone();
    crowded2["metadata"]["name"] = json!("crowded2");
    let uneven = [crowded, crowded2, young];
    check(2, &uneven, 0, &["young"]);
    let mut of_deployment = set(2);
    of_deployment["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "Deployment", "name": "d", "uid": "uid-d", "controller": true}]);
    assert_eq!(batch(&run(&of_deployment, &uneven)).1, ["crowded"]);
    check(0, &[old], 0, &["old"]);
    // Five and six hours have the same magnitude, so the UID decides rather than the age.
    let near = |name: &str, hour: u8| pod(name, ready(&format!("2026-01-01T0{hour}:00:00Z")));
    check(1, &[near("a", 6), near("b", 7)], 0, &["a"]);
}

#[test]
fn restarts_of_containers_count_before_those_of_sidecars() {
    let check = |restarts: [(i32, i32); 2], policy: Option<&str>, expect: &str| {
        let restarted = |name, (main, init): (i32, i32)| {
            let status = json!({"containerStatuses": [{"name": "c", "restartCount": main}],
                "initContainerStatuses": [{"name": "i", "restartCount": init}]});
            pod(
                name,
                json!({"spec": {"initContainers": [{"name": "i", "restartPolicy": policy}]}, "status": status}),
            )
        };
        assert_eq!(
            batch(&run(&set(1), &[restarted("a", restarts[0]), restarted("b", restarts[1])])).1,
            [expect]
        );
    };
    check([(0, 1), (0, 2)], Some("Always"), "b");
    check([(0, 9), (1, 0)], Some("Always"), "b");
    check([(0, 1), (0, 2)], None, "a");
}

#[test]
fn only_the_replacements_of_rejected_pods_wait() {
    let (stores, controller) = (Stores::default(), Replicas::<ReplicaSet>::default());
    load::<ReplicaSet>(&stores, set(3));
    let pending: Pod = serde_json::from_value(pod("a", json!({"status": {"phase": "Pending"}}))).unwrap();
    let lost = Change::Pod(Delta { old: Some(Arc::new(pending)), new: None });
    let answers = HashMap::new();
    let seen = context(&stores, &answers, at(NOON));
    let creates = |_| {
        controller.observe(&stores, &lost, seen.uptime);
        batch(&controller.reconcile(&seen, &Key::new("ns", "web"))).0
    };
    assert_eq!((0..9).map(creates).collect::<Vec<_>>(), [3, 3, 3, 3, 3, 2, 1, 0, 0]);
}

#[test]
fn a_deleted_set_does_nothing_to_pods() {
    let mut going = set(3);
    going["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    assert_eq!(batch(&run(&going, &[])), (0, vec![]));
}

#[test]
fn adopts_and_releases() {
    let mut orphan = pod("orphan", json!({}));
    orphan["metadata"]["ownerReferences"] = json!([]);
    let mut stranger = pod("stranger", json!({}));
    stranger["metadata"]["labels"] = json!({"app": "other"});
    let finished =
        pod("finished", json!({"metadata": {"labels": {"app": "other"}}, "status": {"phase": "Failed"}}));
    let plan = run(&set(1), &[orphan, stranger, finished]);
    let patches = plan.actions.iter().filter_map(|a| match a {
        Action::Patch { target, patch, .. } => Some((
            target.key.name.as_str(),
            patch["metadata"]["ownerReferences"].as_array().map_or(0, Vec::len),
        )),
        _ => None,
    });
    assert_eq!(patches.collect::<Vec<_>>(), [("stranger", 0), ("orphan", 1)]);
}

#[test]
fn status_counts_what_is_ready_and_available() {
    let mut wanting = set(1);
    wanting["spec"]["minReadySeconds"] = json!(10);
    let ready = json!({"status": {"conditions":
        [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T11:59:55Z"}]}});
    let plan = run(&wanting, &[pod("a", ready)]);
    let Some(Action::Update { object, .. }) = plan.actions.first() else { panic!("{plan:?}") };
    assert_eq!(object["status"]["readyReplicas"], 1);
    assert_eq!(object["status"].get("availableReplicas"), None);
    assert_eq!(plan.requeue, Some(std::time::Duration::from_secs(5)));
}

#[test]
fn a_failed_batch_becomes_a_condition() {
    let stores = Stores::default();
    let set: ReplicaSet = load(&stores, set(1));
    let answers = HashMap::new();
    let mut seen = context(&stores, &answers, at("2026-01-01T12:00:00Z"));
    seen.failure = Some("quota");
    let plan = reconcile(&seen, &set, &Losses::default());
    let Some(Action::Update { object, .. }) = plan.actions.first() else { panic!("{plan:?}") };
    assert_eq!(object["status"]["conditions"][0]["reason"], "FailedCreate");
}

//! Pods and claims that are changed or deleted behind the controller's back. Expectations are Kubernetes 1.34's.

use std::collections::HashMap;

use super::*;
use crate::framework::{
    controller::Action,
    testing::{NOON, context},
};

fn images(world: &World) -> Vec<String> {
    pods(world).into_iter().map(|pod| pod.1).collect()
}

#[test]
fn the_revision_of_a_deleted_pod_depends_on_the_strategy() {
    let check = |rolling: Value, deleted: &str, expect: [&str; 3]| {
        let mut world = World::new(1);
        world.broken = vec!["broken"];
        world.apply::<StatefulSet>(set(3, json!({"spec": {"updateStrategy": {"rollingUpdate": rolling}}})));
        run_until_idle(&mut world, |_| {});
        world.edit::<StatefulSet>("web", &to("broken"));
        run_until_idle(&mut world, |_| {});
        world.delete("Pod", &Key::new("ns", deleted), None, None).unwrap();
        run_until_idle(&mut world, |_| {});
        assert_eq!(images(&world), expect, "{rolling} {deleted}");
        world.edit::<StatefulSet>("web", &to("web:2"));
        run_until_idle(&mut world, |_| {});
        assert_eq!(pods(&world), all(0..3, "web:2"), "{rolling} {deleted}");
    };
    check(json!({"partition": 0}), "web-0", ["broken", "web:1", "broken"]);
    check(Value::Null, "web-0", ["web:1", "web:1", "broken"]);
    check(Value::Null, "web-1", ["web:1", "broken", "broken"]);
}

#[test]
fn an_ordered_update_waits_for_min_ready_seconds() {
    let mut world = World::new(1);
    world.apply::<StatefulSet>(set(1, json!({})));
    run_until_idle(&mut world, |_| {});
    world.edit::<StatefulSet>(
        "web",
        &json!({"spec": {"minReadySeconds": 500, "template": template("web:2")}}),
    );
    for (seconds, expect) in [(0, "web:1"), (500, "web:2")] {
        world.pass_time(seconds * 1000);
        run_until_idle(&mut world, |_| {});
        assert_eq!(images(&world), [expect]);
    }
}

#[test]
fn repairs_and_obstacles_are_recorded() {
    let check = |edit: &dyn Fn(&mut World), expect: Option<&str>| {
        let mut world = with_claims(json!({"whenDeleted": "Delete"}), Value::Null);
        world.events.clear();
        edit(&mut world);
        act(&StatefulSets::default(), &mut world);
        assert_eq!(world.events.first().map(String::as_str), expect);
    };
    let updated = Some("SuccessfulUpdate update Pod web-0 in StatefulSet web successful");
    let unlabel = |label: &str| json!({"metadata": {"labels": {label: null}}});
    check(&|w| w.edit::<Pod>("web-0", &unlabel("statefulset.kubernetes.io/pod-name")), updated);
    check(&|w| w.edit::<Pod>("web-0", &unlabel("apps.kubernetes.io/pod-index")), None);
    let retain = json!({"spec": {"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain"}}});
    check(&|w| w.edit::<StatefulSet>("web", &retain), updated);
    let disown = json!({"metadata": {"ownerReferences": null}});
    check(&|w| w.edit::<PersistentVolumeClaim>("data-web-0", &disown), updated);
    let delete = |w: &mut World| {
        w.edit::<PersistentVolumeClaim>("data-web-0", &json!({"metadata": {"deletionTimestamp": NOON}}));
        w.delete("Pod", &Key::new("ns", "web-0"), None, Some(0)).unwrap();
    };
    let failed =
        "FailedCreate create Pod web-0 in StatefulSet web failed error: pvc data-web-0 is being deleted";
    check(&delete, Some(failed));
}

#[test]
fn each_pod_is_created_right_after_its_claims() {
    fn created(action: &Action) -> Vec<&Value> {
        match action {
            Action::Batch(all) => all.iter().flat_map(created).collect(),
            Action::Create { object, .. } => vec![object],
            _ => Vec::new(),
        }
    }
    let (mut world, controller, answers) = (World::new(1), StatefulSets::default(), HashMap::new());
    let spec = json!({"podManagementPolicy": "Parallel", "volumeClaimTemplates": [{"metadata": {"name": "data"}}],
        "template": {"spec": {"volumes": [{"name": "cache", "emptyDir": {}}]}}});
    world.apply::<StatefulSet>(set(2, json!({"spec": spec})));
    act(&controller, &mut world);
    let plan = controller.reconcile(&context(&world.stores, &answers, world.now), &Key::new("ns", "web"));
    let objects: Vec<&Value> = plan.actions.iter().flat_map(created).collect();
    let names: Vec<&str> = objects.iter().filter_map(|object| object["metadata"]["name"].as_str()).collect();
    assert_eq!(names, ["data-web-0", "web-0", "data-web-1", "web-1"]);
    assert_eq!(objects[1]["spec"]["volumes"][0]["name"], "data");
}

#[test]
fn all_excess_pods_own_their_claims_at_once() {
    let mut world = with_claims(json!({"whenDeleted": "Delete", "whenScaled": "Delete"}), Value::Null);
    world.edit::<PersistentVolumeClaim>("data-web-2", &json!({"metadata": {"deletionTimestamp": NOON}}));
    world.edit::<StatefulSet>("web", &json!({"spec": {"replicas": 1}}));
    act(&StatefulSets::default(), &mut world);
    assert_eq!(claim_owners(&world), ["StatefulSet", "Pod", "Pod"]);
}

#[test]
fn a_foreground_deletion_shows_in_the_status() {
    let mut world = World::new(1);
    world.apply::<StatefulSet>(set(2, json!({})));
    run_until_idle(&mut world, |_| {});
    let deleted = json!({"deletionTimestamp": NOON, "finalizers": ["foregroundDeletion"]});
    world.edit::<StatefulSet>("web", &json!({"metadata": deleted}));
    let revision = Key::of_meta(&world.all::<ControllerRevision>()[0].metadata);
    world.delete("ControllerRevision", &revision, None, None).unwrap();
    world.delete("Pod", &Key::new("ns", "web-1"), None, None).unwrap();
    run_until_idle(&mut world, |_| {});
    assert_eq!((status(&world).replicas, status(&world).current_replicas), (1, Some(1)));
    assert!(world.all::<ControllerRevision>().is_empty());
}

#[test]
fn a_set_without_a_partition_recovers() {
    for (policy, first, last) in [
        ("OrderedReady", "web:1", "web:1"),
        ("Parallel", "web:1", "web:1"),
        ("OrderedReady", "broken", "web:2"),
    ] {
        let mut world = World::new(1);
        let spec = json!({"podManagementPolicy": policy, "updateStrategy": {"rollingUpdate": null}, "template": template(first)});
        world.apply::<StatefulSet>(set(3, json!({"spec": spec})));
        run_until_idle(&mut world, |_| {});
        world.broken = vec!["broken"];
        if first == "broken" {
            world.edit::<Pod>("web-0", &json!({"status": {"conditions": []}}));
        } else {
            world.edit::<StatefulSet>("web", &to("broken"));
            run_until_idle(&mut world, |_| {});
            world.delete("Pod", &Key::new("ns", "web-1"), None, None).unwrap();
            run_until_idle(&mut world, |_| {});
        }
        world.edit::<StatefulSet>("web", &to(last));
        run_until_idle(&mut world, |_| {});
        assert_eq!(pods(&world), all(0..3, last), "{policy} {first}");
    }
}

#[test]
fn an_undone_scale_down_keeps_all_claims() {
    let (mut world, controller) =
        (with_claims(json!({"whenScaled": "Delete"}), Value::Null), StatefulSets::default());
    world.edit::<StatefulSet>("web", &json!({"spec": {"replicas": 1}}));
    act(&controller, &mut world);
    assert_eq!(claim_owners(&world), ["", "Pod", "Pod"]);
    world.edit::<Pod>("web-0", &json!({"status": {"conditions": []}}));
    world.edit::<StatefulSet>("web", &json!({"spec": {"replicas": 3}}));
    act(&controller, &mut world);
    assert_eq!(claim_owners(&world), [""; 3]);
}

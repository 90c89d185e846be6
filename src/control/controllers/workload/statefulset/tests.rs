//! StatefulSet tests in a simulated cluster with random event order.

mod repairs;

use std::sync::Arc;

use k8s_openapi::api::{
    apps::v1::{ControllerRevision, StatefulSet},
    core::v1::{Node, PersistentVolumeClaim},
};
use rand::RngExt;
use serde_json::{Value, json};

use super::*;
use crate::{
    common::{pods, slim_pod::Pod},
    framework::testing::{cluster_meta, merge, meta, world::World},
};

fn template(image: &str) -> Value {
    json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": image}]}})
}

fn set(replicas: i32, extra: Value) -> Value {
    let mut value = json!({"metadata": meta("web"), "spec": {"replicas": replicas, "revisionHistoryLimit": 10,
        "serviceName": "web", "podManagementPolicy": "OrderedReady", "selector": {"matchLabels": {"app": "web"}},
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}},
        "template": template("web:1")}});
    merge(&mut value, &extra);
    value
}

fn to(image: &str) -> Value {
    json!({"spec": {"template": template(image)}})
}

fn act(controller: &StatefulSets, world: &mut World) -> bool {
    world.reconcile(|context| controller.reconcile(context, &Key::new("ns", "web")))
}

/// Runs the cluster with a new controller until nothing changes.
fn run_until_idle(world: &mut World, check: impl Fn(&World)) {
    let controller = StatefulSets::default();
    world.run_until_idle(|world| act(&controller, world), check);
}

/// Name, image and readiness of the pods.
fn pods(world: &World) -> Vec<(String, String, bool)> {
    let view = |p: &Arc<Pod>| {
        let image = p.spec.as_ref().unwrap().containers[0].image.clone().unwrap();
        (p.metadata.name.clone().unwrap(), image, pods::is_ready(p) && pods::is_active(p))
    };
    world.all::<Pod>().iter().map(view).collect()
}

fn all(ordinals: std::ops::Range<i32>, image: &str) -> Vec<(String, String, bool)> {
    ordinals.map(|n| (format!("web-{n}"), image.to_owned(), true)).collect()
}

fn status(world: &World) -> k8s_openapi::api::apps::v1::StatefulSetStatus {
    world.all::<StatefulSet>()[0].status.clone().unwrap()
}

fn ready(world: &World) -> usize {
    pods(world).iter().filter(|p| p.2).count()
}

#[test]
fn never_two_pods_of_an_ordinal_whatever_happens() {
    for seed in 0..60 {
        let mut world = World::new(seed);
        world.prompt = false;
        world.broken = vec!["broken"];
        let policy = if seed % 2 == 0 { "OrderedReady" } else { "Parallel" };
        let rolling = json!({"rollingUpdate": {"maxUnavailable": 1 + seed % 3}});
        world.apply::<StatefulSet>(set(
            3,
            json!({"spec": {"podManagementPolicy": policy, "updateStrategy": rolling}}),
        ));
        let alone = |world: &World| {
            let running = world.running();
            let mut names = running.clone();
            names.dedup();
            assert_eq!(running, names, "seed {seed}");
        };
        let controller = StatefulSets::default();
        for _ in 0..400 {
            match world.rng.random_range(0..40) {
                0 => {
                    let replicas = world.rng.random_range(0..6);
                    world.edit::<StatefulSet>("web", &json!({"spec": {"replicas": replicas}}));
                }
                1 => {
                    let image = ["web:1", "web:2", "broken"][world.rng.random_range(0..3)];
                    world.edit::<StatefulSet>("web", &to(image));
                }
                2 => {
                    let name = format!("web-{}", world.rng.random_range(0..6));
                    world.delete("Pod", &Key::new("ns", name), None, None).unwrap();
                }
                3 => world.fail_random_pod(),
                4..14 => _ = act(&controller, &mut world),
                14..26 => _ = world.kubelet(),
                _ => _ = world.deliver(),
            }
            world.pass_time(100);
            alone(&world);
        }
        // From any state, the set converges to its latest spec.
        world.edit::<StatefulSet>("web", &to("web:3"));
        world.edit::<StatefulSet>("web", &json!({"spec": {"replicas": 4}}));
        run_until_idle(&mut world, alone);
        assert_eq!(pods(&world), all(0..4, "web:3"), "seed {seed}");
        let status = status(&world);
        assert_eq!(status.current_revision, status.update_revision, "seed {seed}");
        assert_eq!((status.replicas, status.ready_replicas, status.updated_replicas), (4, Some(4), Some(4)));
    }
}

#[test]
fn order_is_kept() {
    for seed in 0..30 {
        let mut world = World::new(seed);
        world.apply::<StatefulSet>(set(4, json!({"spec": {"ordinals": {"start": 2}}})));
        // A pod is created only when all lower ordinals are ready, so at most one pod is unready.
        let in_order = |w: &World| {
            let pods = pods(w);
            let names: Vec<String> = (2..).take(pods.len()).map(|n| format!("web-{n}")).collect();
            assert!(pods.iter().map(|p| &p.0).eq(&names), "seed {seed}: {pods:?}");
            assert!(pods.iter().filter(|p| !p.2).count() <= 1, "seed {seed}: {pods:?}");
        };
        run_until_idle(&mut world, in_order);
        assert_eq!(pods(&world), all(2..6, "web:1"));
        world.edit::<StatefulSet>("web", &json!({"spec": {"replicas": 1}}));
        run_until_idle(&mut world, in_order);
        assert_eq!(pods(&world), all(2..3, "web:1"));
        let deleted: Vec<&String> =
            world.events.iter().filter(|e| e.starts_with("SuccessfulDelete")).collect();
        let expect =
            [5, 4, 3].map(|n| format!("SuccessfulDelete delete Pod web-{n} in StatefulSet web successful"));
        assert!(deleted.into_iter().eq(&expect), "{:?}", world.events);
    }
}

#[test]
fn updates_go_from_the_end_and_keep_pods_available() {
    for seed in 0..40 {
        let mut world = World::new(seed);
        let (policy, unavailable) =
            [("OrderedReady", 1), ("Parallel", 1), ("Parallel", 2)][seed as usize % 3];
        let strategy = json!({"rollingUpdate": {"maxUnavailable": unavailable, "partition": 1}});
        world.apply::<StatefulSet>(set(
            5,
            json!({"spec": {"podManagementPolicy": policy, "updateStrategy": strategy}}),
        ));
        run_until_idle(&mut world, |_| {});
        world.edit::<StatefulSet>("web", &to("web:2"));
        run_until_idle(&mut world, |w| assert!(ready(w) >= 5 - unavailable, "seed {seed}: {:?}", pods(w)));
        let updated = [all(0..1, "web:1"), all(1..5, "web:2")].concat();
        assert_eq!(pods(&world), updated, "seed {seed}");
        assert_ne!(status(&world).current_revision, status(&world).update_revision);
        // A deleted pod is recreated with the revision that it had.
        for name in ["web-0", "web-3"] {
            world.delete("Pod", &Key::new("ns", name), None, None).unwrap();
        }
        run_until_idle(&mut world, |_| {});
        assert_eq!(pods(&world), updated, "seed {seed}");
        world.edit::<StatefulSet>(
            "web",
            &json!({"spec": {"updateStrategy": {"rollingUpdate": {"partition": 0}}}}),
        );
        run_until_idle(&mut world, |_| {});
        assert_eq!(pods(&world), all(0..5, "web:2"));
        assert_eq!(status(&world).current_revision, status(&world).update_revision);
    }
}

#[test]
fn a_corrected_template_repairs_a_stuck_rollout() {
    for (policy, first) in [("OrderedReady", "web:1"), ("OrderedReady", "broken"), ("Parallel", "broken")] {
        let mut world = World::new(3);
        world.broken = vec!["broken", "broken:2"];
        world.apply::<StatefulSet>(set(
            3,
            json!({"spec": {"podManagementPolicy": policy, "template": template(first)}}),
        ));
        run_until_idle(&mut world, |_| {});
        for image in world.broken.clone() {
            world.edit::<StatefulSet>("web", &to(image));
            run_until_idle(&mut world, |_| {});
            assert_eq!(ready(&world), if first == "broken" { 0 } else { 2 }, "{policy} {first}");
        }
        world.edit::<StatefulSet>("web", &to("web:2"));
        run_until_idle(&mut world, |_| {});
        assert_eq!(pods(&world), all(0..3, "web:2"), "{policy} {first}");
    }
}

#[test]
fn an_ordered_update_waits_a_minute_for_a_pod_that_is_unready() {
    let (mut world, controller) = (World::new(4), StatefulSets::default());
    world.apply::<StatefulSet>(set(3, json!({})));
    run_until_idle(&mut world, |_| {});
    let unready = json!({"type": "Ready", "status": "False", "lastTransitionTime": world.now});
    world.edit::<Pod>("web-1", &json!({"status": {"conditions": [unready]}}));
    world.edit::<StatefulSet>("web", &to("web:2"));
    let mut going_after = |seconds: i64| -> Vec<String> {
        world.pass_time(seconds * 1000);
        for _ in 0..5 {
            act(&controller, &mut world);
        }
        let going = world.all::<Pod>().into_iter().filter(|pod| !pods::is_active(pod));
        going.map(|pod| pod.metadata.name.clone().unwrap()).collect()
    };
    assert_eq!(going_after(59), [""; 0]);
    assert_eq!(going_after(2), ["web-1"]);
}

#[test]
fn on_delete_waits_for_the_user() {
    let mut world = World::new(1);
    world.apply::<StatefulSet>(set(
        2,
        json!({"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}}}),
    ));
    run_until_idle(&mut world, |_| {});
    world.edit::<StatefulSet>("web", &to("web:2"));
    run_until_idle(&mut world, |_| {});
    assert_eq!(pods(&world), all(0..2, "web:1"));
    world.delete("Pod", &Key::new("ns", "web-1"), None, None).unwrap();
    run_until_idle(&mut world, |_| {});
    assert_eq!(pods(&world), [all(0..1, "web:1"), all(1..2, "web:2")].concat());
}

#[test]
fn revisions_are_kept_reused_and_limited() {
    let mut world = World::new(1);
    world.apply::<StatefulSet>(set(1, json!({"spec": {"revisionHistoryLimit": 2}})));
    let numbers = |w: &World| {
        let mut numbers: Vec<i64> = w.all::<ControllerRevision>().iter().map(|r| r.revision).collect();
        numbers.sort_unstable();
        numbers
    };
    for image in ["web:1", "web:2", "web:1", "web:3", "web:4", "web:5"] {
        world.edit::<StatefulSet>("web", &to(image));
        run_until_idle(&mut world, |_| {});
    }
    // The third template equals the first, so its revision is reused with a new number.
    assert_eq!(numbers(&world), [4, 5, 6]);
    let newest = world.all::<ControllerRevision>().into_iter().find(|r| r.revision == 6).unwrap();
    let data = newest.data.clone().unwrap().0;
    assert_eq!(data["spec"]["template"]["$patch"], "replace");
    assert_eq!(data["spec"]["template"]["spec"]["containers"][0]["image"], "web:5");
    assert_eq!(newest.metadata.name, status(&world).update_revision);
}

#[test]
fn a_taken_name_changes_the_hash() {
    let mut world = World::new(5);
    world.apply::<StatefulSet>(set(1, json!({})));
    let name =
        format!("web-{}", pods::template_hash(&kind::spec(&world.all::<StatefulSet>()[0]).template, None));
    world.apply::<ControllerRevision>(json!({"metadata": meta(&name), "revision": 7, "data": {}}));
    run_until_idle(&mut world, |_| {});
    assert_eq!((ready(&world), status(&world).collision_count), (1, Some(1)));
}

#[test]
fn each_pod_has_its_name_and_its_claims() {
    let claims = json!([{"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"]}}]);
    let check = |deleted: &str, scaled: &str, owner: Option<&str>, kept: &[&str]| {
        let mut world = World::new(2);
        let policy = json!({"whenDeleted": deleted, "whenScaled": scaled});
        let extra =
            json!({"spec": {"volumeClaimTemplates": claims, "persistentVolumeClaimRetentionPolicy": policy}});
        world.apply::<StatefulSet>(set(2, extra));
        run_until_idle(&mut world, |_| {});
        let claims = |w: &World| w.all::<PersistentVolumeClaim>();
        let names =
            |w: &World| claims(w).iter().map(|c| c.metadata.name.clone().unwrap()).collect::<Vec<_>>();
        assert_eq!(names(&world), ["data-web-0", "data-web-1"]);
        let owners = claims(&world)[0].metadata.owner_references.clone().unwrap_or_default();
        assert_eq!(owners.first().map(|o| o.kind.as_str()), owner, "{deleted} {scaled}");
        let pod = &world.all::<Pod>()[1];
        let labels = pod.labels().unwrap();
        assert_eq!(labels["statefulset.kubernetes.io/pod-name"], "web-1");
        assert_eq!(labels["apps.kubernetes.io/pod-index"], "1");
        let inner = pod.spec.clone().unwrap();
        assert_eq!(json!([inner.hostname, inner.subdomain]), json!(["web-1", "web"]));
        let volume = inner.volumes.unwrap().remove(0);
        assert_eq!(
            (volume.name, volume.persistent_volume_claim.unwrap().claim_name),
            ("data".into(), "data-web-1".into())
        );
        world.edit::<StatefulSet>("web", &json!({"spec": {"replicas": 1}}));
        run_until_idle(&mut world, |_| {});
        assert_eq!(names(&world), kept, "{deleted} {scaled}");
        world.edit::<StatefulSet>("web", &json!({"spec": {"replicas": 3}}));
        run_until_idle(&mut world, |_| {});
        assert_eq!((ready(&world), names(&world).len()), (3, 3));
    };
    check("Retain", "Retain", None, &["data-web-0", "data-web-1"]);
    check("Retain", "Delete", None, &["data-web-0"]);
    check("Delete", "Retain", Some("StatefulSet"), &["data-web-0", "data-web-1"]);
    check("Delete", "Delete", Some("StatefulSet"), &["data-web-0"]);
}

/// Three settled replicas with claims, of which the set's deletion and a scale-down delete as `policy` says.
fn with_claims(policy: Value, owners: Value) -> World {
    let mut world = World::new(2);
    let claims = json!([{"metadata": {"name": "data", "ownerReferences": owners}, "spec": {}}]);
    let extra = json!({"volumeClaimTemplates": claims, "persistentVolumeClaimRetentionPolicy": policy});
    world.apply::<Node>(json!({"metadata": cluster_meta("n1")}));
    world.apply::<StatefulSet>(set(3, json!({"spec": extra})));
    run_until_idle(&mut world, |_| {});
    world
}

/// The kinds of each claim's owners.
fn claim_owners(world: &World) -> Vec<String> {
    let kinds = |claim: &Arc<PersistentVolumeClaim>| {
        let owners = claim.metadata.owner_references.iter().flatten();
        owners.map(|owner| owner.kind.as_str()).collect::<Vec<_>>().join(",")
    };
    world.all().iter().map(kinds).collect()
}

#[test]
fn claims_keep_the_owners_of_their_template() {
    for (controller, expect) in [(false, "Node,StatefulSet"), (true, "Node")] {
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": "uid-n1", "controller": controller});
        assert_eq!(claim_owners(&with_claims(json!({"whenDeleted": "Delete"}), json!([owner]))), [expect; 3]);
    }
}

#[test]
fn retain_applies_to_the_claims_of_scaled_down_pods() {
    let mut world = with_claims(json!({"whenDeleted": "Delete"}), Value::Null);
    for spec in
        [json!({"replicas": 1}), json!({"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain"}})]
    {
        assert_eq!(claim_owners(&world), ["StatefulSet"; 3]);
        world.edit::<StatefulSet>("web", &json!({"spec": spec}));
        run_until_idle(&mut world, |_| {});
    }
    assert_eq!(claim_owners(&world), [""; 3]);
}

#[test]
fn a_scale_down_deletes_the_claim_of_a_pod_that_was_terminating() {
    let mut world = with_claims(json!({"whenScaled": "Delete"}), Value::Null);
    world.delete("Pod", &Key::new("ns", "web-2"), None, None).unwrap();
    world.edit::<StatefulSet>("web", &json!({"spec": {"replicas": 2}}));
    act(&StatefulSets::default(), &mut world);
    run_until_idle(&mut world, |_| {});
    assert_eq!(claim_owners(&world), [""; 2]);
}

#[test]
fn a_recreated_set_waits_until_the_claims_of_the_deleted_one_are_collected() {
    let mut world = with_claims(json!({"whenDeleted": "Delete"}), Value::Null);
    for pod in world.all::<Pod>() {
        world.delete("Pod", &Key::of_meta(&pod.metadata), None, Some(0)).unwrap();
    }
    world.edit::<StatefulSet>("web", &json!({"metadata": {"uid": "again"}, "status": null}));
    while act(&StatefulSets::default(), &mut world) {}
    assert_eq!(pods(&world), []);
    run_until_idle(&mut world, |_| {});
    assert_eq!(ready(&world), 3);
}

#[test]
fn failed_pods_are_recreated() {
    let mut world = World::new(4);
    world.apply::<StatefulSet>(set(2, json!({})));
    run_until_idle(&mut world, |_| {});
    while !world.all::<Pod>().iter().any(|p| pods::is_finished(p)) {
        world.fail_random_pod();
    }
    run_until_idle(&mut world, |_| {});
    assert_eq!(pods(&world), all(0..2, "web:1"));
    let reasons: Vec<&str> = world.events[2..].iter().filter_map(|e| e.split(' ').next()).collect();
    assert_eq!(reasons, ["SuccessfulDelete", "SuccessfulCreate"]);
}

#[test]
fn pods_that_fail_again_and_again_wait() {
    let (controller, mut world) = (StatefulSets::default(), World::new(4));
    world.apply::<StatefulSet>(set(1, json!({})));
    for _ in 0..400 {
        while act(&controller, &mut world) {}
        world.kubelet();
        while world.all::<Pod>().iter().any(|p| pods::is_active(p) && pods::node(p).is_some()) {
            world.fail_random_pod();
        }
        world.pass_time(100);
    }
    // Six replacements in 40 s: one immediately, then after delays of 1, 2, 4, 8 and 16 s.
    let recreated = world.events.iter().filter(|e| e.starts_with("SuccessfulDelete")).count();
    assert_eq!(recreated, 6, "{:?}", world.events);
}

//! Tests of which volume a claim gets and what it shows. Kubernetes gave the expected values.

use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::{Value, json};

use super::{PV, PVC, World, check, claim, class, volume};
use crate::framework::{
    controller::{Controller, Key, json as value},
    testing::{NOON, merge},
};
use crate::volume::binder::Binder;

const NO_VOLUME: &str = "FailedBinding: no persistent volumes available";

#[test]
fn fewer_access_modes_count_more_than_size() {
    let many = volume("1Gi", json!({"accessModes": ["ReadWriteOnce", "ReadWriteMany"]}));
    check(
        &[(PVC, "a", claim(json!({}))), (PV, "many", many), (PV, "few", volume("5Gi", json!({})))],
        &["claim a Bound few", "volume few Bound a", "volume many Available"],
        &[NO_VOLUME],
    );
}

#[test]
fn a_reserved_volume_must_satisfy_the_claim() {
    for mut spec in [
        json!({"volumeMode": "Block"}),
        json!({"accessModes": ["ReadWriteMany"]}),
        json!({"capacity": {"storage": "1Mi"}}),
        json!({"volumeAttributesClassName": "gold"}),
    ] {
        spec["claimRef"] = json!({"name": "a", "namespace": "ns"});
        let objects = [(PVC, "a", claim(json!({}))), (PV, "v", volume("1Gi", spec))];
        check(&objects, &["claim a Pending", "volume v Available a"], &[NO_VOLUME]);
    }
}

#[test]
fn a_volume_that_was_made_with_the_wrong_mode_is_reported() {
    let spec = json!({"volumeMode": "Block", "claimRef": {"name": "a", "namespace": "ns", "uid": "uid-a"}});
    let events = [
        NO_VOLUME,
        "VolumeMismatch: Cannot bind PersistentVolume \"v\" to requested PersistentVolumeClaim due to incompatible",
        "VolumeMismatch: Cannot bind PersistentVolume to requested PersistentVolumeClaim \"a\" due to incompatible",
    ];
    let objects = [(PVC, "a", claim(json!({}))), (PV, "v", volume("1Gi", spec))];
    check(&objects, &["claim a Pending", "volume v Pending a"], &events);
}

#[test]
fn a_terminating_volume_is_not_bound() {
    let mut going = volume("1Gi", json!({}));
    going["metadata"] = json!({"deletionTimestamp": NOON, "finalizers": ["a.b/c"]});
    check(
        &[(PVC, "a", claim(json!({"volumeName": "v"}))), (PV, "v", going)],
        &["claim a Pending v", "volume v Available"],
        &["VolumeMismatch: Cannot bind to requested volume \"v\": the volume is marked for deletion \"v\""],
    );
}

#[test]
fn the_status_of_a_bound_claim_follows_its_volume() {
    let mut bound = claim(json!({"volumeName": "v"}));
    let status =
        |modes: &str| json!({"phase": "Bound", "accessModes": [modes], "capacity": {"storage": "1Gi"}});
    let metadata = json!({"annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
    merge(&mut bound, &json!({"metadata": metadata, "status": status("ReadWriteOnce")}));
    let shown = |objects: &[(&str, &str, Value)], shows: &[&str], events: &[&str]| {
        value(&*check(objects, shows, events).server.stores.pvcs.all()[0])["status"].take()
    };
    let edited = volume("3Gi", json!({"accessModes": ["ReadWriteMany"]}));
    let objects = [(PVC, "a", bound), (PV, "v", edited)];
    assert_eq!(shown(&objects, &["claim a Bound v", "volume v Bound a"], &[]), status("ReadWriteMany"));
    assert_eq!(shown(&objects[..1], &["claim a Lost v"], &["ClaimLost"]), json!({"phase": "Lost"}));
}

#[test]
fn a_waiting_claim_names_its_pods() {
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "a"}}]);
    let pod = |name| ("Pod", name, json!({"spec": {"containers": [], "volumes": volumes}}));
    let later = ("StorageClass", "w", class("kubernetes.io/no-provisioner", "WaitForFirstConsumer"));
    let objects = [later, (PVC, "a", claim(json!({"storageClassName": "w"}))), pod("p"), pod("q")];
    check(&objects[..3], &["claim a Pending"], &["WaitForPodScheduled: waiting for pod p to be scheduled"]);
    check(&objects, &["claim a Pending"], &["WaitForPodScheduled: waiting for pods p,q to be scheduled"]);
}

#[test]
fn a_lost_claim_is_reconciled_when_its_volume_returns() {
    let mut lost = claim(json!({"volumeName": "v"}));
    lost["metadata"] = json!({"annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
    let stores = World::new(&[(PVC, "a", lost)]).server.stores;
    let mut back = volume("1Gi", json!({}));
    back["metadata"] = json!({"name": "v"});
    let change = stores.put(serde_json::from_value::<PersistentVolume>(back).unwrap());
    let binder = Binder { provisions: true, retention: std::time::Duration::ZERO };
    assert_eq!(binder.wake(&stores, &change), [Key::new("", "v"), Key::new("ns", "a")]);
}

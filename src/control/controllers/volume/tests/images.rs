//! Local volumes on nodes that can hold images, and those with a data source.

use meta::rules::local_volume::{FILL, SPACE, UNSIZED};

use super::*;

const BOUND: [&str; 2] = ["claim a Bound pvc-uid-a", "volume pvc-uid-a Bound a"];

/// A claim of 1Gi with `spec`, for which a node with `annotations` is selected.
fn objects(annotations: &Value, spec: &Value) -> [(&'static str, &'static str, Value); 3] {
    let (mut node, mut claim) = (node(), claim(json!({"storageClassName": "fast"})));
    node["metadata"]["annotations"] = annotations.clone();
    merge(&mut claim["spec"], spec);
    claim["metadata"] = json!({"annotations": {"volume.kubernetes.io/selected-node": "n"}});
    [
        ("StorageClass", "fast", class("trireme.io/local", "WaitForFirstConsumer")),
        ("Node", "n", node),
        (PVC, "a", claim),
    ]
}

fn made(world: &World) -> Value {
    value(&*world.server.stores.pvs.named("", "pvc-uid-a").unwrap())
}

#[test]
fn a_volume_is_an_image_if_its_node_has_the_space() {
    let world = check(&objects(&json!({SPACE: "2Gi"}), &json!({})), &BOUND, &["ProvisioningSucceeded"]);
    assert_eq!(
        made(&world)["spec"]["local"]["path"],
        "/var/lib/kubelet/local-volumes/pvc-uid-a.image/mount/data"
    );
    let failed = "ProvisioningFailed: failed to provision volume with StorageClass \"fast\": 1Gi requested, the disk of node n has 992Mi";
    check(&objects(&json!({SPACE: "1Gi"}), &json!({})), &["claim a Pending"], &[failed]);
    let warning = "SizeNotEnforced: the volume is a directory without a size limit or snapshots, because on node n it rains";
    check(&objects(&json!({UNSIZED: "it rains"}), &json!({})), &BOUND, &["ProvisioningSucceeded", warning]);
}

#[test]
fn an_image_grows_on_its_node_first() {
    let volume =
        made(&check(&objects(&json!({SPACE: "3Gi"}), &json!({})), &BOUND, &["ProvisioningSucceeded"]));
    let grow = |wanted: &str, events: &[&str]| {
        let spec = json!({"volumeName": "pvc-uid-a", "resources": {"requests": {"storage": wanted}}});
        let [_, node, mut claim] = objects(&json!({SPACE: "3Gi"}), &spec);
        claim.2["metadata"] = json!({"annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        claim.2["status"] = json!({"phase": "Bound", "capacity": {"storage": "1Gi"}});
        made(&check(&[node, claim, (PV, "pvc-uid-a", volume.clone())], &BOUND, events))["spec"]["capacity"]["storage"].take()
    };
    assert_eq!(
        grow("2Gi", &["PATCH n local-volumes/pvc-uid-a.image?bytes=2181038080", "VolumeResizeSuccessful"]),
        "2Gi"
    );
    assert_eq!(grow("3Gi", &["VolumeResizeFailed: cannot expand volume pvc-uid-a: 3Gi requested"]), "1Gi");
}

#[test]
fn a_claim_with_a_data_source_is_bound_after_the_copy() {
    let clone =
        objects(&json!({}), &json!({"dataSourceRef": {"kind": "PersistentVolumeClaim", "name": "b"}}));
    let mut world = World::new(&clone);
    world.run_until_idle();
    assert_eq!(world.shows()[0], "claim a Pending");
    let mut volume = made(&world);
    volume["metadata"]["annotations"].as_object_mut().unwrap().remove(FILL).unwrap();
    let [class, node, claim] = clone;
    check(&[class, node, claim, (PV, "pvc-uid-a", volume)], &BOUND, &[]);
}

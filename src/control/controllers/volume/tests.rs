//! Tests of the state that the volume controllers converge to, for given claims, volumes, classes and nodes.

mod images;
mod matching;
mod world;

use serde_json::{Value, json};

use self::world::World;
use crate::framework::{
    controller::json as value,
    store::version,
    testing::{NOON, merge},
};

fn claim(spec: Value) -> Value {
    let mut whole = json!({"spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "",
        "resources": {"requests": {"storage": "1Gi"}}}});
    merge(&mut whole["spec"], &spec);
    whole
}

fn volume(size: &str, spec: Value) -> Value {
    let mut whole = json!({"spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": size},
        "hostPath": {"path": "/data"}}});
    merge(&mut whole["spec"], &spec);
    whole
}

fn class(provisioner: &str, mode: &str) -> Value {
    json!({"provisioner": provisioner, "volumeBindingMode": mode})
}

fn node() -> Value {
    json!({"metadata": {"labels": {"kubernetes.io/hostname": "host-1"}},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
}

const PV: &str = "PersistentVolume";
const PVC: &str = "PersistentVolumeClaim";

fn check(objects: &[(&str, &str, Value)], shows: &[&str], events: &[&str]) -> World {
    let mut world = World::new(objects);
    world.run_until_idle();
    assert_eq!(world.shows(), shows, "{objects:?}");
    for (events, expect) in world.events.iter().zip(events) {
        assert!(events.starts_with(expect), "{events} is not {expect}");
    }
    assert_eq!(world.events.len(), events.len(), "{:?}", world.events);
    world
}

#[test]
fn claims_get_volumes_that_exist() {
    check(
        &[
            (PVC, "a", claim(json!({}))),
            (PV, "large", volume("9Gi", json!({}))),
            (PV, "right", volume("1Gi", json!({}))),
        ],
        &["claim a Bound right", "volume large Available", "volume right Bound a"],
        // This event is from before the volumes became Available.
        &["FailedBinding: no persistent volumes available for this claim and no storage class is set"],
    );
    let promised = json!({"claimRef": {"name": "a", "namespace": "ns"}, "storageClassName": "other"});
    check(
        &[(PVC, "a", claim(json!({}))), (PV, "promised", volume("9Gi", promised))],
        &["claim a Bound promised", "volume promised Bound a"],
        &[],
    );
    let wanted = || claim(json!({"volumeName": "v"}));
    check(
        &[(PVC, "a", wanted()), (PV, "v", volume("9Gi", json!({})))],
        &["claim a Bound v", "volume v Bound a"],
        &[],
    );
    check(
        &[(PVC, "a", wanted()), (PV, "v", volume("1Mi", json!({})))],
        &["claim a Pending v", "volume v Available"],
        &["VolumeMismatch: Cannot bind to requested volume \"v\": requested PV is too small"],
    );
    check(
        &[
            (PVC, "a", wanted()),
            (PV, "v", volume("9Gi", json!({"claimRef": {"name": "b", "namespace": "ns"}}))),
        ],
        &["claim a Pending v", "volume v Available b"],
        &["FailedBinding: volume \"v\" already bound to a different claim."],
    );
}

#[test]
fn a_volume_has_one_claim() {
    let volumes = || {
        let status = json!({"phase": "Available"});
        ["1Gi", "2Gi", "3Gi"].map(|size| {
            let mut volume = volume(size, json!({}));
            volume["status"] = status.clone();
            volume
        })
    };
    for names in [["a", "b", "c"], ["c", "a", "b"], ["b", "c", "a"]] {
        let mut objects: Vec<_> = names.map(|name| (PVC, name, claim(json!({})))).into();
        objects.extend(["x", "y", "z"].into_iter().zip(volumes()).map(|(name, volume)| (PV, name, volume)));
        let mut world = World::new(&objects);
        world.run_until_idle();
        let mut given: Vec<_> = world
            .server
            .stores
            .pvcs
            .all()
            .iter()
            .filter_map(|c| c.spec.as_ref()?.volume_name.clone())
            .collect();
        given.sort();
        assert_eq!(given, ["x", "y", "z"], "{:?}", world.shows());
    }
}

#[test]
fn volumes_are_provisioned() {
    let local = || ("StorageClass", "fast", class("trireme.io/local", "WaitForFirstConsumer"));
    let of_class = |spec: Value| {
        let mut claim = claim(json!({"storageClassName": "fast"}));
        merge(&mut claim["spec"], &spec);
        claim
    };
    let selected = |mut claim: Value| {
        claim["metadata"] = json!({"annotations": {"volume.kubernetes.io/selected-node": "n"}});
        claim
    };
    check(
        &[local(), (PVC, "a", of_class(json!({})))],
        &["claim a Pending"],
        &["WaitForFirstConsumer: waiting for first consumer to be created before binding"],
    );
    let world = check(
        &[local(), ("Node", "n", node()), (PVC, "a", selected(of_class(json!({}))))],
        &["claim a Bound pvc-uid-a", "volume pvc-uid-a Bound a"],
        &["ProvisioningSucceeded: Successfully provisioned volume pvc-uid-a"],
    );
    let made = value(&*world.server.stores.pvs.named("", "pvc-uid-a").unwrap());
    assert_eq!(made["spec"]["local"]["path"], "/var/lib/kubelet/local-volumes/pvc-uid-a");
    assert_eq!(made["metadata"]["annotations"]["pv.kubernetes.io/provisioned-by"], "trireme.io/local");
    assert_eq!(made["metadata"]["annotations"]["trireme.io/provisioned-for"], "uid-a");
    let here = json!([{"key": "kubernetes.io/hostname", "operator": "In", "values": ["host-1"]}]);
    let terms = &made["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
    assert_eq!(terms[0]["matchExpressions"], here);
    assert_eq!(made["spec"]["storageClassName"], "fast");
    check(
        &[local(), (PVC, "a", selected(of_class(json!({}))))],
        &["claim a Pending"],
        &["ProvisioningFailed: node \"n\" not found", "WaitForFirstConsumer"],
    );
    for wrong in [
        json!({"accessModes": ["ReadWriteMany"]}),
        json!({"volumeMode": "Block"}),
        json!({"selector": {"matchLabels": {"a": "b"}}}),
        json!({"dataSourceRef": {"kind": "PersistentVolumeClaim", "namespace": "other", "name": "b"}}),
    ] {
        check(
            &[local(), ("Node", "n", node()), (PVC, "a", selected(of_class(wrong)))],
            &["claim a Pending"],
            &["ProvisioningFailed: trireme.io/local cannot make this volume: "],
        );
    }
    let spec = json!({"dataSourceRef": {"apiGroup": "example.com", "kind": "Backup", "name": "b"}});
    let objects = [local(), ("Node", "n", node()), (PVC, "a", selected(of_class(spec)))];
    check(&objects, &["claim a Pending"], &["Provisioning: Waiting for the volume populator"]);
}

#[test]
fn claims_larger_than_the_disk() {
    let with_disk = |size: &str| {
        let mut node = node();
        node["status"]["capacity"] = json!({"ephemeral-storage": size});
        node
    };
    let check = |selected: &str, other: &str, shows: &[&str], events: &[&str]| {
        let mut claim = claim(json!({"storageClassName": "fast"}));
        claim["metadata"] = json!({"annotations": {"volume.kubernetes.io/selected-node": "n"}});
        let objects = [
            ("StorageClass", "fast", class("trireme.io/local", "WaitForFirstConsumer")),
            ("Node", "n", with_disk(selected)),
            ("Node", "other", with_disk(other)),
            (PVC, "a", claim),
        ];
        check(&objects, shows, events);
    };
    let bound = ["claim a Bound pvc-uid-a", "volume pvc-uid-a Bound a"];
    check("1048576Ki", "1Mi", &bound, &["ProvisioningSucceeded"]);
    // A kubelet that cannot measure its disk reports zero.
    check("0Ki", "1Mi", &bound, &["ProvisioningSucceeded"]);
    let failed = "ProvisioningFailed: failed to provision volume with StorageClass \"fast\": 1Gi requested";
    check("512Mi", "1Gi", &["claim a Pending"], &[failed, "WaitForFirstConsumer"]);
    check("512Mi", "512Mi", &["claim a Pending"], &[failed]);
}

#[test]
fn local_volumes_grow_up_to_their_disk() {
    let check = |provisioner: &str, wanted: &str, expect: &str, events: &[&str]| {
        let mut node = node();
        node["status"]["capacity"] = json!({"ephemeral-storage": "10Gi"});
        let mut claim = claim(json!({"volumeName": "v", "resources": {"requests": {"storage": wanted}}}));
        claim["metadata"] = json!({"annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        claim["status"] = json!({"phase": "Bound", "capacity": {"storage": "1Gi"}});
        let here = json!([{"key": "kubernetes.io/hostname", "operator": "In", "values": ["host-1"]}]);
        let spec = json!({"claimRef": {"name": "a", "namespace": "ns", "uid": "uid-a"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": here}]}}});
        let mut volume = volume("1Gi", spec);
        volume["metadata"] = json!({"annotations": {"pv.kubernetes.io/provisioned-by": provisioner}});
        let objects = [("Node", "n", node), (PVC, "a", claim), (PV, "v", volume)];
        let stores = check(&objects, &["claim a Bound v", "volume v Bound a"], events).server.stores;
        assert_eq!(value(&*stores.pvs.named("", "v").unwrap())["spec"]["capacity"]["storage"], expect);
        assert_eq!(value(&*stores.pvcs.named("ns", "a").unwrap())["status"]["capacity"]["storage"], expect);
    };
    check("trireme.io/local", "1024Mi", "1Gi", &[]);
    check("trireme.io/local", "10Gi", "10Gi", &["VolumeResizeSuccessful: volume v has grown to 10Gi"]);
    let refused =
        "VolumeResizeFailed: cannot expand volume v: 11Gi requested, the disk of node host-1 has 10Gi";
    check("trireme.io/local", "11Gi", "1Gi", &[refused]);
    check(
        "csi.example.com",
        "2Gi",
        "1Gi",
        &["ExternalExpanding: waiting for an external controller to expand this PVC"],
    );
}

#[test]
fn storage_classes_control_provisioning() {
    let of_class = || claim(json!({"storageClassName": "x"}));
    let immediate = |provisioner: &str| ("StorageClass", "x", class(provisioner, "Immediate"));
    let world = check(
        &[immediate("csi.example.com"), (PVC, "a", of_class())],
        &["claim a Pending"],
        &[
            "ExternalProvisioning: Waiting for a volume to be created either by the external provisioner 'csi.example.com'",
        ],
    );
    let annotations =
        world.server.stores.pvcs.named("ns", "a").unwrap().metadata.annotations.clone().unwrap();
    assert_eq!(annotations["volume.kubernetes.io/storage-provisioner"], "csi.example.com");
    assert_eq!(annotations["volume.beta.kubernetes.io/storage-provisioner"], "csi.example.com");
    for (objects, events) in [
        (vec![], "ProvisioningFailed: storageclass.storage.k8s.io \"x\" not found"),
        (
            vec![immediate("kubernetes.io/no-provisioner")],
            "ProvisioningFailed: no volume plugin matched name: kubernetes.io/no-provisioner",
        ),
        (
            vec![immediate("trireme.io/local")],
            "ProvisioningFailed: trireme.io/local cannot make this volume: no node",
        ),
    ] {
        let mut objects = objects;
        objects.push((PVC, "a", of_class()));
        check(&objects, &["claim a Pending"], &[events]);
    }
    // A default StorageClass is created after the claim.
    let mut default = class("csi.example.com", "WaitForFirstConsumer");
    default["metadata"] = json!({"annotations": {"storageclass.kubernetes.io/is-default-class": "true"}});
    let open = claim(json!({"storageClassName": null}));
    let world = check(
        &[("StorageClass", "d", default), (PVC, "a", open)],
        &["claim a Pending"],
        &["WaitForFirstConsumer"],
    );
    let spec = world.server.stores.pvcs.named("ns", "a").unwrap().spec.clone().unwrap();
    assert_eq!(spec.storage_class_name.as_deref(), Some("d"));
}

#[test]
fn volumes_without_their_claim() {
    let left = |policy: &str, local: bool| {
        let mut volume = volume(
            "1Gi",
            json!({"persistentVolumeReclaimPolicy": policy,
            "claimRef": {"name": "a", "namespace": "ns", "uid": "uid-gone"}}),
        );
        if local {
            volume["metadata"] = json!({"annotations": {"pv.kubernetes.io/provisioned-by": "trireme.io/local"},
                "finalizers": ["kubernetes.io/pv-controller"]});
            let here = json!([{"key": "kubernetes.io/hostname", "operator": "In", "values": ["host-1"]}]);
            volume["spec"]["nodeAffinity"] =
                json!({"required": {"nodeSelectorTerms": [{"matchExpressions": here}]}});
        }
        (PV, "v", volume)
    };
    // A new claim with the same name does not get the released volume.
    let other = (PVC, "a", claim(json!({"storageClassName": "none"})));
    check(&[left("Retain", false)], &["volume v Released a"], &[]);
    check(&[left("Retain", true)], &["volume v Released a"], &[]);
    check(
        &[left("Retain", true), other],
        &["claim a Pending", "volume v Released a"],
        &["ProvisioningFailed: storageclass.storage.k8s.io \"none\" not found"],
    );
    check(
        &[left("Recycle", false)],
        &["volume v Failed a"],
        &["VolumeFailedRecycle: No recycler plugin found"],
    );
    check(
        &[left("Delete", false)],
        &["volume v Failed a"],
        &["VolumeFailedDelete: host_path deleter only supports /tmp/.+ but received provided /data"],
    );
    check(&[left("Delete", true), ("Node", "n", node())], &[], &["DELETE n local-volumes/v?keep=60"]);
    check(&[left("Delete", true)], &[], &[]);
    let mut silent = node();
    silent["status"] = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
    let events = "VolumeFailedDelete: node n does not answer";
    check(&[left("Delete", true), ("Node", "n", silent)], &["volume v Released a"], &[events]);
    let mut world = World::new(&[left("Delete", true), ("Node", "n", node())]);
    world.silent = true;
    world.run_until_idle();
    assert_eq!(
        (world.shows(), &world.events[..]),
        (vec!["volume v Released a".into()], &["VolumeFailedDelete".into()][..])
    );
    world.silent = false;
    world.run_until_idle();
    assert_eq!(world.shows(), Vec::<String>::new());
}

#[test]
fn claims_without_their_volume() {
    let had = |name: &str| {
        let mut claim = claim(json!({"volumeName": name}));
        claim["metadata"] = json!({"annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        claim["status"] = json!({"phase": "Bound"});
        claim
    };
    check(
        &[(PVC, "a", had("v"))],
        &["claim a Lost v"],
        &["ClaimLost: Bound claim has lost its PersistentVolume."],
    );
    check(&[(PVC, "a", had(""))], &["claim a Lost"], &["ClaimLost: Bound claim has lost reference"]);
    let taken = volume("1Gi", json!({"claimRef": {"name": "b", "namespace": "ns"}}));
    check(
        &[(PVC, "a", had("v")), (PV, "v", taken)],
        &["claim a Lost v", "volume v Available b"],
        &["ClaimMisbound: Two claims are bound to the same volume"],
    );
}

#[test]
fn objects_in_use_are_protected() {
    let leaving = |finalizer: &str| json!({"deletionTimestamp": NOON, "finalizers": [finalizer]});
    let pod = |node: Value| {
        json!({"spec": {"containers": [], "nodeName": node,
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "a"}}]}})
    };
    let mut going = claim(json!({}));
    going["metadata"] = leaving("kubernetes.io/pvc-protection");
    check(&[(PVC, "a", going.clone()), ("Pod", "p", pod(json!("n")))], &["claim a Pending"], &[]);
    check(&[(PVC, "a", going.clone()), ("Pod", "p", pod(json!(null)))], &[], &[]);
    check(&[(PVC, "a", going)], &[], &[]);
    let mut bound = volume("1Gi", json!({"claimRef": {"name": "a", "namespace": "ns", "uid": "uid-a"}}));
    bound["metadata"] = leaving("kubernetes.io/pv-protection");
    bound["status"] = json!({"phase": "Bound"});
    let claim = || (PVC, "a", claim(json!({"volumeName": "v"})));
    check(&[claim(), (PV, "v", bound.clone())], &["claim a Bound v", "volume v Bound a"], &[]);
    check(&[(PV, "v", bound)], &[], &[]);
    let world = check(&[(PV, "v", volume("1Gi", json!({})))], &["volume v Available"], &[]);
    let finalizers = world.server.stores.pvs.named("", "v").unwrap().metadata.finalizers.clone().unwrap();
    assert_eq!(finalizers, ["kubernetes.io/pv-protection"]);
}

#[test]
fn attributes_classes_in_use_are_protected() {
    let stays = |users: &[(&str, &str, Value)]| {
        let metadata = json!({"deletionTimestamp": NOON, "finalizers": ["kubernetes.io/vac-protection"]});
        let class = ("VolumeAttributesClass", "gold", json!({"metadata": metadata, "driverName": "a"}));
        let mut world = World::new(&[&[class], users].concat());
        world.run_until_idle();
        world.server.stores.volume_attributes_classes.named("", "gold").is_some()
    };
    let named = |class: &str| json!({"volumeAttributesClassName": class});
    assert!(!stays(&[(PVC, "a", claim(named("silver")))]));
    assert!(stays(&[(PVC, "a", claim(named("gold")))]));
    assert!(stays(&[(PV, "v", volume("1Gi", named("gold")))]));
}

#[test]
fn a_pods_own_claims() {
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": claim(json!({}))["spec"]});
    let pod = || {
        let volumes = json!([{"name": "data", "ephemeral": {"volumeClaimTemplate": template}}]);
        ("Pod", "p", json!({"spec": {"containers": [], "volumes": volumes}}))
    };
    let nothing = "FailedBinding: no persistent volumes available";
    let world = check(&[pod()], &["claim p-data Pending"], &[nothing]);
    let meta = &world.server.stores.pvcs.named("ns", "p-data").unwrap().metadata;
    assert_eq!(meta.owner_references.as_ref().unwrap()[0].uid, "uid-p");
    assert_eq!(meta.labels.as_ref().unwrap()["a"], "b");
    assert!(version(meta) > 0);
    let others = (PVC, "p-data", claim(json!({})));
    let events = "FailedBinding: ephemeral volume data: PVC ns/p-data was not created for pod ns/p";
    check(&[pod(), others], &["claim p-data Pending"], &[events, nothing]);
}

#[test]
fn an_ephemeral_claim_is_protected_until_its_pod_is_shut_down() {
    let check = |owner: &str, grace: i64, shows: &[&str]| {
        let mut claim = claim(json!({}));
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner, "controller": true});
        claim["metadata"] = json!({"deletionTimestamp": NOON, "finalizers": ["kubernetes.io/pvc-protection"],
            "ownerReferences": [owner]});
        let volumes = json!([{"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": {}}}}]);
        let pod = json!({"metadata": {"deletionTimestamp": NOON, "deletionGracePeriodSeconds": grace},
            "spec": {"containers": [], "nodeName": "n", "volumes": volumes}});
        check(&[(PVC, "p-data", claim), ("Pod", "p", pod)], shows, &[]);
    };
    check("uid-p", 30, &["claim p-data Pending"]);
    check("uid-p", 0, &[]);
    check("an earlier pod", 30, &[]);
}

#[test]
fn nodes_with_another_kubelet_get_no_local_volumes() {
    let check = |selected: Value, version: &str, shows: &[&str], events: &[&str]| {
        let (mut node, mut claim) = (node(), claim(json!({"storageClassName": "local"})));
        node["status"]["nodeInfo"] = json!({"kubeletVersion": version});
        merge(
            &mut claim,
            &json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": selected}}}),
        );
        let class = class("trireme.io/local", "WaitForFirstConsumer");
        check(&[("StorageClass", "local", class), ("Node", "n", node), (PVC, "a", claim)], shows, events);
    };
    let bound = ["claim a Bound pvc-uid-a", "volume pvc-uid-a Bound a"];
    check(json!("n"), "v1.37.0+trireme.1.0.0", &bound, &["ProvisioningSucceeded"]);
    let failed = "ProvisioningFailed: node n cannot hold volumes of trireme.io/local";
    check(json!("n"), "v1.34.3", &["claim a Pending"], &[failed]);
    let waits =
        "WaitForFirstConsumer: waiting for first consumer to be created before binding; node n cannot hold";
    check(Value::Null, "v1.34.3", &["claim a Pending"], &[waits]);
}

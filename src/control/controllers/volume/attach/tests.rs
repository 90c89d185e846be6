//! Decisions of the attach/detach controller: a table of objects in, a list of actions out.

use k8s_openapi::api::{core::v1::PersistentVolumeClaim, storage::v1::CSIDriver};
use serde_json::Value;

use super::*;
use crate::framework::testing::{NOON, at, context, load, merge};

/// A volume of the claim `data` and two nodes.
struct World {
    stores: Stores,
    attacher: Attacher,
    uptime: u64,
}

impl World {
    fn new(mode: &str) -> Self {
        let world = Self { stores: Stores::default(), attacher: Attacher::new(true), uptime: 0 };
        let claim = json!({"namespace": "ns", "name": "data", "uid": "c1"});
        let csi = json!({"driver": "d", "volumeHandle": "h"});
        let spec = json!({"csi": csi, "claimRef": claim, "accessModes": [mode]});
        load::<PersistentVolume>(&world.stores, json!({"metadata": {"name": "pv"}, "spec": spec}));
        world.node("n1", json!({}));
        world.node("n2", json!({}));
        world
    }

    /// Adds a healthy node, with `change` merged into it.
    fn node(&self, name: &str, change: Value) {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let mut node = json!({"metadata": {"name": name, "resourceVersion": "7", "annotations": {MANAGED: "true"}}, "status": status});
        merge(&mut node, &change);
        load::<Node>(&self.stores, node);
    }

    fn pod(&self, name: &str, node: &str, phase: &str) {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        let spec = json!({"nodeName": node, "containers": [], "volumes": volumes});
        let metadata = json!({"name": name, "namespace": "ns", "uid": format!("uid-{name}")});
        load::<Pod>(&self.stores, json!({"metadata": metadata, "spec": spec, "status": {"phase": phase}}));
    }

    fn attachment(&self, node: &str, change: Value) {
        let spec = json!({"attacher": "d", "nodeName": node, "source": {"persistentVolumeName": "pv"}});
        let mut object = json!({"metadata": {"name": attachment_name("d", "h", node)}, "spec": spec});
        merge(&mut object, &change);
        load::<VolumeAttachment>(&self.stores, object);
    }

    /// The planned actions, one line each.
    fn plan(&self) -> Vec<String> {
        let answers = HashMap::new();
        let seen =
            Context { uptime: Duration::from_secs(self.uptime), ..context(&self.stores, &answers, at(NOON)) };
        let plan = self.attacher.reconcile(&seen, &Key::new("", "pv"));
        let line = |action: &Action| match action {
            Action::Create { object, .. } => format!("attach to {}", object["spec"]["nodeName"]),
            Action::Patch { target, patch, .. } => {
                assert_eq!(patch["metadata"]["resourceVersion"], "7");
                format!("{} has {}", target.key, patch["status"]["volumesAttached"])
            }
            Action::Delete { .. } => "detach".to_owned(),
            Action::Event(event) => {
                format!("{} {}: {}", event.about.name.as_deref().unwrap(), event.reason, event.message)
            }
            other => panic!("{other:?}"),
        };
        let after = plan.requeue.map(|after| format!("in {} s", after.as_secs()));
        plan.actions.iter().map(line).chain(after).collect()
    }
}

fn in_use(attached: &[&str]) -> Value {
    let name = "kubernetes.io/csi/d^h";
    let attached: Vec<Value> = attached.iter().map(|name| json!({"name": name, "devicePath": ""})).collect();
    json!({"status": {"volumesInUse": [name], "volumesAttached": attached}})
}

const TOLD: &str = "n1 has [{\"devicePath\":\"\",\"name\":\"kubernetes.io/csi/d^h\"}]";

#[test]
fn a_volume_follows_its_pod() {
    let mut world = World::new("ReadWriteOnce");
    assert!(world.plan().is_empty());
    world.pod("a", "n1", "Pending");
    assert_eq!(world.plan(), ["attach to \"n1\""]);
    world.attachment("n1", json!({}));
    assert!(world.plan().is_empty(), "external-attacher is at it");
    world.attachment("n1", json!({"status": {"attached": false, "attachError": {"message": "no"}}}));
    assert_eq!(world.plan(), ["a FailedAttachVolume: AttachVolume.Attach failed for volume \"pv\" : no"]);
    world.attachment("n1", json!({"status": {"attached": true}}));
    assert_eq!(
        world.plan(),
        [TOLD, "a SuccessfulAttachVolume: AttachVolume.Attach succeeded for volume \"pv\" "]
    );
    world.node("n1", in_use(&["kubernetes.io/csi/d^h"]));
    assert!(world.plan().is_empty());

    world.pod("b", "n2", "Pending");
    let used =
        "b FailedAttachVolume: Multi-Attach error for volume \"pv\" Volume is already used by pod(s) a";
    assert_eq!(world.plan(), [used]);
    assert!(world.plan().is_empty(), "a pod is told once");
    world.pod("a", "n1", "Succeeded");
    assert_eq!(world.plan(), ["in 360 s"], "still mounted");
    world.uptime = 400;
    assert!(world.plan().is_empty(), "a healthy node is waited for");
    world.node("n1", json!({"status": {"volumesAttached": [{"name": "kubernetes.io/csi/d^h", "devicePath": ""}, {"name": "x", "devicePath": ""}]}}));
    assert_eq!(world.plan(), ["n1 has [{\"devicePath\":\"\",\"name\":\"x\"}]", "detach"]);
    world.attachment("n1", json!({"metadata": {"deletionTimestamp": NOON}}));
    assert!(world.plan().is_empty(), "until it is detached");
    let gone = world.stores.volume_attachments.all();
    world.stores.volume_attachments.remove(&gone[0]);
    assert_eq!(world.plan(), ["attach to \"n2\""]);
}

#[test]
fn dead_nodes_lose_their_volumes() {
    let check = |change: Value, uptime: u64, expect: &[&str]| {
        let mut world = World::new("ReadWriteOnce");
        let mut node = in_use(&[]);
        merge(&mut node, &change);
        world.node("n1", node);
        world.attachment("n1", json!({"status": {"attached": true}}));
        world.plan();
        world.uptime = uptime;
        assert_eq!(world.plan(), expect, "{change} {uptime}");
    };
    let silent = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    let taint = json!({"key": OUT_OF_SERVICE, "effect": "NoExecute"});
    check(silent.clone(), 359, &["in 1 s"]);
    check(silent, 360, &["detach"]);
    check(json!({}), 360, &[]);
    check(json!({"spec": {"taints": [taint]}}), 0, &["detach"]);
}

/// The machine may keep running without its Node, and its kubelet needs time to unmount.
#[test]
fn volumes_of_a_deleted_node_are_detached_after_six_minutes() {
    let mut world = World::new("ReadWriteOnce");
    world.attachment("gone", json!({"status": {"attached": true}}));
    for (uptime, expect) in [(0, "in 360 s"), (359, "in 1 s"), (360, "detach")] {
        world.uptime = uptime;
        assert_eq!(world.plan(), [expect]);
    }
}

#[test]
fn attachments_follow_access_modes_and_attach_required() {
    let world = World::new("ReadWriteMany");
    world.pod("a", "n1", "Running");
    world.pod("b", "n2", "Running");
    assert_eq!(world.plan(), ["attach to \"n1\"", "attach to \"n2\""]);
    world.node("n2", json!({"metadata": {"annotations": null}}));
    world.pod("c", "missing", "Running");
    assert_eq!(world.plan(), ["attach to \"n1\""]);
    load::<CSIDriver>(&world.stores, json!({"metadata": {"name": "d"}, "spec": {"attachRequired": false}}));
    assert!(world.plan().is_empty());
    // An attachment that a user created is left alone.
    world.attachment("n1", json!({"metadata": {"name": "mine"}}));
    assert!(world.plan().is_empty());
}

#[test]
fn a_volume_stays_attached_without_its_claim_ref() {
    let world = World::new("ReadWriteOnce");
    let claim = json!({"metadata": {"name": "data", "namespace": "ns"}, "spec": {"volumeName": "pv"}});
    load::<PersistentVolumeClaim>(&world.stores, claim);
    let spec = json!({"csi": {"driver": "d", "volumeHandle": "h"}});
    load::<PersistentVolume>(&world.stores, json!({"metadata": {"name": "pv"}, "spec": spec}));
    world.attachment("n1", json!({"status": {"attached": true}}));
    for (phase, expect) in [("Running", &[][..]), ("Succeeded", &["detach"])] {
        world.pod("a", "n1", phase);
        assert_eq!(world.plan(), expect);
    }
}

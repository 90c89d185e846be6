//! Tests of node and volume selection for pods with claims.

use std::sync::Arc;
use std::time::Duration;

use meta::rules::local_volume::{SPACE, path};
use serde_json::{Value, json};

use super::{Choice, Progress};
use crate::cycle::{Decision, Options, decide};
use crate::profile::Profile;
use crate::state::{Action, Settings, State};
use crate::testing::{MakePod, merge, node, pod};

/// Two nodes, the classes `later` (provisioned on demand), `manual` (static volumes) and `now`, and these
/// objects.
fn cluster(claims: &[(&str, Value)], volumes: &[(&str, Value)]) -> State {
    let mut state = State::new(Settings::default());
    for name in ["w1", "w2"] {
        state.node(None, Some(&node(name).build()), Duration::ZERO);
    }
    let storage = state.snapshot.storage_mut();
    for (name, provisioner, mode) in [
        ("later", "trireme.io/local", "WaitForFirstConsumer"),
        ("manual", "kubernetes.io/no-provisioner", "WaitForFirstConsumer"),
        ("now", "csi.example.com", "Immediate"),
    ] {
        let class =
            json!({"metadata": {"name": name}, "provisioner": provisioner, "volumeBindingMode": mode});
        storage.set_class(name, Some(&Arc::new(serde_json::from_value(class).unwrap())));
    }
    volumes.iter().for_each(|(name, more)| set_volume(&mut state, name, more));
    claims.iter().for_each(|(name, more)| set_claim(&mut state, name, more));
    state
}

fn set_claim(state: &mut State, name: &str, more: &Value) {
    let mut claim = json!({"metadata": {"name": name, "namespace": "default", "uid": name, "resourceVersion": "5"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    merge(&mut claim, more);
    let key = ("default".to_owned(), name.to_owned());
    state.snapshot.storage_mut().set_claim(&key, Some(&Arc::new(serde_json::from_value(claim).unwrap())));
}

fn set_volume(state: &mut State, name: &str, more: &Value) {
    let mut volume = json!({"metadata": {"name": name}, "status": {"phase": "Available"}, "spec":
        {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "storageClassName": "manual"}});
    merge(&mut volume, more);
    state.snapshot.storage_mut().set_volume(name, Some(&Arc::new(serde_json::from_value(volume).unwrap())));
}

fn of_class(class: &str) -> Value {
    json!({"spec": {"storageClassName": class}})
}

fn bound(volume: &str) -> Value {
    json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}, "spec": {"volumeName": volume}})
}

fn on(host: &str) -> Value {
    let here = json!([{"key": "kubernetes.io/hostname", "operator": "In", "values": [host]}]);
    json!({"spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": here}]}}}})
}

fn with(name: &str, claims: &[&str]) -> MakePod {
    let volume = |claim: &&str| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
    pod(name).set("/spec/volumes", claims.iter().map(volume).collect::<Vec<_>>())
}

fn check(state: &State, wanted: MakePod, expect: Result<&str, &str>) {
    let got = match decide(&state.snapshot, &wanted.pending(), &Profile::default(), Options::default()) {
        Decision::Node { name, .. } => Ok(name),
        Decision::Unschedulable(diagnosis) => Err(diagnosis.message()),
    };
    assert_eq!(got.as_deref().map_err(String::as_str), expect);
}

#[test]
fn pods_go_where_their_volumes_are() {
    let claims = [
        ("here", bound("v2")),
        ("lost", bound("v9")),
        ("now", of_class("now")),
        ("no-class", json!({})),
        ("manual", of_class("manual")),
        (
            "pinned",
            json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": "w2"}},
            "spec": {"storageClassName": "later"}}),
        ),
        ("going", json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}})),
        (
            "alone",
            json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"volumeName": "v0", "accessModes": ["ReadWriteOncePod"]}}),
        ),
    ];
    let mut state = cluster(&claims, &[("v0", json!({})), ("v2", on("w2"))]);
    check(&state, with("p", &["here"]), Ok("w2"));
    check(&state, with("p", &["pinned"]), Ok("w2"));
    check(&state, with("p", &["manual"]), Ok("w1"));
    let unbound = "0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims.";
    check(&state, with("p", &["now"]), Err(unbound));
    check(&state, with("p", &["no-class"]), Err(unbound));
    let missing = "0/2 nodes are available: persistentvolumeclaim \"none\" not found.";
    check(&state, with("p", &["here", "none"]), Err(missing));
    let going = "0/2 nodes are available: persistentvolumeclaim \"going\" is being deleted.";
    check(&state, with("p", &["going"]), Err(going));
    let lost = "0/2 nodes are available: 2 node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s).";
    check(&state, with("p", &["lost"]), Err(lost));
    let elsewhere = with("p", &["here"]).set("/spec/nodeSelector", json!({"kubernetes.io/hostname": "w1"}));
    let conflict = "0/2 nodes are available: 1 node(s) didn't match PersistentVolume's node affinity, \
                    1 node(s) didn't match Pod's node affinity/selector.";
    check(&state, elsewhere, Err(conflict));
    let both = "0/2 nodes are available: 1 node(s) didn't match PersistentVolume's node affinity, \
                2 node(s) didn't find available persistent volumes to bind.";
    set_claim(&mut state, "block", &json!({"spec": {"storageClassName": "manual", "volumeMode": "Block"}}));
    check(&state, with("p", &["here", "block"]), Err(both));
    let foreign = pod("p").set("/spec/volumes", json!([{"name": "v", "ephemeral": {}}]));
    set_claim(&mut state, "p-v", &of_class("later"));
    let why =
        "0/2 nodes are available: PVC default/p-v was not created for pod default/p (pod is not owner).";
    check(&state, foreign, Err(why));
    state.pod(None, Some(&with("first", &["alone"]).on("w1").info()), Duration::ZERO);
    let alone = "0/2 nodes are available: 2 node(s) unavailable due to PersistentVolumeClaim with \
                 ReadWriteOncePod access mode already in-use by another pod.";
    check(&state, with("p", &["alone"]), Err(alone));
}

#[test]
fn a_volume_that_exists_is_chosen_once() {
    let claims = [("a", of_class("manual")), ("b", of_class("manual")), ("c", of_class("manual"))];
    let mut state = cluster(&claims, &[("v1", on("w1")), ("v2", on("w2"))]);
    check(
        &state,
        with("both", &["a", "b"]),
        Err("0/2 nodes are available: 2 node(s) didn't find available \
        persistent volumes to bind."),
    );
    let mut chosen = Vec::new();
    for (name, claim) in [("p", "a"), ("q", "b"), ("r", "c")] {
        state.pod(None, Some(&with(name, &[claim]).info()), Duration::ZERO);
        match state.step(0, Duration::ZERO) {
            Some(Action::Bind { volumes: Some(volumes), .. }) => {
                chosen.extend(volumes.into_iter().map(|(_, c)| c))
            }
            other => assert!(matches!(other, Some(Action::Refuse { .. })), "{other:?}"),
        }
    }
    chosen.sort_by_key(|choice| format!("{choice:?}"));
    assert_eq!(chosen, ["v1", "v2"].map(|name| Choice::Volume(name.to_owned())));
    // A failed binding releases the volume that was reserved for the pod.
    state.on_binding_failed("p", Duration::ZERO);
    assert!(matches!(state.step(0, Duration::from_secs(60)), Some(Action::Bind { .. })));
}

#[test]
fn a_pod_waits_for_its_volumes() {
    let mut state = cluster(&[("a", of_class("later"))], &[]);
    let info = with("p", &["a"]).info();
    state.pod(None, Some(&with("p", &["a"]).info()), Duration::ZERO);
    let Some(Action::Bind { node, volumes: Some(chosen), .. }) = state.step(0, Duration::ZERO) else {
        panic!("does not wait")
    };
    assert_eq!(chosen[0].1, Choice::MadeOn(node.clone()));
    // A second pod with the same claim goes to the same node, although the other one is empty.
    check(&state, with("q", &["a"]), Ok(&node));
    let progress = |state: &State| {
        let labels = state.snapshot.node(&node).unwrap().labels();
        state.snapshot.storage().progress(&info, &node, labels)
    };
    assert_eq!(progress(&state), Progress::Waiting);
    state.snapshot.storage_mut().written(&chosen[0].0, 6);
    assert_eq!(progress(&state), Progress::Waiting, "the claim has not been seen since");
    let at_version = |version: &str, annotations: Value| {
        json!({"metadata": {"resourceVersion": version, "annotations": annotations},
            "spec": {"storageClassName": "later"}})
    };
    set_claim(&mut state, "a", &at_version("6", json!({"volume.kubernetes.io/selected-node": node})));
    assert_eq!(progress(&state), Progress::Waiting);
    let before = state.snapshot.clone();
    set_claim(&mut state, "a", &at_version("7", json!({})));
    assert_eq!(progress(&state), Progress::Failed("provisioning failed for PVC \"a\"".to_owned()));
    state.snapshot = before;
    set_claim(&mut state, "a", &bound("made"));
    assert_eq!(progress(&state), Progress::Waiting, "its volume is not known yet");
    set_volume(&mut state, "made", &on(&node));
    assert_eq!(progress(&state), Progress::Bound);
    set_volume(&mut state, "made", &on("elsewhere"));
    let conflict = "node(s) didn't match PersistentVolume's node affinity";
    assert_eq!(progress(&state), Progress::Failed(conflict.to_owned()));
}

#[test]
fn csi_limits_and_capacities_are_enforced() {
    let of = |name: &str| (name.to_owned(), of_class("remote"));
    let names = ["a", "b", "c"].map(of);
    let claims = names.each_ref().map(|(name, claim)| (name.as_str(), claim.clone()));
    let mut state = cluster(&claims, &[]);
    let class = json!({"metadata": {"name": "remote"}, "provisioner": "d", "volumeBindingMode": "WaitForFirstConsumer"});
    let storage = state.snapshot.storage_mut();
    storage.set_class("remote", Some(&Arc::new(serde_json::from_value(class).unwrap())));
    for (node, count) in [("w1", 1), ("w2", 2)] {
        let driver = json!({"name": "d", "nodeID": node, "allocatable": {"count": count}});
        let csi_node = json!({"metadata": {"name": node}, "spec": {"drivers": [driver]}});
        storage.csi.nodes.insert(node.to_owned(), Arc::new(serde_json::from_value(csi_node).unwrap()));
    }
    check(&state, with("p", &["a", "b"]), Ok("w2"));
    state.pod(None, Some(&with("first", &["a"]).on("w1").info()), Duration::ZERO);
    check(&state, with("p", &["b"]), Ok("w2"));
    let many = "0/2 nodes are available: 2 node(s) exceed max volume count.";
    check(&state, with("p", &["a", "b", "c"]), Err(many));
    set_volume(&mut state, "left", &json!({"spec": {"csi": {"driver": "d", "volumeHandle": "left"}}}));
    let spec = json!({"attacher": "d", "nodeName": "w2", "source": {"persistentVolumeName": "left"}});
    let attachment = serde_json::from_value(json!({"metadata": {"name": "x"}, "spec": spec})).unwrap();
    for (exists, expect) in [(true, Err(many)), (false, Ok("w2"))] {
        state.snapshot.storage_mut().csi.set_attachment(&attachment, exists);
        check(&state, with("p", &["b", "c"]), expect);
    }

    let driver = json!({"metadata": {"name": "d"}, "spec": {"storageCapacity": true}});
    let storage = state.snapshot.storage_mut();
    storage.csi.drivers.insert("d".to_owned(), Arc::new(serde_json::from_value(driver).unwrap()));
    let full = "0/2 nodes are available: 1 node(s) did not have enough free storage, 1 node(s) exceed max volume count.";
    check(&state, with("p", &["b"]), Err(full));
    for (size, expect) in [("1Mi", Err(full)), ("1Gi", Ok("w2"))] {
        let topology = json!({"matchLabels": {"kubernetes.io/hostname": "w2"}});
        let capacity = json!({"metadata": {"name": "x"}, "storageClassName": "remote", "capacity": size, "nodeTopology": topology});
        let key = ("default".to_owned(), "x".to_owned());
        let capacity = Arc::new(serde_json::from_value(capacity).unwrap());
        state.snapshot.storage_mut().csi.capacities.insert(key, capacity);
        check(&state, with("p", &["b"]), expect);
    }
}

#[test]
fn a_local_volume_is_made_where_the_disk_is_large_enough() {
    let full = "0/2 nodes are available: 2 node(s) did not have enough free storage.";
    for (sizes, expect) in [(["1G", "1Gi"], Ok("w2")), (["1Gi", "1G"], Ok("w1")), (["1G", "1G"], Err(full))] {
        let mut state = cluster(&[("a", of_class("later"))], &[]);
        for (name, size) in ["w1", "w2"].into_iter().zip(sizes) {
            let mut made = node(name).has("ephemeral-storage", size).build();
            let status = Arc::make_mut(&mut made).status.as_mut().unwrap();
            status.capacity = status.allocatable.clone();
            state.node(None, Some(&made), Duration::ZERO);
        }
        check(&state, with("p", &["a"]), expect);
    }
}

#[test]
fn images_of_local_volumes_share_the_space_of_their_node() {
    let mut state = cluster(&["a", "b", "c"].map(|name| (name, of_class("later"))), &[]);
    for (name, space) in [("w1", "2200Mi"), ("w2", "0")] {
        let mut made = node(name).build();
        Arc::make_mut(&mut made).metadata.annotations = Some([(SPACE.into(), space.into())].into());
        state.node(None, Some(&made), Duration::ZERO);
    }
    let fits = |state: &State, claims: &[&str]| {
        let wanted = with("p", claims).pending();
        matches!(
            decide(&state.snapshot, &wanted, &Profile::default(), Options::default()),
            Decision::Node { .. }
        )
    };
    assert!(fits(&state, &["a", "b"]) && !fits(&state, &["a", "b", "c"]));
    state.snapshot.storage_mut().reserve(&[(("default".into(), "a".into()), Choice::MadeOn("w1".into()))]);
    assert!(fits(&state, &["b"]) && !fits(&state, &["b", "c"]));
    // The volume of a reserved claim counts once.
    let mut image = on("w1");
    image["metadata"] = json!({"annotations": {"pv.kubernetes.io/provisioned-by": "trireme.io/local"}});
    image["spec"]["local"] = json!({"path": path("pvc-a.image")});
    set_volume(&mut state, "pvc-a", &image);
    assert!(fits(&state, &["b"]) && !fits(&state, &["b", "c"]));
    state.snapshot.storage_mut().forget_all();
    assert!(fits(&state, &["b"]) && !fits(&state, &["b", "c"]));
}

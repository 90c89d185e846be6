//! Tests of the pure checks of NodeRestriction.

use super::*;
use serde_json::json;

fn object(value: Value) -> Object {
    Object(value.as_object().unwrap().clone())
}

#[test]
fn labels() {
    let check = |label: &str, expect: bool| {
        let labels = BTreeSet::from([label.to_owned()]);
        assert_eq!(forbidden_labels(&labels).is_empty(), expect, "{label}");
    };
    check("kubernetes.io/hostname", true);
    check("topology.kubernetes.io/zone", true);
    check("node.kubernetes.io/anything", true);
    check("x.kubelet.kubernetes.io/y", true);
    check("example.com/x", true);
    check("plain", true);
    check("node-role.kubernetes.io/control-plane", false);
    check("node-restriction.kubernetes.io/x", false);
    check("a.node-restriction.kubernetes.io/x", false);
    check("kubernetes.io/other", false);
    check("foo.k8s.io/x", false);
    check("notkubernetes.io/x", true);
}

#[test]
fn node_updates_to_restricted_fields_are_rejected() {
    let old = object(json!({"metadata": {"name": "w1", "labels": {"a": "b"}}, "spec": {"taints": []}}));
    let check = |path: &str, value: Value, expect: CheckResult| {
        let mut new = old.clone();
        new.set(path, value);
        assert_eq!(check_node_update(&new, &old, "w1"), expect);
    };
    check("status.capacity", json!({"cpu": "1"}), Ok(()));
    check("metadata.labels", json!({"a": "c"}), Ok(()));
    check("spec.taints", Value::Null, Ok(()));
    check("spec.taints", json!([{"key": "x"}]), Err("node \"w1\" is not allowed to modify taints".into()));
    check(
        "metadata.ownerReferences",
        json!([{"name": "x"}]),
        Err("node \"w1\" is not allowed to modify ownerReferences".into()),
    );
    check(
        "metadata.labels",
        json!({"a": "b", "node-role.kubernetes.io/x": ""}),
        Err("is not allowed to modify labels: node-role.kubernetes.io/x".into()),
    );
}

#[test]
fn mirror_pods() {
    let good = json!({
        "metadata": {
            "annotations": {MIRROR: "x"},
            "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "w1", "uid": "u", "controller": true}],
        },
        "spec": {"nodeName": "w1"},
    });
    let check = |path: &str, value: Value, expect: &str| {
        let mut pod = object(good.clone());
        pod.set(path, value);
        let found = check_mirror_pod(&pod, "w1", "u").err().unwrap_or_default();
        assert!(found.contains(expect) && found.is_empty() == expect.is_empty(), "{found}");
    };
    check("spec.hostNetwork", json!(true), "");
    check("metadata.annotations", json!({}), "can only create mirror pods");
    check("spec.nodeName", json!("w2"), "with spec.nodeName set to itself");
    check("metadata.ownerReferences", json!([]), "owner reference set to itself");
    check("metadata.ownerReferences", json!([{}, {}]), "single owner reference");
    let owner = |uid: &str, controller: bool| json!([{"apiVersion": "v1", "kind": "Node", "name": "w1", "uid": uid, "controller": controller}]);
    check("metadata.ownerReferences", owner("u", false), "with a controller owner reference");
    check("metadata.ownerReferences", owner("z", true), "node w1 UID mismatch: expected z got u");
    check("spec.volumes", json!([{"csi": {"driver": "a"}}]), "reference csidrivers (via CSI volumes)");
    check("spec.resourceClaims", json!([{"resourceClaimTemplateName": "a"}]), "reference resourceclaims");
    check("spec.serviceAccountName", json!("x"), "reference a service account");
    check("spec.volumes", json!([{"secret": {"secretName": "x"}}]), "reference secrets");
    check("spec.volumes", json!([{"configMap": {"name": "x"}}]), "reference configmaps");
    check("spec.volumes", json!([{"persistentVolumeClaim": {"claimName": "x"}}]), "persistentvolumeclaims");
}

#[test]
fn tokens_only_for_own_pods() {
    let pod = object(json!({
        "metadata": {"uid": "u"},
        "spec": {"nodeName": "w1", "volumes": [{"projected": {"sources": [{"serviceAccountToken": {"audience": "vault"}}]}}]},
    }));
    let check = |audiences: Value, node: &str, uid: &str, expect: Result<Option<&str>, &str>| {
        let request = object(json!({"spec": {"audiences": audiences}}));
        match (check_token_for(&pod, &request, node, uid), expect) {
            (Err(found), Err(part)) => assert!(found.contains(part), "{found}"),
            (found, expect) => assert_eq!(found, expect.map_err(str::to_owned)),
        }
    };
    check(json!([]), "w1", "u", Ok(None));
    check(json!([""]), "w1", "u", Ok(None));
    check(json!(["vault"]), "w1", "u", Ok(None));
    check(json!(["bank"]), "w1", "u", Ok(Some("bank")));
    check(json!(["vault", "bank"]), "w1", "u", Err("node may only request 0 or 1 audiences"));
    check(json!([]), "w2", "u", Err("scheduled on a different node"));
    check(json!([]), "w1", "v", Err("does not match the UID in record"));
    let drivers = [object(json!({"spec": {"tokenRequests": [{"audience": "bank"}]}}))];
    assert!(requests_audience(&drivers, "bank") && !requests_audience(&drivers, "other"));
}

#[test]
fn claims_only_grow() {
    let old = object(json!({"status": {"phase": "Bound"}}));
    for (path, value, is_allowed) in [
        ("status.capacity", json!({"storage": "1Gi"}), true),
        ("status.conditions", json!([{"type": "Resizing"}]), true),
        ("status.phase", json!("Lost"), false),
        ("metadata.labels", json!({"a": "b"}), false),
    ] {
        let mut new = old.clone();
        new.set(path, value);
        assert_eq!(check_claim(&new, &old, "w1").is_ok(), is_allowed, "{path}");
    }
}

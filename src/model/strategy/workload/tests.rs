//! Workload defaulting and validation, which follow Kubernetes'.

use super::*;
use serde_json::json;

fn deployment(selector: Value, labels: Value) -> Object {
    let mut object = Object::try_from(json!({"spec": {"selector": selector, "template": {
        "metadata": {"labels": labels},
        "spec": {"containers": [{"name": "c", "image": "i"}]}}}}))
    .unwrap();
    Deployment.default(&mut object);
    object
}

fn texts(strategy: &dyn Strategy, object: &Object, old: Option<&Object>) -> Vec<String> {
    strategy.validate(object, old).iter().map(ToString::to_string).collect()
}

#[test]
fn deployment_defaulting_is_idempotent() {
    let once = deployment(json!({"matchLabels": {"a": "b"}}), json!({"a": "b"}));
    assert_eq!(
        once.get("spec.strategy"),
        Some(
            &json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}})
        )
    );
    assert_eq!(once.get("spec.template.metadata"), Some(&json!({"labels": {"a": "b"}})));
    let mut twice = once.clone();
    Deployment.default(&mut twice);
    assert_eq!(once, twice);
    assert_eq!(texts(&Deployment, &once, None), Vec::<String>::new());
}

#[test]
fn pod_only_defaults_do_not_apply_to_templates() {
    let mut set = Object::try_from(json!({"spec": {"template": {"spec": {"hostNetwork": true, "containers": [
        {"name": "c", "image": "i", "ports": [{"containerPort": 80}], "resources": {"limits": {"cpu": "1"}}}]}}}}))
    .unwrap();
    Deployment.default(&mut set);
    let container = &set.list_at("spec.template.spec.containers")[0];
    assert_eq!(container["ports"], json!([{"containerPort": 80, "protocol": "TCP"}]));
    assert_eq!(container["resources"], json!({"limits": {"cpu": "1"}}));
}

#[test]
fn the_selector_must_match_the_template_and_is_immutable() {
    let good = deployment(json!({"matchLabels": {"a": "b"}}), json!({"a": "b", "c": "d"}));
    let unfit = deployment(json!({"matchLabels": {"a": "x"}}), json!({"a": "b"}));
    assert_eq!(
        texts(&Deployment, &unfit, None),
        [
            r#"spec.template.metadata.labels: Invalid value: {"a":"b"}: `selector` does not match template `labels`"#
        ]
    );
    let moved = deployment(json!({"matchLabels": {"c": "d"}}), json!({"a": "b", "c": "d"}));
    assert_eq!(
        texts(&Deployment, &moved, Some(&good)),
        [r#"spec.selector: Invalid value: {"matchLabels":{"c":"d"}}: field is immutable"#]
    );
}

#[test]
fn mistakes_of_deployments() {
    let check = |path: &str, value: Value, expect: &str| {
        let mut object = deployment(json!({"matchLabels": {"a": "b"}}), json!({"a": "b"}));
        object.set(path, value.clone());
        assert_eq!(texts(&Deployment, &object, None), [expect], "{path} {value}");
    };
    check("spec.template.spec", json!({}), "spec.template.spec.containers: Required value");
    check("spec.replicas", json!(-1), "spec.replicas: Invalid value: -1: must be greater than or equal to 0");
    check(
        "spec.template.spec.restartPolicy",
        json!("Never"),
        r#"spec.template.spec.restartPolicy: Unsupported value: "Never": supported values: "Always""#,
    );
    check(
        "spec.strategy.rollingUpdate",
        json!({"maxSurge": 0, "maxUnavailable": "0%"}),
        r#"spec.strategy.rollingUpdate.maxUnavailable: Invalid value: "0%": may not be 0 when `maxSurge` is 0"#,
    );
    check(
        "spec.strategy.rollingUpdate.maxUnavailable",
        json!("101%"),
        r#"spec.strategy.rollingUpdate.maxUnavailable: Invalid value: "101%": must not be greater than 100%"#,
    );
    check(
        "spec.minReadySeconds",
        json!(600),
        "spec.progressDeadlineSeconds: Invalid value: 600: must be greater than minReadySeconds",
    );
}

fn stateful_set() -> Object {
    let mut set = Object::try_from(json!({"spec": {
        "serviceName": "db",
        "selector": {"matchLabels": {"a": "b"}},
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [
            {"name": "c", "image": "i", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}],
    }}))
    .unwrap();
    StatefulSet.default(&mut set);
    set
}

#[test]
fn stateful_sets_mount_their_own_claims() {
    let old = stateful_set();
    assert_eq!(texts(&StatefulSet, &old, None), Vec::<String>::new());
    let mut bare = old.clone();
    bare.remove("spec.volumeClaimTemplates");
    assert_eq!(
        texts(&StatefulSet, &bare, None),
        [r#"spec.template.spec.containers[0].volumeMounts[0].name: Not found: "data""#]
    );
}

#[test]
fn immutable_stateful_set_fields_cannot_be_updated() {
    let old = stateful_set();
    let check = |path: &str, value: Value, allowed: bool| {
        let mut new = old.clone();
        new.set(path, value);
        let found = texts(&StatefulSet, &new, Some(&old));
        assert_eq!(found.is_empty(), allowed, "{path}: {found:?}");
        assert!(allowed || found[0].starts_with("spec: Forbidden: updates to statefulset spec"), "{found:?}");
    };
    check("spec.replicas", json!(5), true);
    check("spec.minReadySeconds", json!(5), true);
    check("spec.updateStrategy.rollingUpdate.partition", json!(1), true);
    check("spec.serviceName", json!("other"), false);
    check("spec.podManagementPolicy", json!("Parallel"), false);
    check("spec.volumeClaimTemplates", json!([{"metadata": {"name": "data"}}]), false);
}

#[test]
fn replication_controllers() {
    let mut controller = Object::try_from(json!({"spec": {"template": {
        "metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}}}))
    .unwrap();
    ReplicationController.default(&mut controller);
    assert_eq!(controller.get("spec.selector"), Some(&json!({"a": "b"})));
    assert_eq!(texts(&ReplicationController, &controller, None), Vec::<String>::new());
    controller.remove("spec.template");
    assert_eq!(texts(&ReplicationController, &controller, None), ["spec.template: Required value"]);
}

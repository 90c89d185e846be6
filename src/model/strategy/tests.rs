//! Validation of the longest lists that a request can contain. A quadratic check would block a thread for
//! minutes.

use super::{MAX_WARNINGS, validate, warnings};
use api::{Catalog, Object, Resource};
use serde_json::{Value, json};
use std::{sync::Arc, sync::mpsc, time::Duration};

const ITEMS: usize = 40_000;

fn many(item: impl Fn(usize) -> Value) -> Value {
    (0..ITEMS).map(item).collect()
}

fn core(plural: &str, spec: Value) -> (Arc<Resource>, Object) {
    let mut object = Object::try_from(json!({"metadata": {"name": "a", "namespace": "default"}})).unwrap();
    object.set("spec", spec);
    (Catalog::builtin().find("", "v1", plural).unwrap().clone(), object)
}

/// Runs work that should take about a second, and fails if it takes a minute.
fn soon<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (done, result) = mpsc::channel();
    std::thread::spawn(move || drop(done.send(work())));
    result.recv_timeout(Duration::from_secs(60)).expect("validation takes linear time")
}

#[test]
fn warnings_about_long_lists() {
    let check = |spec: Value, expect: usize| {
        let (pods, pod) = core("pods", spec);
        assert_eq!(soon(move || warnings(&pods, &pod, None)).len(), expect);
    };
    let volume =
        |items: Value| json!({"volumes": [{"name": "v", "configMap": {"name": "m", "items": items}}]});
    check(volume(many(|i| json!({"path": format!("a/{}", i % (ITEMS - 1))}))), 1);
    check(volume(many(|_| json!({"path": "a"}))), MAX_WARNINGS);
    let ports = |ports: Value| json!({"containers": [{"ports": ports}]});
    check(ports(many(|i| json!({"containerPort": 80, "hostPort": i + 1}))), 0);
    // Each pair of equal ports gives a warning. 13 ports give 78, just below the limit; the 14th adds 13
    // more, and then the check stops.
    check(ports(many(|_| json!({"containerPort": 80}))), 91);
}

#[test]
fn mistakes_in_long_lists() {
    let taints = many(|i| json!({"key": format!("k{}", i % (ITEMS - 1)), "effect": "NoSchedule"}));
    let (nodes, node) = core("nodes", json!({"taints": taints}));
    let errors = soon(move || validate(&nodes, "", &node, None));
    let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
    assert_eq!(fields, [format!("metadata.taints[{}]", ITEMS - 1)]);

    // The old object has all of these errors too.
    let taints = many(|i| json!({"key": format!("-{i}"), "effect": "NoSchedule"}));
    let (nodes, mut node) = core("nodes", json!({"taints": taints}));
    node.set_meta("finalizers", many(|i| json!(format!("example.com/f{i}"))));
    assert_eq!(soon(move || validate(&nodes, "", &node, Some(&node))).len(), 0);
}

#[test]
fn one_repetition_in_a_long_list() {
    let name = |i: usize| format!("v{}", i % (ITEMS - 1));
    let names = many(|i| json!(name(i)));
    let requests = many(|i| json!({"audience": name(i)}));
    let webhooks = json!([{"admissionReviewVersions": names}]);
    for (group, plural, field, value) in [
        ("storage.k8s.io", "csidrivers", "spec", json!({"tokenRequests": requests})),
        ("storage.k8s.io", "csinodes", "spec", json!({"drivers": [{"topologyKeys": names}]})),
        ("admissionregistration.k8s.io", "validatingwebhookconfigurations", "webhooks", webhooks),
    ] {
        let resource = Catalog::builtin().find(group, "v1", plural).unwrap().clone();
        let object = Object::try_from(json!({"metadata": {"name": "a"}, field: value})).unwrap();
        let errors = validate(&resource, "", &object, None);
        let repeated = errors.iter().filter(|error| error.value == Some(json!("v0")));
        assert_eq!(repeated.count(), 1, "{plural}");
    }
}

#[test]
fn only_the_new_finalizers_of_a_namespace_are_checked() {
    let (namespaces, old) = core("namespaces", json!({"finalizers": many(|i| json!(format!("f{i}")))}));
    let (_, new) = core("namespaces", json!({"finalizers": many(|i| json!(format!("f{}", i + 1)))}));
    let errors = crate::of(&namespaces).validate(&new, Some(&old));
    let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
    assert_eq!(fields, [format!("spec.finalizers[{}]", ITEMS - 1)]);
}

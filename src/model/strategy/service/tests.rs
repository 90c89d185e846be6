//! Service defaulting, validation and update rules, which follow Kubernetes'.

use super::*;

fn service(spec: Value) -> Object {
    let mut service = Object::try_from(json!({"spec": spec})).unwrap();
    Service.default(&mut service);
    Service.prepare_create(&mut service);
    service
}

fn texts(new: &Object, old: Option<&Object>) -> Vec<String> {
    Service.validate(new, old).iter().map(ToString::to_string).collect()
}

#[test]
fn defaults_depend_on_the_type() {
    let check = |spec: Value, expect: Value| assert_eq!(service(spec).get("spec"), Some(&expect));
    check(
        json!({"ports": [{"port": 80}]}),
        json!({"type": "ClusterIP", "sessionAffinity": "None",
            "internalTrafficPolicy": "Cluster", "ipFamilyPolicy": "SingleStack",
            "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}]}),
    );
    check(
        json!({"type": "NodePort", "ports": [{"port": 80, "targetPort": "http"}]}),
        json!({"type": "NodePort",
            "sessionAffinity": "None", "externalTrafficPolicy": "Cluster", "internalTrafficPolicy": "Cluster",
            "ipFamilyPolicy": "SingleStack", "ports": [{"port": 80, "protocol": "TCP", "targetPort": "http"}]}),
    );
    check(
        json!({"type": "ExternalName", "externalName": "x.y"}),
        json!({"type": "ExternalName", "externalName": "x.y", "sessionAffinity": "None"}),
    );
}

#[test]
fn mistakes() {
    let check =
        |spec: Value, expect: &[&str]| assert_eq!(texts(&service(spec.clone()), None), expect, "{spec}");
    check(
        json!({"ports": [{"port": 80}, {"port": 80, "name": "x"}]}),
        &[
            "spec.ports[0].name: Required value",
            r#"spec.ports[1]: Duplicate value: {"port":80,"protocol":"TCP"}"#,
        ],
    );
    check(
        json!({"ports": [{"port": 80, "nodePort": 30080}]}),
        &["spec.ports[0].nodePort: Forbidden: may not be used when `type` is 'ClusterIP'"],
    );
    check(
        json!({"ports": [{"port": 80}], "clusterIP": "ten"}),
        &[
            r#"spec.clusterIPs[0]: Invalid value: "ten": must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"#,
        ],
    );
    check(
        json!({"ports": [{"port": 80}], "externalTrafficPolicy": "Local"}),
        &[
            r#"spec.externalTrafficPolicy: Invalid value: "Local": may only be set for externally-accessible services"#,
        ],
    );
}

/// A stored Service, with its allocated values.
fn stored(kind: &str) -> Object {
    let mut service = service(json!({"type": kind, "ports": [{"port": 80}], "clusterIP": "10.0.0.1"}));
    service.set("spec.ipFamilies", json!(["IPv4"]));
    service.set("spec.ipFamilyPolicy", "SingleStack");
    if kind != "ClusterIP" {
        service.get_mut("spec.ports").unwrap()[0]["nodePort"] = json!(30080);
    }
    service
}

fn updated(old: &Object, spec: Value) -> (Object, Vec<String>) {
    let mut new = Object::try_from(json!({"spec": spec})).unwrap();
    Service.default(&mut new);
    Service.prepare_update(&mut new, old);
    let errors = texts(&new, Some(old));
    (new, errors)
}

#[test]
fn allocated_values_are_kept() {
    let old = stored("NodePort");
    let (new, errors) = updated(&old, json!({"type": "NodePort", "ports": [{"port": 81}], "clusterIP": ""}));
    assert_eq!(errors, Vec::<String>::new());
    assert_eq!(new.get("spec.clusterIPs"), Some(&json!(["10.0.0.1"])));
    assert_eq!(new.list_at("spec.ports")[0]["nodePort"], 30080);
}

#[test]
fn changing_the_type_clears_fields_that_no_longer_apply() {
    for kind in ["NodePort", "LoadBalancer"] {
        let old = stored(kind);
        let mut spec = old.get("spec").unwrap().clone();
        spec["type"] = json!("ClusterIP");
        let (new, errors) = updated(&old, spec);
        assert_eq!(errors, Vec::<String>::new(), "{kind}");
        assert_eq!(new.get("spec"), stored("ClusterIP").get("spec"), "{kind}");
    }
    let mut spec = stored("ClusterIP").get("spec").unwrap().clone();
    spec.as_object_mut().unwrap().extend(
        json!({"type": "ExternalName", "externalName": "db.example.com"}).as_object().unwrap().clone(),
    );
    let (new, errors) = updated(&stored("ClusterIP"), spec);
    assert_eq!((errors, new.get("spec.clusterIP")), (Vec::new(), None));
}

#[test]
fn the_cluster_ip_is_immutable() {
    let old = stored("ClusterIP");
    let settled = |address: &str| {
        format!(r#"spec.clusterIPs[0]: Invalid value: ["{address}"]: may not change once set"#)
    };
    let ports = json!([{"port": 80}]);
    let (_, errors) = updated(&old, json!({"ports": ports, "clusterIP": "10.0.0.2"}));
    assert_eq!(errors, [settled("10.0.0.2")]);
    let (_, errors) =
        updated(&old, json!({"ports": ports, "clusterIP": "10.0.0.2", "clusterIPs": ["10.0.0.1"]}));
    assert_eq!(errors, [settled("10.0.0.2")]);
    let (_, errors) = updated(&old, json!({"ports": ports, "clusterIP": "None"}));
    assert_eq!(errors, [settled("None")]);
}

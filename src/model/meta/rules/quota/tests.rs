//! Usage and scopes of single objects.

use super::*;

fn object(value: Value) -> Object {
    Object::try_from(value).unwrap()
}

fn now() -> Timestamp {
    time::parse("2026-01-01T12:00:00Z").unwrap()
}

/// The usage as `NAME=AMOUNT`.
fn shown(used: &Amounts) -> String {
    used.iter().map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>().join(" ")
}

#[test]
fn usage_is_computed_per_object() {
    let check = |resource: &str, value: Value, expect: &str| {
        assert_eq!(shown(&usage(resource, &object(value.clone()), now())), expect, "{resource} {value}");
    };
    check("secrets", json!({}), "count/secrets=1 secrets=1");
    check("widgets.example.com", json!({}), "count/widgets.example.com=1");
    let resources = json!({"requests": {"cpu": "500m", "example.com/gpu": "2"}, "limits": {"cpu": "1", "example.com/gpu": "2"}});
    let pod = |status: Value| json!({"spec": {"containers": [{"name": "a", "resources": resources}]}, "status": status});
    let used = "count/pods=1 cpu=500m limits.cpu=1 pods=1 requests.cpu=500m requests.example.com/gpu=2";
    check("pods", pod(json!({})), used);
    check("pods", pod(json!({"phase": "Running"})), used);
    check("pods", pod(json!({"phase": "Succeeded"})), "count/pods=1");
    check("pods", pod(json!({"phase": "Failed"})), "count/pods=1");
    let deleted = |time: &str| {
        let mut pod = pod(json!({}));
        pod["metadata"] = json!({"deletionTimestamp": time, "deletionGracePeriodSeconds": 30});
        pod
    };
    check("pods", deleted("2026-01-01T11:59:50Z"), used);
    check("pods", deleted("2026-01-01T11:59:00Z"), "count/pods=1");

    let service = |kind: &str, more: Value| {
        let mut spec = json!({"type": kind, "ports": [{"port": 80}, {"port": 81, "nodePort": 30000}]});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({"spec": spec})
    };
    let of_service = |balancers: u8, ports: u8| {
        format!("count/services=1 services=1 services.loadbalancers={balancers} services.nodeports={ports}")
    };
    check("services", service("ClusterIP", json!({})), &of_service(0, 0));
    check("services", service("NodePort", json!({})), &of_service(0, 2));
    check("services", service("LoadBalancer", json!({})), &of_service(1, 2));
    let without = json!({"allocateLoadBalancerNodePorts": false});
    check("services", service("LoadBalancer", without), &of_service(1, 1));

    let claim = |class: &str| json!({"spec": {"storageClassName": class, "resources": {"requests": {"storage": "1Gi"}}}});
    let of_claim = "count/persistentvolumeclaims=1";
    check(CLAIMS, claim(""), &format!("{of_claim} persistentvolumeclaims=1 requests.storage=1Gi"));
    let gold = "gold.storageclass.storage.k8s.io/";
    check(
        CLAIMS,
        claim("gold"),
        &format!(
            "{of_claim} {gold}persistentvolumeclaims=1 {gold}requests.storage=1Gi persistentvolumeclaims=1 requests.storage=1Gi"
        ),
    );
}

#[test]
fn devices_are_counted_by_class() {
    let check = |requests: Value, expect: &str| {
        let claim = object(json!({"spec": {"devices": {"requests": requests}}}));
        let used = shown(&usage(DEVICE_CLAIMS, &claim, now())).replace(DEVICES, "");
        assert_eq!(used, format!("count/{DEVICE_CLAIMS}=1{expect}"), "{requests}");
    };
    let some = |class: &str, count: i64| json!({"deviceClassName": class, "allocationMode": "ExactCount", "count": count});
    let all = |class: &str| json!({"deviceClassName": class, "allocationMode": "All"});
    check(json!([]), "");
    check(json!([{"exactly": some("gpu", 2)}, {"exactly": some("gpu", 3)}]), " gpu=5");
    check(json!([{"exactly": all("gpu")}, {"exactly": some("nic", 1)}]), " gpu=32 nic=1");
    let alternatives =
        json!({"firstAvailable": [some("gpu", 2), some("gpu", 4), some("gpu", 1), all("nic")]});
    check(json!([alternatives]), " gpu=4 nic=32");
    check(json!([alternatives, {"exactly": some("gpu", 1)}]), " gpu=5 nic=32");
    check(json!([{"exactly": {"deviceClassName": "gpu", "allocationMode": "Future"}}]), "");
}

#[test]
fn quota_names_map_to_resources() {
    for (name, expect) in [
        ("requests.cpu", "pods"),
        ("requests.example.com/gpu", "pods"),
        ("count/deployments.apps", "deployments.apps"),
        ("services.nodeports", "services"),
        ("requests.storage", CLAIMS),
        ("gold.storageclass.storage.k8s.io/requests.storage", CLAIMS),
        ("secrets", "secrets"),
        ("gpu.example.com.deviceclass.resource.k8s.io/devices", DEVICE_CLAIMS),
        ("services.example.com.deviceclass.resource.k8s.io/devices", DEVICE_CLAIMS),
        ("services.fast.storageclass.storage.k8s.io/requests.storage", CLAIMS),
    ] {
        assert_eq!(resource_of(name), expect, "{name}");
    }
}

#[test]
fn containers_must_specify_resources_limited_by_a_quota() {
    let check = |spec: Value, limited: &[&str], expect: &[&str]| {
        let found = unspecified(&object(json!({"spec": spec})), limited.iter().copied());
        assert_eq!(found, expect, "{spec}");
    };
    let says = |name: &str, resources: Value| json!({"name": name, "resources": resources});
    let cpu = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "1"}});
    check(json!({"containers": [says("a", json!({}))]}), &["pods", "ephemeral-storage"], &[]);
    check(
        json!({"containers": [says("a", cpu.clone()), says("b", json!({}))], "initContainers": [says("c", json!({}))]}),
        &["cpu", "limits.memory"],
        &["cpu for: b,c", "limits.memory for: a,b,c"],
    );
    check(
        json!({"containers": [says("a", json!({}))], "resources": cpu}),
        &["requests.cpu", "limits.cpu", "memory"],
        &[],
    );
}

#[test]
fn scopes() {
    let check = |quota: Value, resource: &str, object_: Value, expect: bool| {
        let quota = object(json!({"spec": quota}));
        assert_eq!(matches_scopes(&quota, resource, &object(object_.clone())), expect, "{quota:?} {object_}");
    };
    let scope = |name: &str| json!({"scopes": [name]});
    let plain = json!({"status": {"qosClass": "BestEffort"}, "spec": {}});
    let short = json!({"status": {"qosClass": "Burstable"}, "spec": {"activeDeadlineSeconds": 5}});
    check(json!({}), "secrets", json!({}), true);
    check(scope("BestEffort"), "secrets", json!({}), false);
    for (name, of_plain) in
        [("BestEffort", true), ("NotBestEffort", false), ("Terminating", false), ("NotTerminating", true)]
    {
        check(scope(name), PODS, plain.clone(), of_plain);
        check(scope(name), PODS, short.clone(), !of_plain);
    }
    let class = |operator: &str, values: Value| {
        let term = json!({"scopeName": "PriorityClass", "operator": operator, "values": values});
        json!({"scopeSelector": {"matchExpressions": [term]}})
    };
    let high = json!({"spec": {"priorityClassName": "high"}});
    check(class("In", json!(["high"])), PODS, high.clone(), true);
    check(class("In", json!(["low"])), PODS, high.clone(), false);
    check(class("In", json!(["low"])), PODS, json!({"spec": {}}), false);
    check(class("NotIn", json!(["low"])), PODS, high.clone(), true);
    check(class("Exists", json!([])), PODS, high, true);
    check(class("DoesNotExist", json!([])), PODS, json!({"spec": {}}), true);
    let elsewhere = json!({"spec": {"affinity": {"podAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "zone", "namespaces": ["other"]}]}}}});
    check(scope("CrossNamespacePodAffinity"), PODS, elsewhere, true);
    check(scope("CrossNamespacePodAffinity"), PODS, json!({"spec": {}}), false);
}

#[test]
fn a_pod_holds_its_old_resources_until_its_resize_is_done() {
    let check = |wanted: &str,
                 allocated: &str,
                 actual: &str,
                 infeasible_in: Option<i64>,
                 expect: [&str; 2]| {
        let cpu = |amount: &str| json!({"requests": {"cpu": amount}, "limits": {"cpu": amount}});
        let condition = |generation| json!({"type": "PodResizePending", "reason": "Infeasible", "observedGeneration": generation});
        let status = json!({"name": "c", "allocatedResources": {"cpu": allocated}, "resources": cpu(actual)});
        let pod = json!({"metadata": {"generation": 3}, "spec": {"containers": [{"name": "c", "resources": cpu(wanted)}]},
            "status": {"containerStatuses": [status], "conditions": Vec::from_iter(infeasible_in.map(condition))}});
        let used = usage("pods", &object(pod), now());
        assert_eq!(["requests.cpu", "limits.cpu"].map(|name| used[name].to_string()), expect, "{wanted}");
    };
    check("2", "1", "1", None, ["2", "2"]);
    check("500m", "500m", "1", None, ["1", "1"]);
    check("500m", "2", "1", None, ["2", "1"]);
    check("500m", "500m", "500m", None, ["500m", "500m"]);
    check("99", "1", "1", Some(3), ["1", "1"]);
    check("8", "1", "1", Some(2), ["8", "8"]);
}

#[test]
fn a_claim_counts_in_every_attributes_class_that_it_names() {
    let claim = json!({"spec": {"volumeAttributesClassName": "new"}, "status": {"currentVolumeAttributesClassName": "old"}});
    for (class, expect) in [("new", true), ("old", true), ("other", false)] {
        let term = json!({"scopeName": "VolumeAttributesClass", "operator": "In", "values": [class]});
        let quota = object(json!({"spec": {"scopeSelector": {"matchExpressions": [term]}}}));
        assert_eq!(
            matches_scopes(&quota, "persistentvolumeclaims", &object(claim.clone())),
            expect,
            "{class}"
        );
    }
}

//! The verdicts of admission, as Kubernetes' kubelet gives them.

use serde_json::{Value, json};

use super::*;

const DONGLE: &str = "example.com/dongle";

fn pod(name: &str, mut spec: Value, requests: Value) -> Arc<Pod> {
    spec["containers"][0]["name"] = "c".into();
    spec["containers"][0]["resources"]["requests"] = requests;
    let metadata = json!({"name": name, "uid": name, "resourceVersion": "1"});
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
}

fn spec_with(mut fields: Value) -> Value {
    fields["containers"] = json!([{}]);
    fields
}

/// The names of the victims, or the reason and the message.
fn verdict(pod: &Pod, others: &[Arc<Pod>]) -> String {
    let allocatable = json!({"cpu": "2", "memory": "1Gi", "pods": "5", "hugepages-2Mi": "0", DONGLE: "10"});
    let taints = json!([{"key": "a", "effect": "NoSchedule"}, {"key": "gone", "effect": "NoExecute"}]);
    let mut node =
        json!({"metadata": {"name": "n", "labels": {"a": "b"}}, "status": {"allocatable": allocatable}});
    if pod.metadata.name.as_deref() == Some("tainted") {
        node["spec"] = json!({"taints": taints});
    }
    match decide(
        pod,
        others,
        &serde_json::from_value(allocatable).unwrap(),
        &serde_json::from_value(node).unwrap(),
    ) {
        Ok(victims) => victims.iter().map(|one| crate::podspec::name(one)).collect::<Vec<_>>().join(" "),
        Err(failure) => format!("{}: {}", failure.reason, failure.message),
    }
}

#[test]
fn reasons_and_their_order() {
    let port = json!({"containers": [{"ports": [{"containerPort": 1, "hostPort": 1}]}]});
    let with_port = |key: &str, value: Value| {
        let mut spec = port.clone();
        spec[key] = value;
        spec
    };
    let others = [pod("other", port.clone(), json!({"cpu": "100m"}))];
    let (plain, elsewhere, big) =
        (spec_with(json!({})), json!({"a": "c"}), json!({"cpu": "99", "memory": "2Gi"}));
    let cpu = "OutOfcpu: Node didn't have enough resource: cpu, requested: 99000, used: 100, capacity: 2000";
    let affinity =
        "NodeAffinity: Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
    let ports =
        "NodePorts: Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
    for (spec, requests, expect) in [
        (plain.clone(), json!({"cpu": "1900m", DONGLE: "10", "example.com/licence": "3"}), ""),
        (with_port("nodeSelector", elsewhere.clone()), big.clone(), cpu),
        (spec_with(json!({"resources": {"requests": {"cpu": "99"}}})), json!({}), cpu),
        (with_port("nodeSelector", elsewhere.clone()), json!({}), affinity),
        (port.clone(), json!({}), ports),
        (with_port("priority", CRITICAL_PRIORITY.into()), json!({}), ports),
        (spec_with(json!({"priority": CRITICAL_PRIORITY, "nodeSelector": elsewhere})), big.clone(), affinity),
        (
            spec_with(json!({"priority": CRITICAL_PRIORITY})),
            big,
            "UnexpectedAdmissionError: Unexpected error while attempting to recover from admission failure: preemption: \
             error finding a set of pods to preempt: no set of running pods found to reclaim resources: \
             [(res: cpu, q: 97000), (res: memory, q: 1073741824), ]",
        ),
        (
            plain.clone(),
            json!({DONGLE: "11"}),
            "OutOfexample.com/dongle: Node didn't have enough resource: example.com/dongle, requested: 11, used: 0, capacity: 10",
        ),
        (
            plain.clone(),
            json!({"hugepages-4Mi": "4Mi"}),
            "OutOfhugepages-4Mi: Node didn't have enough resource: hugepages-4Mi, requested: 4194304, used: 0, capacity: 0",
        ),
        (
            spec_with(json!({"os": {"name": "windows"}})),
            json!({}),
            "PodOSNotSupported: Failed to admit pod as the OS field doesn't match node OS",
        ),
    ] {
        assert_eq!(verdict(&pod("a", spec.clone(), requests), &others), expect, "{spec}");
    }
    let mut labelled = (*pod("a", plain.clone(), json!({}))).clone();
    assert!(verdict(&labelled, &vec![others[0].clone(); 5]).starts_with("OutOfpods: "));
    labelled.metadata.labels = Some([("kubernetes.io/os".into(), "windows".into())].into());
    assert!(verdict(&labelled, &[]).starts_with("PodOSSelectorNodeLabelDoesNotMatch: "));
    let taint =
        "TaintToleration: Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate";
    assert_eq!(verdict(&pod("tainted", plain, json!({})), &[]), taint);
    let tolerant = spec_with(json!({"tolerations": [{"key": "gone", "operator": "Exists"}]}));
    assert_eq!(verdict(&pod("tainted", tolerant, json!({})), &[]), "");
}

/// A pod from a name such as `burstable-3`, which has its class and its number of dongles.
fn holder(name: &str) -> Arc<Pod> {
    let (class, dongles) = name.split_once('-').unwrap();
    let (mut spec, mut requests) = (spec_with(json!({})), json!({DONGLE: dongles}));
    match class {
        "burstable" => requests["cpu"] = "1m".into(),
        "guaranteed" => spec["containers"][0]["resources"]["limits"] = json!({"cpu": "1m", "memory": "1Mi"}),
        "critical" | "static" => spec["priority"] = CRITICAL_PRIORITY.into(),
        "nodecritical" => spec["priority"] = (CRITICAL_PRIORITY + 1000).into(),
        _ => {}
    }
    let mut pod = pod(name, spec, requests);
    Arc::make_mut(&mut pod).metadata.resource_version.take_if(|_| class == "static");
    pod
}

#[test]
fn a_critical_pod_preempts_the_least() {
    for (running, new, expect) in [
        ("besteffort-3 burstable-3 guaranteed-4", "critical-5", "burstable-3 besteffort-3"),
        ("besteffort-1 burstable-2 guaranteed-7", "critical-8", "guaranteed-7 besteffort-1"),
        ("besteffort-1 besteffort-2 besteffort-3 besteffort-4", "critical-6", "besteffort-4 besteffort-2"),
        ("besteffort-2 besteffort-8", "static-3", "besteffort-8"),
        ("besteffort-2 burstable-8", "critical-3", "burstable-8"),
        ("besteffort-0 besteffort-0 besteffort-0 burstable-0 guaranteed-0", "static-0", "besteffort-0"),
        ("critical-10", "nodecritical-1", "critical-10"),
        ("critical-10", "critical-1", "UnexpectedAdmissionError"),
        ("static-10", "nodecritical-1", "UnexpectedAdmissionError"),
        ("besteffort-10", "guaranteed-1", "OutOfexample.com/dongle"),
    ] {
        let found = verdict(&holder(new), &running.split(' ').map(holder).collect::<Vec<_>>());
        assert_eq!(found.split(':').next(), Some(expect), "{running}; {new}");
    }
}

#[test]
fn node_pressure_rejects_pods() {
    let (memory, disk) = (Pressure::Memory, Pressure::Disk);
    for (spec, requests, pressures, expect) in [
        (json!({}), json!({}), &[][..], None),
        (json!({}), json!({}), &[memory], Some("The node had condition: [MemoryPressure]. ")),
        (json!({}), json!({"cpu": "1"}), &[memory], None),
        (
            json!({}),
            json!({"cpu": "1"}),
            &[memory, disk],
            Some("The node had condition: [MemoryPressure DiskPressure]. "),
        ),
        (json!({"tolerations": [{"operator": "Exists"}]}), json!({}), &[memory], None),
        (
            json!({"tolerations": [{"operator": "Exists"}]}),
            json!({}),
            &[disk],
            Some("The node had condition: [DiskPressure]. "),
        ),
        (json!({"priority": CRITICAL_PRIORITY}), json!({}), &[disk], None),
    ] {
        let failure =
            under_pressure(&pod("a", spec_with(spec), requests), &pressures.iter().copied().collect());
        assert_eq!(failure.map(|failure| failure.message).as_deref(), expect);
    }
}

#[test]
fn host_ports_collide_on_one_address() {
    let ports = |spec: Value| host_ports(&serde_json::from_value(spec).unwrap());
    let one = |port: &Value| ports(json!({"containers": [{"name": "c", "ports": [port]}]})).pop().unwrap();
    let port = |ip: &str| json!({"containerPort": 80, "hostPort": 80, "hostIP": ip});
    for (first, second, expect) in [
        (port("10.0.0.1"), port("10.0.0.2"), false),
        (port("10.0.0.1"), port("10.0.0.1"), true),
        (port(""), port("10.0.0.1"), true),
        (port("10.0.0.1"), port("0.0.0.0"), true),
        (port(""), json!({"containerPort": 80, "hostPort": 80, "protocol": "UDP"}), false),
    ] {
        assert_eq!(one(&first).collides(&one(&second)), expect, "{first} {second}");
    }
    let sidecar = json!({"containers": [], "initContainers": [
        {"name": "a", "restartPolicy": "Always", "ports": [{"containerPort": 1, "hostPort": 1}]},
        {"name": "b", "ports": [{"containerPort": 2, "hostPort": 2}]}]});
    assert_eq!(ports(sidecar).iter().map(|one| one.port).collect::<Vec<_>>(), [1]);
}

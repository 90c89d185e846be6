//! Pod defaulting, validation and update rules, which follow Kubernetes'.

use super::*;

fn pod(spec: Value) -> Object {
    let mut pod = Object::try_from(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap();
    Pod.default(&mut pod);
    Pod.prepare_create(&mut pod);
    pod
}

fn texts(errors: &[FieldError]) -> Vec<String> {
    errors.iter().map(ToString::to_string).collect()
}

#[test]
fn defaults_are_those_of_kubernetes() {
    let pod = pod(json!({
        "hostNetwork": true,
        "containers": [{"name": "c", "image": "demo.local/web:1", "ports": [{"containerPort": 80}],
            "readinessProbe": {"httpGet": {"port": 80}}, "resources": {"limits": {"cpu": "1"}}}],
        "volumes": [{"name": "v"}, {"name": "m", "configMap": {"name": "x"}}],
    }));
    let check = |path: &str, expect: Value| assert_eq!(pod.get(path), Some(&expect), "{path}");
    check("spec.restartPolicy", json!("Always"));
    check("spec.enableServiceLinks", json!(true));
    check(
        "spec.volumes",
        json!([{"name": "v", "emptyDir": {}}, {"name": "m", "configMap": {"name": "x", "defaultMode": 420}}]),
    );
    check(
        "spec.containers",
        json!([{
            "name": "c", "image": "demo.local/web:1", "imagePullPolicy": "IfNotPresent",
            "ports": [{"containerPort": 80, "hostPort": 80, "protocol": "TCP"}],
            "readinessProbe": {"httpGet": {"port": 80, "path": "/", "scheme": "HTTP"}, "timeoutSeconds": 1,
                "periodSeconds": 10, "successThreshold": 1, "failureThreshold": 3},
            "resources": {"limits": {"cpu": "1"}, "requests": {"cpu": "1"}},
            "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File"}]),
    );
    assert_eq!(texts(&Pod.validate(&pod, None)), Vec::<String>::new());
}

#[test]
fn images_that_are_always_pulled() {
    let check = |image: &str, expect: &str| {
        let pod = pod(json!({"containers": [{"name": "c", "image": image}]}));
        assert_eq!(pod.list_at("spec.containers")[0]["imagePullPolicy"], expect, "{image}");
    };
    check("web", "Always");
    check("localhost:5000/web:latest", "Always");
    check("localhost:5000/web:1", "IfNotPresent");
    check("web@sha256:abc", "IfNotPresent");
    check(&format!("web:latest@sha256:{}", "a".repeat(64)), "Always");
    check("Registry.example:5000/a__b/c--d", "Always");
    for malformed in ["", "Web", "a b", "/a", "a//b", "a_.b", "web:latest@sha256:abc", &"a".repeat(64)] {
        check(malformed, "IfNotPresent");
    }
}

/// The spec of a pod with one container, which also has the fields in `rest`.
fn with(rest: Value) -> Value {
    let mut container = json!({"name": "c", "image": "i:1"});
    container.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
    json!({"containers": [container]})
}

fn and(mut spec: Value, rest: Value) -> Value {
    spec.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
    spec
}

/// Asserts the errors of a new pod, without the path prefix of the container.
#[track_caller]
fn refused(spec: Value, expect: &[&str]) {
    let found: Vec<String> = texts(&Pod.validate(&pod(spec.clone()), None))
        .iter()
        .map(|text| text.strip_prefix("spec.containers[0].").unwrap_or(text).to_owned())
        .collect();
    assert_eq!(found, expect, "{spec}");
}

#[test]
fn mistakes_in_containers() {
    refused(json!({"containers": []}), &["spec.containers: Required value"]);
    refused(
        json!({"containers": [{"name": "c", "image": "i"}, {"name": "c", "image": "i"}]}),
        &[r#"spec.containers[1].name: Duplicate value: "c""#],
    );
    refused(
        with(json!({"image": " i"})),
        &[r#"image: Invalid value: " i": must not have leading or trailing whitespace"#],
    );
    refused(
        with(json!({"livenessProbe": {"exec": {"command": ["x"]}, "successThreshold": 2}})),
        &["livenessProbe.successThreshold: Invalid value: 2: must be 1"],
    );
    refused(
        with(json!({"readinessProbe": {"exec": {"command": ["x"]}, "tcpSocket": {"port": 1}}})),
        &["readinessProbe.tcpSocket: Forbidden: may not specify more than 1 handler type"],
    );
    refused(
        with(json!({"lifecycle": {"preStop": {"sleep": {"seconds": 31}}}})),
        &[
            "lifecycle.preStop.sleep: Invalid value: 31: must be non-negative and less than terminationGracePeriodSeconds (30)",
        ],
    );
    refused(
        with(json!({"resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}})),
        &[r#"resources.requests: Invalid value: "2": must be less than or equal to cpu limit of 1"#],
    );
    refused(
        with(json!({"resources": {"requests": {"disk": "2"}}})),
        &[
            r#"resources.requests[disk]: Invalid value: "disk": must be a standard resource type or fully qualified"#,
            r#"resources.requests[disk]: Invalid value: "disk": must be a standard resource for containers"#,
        ],
    );
    refused(
        with(json!({"securityContext": {"runAsUser": -1}})),
        &["securityContext.runAsUser: Invalid value: -1: must be between 0 and 2147483647, inclusive"],
    );
    refused(
        and(
            with(json!({})),
            json!({"initContainers": [
                {"name": "a", "image": "i", "livenessProbe": {"exec": {"command": ["x"]}}}]}),
        ),
        &[
            "spec.initContainers[0].livenessProbe: Forbidden: may not be set for init containers without restartPolicy=Always",
        ],
    );
    refused(
        and(with(json!({"ports": [{"containerPort": 80, "hostPort": 81}]})), json!({"hostNetwork": true})),
        &["ports[0].hostPort: Invalid value: 81: must match `containerPort` when `hostNetwork` is true"],
    );
    refused(
        with(
            json!({"ports": [{"containerPort": 80, "hostPort": 8080}, {"containerPort": 81, "hostPort": 8080}]}),
        ),
        &[r#"ports[1].hostPort: Duplicate value: "TCP//8080""#],
    );
}

#[test]
fn mistakes_in_environment_and_mounts() {
    refused(
        with(json!({"env": [{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "metadata.nonsense"}}}]})),
        &[
            r#"env[0].valueFrom.fieldRef.fieldPath: Invalid value: "metadata.nonsense": error converting fieldPath: field label not supported: metadata.nonsense"#,
        ],
    );
    refused(
        with(
            json!({"env": [{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['a/b']"}}}]}),
        ),
        &[],
    );
    refused(
        with(
            json!({"env": [{"name": "A", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu", "divisor": "2"}}}]}),
        ),
        &[
            r#"env[0].valueFrom.resourceFieldRef.divisor: Invalid value: "limits.cpu": only divisor's values 1m and 1 are supported with the cpu resource"#,
        ],
    );
    refused(
        with(json!({"volumeMounts": [{"name": "x", "mountPath": "/x"}]})),
        &[r#"volumeMounts[0].name: Not found: "x""#],
    );
    let mount = |rest: Value| {
        let mut mount = json!({"name": "v", "mountPath": "/v"});
        mount.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
        and(with(json!({"volumeMounts": [mount]})), json!({"volumes": [{"name": "v"}]}))
    };
    refused(
        mount(json!({"subPath": "a", "subPathExpr": "b"})),
        &[
            r#"volumeMounts[0].subPathExpr: Invalid value: "b": subPathExpr and subPath are mutually exclusive"#,
        ],
    );
    refused(
        mount(json!({"subPathExpr": "/x"})),
        &[r#"volumeMounts.subPathExpr: Invalid value: "/x": must be a relative path"#],
    );
    refused(
        mount(json!({"mountPropagation": "Bidirectional"})),
        &[
            "volumeMounts.mountPropagation: Forbidden: Bidirectional mount propagation is available only to privileged containers",
        ],
    );
}

#[test]
fn mistakes_in_the_spec() {
    let one = |rest: Value| and(with(json!({})), rest);
    refused(
        one(json!({"restartPolicy": "Sometimes"})),
        &[
            r#"spec.restartPolicy: Unsupported value: "Sometimes": supported values: "Always", "OnFailure", "Never""#,
        ],
    );
    let sysctl = |name: &str| one(json!({"securityContext": {"sysctls": [{"name": name, "value": "1"}]}}));
    let format = r"must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";
    for name in ["foo-", "bar.."] {
        let text = format!("spec.securityContext.sysctls[0].name: Invalid value: {name:?}: {format}");
        refused(sysctl(name), &[&text]);
    }
    refused(sysctl("kernel.shmmax"), &[]);
    refused(sysctl("net/ipv4/ip_forward"), &[]);
    refused(
        one(json!({"volumes": [{"name": "v", "emptyDir": {}, "secret": {"secretName": "s"}}]})),
        &["spec.volumes[0].secret: Forbidden: may not specify more than 1 volume type"],
    );
    refused(
        one(json!({"volumes": [{"name": "v", "secret": {"secretName": "s", "defaultMode": 512}}]})),
        &[
            "spec.volumes[0].secret.defaultMode: Invalid value: 512: must be a number between 0 and 0777 (octal), both inclusive",
        ],
    );
    refused(
        one(json!({"tolerations": [{"operator": "Exists", "effect": "NoSchedule", "tolerationSeconds": 3}]})),
        &[
            r#"spec.tolerations[0].effect: Invalid value: "NoSchedule": effect must be 'NoExecute' when `tolerationSeconds` is set"#,
        ],
    );
    refused(
        one(json!({"topologySpreadConstraints": [
            {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "Perhaps"}]})),
        &[
            r#"spec.topologySpreadConstraints[0].whenUnsatisfiable: Unsupported value: "Perhaps": supported values: "DoNotSchedule", "ScheduleAnyway""#,
        ],
    );
    refused(
        one(json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
            {"nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "In"}]}]}}}})),
        &[
            "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0].values: Required value: must be specified when `operator` is 'In' or 'NotIn'",
        ],
    );
    refused(
        one(json!({"nodeName": "w1", "schedulingGates": [{"name": "a"}]})),
        &["spec.nodeName: Forbidden: cannot be set until all schedulingGates have been cleared"],
    );
    refused(
        one(json!({"ephemeralContainers": [{"name": "e", "image": "i"}]})),
        &["spec.ephemeralContainers: Forbidden: cannot be set on create"],
    );
    refused(one(json!({"terminationGracePeriodSeconds": -1})), &[]);
}

/// Asserts the fields for which an update of a pod is rejected.
#[track_caller]
fn changed(old: &Object, change: &dyn Fn(&mut Object), expect: &[&str]) {
    let mut new = old.clone();
    change(&mut new);
    let found = Pod.validate(&new, Some(old));
    let fields: Vec<&str> = found.iter().map(|error| error.field.as_str()).collect();
    assert_eq!(fields, expect, "{:?}", texts(&found));
}

#[test]
fn a_plain_update() {
    let mut old = pod(and(
        with(json!({})),
        json!({"activeDeadlineSeconds": 10, "terminationGracePeriodSeconds": -1, "tolerations": [
            {"key": "a", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1}]}),
    ));
    assert_eq!(old.i64_at("spec.terminationGracePeriodSeconds"), Some(1));
    // A stored period may be negative.
    old.set("spec.terminationGracePeriodSeconds", -1);
    let set = |path: &'static str, value: Value| move |pod: &mut Object| pod.set(path, value.clone());
    let container = |field: &'static str, value: Value| {
        move |pod: &mut Object| pod.get_mut("spec.containers").unwrap()[0][field] = value.clone()
    };
    changed(&old, &container("image", json!("i:2")), &[]);
    changed(&old, &container("resources", json!({"limits": {"cpu": "1"}})), &["spec"]);
    changed(&old, &set("spec.containers", json!([])), &["spec.containers", "spec.containers"]);
    changed(&old, &set("spec.activeDeadlineSeconds", json!(9)), &[]);
    changed(&old, &set("spec.activeDeadlineSeconds", json!(11)), &["spec.activeDeadlineSeconds"]);
    changed(&old, &|pod| drop(pod.remove("spec.activeDeadlineSeconds")), &["spec.activeDeadlineSeconds"]);
    changed(&old, &set("spec.terminationGracePeriodSeconds", json!(1)), &[]);
    changed(&old, &set("spec.terminationGracePeriodSeconds", json!(2)), &["spec"]);
    changed(&old, &set("spec.nodeName", json!("w2")), &["spec"]);
    changed(&old, &set("spec.ephemeralContainers", json!([{"name": "e", "image": "i"}])), &["spec"]);
    changed(&old, &set("spec.schedulingGates", json!([{"name": "g"}])), &["spec.schedulingGates[0].name"]);
    changed(&old, &set("spec.tolerations", json!([])), &["spec.tolerations"]);
    let longer = json!([
        {"key": "a", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5},
        {"key": "b", "operator": "Exists"},
    ]);
    changed(&old, &set("spec.tolerations", longer), &[]);
    let annotation = |pod: &mut Object| pod.set_annotation("kubernetes.io/config.mirror", "x");
    let mirrored = "metadata.annotations[kubernetes.io/config.mirror]";
    changed(&old, &annotation, &[mirrored, mirrored]);
}

#[test]
fn scheduling_constraints_of_a_gated_pod_can_only_be_tightened() {
    let terms = |list: Value| json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": list}}});
    let requirement = |key: &str| json!({"key": key, "operator": "Exists"});
    let old = pod(and(
        with(json!({})),
        json!({"schedulingGates": [{"name": "g"}], "nodeSelector": {"a": "b"},
            "affinity": terms(json!([{"matchExpressions": [requirement("x")]}]))}),
    ));
    let set = |path: &'static str, value: Value| move |pod: &mut Object| pod.set(path, value.clone());
    changed(&old, &|pod| drop(pod.remove("spec.schedulingGates")), &[]);
    changed(&old, &set("spec.nodeSelector", json!({"a": "b", "c": "d"})), &[]);
    changed(&old, &set("spec.nodeSelector", json!({"c": "d"})), &["spec.nodeSelector"]);
    let two = terms(json!([{"matchExpressions": [requirement("x"), requirement("y")]}]));
    changed(&old, &set("spec.affinity", two), &[]);
    let other = terms(json!([{"matchExpressions": [requirement("y")]}]));
    let at = "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";
    changed(&old, &set("spec.affinity", other), &[&format!("{at}[0]")]);
    let more =
        terms(json!([{"matchExpressions": [requirement("x")]}, {"matchExpressions": [requirement("y")]}]));
    changed(&old, &set("spec.affinity", more), &[at]);
}

#[test]
fn subresources() {
    let check = |subresource: &str, old: &Object, path: &str, value: Value, expect: &[&str]| {
        let mut new = old.clone();
        new.set(path, value.clone());
        let found = texts(&Pod.validate_subresource(subresource, &new, old));
        assert_eq!(found, expect, "{subresource} {value}");
    };
    let sized = |resources: Value| json!([{"name": "c", "image": "i:1", "resources": resources}]);
    let old = pod(json!({"containers": sized(json!({"limits": {"cpu": "1", "memory": "1Gi"}}))}));
    let resize = |value: Value, expect: &[&str]| check("resize", &old, "spec.containers", value, expect);
    let size = |cpu: &str, memory: &str| json!({"cpu": cpu, "memory": memory});
    let with_defaults = |resources: Value| {
        let pod = pod(json!({"containers": sized(resources)}));
        pod.get("spec.containers").unwrap().clone()
    };
    resize(with_defaults(json!({"limits": size("2", "2Gi"), "requests": size("2", "2Gi")})), &[]);
    let class = r#"spec: Invalid value: "Guaranteed": Pod QOS Class may not change as a result of resizing"#;
    resize(with_defaults(json!({"limits": size("2", "2Gi"), "requests": size("1", "2Gi")})), &[class]);
    resize(
        with_defaults(json!({"requests": size("1", "1Gi")})),
        &[class, "spec.containers[0].resources.limits: Forbidden: resource limits cannot be removed"],
    );
    resize(
        with_defaults(json!({"limits": {"cpu": "1", "memory": "1Gi", "ephemeral-storage": "1Gi"}})),
        &["spec: Forbidden: only cpu and memory resources are mutable"],
    );

    let path = "spec.ephemeralContainers";
    let mut old = pod(with(json!({})));
    let debugger = json!({"name": "e", "image": "i"});
    check("ephemeralcontainers", &old, path, json!([debugger]), &[]);
    old.set(path, json!([debugger]));
    check(
        "ephemeralcontainers",
        &old,
        path,
        json!([]),
        &["spec.ephemeralContainers: Forbidden: existing ephemeral containers \"e\" may not be removed\n"],
    );
    check(
        "ephemeralcontainers",
        &old,
        path,
        json!([debugger, {"name": "c", "image": "i", "ports": [{"containerPort": 1, "protocol": "TCP"}]}]),
        &[
            "spec.ephemeralContainers[1].ports: Forbidden: cannot be set for an Ephemeral Container",
            r#"spec.ephemeralContainers[1].name: Duplicate value: "c""#,
        ],
    );
}

#[test]
fn status_updates_are_validated() {
    let ended = |code: i64| json!({"terminated": {"exitCode": code}});
    let check = |policy: &str, before: Value, after: Value, expect: &[&str]| {
        let mut old = pod(and(with(json!({})), json!({"restartPolicy": policy, "nodeName": "w1"})));
        let mut new = old.clone();
        for (pod, status) in [(&mut old, before), (&mut new, after.clone())] {
            status
                .as_object()
                .unwrap()
                .iter()
                .for_each(|(field, value)| pod.set(&format!("status.{field}"), value.clone()));
        }
        assert_eq!(texts(&Pod.validate_subresource("status", &new, &old)), expect, "{policy} {after}");
    };
    let state = |kind: &str, state: Value| json!({kind: [{"name": "c", "state": state}]});
    let running = json!({"running": {}});
    let why = "may not be transitioned to non-terminated state";
    let refused = format!("status.containerStatuses[0].state: Forbidden: {why}");
    for (policy, code, expect) in [
        ("Always", 0, &[][..]),
        ("OnFailure", 1, &[]),
        ("OnFailure", 0, &[refused.as_str()]),
        ("Never", 1, &[refused.as_str()]),
    ] {
        let kind = "containerStatuses";
        check(policy, state(kind, ended(code)), state(kind, running.clone()), expect);
        check(policy, state(kind, ended(code)), state(kind, ended(code)), &[]);
    }
    let kind = "ephemeralContainerStatuses";
    let text = format!("status.{kind}[0].state: Forbidden: {why}");
    check("Always", state(kind, ended(1)), state(kind, running), &[&text]);
    check(
        "Always",
        json!({}),
        json!({"nominatedNodeName": "w2"}),
        &["status.nominatedNodeName: Forbidden: may not be set on pods that are already bound to a node"],
    );
    check(
        "Always",
        json!({}),
        json!({"podIPs": [{"ip": "10.0.0.300"}]}),
        &[
            r#"status.podIPs[0]: Invalid value: "10.0.0.300": must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"#,
        ],
    );
}

#[test]
fn selectors_follow_the_labels_of_their_pod() {
    let term = json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}},
        "matchLabelKeys": ["hash", "absent"], "mismatchLabelKeys": ["tenant"]});
    let spread = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {}, "matchLabelKeys": ["hash"]});
    let mut pod = Object::try_from(json!({
        "metadata": {"name": "p", "labels": {"hash": "1", "tenant": "a"}},
        "spec": and(with(json!({})), json!({"topologySpreadConstraints": [spread], "affinity": {"podAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": [term]}}})),
    }))
    .unwrap();
    Pod.default(&mut pod);
    Pod.prepare_create(&mut pod);
    let own = json!({"key": "hash", "operator": "In", "values": ["1"]});
    let other = json!({"key": "tenant", "operator": "NotIn", "values": ["a"]});
    let terms = pod.list_at("spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution");
    assert_eq!(terms[0]["labelSelector"]["matchExpressions"], json!([own, other]));
    let constraint = &pod.list_at("spec.topologySpreadConstraints")[0];
    assert_eq!(constraint["labelSelector"], json!({"matchExpressions": [own]}));
    assert_eq!(texts(&Pod.validate(&pod, None)), [""; 0]);
}

#[test]
fn quality_of_service() {
    let check = |resources: Value, expect: &str| {
        let pod = pod(json!({"containers": [{"name": "c", "image": "i", "resources": resources}]}));
        assert_eq!(qos_class(&pod), expect);
    };
    check(json!({}), "BestEffort");
    check(json!({"requests": {"cpu": "1"}}), "Burstable");
    check(json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "0"}}), "Burstable");
    check(json!({"limits": {"cpu": "1", "memory": "1Gi"}}), "Guaranteed");
    check(json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"memory": "1024Mi"}}), "Guaranteed");
}

#[test]
fn a_new_pod_with_gates_is_scheduling_gated() {
    let gated = pod(and(with(json!({})), json!({"schedulingGates": [{"name": "example.com/wait"}]})));
    let condition = &gated.list_at("status.conditions")[0];
    let found = ["type", "status", "reason"].map(|field| condition[field].as_str().unwrap());
    assert_eq!(found, ["PodScheduled", "False", "SchedulingGated"]);
    assert!(pod(with(json!({}))).list_at("status.conditions").is_empty());
}

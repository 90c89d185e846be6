//! Tests of the node or the message that a pod gets in a given cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::{prop_assert, proptest};
use serde_json::json;

use super::{Decision, Options, decide};
use crate::profile::Profile;
use crate::snapshot::Snapshot;
use crate::testing::{MakePod, cluster, node, pod};

/// `Ok`: the node; `Err`: the message.
fn check(snapshot: &Snapshot, wanted: MakePod, expect: Result<&str, &str>) {
    let got = match decide(snapshot, &wanted.pending(), &Profile::default(), Options::default()) {
        Decision::Node { name, .. } => Ok(name),
        Decision::Unschedulable(diagnosis) => Err(diagnosis.message()),
    };
    assert_eq!(got.as_deref().map_err(String::as_str), expect);
}

#[test]
fn resources_and_ports() {
    let web = |name: &str| {
        pod(name).set("/spec/containers/0/ports", json!([{"containerPort": 80, "hostPort": 80}]))
    };
    let snapshot = cluster(
        vec![node("w1").cpu("2"), node("w2").cpu("1")],
        &[pod("a").cpu("1500m").on("w1"), web("b").on("w2")],
    );
    check(&snapshot, pod("p").cpu("800m"), Ok("w2"));
    check(&snapshot, pod("p").cpu("1500m"), Err("0/2 nodes are available: 2 Insufficient cpu."));
    check(&snapshot, web("p"), Ok("w1"));
    let ports = "1 Insufficient cpu, 1 node(s) didn't have free ports for the requested pod ports";
    check(&snapshot, web("p").cpu("1"), Err(&format!("0/2 nodes are available: {ports}.")));
    let gpu = pod("p").set("/spec/containers/0/resources/requests/example.com~1gpu", "1");
    check(&snapshot, gpu, Err("0/2 nodes are available: 2 Insufficient example.com/gpu."));
    check(
        &cluster(vec![node("w1").pods(0)], &[]),
        pod("p"),
        Err("0/1 nodes are available: 1 Too many pods."),
    );
    check(&Snapshot::default(), pod("p"), Err("no nodes available to schedule pods"));
}

#[test]
fn cordons_taints_and_selectors() {
    let snapshot = cluster(
        vec![
            node("w1").cordoned(),
            node("w2").taint("node.kubernetes.io/not-ready", "NoSchedule"),
            node("w3").label("disk", "ssd").taint("busy", "PreferNoSchedule"),
            node("w4"),
        ],
        &[],
    );
    check(&snapshot, pod("p"), Ok("w4"));
    check(&snapshot, pod("p").set("/spec/nodeSelector", json!({"disk": "ssd"})), Ok("w3"));
    let nowhere = "0/4 nodes are available: 1 node(s) had untolerated taint(s), 1 node(s) were unschedulable, \
                   2 node(s) didn't match Pod's node affinity/selector.";
    check(&snapshot, pod("p").set("/spec/nodeSelector", json!({"disk": "none"})), Err(nowhere));
    let terms = json!({"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["w1"]}]}]});
    let daemon = pod("p")
        .set("/spec/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution", terms)
        .set("/spec/tolerations", json!([{"operator": "Exists"}]));
    check(&snapshot, daemon, Ok("w1"));
    let preference =
        json!([{"weight": 100, "preference": {"matchExpressions": [{"key": "disk", "operator": "Exists"}]}}]);
    let wish = pod("p")
        .set("/spec/affinity/nodeAffinity/preferredDuringSchedulingIgnoredDuringExecution", preference)
        .set("/spec/tolerations", json!([{"key": "busy", "operator": "Exists"}]));
    check(&snapshot, wish, Ok("w3"));
}

#[test]
fn only_the_nodes_that_a_pod_names_are_tried() {
    let named = |terms: &[&[&str]]| {
        let field = |name: &&str| json!({"key": "metadata.name", "operator": "In", "values": [name]});
        let term = |names: &&[&str]| json!({"matchFields": names.iter().map(field).collect::<Vec<_>>()});
        let required = json!({"nodeSelectorTerms": terms.iter().map(term).collect::<Vec<_>>()});
        pod("p")
            .cpu("2")
            .set("/spec/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution", required)
    };
    let snapshot = cluster(vec![node("w1").cpu("1"), node("w2"), node("w3").cordoned()], &[]);
    let others = "node(s) didn't satisfy plugin(s) [NodeAffinity]";
    check(&snapshot, named(&[&["w1"], &["w2"]]), Ok("w2"));
    check(
        &snapshot,
        named(&[&["w1"]]),
        Err(&format!("0/3 nodes are available: 1 Insufficient cpu, 2 {others}.")),
    );
    check(&snapshot, named(&[&["none"]]), Err(&format!("0/3 nodes are available: 3 {others}.")));
    check(&snapshot, named(&[&["w1", "w2"]]), Err("0/3 nodes are available: pod affinity terms conflict."));
}

#[test]
fn replicas_spread_over_nodes() {
    let mut snapshot = cluster(vec![node("w1"), node("w2")], &[]);
    for i in 0..6 {
        let replica = pod(&format!("web-{i}")).owner("rs").pending();
        let Decision::Node { name, .. } =
            decide(&snapshot, &replica, &Profile::default(), Options::default())
        else {
            panic!("fits")
        };
        snapshot.assume(&replica, &name);
    }
    assert_eq!(snapshot.nodes().map(|n| n.pods.len()).collect::<Vec<_>>(), [3, 3]);
}

#[test]
fn spread_constraints_are_kept() {
    let constraint = json!([{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": "web"}}}]);
    let web =
        |name: &str| pod(name).label("app", "web").set("/spec/topologySpreadConstraints", constraint.clone());
    let nodes = || vec![node("w1").label("zone", "a"), node("w2").label("zone", "b").cordoned(), node("w3")];
    check(&cluster(nodes(), &[]), web("p"), Ok("w1"));
    let message = "0/3 nodes are available: 1 node(s) didn't match pod topology spread constraints, \
                   1 node(s) didn't match pod topology spread constraints (missing required label), \
                   1 node(s) were unschedulable.";
    check(&cluster(nodes(), &[web("a").on("w1")]), web("p"), Err(message));
    let empty = web("p").set("/spec/topologySpreadConstraints/0/labelSelector", json!({}));
    check(&cluster(nodes(), &[web("a").on("w1")]), empty, Ok("w1"));
}

#[test]
fn pod_affinity_and_anti_affinity() {
    let term = |app: &str| json!([{"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": "kubernetes.io/hostname"}]);
    let near = |name: &str, app: &str| {
        pod(name).set("/spec/affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution", term(app))
    };
    let far = |name: &str, app: &str| {
        pod(name)
            .set("/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution", term(app))
    };
    let nodes = || vec![node("w1"), node("w2")];
    let db = || pod("db").label("app", "db").on("w2");
    check(&cluster(nodes(), &[db()]), near("p", "db"), Ok("w2"));
    check(&cluster(nodes(), &[db()]), far("p", "db"), Ok("w1"));
    check(
        &cluster(nodes(), &[]),
        near("p", "db"),
        Err("0/2 nodes are available: 2 node(s) didn't match pod affinity rules."),
    );
    check(&cluster(vec![node("w1")], &[]), near("p", "self").label("app", "self"), Ok("w1"));
    let loner = far("loner", "web").on("w1");
    let existing = "0/1 nodes are available: 1 node(s) didn't satisfy existing pods anti-affinity rules.";
    check(&cluster(vec![node("w1")], &[loner]), pod("p").label("app", "web"), Err(existing));
    check(
        &cluster(vec![node("w1")], &[pod("x").label("app", "db").on("w1")]),
        far("p", "db"),
        Err("0/1 nodes are available: 1 node(s) didn't match pod anti-affinity rules."),
    );
}

#[test]
fn nodes_that_have_the_image_are_preferred() {
    let mut with = node("w2").build();
    let images = json!([{"names": ["demo.local/big:1"], "sizeBytes": 900_000_000}]);
    Arc::make_mut(&mut with).status.as_mut().unwrap().images = serde_json::from_value(images).unwrap();
    let mut snapshot = cluster(vec![node("w1")], &[]);
    snapshot.set_node(with);
    check(&snapshot, pod("p").set("/spec/containers/0/image", "demo.local/big:1"), Ok("w2"));
}

proptest! {
    #[test]
    fn nodes_are_never_overcommitted(
        sizes in proptest::collection::vec((100u32..4000, 1usize..6), 1..5),
        pods in proptest::collection::vec((0u32..2000, 0i32..4), 0..25),
        tie in proptest::prelude::any::<u64>(),
    ) {
        let named = |(i, (cpu, pods)): (usize, &(u32, usize))| node(&format!("n{i}")).cpu(&format!("{cpu}m")).pods(*pods);
        let mut snapshot = cluster(sizes.iter().enumerate().map(named).collect(), &[]);
        let profile = Profile::default();
        for (i, (cpu, port)) in pods.iter().enumerate() {
            let ports = json!([{"containerPort": 1, "hostPort": port}]);
            let one = pod(&format!("p{i}")).cpu(&format!("{cpu}m")).set("/spec/containers/0/ports", ports).pending();
            if let Decision::Node { name, .. } = decide(&snapshot, &one, &profile, Options { start: i, tie }) {
                snapshot.assume(&one, &name);
            }
        }
        for node in snapshot.nodes() {
            let used: i64 = node.pods.values().map(|p| p.requests.milli_cpu).sum();
            prop_assert!(used <= node.allocatable.milli_cpu);
            prop_assert!(i64::try_from(node.pods.len()).unwrap() <= node.max_pods);
            let mut ports = BTreeMap::new();
            for port in node.pods.values().flat_map(|p| &p.ports) {
                prop_assert!(ports.insert(port.clone(), ()).is_none());
            }
        }
    }
}

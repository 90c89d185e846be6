//! NetworkPolicies with real traffic.

use std::io::ErrorKind;
use std::process::Command;
use std::sync::Arc;

use proxy::{KernelTable, LocalNode, NodeAddresses, NodeView, Options, Pod, Table, plan, plan_policies};
use serde_json::{Value, json};

use crate::world::World;

fn read<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).unwrap())
}

/// A pod on the node; without an address it has just been bound.
fn pod(name: &str, address: Option<&str>) -> Arc<Pod> {
    let ports = json!([{"name": "web", "containerPort": 8080}]);
    read(json!({"metadata": {"name": name, "namespace": "default", "labels": {"app": name}},
        "spec": {"nodeName": "node", "containers": [{"ports": ports}]}, "status": {"podIP": address}}))
}

/// The rules for one policy and these pods.
fn rules(spec: Value, pods: &[Arc<Pod>]) -> Table {
    let policy = read(json!({"metadata": {"name": "p", "namespace": "default"}, "spec": spec}));
    let namespace = read(json!({"metadata": {"name": "default"}}));
    let here = LocalNode {
        name: "node".into(),
        pods: Some("10.244.1.0/24".parse().unwrap()),
        api: "10.96.0.1".parse().ok(),
        nodes: vec![NodeAddresses { own: [10, 90, 0, 11].into(), tunnel: [10, 244, 2, 0].into() }],
        ..LocalNode::default()
    };
    plan_policies(&[policy], pods, &[namespace], &here)
}

fn pods() -> [Arc<Pod>; 2] {
    [pod("a", Some("10.244.1.2")), pod("b", Some("10.244.1.3"))]
}

/// Makes the policy `spec` select pod `a`.
fn for_a(mut spec: Value) -> Value {
    spec["podSelector"] = json!({"matchLabels": {"app": "a"}});
    spec
}

const A: &str = "10.244.1.2:8080";
const B: &str = "10.244.1.3:8080";
const OUT: &str = "10.90.0.99:8080";

/// All hosts serve port 8080, and the outside has a route to the pods.
fn served() -> World {
    let world = World::new();
    for host in ["a", "b", "out"] {
        world.serve_tcp(host, 8080);
    }
    world.ip(&format!("-n {} route add 10.244.1.0/24 via 10.90.0.21", world.name("out")));
    world
}

/// Checks connections: allowed ones succeed, others time out.
#[track_caller]
fn check(world: &World, ways: &[(&str, &str, bool)]) {
    for (from, to, open) in ways {
        match world.ask(from, to) {
            Ok(_) => assert!(open, "{from} reaches {to}"),
            Err(error) => {
                assert!(!open, "{from} does not reach {to}: {error}");
                assert_eq!(error.kind(), ErrorKind::TimedOut, "{from} to {to}: {error}");
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn selected_pods_accept_only_allowed_traffic() {
    let (world, mut kernel) = (served(), KernelTable::default());
    let mut apply = |spec: Value| world.apply(&mut kernel, rules(for_a(spec), &pods()));
    apply(json!({}));
    // The node always reaches its pods, since the kubelet probes them.
    check(&world, &[("b", A, false), ("out", A, false), ("node", A, true), ("a", B, true), ("a", OUT, true)]);
    apply(json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "b"}}}]}]}));
    check(&world, &[("b", A, true), ("out", A, false)]);
    let outside = json!([{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.244.0.0/16"]}}]);
    apply(json!({"ingress": [{"from": outside, "ports": [{"port": "web"}]}]}));
    check(&world, &[("b", A, false), ("out", A, true)]);
    apply(
        json!({"ingress": [{"ports": [{"port": 8000, "endPort": 8079}, {"port": 8080, "protocol": "UDP"}]}]}),
    );
    check(&world, &[("b", A, false)]);
    apply(json!({"ingress": [{"ports": [{"port": 8000, "endPort": 8090}]}]}));
    check(&world, &[("b", A, true), ("out", A, true)]);
    apply(
        json!({"policyTypes": ["Egress"], "egress": [{"to": [{"podSelector": {}}], "ports": [{"port": "web"}]}]}),
    );
    check(&world, &[("a", B, true), ("a", OUT, false), ("b", A, true), ("out", A, true)]);
    apply(json!({"policyTypes": ["Egress"]}));
    check(&world, &[("a", B, false), ("a", A, true), ("b", OUT, true)]);
}

/// The outside sends from the tunnel address of the node 10.90.0.11.
#[test]
#[ignore = "needs root"]
fn a_block_with_a_node_matches_its_tunnel_address() {
    let (world, mut kernel) = (served(), KernelTable::default());
    let out = world.name("out");
    world.ip(&format!("-n {out} address add 10.244.2.0/32 dev lo"));
    world.ip(&format!("-n {out} route replace 10.244.1.0/24 via 10.90.0.21 src 10.244.2.0"));
    world.ip(&format!("-n {} route add 10.244.2.0/24 via 10.90.0.99", world.name("node")));
    for (block, is_open) in [
        (json!({"cidr": "10.90.0.11/32"}), true),
        (json!({"cidr": "10.90.0.12/32"}), false),
        (json!({"cidr": "0.0.0.0/0", "except": ["10.244.0.0/16"]}), true),
        (json!({"cidr": "0.0.0.0/0", "except": ["10.90.0.0/24"]}), false),
    ] {
        world.apply(&mut kernel, rules(for_a(json!({"ingress": [{"from": [{"ipBlock": block}]}]})), &pods()));
        check(&world, &[("out", A, is_open)]);
    }
}

/// For traffic through a Service, policies match the addresses of the client and of the endpoint.
#[test]
#[ignore = "needs root"]
fn policies_see_addresses_behind_a_service() {
    let (world, mut kernel, mut policies) = (served(), KernelTable::default(), KernelTable::default());
    let port = json!({"port": 80, "protocol": "TCP", "nodePort": 30080});
    let service = read(json!({"metadata": {"name": "web", "namespace": "default"},
        "spec": {"type": "NodePort", "clusterIP": "10.96.0.5", "ports": [port]}}));
    let slice = read(json!({"metadata": {"name": "web-1", "namespace": "default",
        "labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
        "endpoints": [{"addresses": ["10.244.1.2"]}], "ports": [{"port": 8080, "protocol": "TCP"}]}));
    let options = Options { cluster_cidr: Some("10.244.0.0/16".parse().unwrap()), ..Options::default() };
    world.apply(&mut kernel, plan(&[service], &[slice], &NodeView::default(), &options).table);
    let (address, node_port) = ("10.96.0.5:80", "10.90.0.21:30080");
    let mut apply = |peer: Value| {
        let spec = for_a(json!({"ingress": [{"from": [peer]}]}));
        world.apply(&mut policies, rules(spec, &pods()));
    };
    apply(json!({"podSelector": {"matchLabels": {"app": "b"}}}));
    // A pod reaches itself through its Service, too.
    check(
        &world,
        &[("b", address, true), ("a", address, true), ("out", address, false), ("out", node_port, false)],
    );
    apply(json!({"ipBlock": {"cidr": "10.90.0.99/32"}}));
    check(&world, &[("b", address, false), ("out", address, true), ("out", node_port, true)]);
}

/// The node is also a master: the Service `kubernetes` leads to its port 6443.
#[test]
#[ignore = "needs root"]
fn egress_to_the_own_node_needs_a_rule() {
    let (world, mut kernel) = (served(), KernelTable::default());
    world.serve_tcp("node", 6443);
    let service = read(json!({"metadata": {"name": "kubernetes", "namespace": "default"},
        "spec": {"clusterIP": "10.96.0.1", "ports": [{"port": 443}]}}));
    let slice = read(json!({"metadata": {"name": "kubernetes", "namespace": "default",
        "labels": {"kubernetes.io/service-name": "kubernetes"}}, "addressType": "IPv4",
        "endpoints": [{"addresses": ["10.90.0.21"]}], "ports": [{"port": 6443}]}));
    world.apply(
        &mut KernelTable::default(),
        plan(&[service], &[slice], &NodeView::default(), &Options::default()).table,
    );
    let (node, bridge, api) = ("10.90.0.21:6443", "10.244.1.1:6443", "10.96.0.1:443");
    let mut allow = |egress: Value| {
        let spec = for_a(json!({"policyTypes": ["Ingress", "Egress"], "egress": egress}));
        // The second pod `a` has no address yet, so that unknown addresses of the pod range are held.
        world.apply(&mut kernel, rules(spec, &[&pods()[..], &[pod("a", None)]].concat()));
    };
    allow(json!([]));
    check(&world, &[("a", node, false), ("a", bridge, false), ("a", api, false)]);
    check(&world, &[("b", node, true), ("node", A, true), ("node", bridge, true), ("out", node, true)]);
    allow(json!([{"to": [{"ipBlock": {"cidr": "10.90.0.21/32"}}], "ports": [{"port": 6443}]}]));
    check(&world, &[("a", node, true), ("a", api, true)]);
    allow(json!([{"to": [{"ipBlock": {"cidr": "10.96.0.1/32"}}]}]));
    check(&world, &[("a", api, true)]);
    allow(json!([{"ports": [{"port": 443}]}]));
    check(&world, &[("a", api, true), ("a", node, false)]);
}

#[test]
#[ignore = "needs root"]
fn new_pods_are_held_until_their_address_is_known() {
    let (world, mut kernel) = (served(), KernelTable::default());
    let known = pod("b", Some("10.244.1.3"));
    let spec = || for_a(json!({"policyTypes": ["Ingress", "Egress"], "egress": [{}]}));
    world.apply(&mut kernel, rules(spec(), &[pod("a", None), known.clone()]));
    check(
        &world,
        &[("b", A, false), ("a", OUT, false), ("node", A, true), ("b", OUT, true), ("out", B, true)],
    );
    world.apply(&mut kernel, rules(spec(), &[pod("a", Some("10.244.1.2")), known]));
    check(&world, &[("b", A, false), ("a", OUT, true)]);
}

#[test]
#[ignore = "needs root"]
fn nft_takes_every_kind_of_rule() {
    let (world, mut kernel) = (World::of(&["node"]), KernelTable::default());
    let peers = json!([
        {"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8", "10.1.0.0/16", "11.0.0.0/8"]}},
        {"namespaceSelector": {"matchExpressions": [{"key": "a/b", "operator": "NotIn", "values": ["x", "y"]}]}},
        {"namespaceSelector": {}, "podSelector": {"matchExpressions": [{"key": "c", "operator": "DoesNotExist"}]}},
    ]);
    let ports = json!([{"port": 1, "endPort": 9}, {"port": 5}, {"protocol": "SCTP"}, {"port": "web"}, {"port": 53, "protocol": "UDP"}]);
    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"],
        "ingress": [{"from": peers, "ports": ports}], "egress": [{"to": peers, "ports": ports}]});
    let many: Vec<Arc<Pod>> = (0..2000)
        .map(|n| pod(&format!("p{n}"), Some(&format!("10.244.{}.{}", n / 250, n % 250 + 1))))
        .collect();
    world.apply(&mut kernel, rules(spec.clone(), &many));
    world.apply(&mut kernel, rules(spec.clone(), &many[..1500]));
    world.apply(&mut kernel, rules(spec, &pods()));
    let listed = world.inside("node", || Command::new("nft").args(["list", "ruleset"]).output().unwrap());
    let text = String::from_utf8(listed.stdout).unwrap();
    assert!(text.contains("10.244.1.3 . tcp . 8080") && !text.contains("10.244.5."), "{text}");
}

//! Tests which route changes are planned for given nodes and existing routes.

use serde_json::{Value, json};

use super::*;

fn node(name: &str, cidr: &str, address: &str) -> Arc<Node> {
    let node = json!({"metadata": {"name": name}, "spec": {"podCIDR": cidr},
        "status": {"addresses": [{"type": "InternalIP", "address": address}]}});
    Arc::new(serde_json::from_value(node).unwrap())
}

fn own() -> Arc<Node> {
    node("w1", "10.244.1.0/24", "10.90.0.21")
}

fn near() -> Arc<Node> {
    node("w2", "10.244.2.0/24", "10.90.0.22")
}

fn routes() -> Routes {
    Routes::new("w1").to_pods("10.244.0.0/16".parse().ok()).to_services("10.96.0.0/12".parse().ok())
}

fn link() -> Value {
    json!({"dst": "10.90.0.0/24", "dev": "eth0", "scope": "link", "protocol": "kernel"})
}

fn services() -> Value {
    json!({"dst": "10.96.0.0/12", "dev": "eth0", "scope": "link", "protocol": "213"})
}

fn route(dst: &str, gateway: &str, dev: &str, protocol: &str) -> Value {
    json!({"dst": dst, "gateway": gateway, "dev": dev, "protocol": protocol})
}

/// Checks that the planned route changes equal `expect`, and returns the plan's warnings.
#[track_caller]
fn check(routes: &Routes, nodes: &[Arc<Node>], present: Value, expect: &[&str]) -> Vec<String> {
    let (mut present, mut warnings) =
        (serde_json::from_value::<Vec<KernelRoute>>(present).unwrap(), BTreeSet::new());
    present.iter_mut().filter(|route| route.dst.contains(':')).for_each(|route| route.family = Family::V6);
    let changes =
        routes.plan(nodes, &peers(nodes, &routes.own, &routes.pods, &mut warnings), &present, &mut warnings);
    let written = |change: &Change| match change {
        Change::Add((MAIN, network), next_hop) => format!("{network} {next_hop:?}"),
        Change::Add((table, network), next_hop) => format!("{network} {next_hop:?} in {table}"),
        Change::Replace((_, network), next_hop) => format!("{network} now {next_hop:?}"),
        Change::Remove((_, network)) => format!("remove {network}"),
    };
    assert_eq!(changes.iter().map(written).collect::<Vec<_>>(), expect);
    warnings.into_iter().collect()
}

const TO_SERVICES: &str = "10.96.0.0/12 Dev(\"eth0\")";
const TO_NEAR: &str = "10.244.2.0/24 Via(10.90.0.22)";

#[test]
fn routes_follow_the_nodes() {
    let routes = routes();
    let cni = json!({"dst": "10.244.1.0/24", "dev": "cni0", "scope": "link", "protocol": "kernel"});
    check(&routes, &[own(), near()], json!([cni, link()]), &[TO_SERVICES, TO_NEAR]);
    let ours = route("10.244.2.0/24", "10.90.0.22", "eth0", "213");
    check(&routes, &[own(), near()], json!([link(), ours, services()]), &[]);
    check(&routes, &[own()], json!([link(), ours, services()]), &["remove 10.244.2.0/24"]);
    let moved = route("10.244.2.0/24", "10.90.0.99", "eth0", "213");
    check(&routes, &[near()], json!([link(), moved, services()]), &["10.244.2.0/24 now Via(10.90.0.22)"]);
    let far = [node("w3", "10.244.3.0/24", "10.91.0.23")];
    check(&routes, &far, json!([link(), services()]), &["10.244.3.0/24 Overlay(10.91.0.23)"]);
    let tunnel = route("10.244.3.0/24", "10.91.0.23", "trireme-vxlan", "213");
    check(&routes, &far, json!([link(), services(), tunnel]), &[]);
    check(&routes, &[own()], json!([route("default", "10.90.0.1", "eth0", "boot"), link()]), &[]);
    check(&routes, &[], json!([]), &[]);
}

#[test]
fn routes_of_other_programs_stay() {
    let flannel = route("10.244.2.0/24", "10.244.2.0", "flannel.1", "boot");
    let warnings = check(&routes(), &[own(), near()], json!([link(), services(), flannel]), &[]);
    assert!(warnings[0].contains("10.244.2.0/24 belongs to another program"), "{warnings:?}");
}

#[test]
fn without_pod_routes_services_keep_theirs() {
    let present = json!([link(), route("10.244.2.0/24", "10.90.0.22", "eth0", "213")]);
    check(&routes().to_pods(None), &[own(), near()], present, &[TO_SERVICES, "remove 10.244.2.0/24"]);
}

#[test]
fn a_node_cannot_take_the_routes_of_others() {
    let present = json!([link(), services()]);
    for range in
        ["0.0.0.0/0", "10.90.0.0/25", "10.244.0.0/16", "10.244.1.0/25", "10.244.2.0/24", "10.244.2.128/25"]
    {
        let nodes = [node("w9", range, "10.90.0.29"), own(), near()];
        let warnings = check(&routes(), &nodes, present.clone(), &[TO_NEAR]);
        assert!(warnings[0].contains("node w9 get no route"), "{warnings:?}");
    }
    for address in ["-not-an-address", "0.0.0.0", "224.0.0.1", "fd00::1"] {
        check(&routes(), &[node("w9", "10.244.9.0/24", address), near()], present.clone(), &[TO_NEAR]);
    }
    check(&routes(), &[node("w2", "10.244.2.7/24", "10.90.0.22")], present, &[TO_NEAR]);
}

#[test]
fn each_family_takes_the_way_that_it_has() {
    let dual = |active| {
        let pods = ["10.244.0.0/16", "fd00:244::/56"].map(|range| range.parse().unwrap());
        Routes::new("w1").to_pods(pods).through(Tunnels { active, ..Tunnels::default() })
    };
    let peer = |addresses: &[&str]| {
        let addresses: Vec<Value> =
            addresses.iter().map(|ip| json!({"type": "InternalIP", "address": ip})).collect();
        let node = json!({"metadata": {"name": "w2"}, "spec": {"podCIDRs": ["10.244.2.0/24", "fd00:244:0:2::/64"]},
            "status": {"addresses": addresses}});
        [Arc::new(serde_json::from_value(node).unwrap())]
    };
    let (both, links) =
        (peer(&["10.90.0.22", "fd00:90::22"]), json!([link(), {"dst": "fd00:90::/64", "dev": "eth0"}]));
    let tunneled = "fd00:244:0:2::/64 Overlay(10.90.0.22)";
    check(&dual(Tunnel::None), &both, links.clone(), &[TO_NEAR, "fd00:244:0:2::/64 Via(fd00:90::22)"]);
    check(&dual(Tunnel::None), &peer(&["10.90.0.22"]), links.clone(), &[TO_NEAR, tunneled]);
    check(&dual(Tunnel::Vxlan), &both, links.clone(), &["10.244.2.0/24 Overlay(10.90.0.22)", tunneled]);
    let encrypted = [
        "10.90.0.22/32 Dev(\"trireme-wg\") in 213",
        "fd00:90::22/128 Dev(\"trireme-wg\") in 213",
        "10.244.0.0/16 Dev(\"trireme-wg\")",
        "fd00:244::/56 Dev(\"trireme-wg\")",
    ];
    check(&dual(Tunnel::Wireguard), &both, links, &encrypted);
}

#[test]
fn a_change_of_the_tunnel_leaves_no_moment_without_a_route() {
    let through =
        |active, standby| routes().through(Tunnels { active, standby: Some(standby), ..Tunnels::default() });
    let (nodes, wireguard) =
        ([own(), near()], json!({"dst": "10.244.0.0/16", "dev": "trireme-wg", "protocol": "213"}));
    let direct = route("10.244.2.0/24", "10.90.0.22", "eth0", "213");
    let standby = "10.244.0.0/16 Dev(\"trireme-wg\") in 214";
    check(&through(Tunnel::None, Tunnel::Wireguard), &nodes, json!([link(), services(), direct]), &[standby]);
    let back = [standby, TO_NEAR, "remove 10.244.0.0/16"];
    check(&through(Tunnel::None, Tunnel::Wireguard), &nodes, json!([link(), services(), wireguard]), &back);
}

#[test]
fn a_master_that_is_not_a_node_is_answered_through_the_tunnel() {
    let master = Entry { addresses: vec![[10, 91, 0, 1].into()], wireguard_key: None }.to_node("m1");
    let nodes = [own(), master.into()];
    for (active, standby, pods, table) in
        [(Tunnel::Wireguard, None, "", "213"), (Tunnel::None, Some(Tunnel::Wireguard), " in 214", "214")]
    {
        let routes = routes().through(Tunnels { active, standby, ..Tunnels::default() });
        let to_master = format!("10.91.0.1/32 Dev(\"trireme-wg\") in {table}");
        let to_pods = format!("10.244.0.0/16 Dev(\"trireme-wg\"){pods}");
        check(&routes, &nodes, json!([link(), services()]), &[&to_master, &to_pods]);
    }
}

#[test]
fn pings_take_a_tunnel_where_pods_do() {
    let nodes =
        [own(), near(), node("w3", "10.244.3.0/24", "10.91.0.23"), node("w4", "192.0.2.0/24", "10.91.0.24")];
    let present = [serde_json::from_value(link()).unwrap()];
    for (active, standby, expect) in [
        (Tunnel::None, None, json!({"w3": "10.244.3.0"})),
        (Tunnel::Vxlan, None, json!({"w2": "10.244.2.0", "w3": "10.244.3.0"})),
        (Tunnel::Wireguard, None, json!({"w2": "10.244.2.0", "w3": "10.244.3.0"})),
        (Tunnel::Vxlan, Some(Tunnel::Wireguard), json!({})),
    ] {
        let routes = routes().through(Tunnels { active, standby, ..Tunnels::default() });
        let peers = peers(&nodes, &routes.own, &routes.pods, &mut BTreeSet::new());
        assert_eq!(json!(routes.plan_tunnel_ends(&peers, &present)), expect, "{active:?} {standby:?}");
    }
}

//! A dual-stack cluster whose pods are closed to other machines, with its routes and rules.
//!
//! ```text
//! lan (a switch, and a neighbor) ─┬─ w1 ─ pod p1
//!                                 ├─ w2 ─ pod p2
//!                                 └─ m (a master without a Node)
//! ```
//! Host N has 10.90.0.N and fd00:90::N, but the kernel prefers its second addresses, which no other host knows.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use meta::network::Family;
use proxy::{
    Applied, HostSources, Hosts, KernelTable, NodeView, Options, Routes, Table, Tunnel, Tunnels, guard,
    guard_after_boot, plan,
};
use serde_json::{Value, json};

use crate::guard::{config, flags};
use crate::world::{World, wait};

const HOSTS: [(&str, u8); 3] = [("w1", 1), ("w2", 2), ("m", 3)];
const PODS: [&str; 2] = ["10.244.0.0/16", "fd00:244::/56"];
const P2: [&str; 2] = ["10.244.2.2:80", "[fd00:244:0:2::2]:80"];
const CLUSTER_IPS: [&str; 2] = ["10.96.0.5:80", "[fd00:96::5]:80"];
const NODE_PORTS_OF_W1: [&str; 2] = ["10.90.0.1:30080", "[fd00:90::1]:30080"];

fn read<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).unwrap())
}

fn run(world: &World, host: &str, commands: &str) {
    assert_eq!(world.output(host, &format!("exec 2>&1; set -e; {commands}; echo done")), "done");
}

fn world() -> World {
    let world = World::of(&["lan", "w1", "w2", "m", "p1", "p2"]);
    let switch = "ip link add br0 up type bridge; ip address add 10.90.0.99/24 dev br0
        ip address add fd00:90::99/64 dev br0; ip route add default via 10.90.0.2; ip route add default via fd00:90::2";
    run(&world, "lan", switch);
    for (host, n) in HOSTS {
        world.link(host, "eth0", &format!("10.90.0.10{n}/24"), "lan", &format!("to{n}"), None);
        run(&world, "lan", &format!("ip link set to{n} master br0"));
        let addresses = format!(
            "echo 1 >/proc/sys/net/ipv4/ip_forward; echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
            ip address add 10.90.0.{n}/24 dev eth0; ip address add fd00:90::10{n}/64 dev eth0
            ip address add fd00:90::{n}/64 dev eth0 preferred_lft 0
            ip route add default via 10.90.0.99; ip route add default via fd00:90::99"
        );
        run(&world, host, &addresses);
    }
    for n in [1, 2] {
        let node = format!("w{n}");
        let pod = format!("p{n}");
        world.link(
            &pod,
            "eth0",
            &format!("10.244.{n}.2/24"),
            &node,
            "cni0",
            Some(&format!("10.244.{n}.1/24")),
        );
        run(&world, &node, &format!("ip address add fd00:244:0:{n}::1/64 dev cni0"));
        let routes = format!(
            "ip address add fd00:244:0:{n}::2/64 dev eth0
            ip route add default via 10.244.{n}.1; ip route add default via fd00:244:0:{n}::1"
        );
        run(&world, &pod, &routes);
    }
    world.serve_tcp("p2", 80);
    // An interface answers neighbor discovery only some time after it has come up.
    for to in P2 {
        assert!((0..10).any(|_| world.ask("lan", to).is_ok()), "without rules, the neighbor reaches {to}");
    }
    world
}

fn addresses(n: u8) -> [IpAddr; 2] {
    [format!("10.90.0.{n}"), format!("fd00:90::{n}")].map(|text| text.parse().unwrap())
}

/// Sets the routes of a host in a cluster with these workers, and returns its tables. A Service leads to `p2`.
fn sync(world: &World, (host, n): (&str, u8), active: Tunnel, workers: &[u8]) -> [Table; 2] {
    let node = |n: &u8| {
        let addresses = addresses(*n).map(|address| json!({"type": "InternalIP", "address": address}));
        read(json!({"metadata": {"name": format!("w{n}")}, "status": {"addresses": addresses},
            "spec": {"podCIDRs": [format!("10.244.{n}.0/24"), format!("fd00:244:0:{n}::/64")]}}))
    };
    let nodes = Vec::from_iter(workers.iter().map(node));
    let tunnels = Tunnels { active, ..Tunnels::default() };
    let mut routes = Routes::new(host).to_pods(PODS.map(|text| text.parse().unwrap())).through(tunnels);
    world.inside(host, || wait(routes.sync(&nodes))).unwrap();
    let tunnel = format!("--pod-tunnel={active:?}").to_lowercase();
    let config = config(&["--masquerade-pods", "--hostname-override", host, &tunnel]);
    let sources = HostSources {
        nodes: &nodes,
        masters: addresses(3).into(),
        local: addresses(n).into(),
        ..HostSources::default()
    };
    let view = NodeView { hosts: Hosts::new(&config, sources), ..NodeView::default() };
    let services = [read(json!({"metadata": {"name": "web"},
        "spec": {"clusterIPs": ["10.96.0.5", "fd00:96::5"], "ports": [{"port": 80, "nodePort": 30080}]}}))];
    let slices = [("IPv4", "10.244.2.2"), ("IPv6", "fd00:244:0:2::2")].map(|(family, address)| {
        read(json!({"metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "addressType": family,
            "endpoints": [{"addresses": [address]}], "ports": [{"port": 80}]}))
    });
    Family::ALL.map(|family| {
        let cluster_cidr = PODS.iter().find_map(|text| family.network(text));
        let options = Options { family, cluster_cidr, masquerade_pods: true, ..Options::default() };
        let mut table = plan(&services, &slices, &view, &options).table;
        guard(&mut table, &config, &view.hosts);
        table
    })
}

fn apply(world: &World, host: (&str, u8), active: Tunnel) {
    for table in sync(world, host, active, &[1, 2]) {
        world.inside(host.0, || wait(KernelTable::default().apply(table))).unwrap();
    }
}

/// Checks that all connections succeed, or that all time out.
#[track_caller]
fn check(world: &World, from: &str, to: &[&str], is_open: bool) {
    for to in to {
        let expect = if is_open { None } else { Some(ErrorKind::TimedOut) };
        assert_eq!(world.ask(from, to).err().map(|error| error.kind()), expect, "{from} to {to}");
    }
}

#[test]
#[ignore = "needs root"]
fn hosts_and_pods_reach_a_pod_and_a_neighbor_does_not() {
    let world = world();
    for (tunnel, clients) in
        [(Tunnel::None, &["p1", "w1", "w2", "m"][..]), (Tunnel::Vxlan, &["p1", "w1", "w2"])]
    {
        HOSTS.into_iter().for_each(|host| apply(&world, host, tunnel));
        for client in clients {
            check(&world, client, &[P2, CLUSTER_IPS].concat(), true);
        }
        for client in ["lan", "p1"] {
            check(&world, client, &NODE_PORTS_OF_W1, true);
        }
        check(&world, "lan", &[P2, CLUSTER_IPS].concat(), false);
    }
}

#[test]
#[ignore = "needs root"]
fn a_node_is_admitted_from_its_registration_to_its_deletion() {
    let world = world();
    apply(&world, HOSTS[0], Tunnel::None);
    let mut kernel = KernelTable::default();
    for (workers, expect) in [
        (&[2, 4][..], Applied::Everything),
        (&[1, 2, 5], Applied::Difference),
        (&[2, 4, 5], Applied::Difference),
    ] {
        let [table, _] = sync(&world, HOSTS[1], Tunnel::None, workers);
        assert_eq!(world.inside("w2", || wait(kernel.apply(table))).unwrap(), expect);
        check(&world, "w1", &P2[..1], workers.contains(&1));
    }
}

#[test]
#[ignore = "needs root"]
fn after_a_boot_pods_are_closed_and_after_a_restart_the_rules_stay() {
    let world = world();
    let start = |flag| world.inside("w2", || wait(guard_after_boot(&config(&[flag])))).unwrap();
    start("--manage-routes=false");
    assert_eq!(world.output("w2", "nft list tables"), "");
    start("--masquerade-pods");
    check(&world, "lan", &P2, false);
    check(&world, "w2", &P2, true);
    HOSTS.into_iter().for_each(|host| apply(&world, host, Tunnel::None));
    start("--masquerade-pods");
    check(&world, "p1", &P2, true);
}

#[test]
#[ignore = "needs root"]
fn after_a_boot_nothing_for_pods_or_services_leaves_a_host() {
    let world = world();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("cluster-ips");
    std::fs::write(&file, "10.96.0.5\nfd00:96::5\n").unwrap();
    let others = ["10.100.0.53:80"];
    let all = [&P2[..], &CLUSTER_IPS, &others].concat();
    // The default route leads to the neighbor, which takes these addresses.
    for to in &all {
        run(&world, "lan", &format!("ip address add {} dev br0", to.parse::<SocketAddr>().unwrap().ip()));
    }
    world.serve_tcp("lan", 80);
    let reached = |from: &str| Vec::from_iter(all.iter().copied().filter(|to| world.ask(from, to).is_ok()));
    assert_eq!(reached("w1"), all);
    let file = format!("--cluster-ips-file={}", file.display());
    let flags = flags(&["--close-and-exit", "--pod-tunnel=wireguard", "--masquerade-pods", &file]);
    world.inside("w1", || wait(proxy::run(flags, Default::default()))).unwrap();
    assert_eq!(reached("w1"), others);
    assert_eq!(reached("p1"), others);
}

//! Services, NetworkPolicies and the overlay with IPv6.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::sync::Arc;

use meta::network::Family;
use ping::{Probe, Sender};
use proxy::{
    Applied, KernelTable, LocalNode, NodeView, Options, Routes, Ruleset, Tunnel, Tunnels, clean, plan,
    plan_policies,
};
use serde_json::{Value, json};

use crate::world::{WAIT, World, wait};

const A: &str = "fd00:244:0:1::2";
const B: &str = "fd00:244:0:1::3";

fn read<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).unwrap())
}

fn run(world: &World, commands: &[(&str, &str)]) {
    commands.iter().for_each(|(host, command)| world.ip(&format!("-n {} {command}", world.name(host))));
}

fn forward(world: &World, host: &str) {
    for setting in ["ipv4/ip_forward", "ipv6/conf/all/forwarding", "bridge/bridge-nf-call-ip6tables"] {
        world.inside(host, || std::fs::write(format!("/proc/sys/net/{setting}"), "1").unwrap());
    }
}

/// [`World::new`] with IPv6 too. The pods serve port 8080.
fn dual_stack() -> World {
    let world = World::new();
    run(
        &world,
        &[
            ("node", "address add fd00:90::21/64 dev eth0"),
            ("node", "address add fd00:244:0:1::1/64 dev cni0"),
            ("node", "route add fd00:96::/112 dev eth0"),
            ("out", "address add fd00:90::99/64 dev eth0"),
            ("out", "route add default via fd00:90::21"),
        ],
    );
    for (pod, address) in [("a", A), ("b", B)] {
        run(
            &world,
            &[
                (pod, &format!("address add {address}/64 dev eth0")),
                (pod, "route add default via fd00:244:0:1::1"),
            ],
        );
        world.serve_tcp(pod, 8080);
        world.serve_udp(pod, 8080);
    }
    forward(&world, "node");
    world
}

/// The rules of IPv6 for a dual-stack Service.
fn rules(protocol: &str, affinity: &str, endpoints: &[&str]) -> Ruleset {
    let service = json!({"metadata": {"name": "web"}, "spec": {"clusterIPs": ["10.96.0.5", "fd00:96::5"],
        "sessionAffinity": affinity, "ports": [{"port": 80, "protocol": protocol, "nodePort": 30080}]}});
    let endpoints: Vec<Value> = endpoints.iter().map(|address| json!({"addresses": [address]})).collect();
    let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv6",
        "endpoints": endpoints, "ports": [{"port": 8080, "protocol": protocol}]});
    let options =
        Options { family: Family::V6, cluster_cidr: "fd00:244::/56".parse().ok(), ..Options::default() };
    plan(&[read(service)], &[read(slice)], &NodeView::default(), &options)
}

#[test]
#[ignore = "needs root"]
fn a_service_has_its_address_and_its_node_port() {
    let (world, mut kernel) = (dual_stack(), KernelTable::default());
    world.apply(&mut kernel, rules("TCP", "None", &[A, B]).table);
    for (host, to) in [("node", "[fd00:96::5]:80"), ("a", "[fd00:96::5]:80"), ("out", "[fd00:90::21]:30080")]
    {
        assert_eq!(world.answering(host, to, 24).len(), 2, "from {host}");
    }
    world.refused("node", "[::1]:30080");
    assert!(world.inside("node", || kernel.check()));
    assert_eq!(world.apply(&mut kernel, rules("TCP", "None", &[]).table), Applied::Difference);
    world.refused("a", "[fd00:96::5]:80");
    let first = [(); 8].map(|()| {
        world.apply(&mut KernelTable::default(), rules("TCP", "ClientIP", &[A, B]).table);
        world.answering("out", "[fd00:90::21]:30080", 2)
    });
    assert!(first.iter().all(|names| *names == first[0]), "session affinity outlasts the table: {first:?}");
}

#[test]
#[ignore = "needs root"]
fn stale_udp_connections_end() {
    let (world, mut kernel) = (dual_stack(), KernelTable::default());
    let client = world.inside("out", || UdpSocket::bind("[::]:5353").unwrap());
    client.set_read_timeout(Some(WAIT)).unwrap();
    for (endpoint, stale, expect) in [(A, 0, b"a"), (B, 1, b"b")] {
        let (Ruleset { table, frontends, .. }, mut name) = (rules("UDP", "None", &[endpoint]), [0]);
        world.apply(&mut kernel, table);
        assert_eq!(world.inside("node", || clean(Family::V6, &frontends, &[].into())).unwrap(), stale);
        client.send_to(b"?", "[fd00:96::5]:80").unwrap();
        client.recv(&mut name).unwrap();
        assert_eq!(&name, expect);
    }
}

#[test]
#[ignore = "needs root"]
fn policies_pass_neighbor_discovery_and_nothing_link_local() {
    let (world, mut kernel) = (dual_stack(), KernelTable::default());
    run(&world, &[("a", "address add fe80::a/64 dev eth0")]);
    let link = world.inside("b", || nix::net::if_::if_nametoindex("eth0").unwrap());
    let (global, local) = (format!("[{A}]:8080"), format!("[fe80::a%{link}]:8080"));
    let pods = [("a", A), ("b", B)].map(|(name, ip)| {
        read(json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": {"nodeName": "node"},
            "status": {"podIPs": [{"ip": "10.244.1.9"}, {"ip": ip}]}}))
    });
    let spec = json!({"podSelector": {"matchLabels": {"app": "a"}}, "policyTypes": ["Ingress", "Egress"],
        "ingress": [{"from": [{"podSelector": {}}]}]});
    let here = LocalNode { family: Family::V6, name: "node".into(), ..LocalNode::default() };
    assert!(world.ask("b", &local).is_ok());
    world
        .apply(&mut kernel, plan_policies(&[read(json!({"metadata": {}, "spec": spec}))], &pods, &[], &here));
    assert_eq!(world.ask("b", &global).unwrap(), format!("a {B}"));
    for (from, to) in [("out", &global), ("b", &local), ("a", &format!("[{B}]:8080"))] {
        assert_eq!(world.ask(from, to).unwrap_err().kind(), ErrorKind::TimedOut, "{from} to {to}");
    }
}

/// Two nodes in one subnet, which has one family. Each has a pod with both.
#[test]
#[ignore = "needs root"]
fn the_overlay_carries_both_families_over_either() {
    for (prefix, length, pods) in [
        ("10.90.0.", 24, ["10.244.0.0/16", "fd00:244::/56"]),
        ("fd00:90::", 64, ["fd00:244::/56", "10.244.0.0/16"]),
    ] {
        let world = World::of(&["one", "two", "a", "b"]);
        world.link(
            "one",
            "eth0",
            &format!("{prefix}1/{length}"),
            "two",
            "eth0",
            Some(&format!("{prefix}2/{length}")),
        );
        let nodes = [("one", "a", 1), ("two", "b", 2)].map(|(host, pod, n)| {
            world.link(pod, "eth0", &format!("10.244.{n}.7/24"), host, "veth", Some(&format!("10.244.{n}.1/24")));
            run(&world, &[
                (host, &format!("address add fd00:244:0:{n}::1/64 dev veth")),
                (pod, &format!("address add fd00:244:0:{n}::7/64 dev eth0")),
                (pod, &format!("route add default via 10.244.{n}.1")),
                (pod, &format!("route add default via fd00:244:0:{n}::1")),
            ]);
            forward(&world, host);
            read(json!({"metadata": {"name": host}, "spec": {"podCIDRs": [format!("10.244.{n}.0/24"), format!("fd00:244:0:{n}::/64")]},
                "status": {"addresses": [{"type": "InternalIP", "address": format!("{prefix}{n}")}]}}))
        });
        for (host, changes) in [("one", 2), ("two", 2), ("one", 0)] {
            let routes = Routes::new(host).to_pods(pods.map(|range| range.parse().unwrap()));
            let mut routes = routes.through(Tunnels { active: Tunnel::Vxlan, ..Tunnels::default() });
            assert_eq!(
                world.inside(host, || wait(routes.sync(&nodes))).unwrap(),
                changes,
                "{host} over {prefix}"
            );
        }
        world.serve_tcp("b", 80);
        for (from, to, expect) in [
            ("a", "10.244.2.7:80", "b 10.244.1.7"),
            ("a", "[fd00:244:0:2::7]:80", "b fd00:244:0:1::7"),
            ("one", "10.244.2.7:80", "b 10.244.1.0"),
            ("one", "[fd00:244:0:2::7]:80", "b fd00:244:0:1::"),
        ] {
            assert_eq!(world.ask(from, to).map_err(|error| error.kind()), Ok(expect.into()), "over {prefix}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn pings_pass_the_standby_tunnel_of_nodes_that_had_pods_first() {
    for (active, standby) in [(Tunnel::Vxlan, Tunnel::None), (Tunnel::None, Tunnel::Vxlan)] {
        let world = World::of(&["one", "two", "a", "b"]);
        world.link("one", "eth0", "fd00:90::1/64", "two", "eth0", Some("fd00:90::2/64"));
        let nodes = [("one", "a", 1), ("two", "b", 2)].map(|(host, pod, n)| {
            forward(&world, host);
            world.link(host, "cni0", &format!("fd00:244:0:{n}::1/64"), pod, "eth0", None);
            read(json!({"metadata": {"name": host}, "spec": {"podCIDR": format!("fd00:244:0:{n}::/64")},
                "status": {"addresses": [{"type": "InternalIP", "address": format!("fd00:90::{n}")}]}}))
        });
        for host in ["one", "two"] {
            let tunnels = Tunnels { active, standby: Some(standby), ..Tunnels::default() };
            let mut routes = Routes::new(host).to_pods("fd00:244::/56".parse()).through(tunnels);
            world.inside(host, || wait(routes.sync(&nodes))).unwrap();
        }
        let [from, to] = ["fd00:244:0:1::", "fd00:244:0:2::"].map(|address| address.parse().unwrap());
        let pings = Probe { from: Sender::Host(from), to: vec![to] };
        let answers = world.inside("one", || wait(pings.send())).unwrap();
        assert_ne!(answers[&to].largest, 0, "from {active:?} to {standby:?}");
    }
}

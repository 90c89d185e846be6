//! Services and routes.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::Arc;

use meta::network::Family;
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, connect, socket};
use proxy::{
    Applied, Frontends, KernelTable, NodeView, Options, Routes, Ruleset, Table, clean, drops_forwarded, plan,
    pod_table,
};
use serde_json::{Value, json};

use crate::world::{WAIT, World, wait};

fn rules(spec: Value, endpoints: &[(&str, &str)], options: &Options) -> Table {
    ruleset(spec, endpoints, options).table
}

fn ruleset(spec: Value, endpoints: &[(&str, &str)], options: &Options) -> Ruleset {
    // The status that a load balancer controller would write.
    let balancer = json!({"ingress": [{"ip": BALANCED}]});
    let status = if spec["type"] == "LoadBalancer" { json!({"loadBalancer": balancer}) } else { json!({}) };
    let service =
        json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec, "status": status});
    let list: Vec<Value> = endpoints
        .iter()
        .map(|(ip, node)| {
            let (node, terminating) = (node.trim_end_matches(" terminating"), node.ends_with(" terminating"));
            json!({"addresses": [ip], "nodeName": node, "hints": {"forNodes": [{"name": node}]},
                "conditions": {"ready": !terminating, "serving": true, "terminating": terminating}})
        })
        .collect();
    let protocol = service["spec"]["ports"][0]["protocol"].clone();
    let slice = json!({"metadata": {"name": "web-1", "namespace": "default",
        "labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4", "endpoints": list,
        "ports": [{"port": 8080, "protocol": protocol}]});
    let node = NodeView { name: "node".to_owned(), has_own_balancers: true, ..NodeView::default() };
    let service = Arc::new(serde_json::from_value(service).unwrap());
    let slice = Arc::new(serde_json::from_value(slice).unwrap());
    plan(&[service], &[slice], &node, options)
}

fn options() -> Options {
    Options { cluster_cidr: Some("10.244.0.0/16".parse().unwrap()), ..Options::default() }
}

fn web(extra: &Value) -> Value {
    let mut spec = json!({"clusterIP": "10.96.0.5", "type": "NodePort",
        "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30080}]});
    for (key, value) in extra.as_object().unwrap() {
        spec[key] = value.clone();
    }
    spec
}

/// The address of a load balancer.
const BALANCED: &str = "192.0.2.1";
const A: (&str, &str) = ("10.244.1.2", "node");
const B: (&str, &str) = ("10.244.1.3", "other");
const A_TERMINATING: (&str, &str) = (A.0, "node terminating");
const B_TERMINATING: (&str, &str) = (B.0, "other terminating");

/// Deletes the node's stale conntrack entries, and returns their number.
fn clean_node(world: &World, frontends: &Frontends) -> usize {
    world.inside("node", || clean(Family::V4, frontends, &[[10, 90, 0, 21].into()].into())).unwrap()
}

fn nft(world: &World, commands: &str) {
    assert!(world.inside("node", || Command::new("nft").arg(commands).status().unwrap()).success());
}

fn pod_routes(own: &str) -> Routes {
    Routes::new(own).to_pods(options().cluster_cidr)
}

fn set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|n| (*n).to_owned()).collect()
}

#[test]
#[ignore = "needs root"]
fn connections_reach_endpoints_and_only_those() {
    let world = World::new();
    world.serve_tcp("a", 8080);
    world.serve_tcp("b", 8080);
    let mut kernel = KernelTable::default();
    assert_eq!(world.apply(&mut kernel, rules(web(&json!({})), &[A, B], &options())), Applied::Everything);
    for host in ["node", "out", "a"] {
        assert_eq!(world.answering(host, "10.96.0.5:80", 24), set(&["a", "b"]), "from {host}");
    }
    assert_eq!(world.answering("out", "10.90.0.21:30080", 24), set(&["a", "b"]));
    assert_eq!(world.answering("a", "10.90.0.21:30080", 24), set(&["a", "b"]));
    world.refused("node", "127.0.0.1:30080");
    world.refused("a", "10.96.0.5:81");
    world.refused("out", "10.96.0.5:81");
    world.refused("node", "10.96.0.5:81");
    // Pods see each other's addresses; external clients are masqueraded to the node's address.
    let seen: BTreeSet<String> = (0..24).map(|_| world.ask("a", "10.96.0.5:80").unwrap()).collect();
    assert!(seen.contains("b 10.244.1.2"), "{seen:?}");
    assert!(world.ask("out", "10.96.0.5:80").unwrap().ends_with("10.244.1.1"));

    assert_eq!(world.apply(&mut kernel, rules(web(&json!({})), &[B], &options())), Applied::Difference);
    assert_eq!(world.answering("out", "10.96.0.5:80", 24), set(&["b"]));
    assert_eq!(world.answering("b", "10.96.0.5:80", 4), set(&["b"]), "a pod reaches itself");
    world.apply(&mut kernel, rules(web(&json!({})), &[], &options()));
    for host in ["node", "out", "a"] {
        world.refused(host, "10.96.0.5:80");
    }
    world.refused("out", "10.90.0.21:30080");
    assert_eq!(world.apply(&mut kernel, rules(web(&json!({})), &[A], &options())), Applied::Difference);
    assert_eq!(world.answering("node", "10.96.0.5:80", 4), set(&["a"]));
    assert_eq!(world.apply(&mut kernel, rules(web(&json!({})), &[A], &options())), Applied::Nothing);
}

#[test]
#[ignore = "needs root"]
fn policies_and_preferences() {
    let world = World::new();
    world.serve_tcp("a", 8080);
    world.serve_tcp("b", 8080);
    let mut kernel = KernelTable::default();
    world.apply(
        &mut kernel,
        rules(web(&json!({"trafficDistribution": "PreferSameNode"})), &[A, B], &options()),
    );
    assert_eq!(world.answering("b", "10.96.0.5:80", 16), set(&["a"]));
    let flag = Options { prefer_same_node: true, ..options() };
    world.apply(&mut kernel, rules(web(&json!({})), &[A, B], &flag));
    assert_eq!(world.answering("b", "10.96.0.5:80", 16), set(&["a"]));
    world.apply(&mut kernel, rules(web(&json!({})), &[B], &flag));
    assert_eq!(world.answering("a", "10.96.0.5:80", 4), set(&["b"]));
    world.apply(&mut kernel, rules(web(&json!({"internalTrafficPolicy": "Local"})), &[A, B], &options()));
    assert_eq!(world.answering("b", "10.96.0.5:80", 16), set(&["a"]));

    let local = web(&json!({"externalTrafficPolicy": "Local"}));
    world.apply(&mut kernel, rules(local, &[A, B], &options()));
    assert_eq!(world.ask("out", "10.90.0.21:30080").unwrap(), "a 10.90.0.99", "the client's address is kept");

    world.apply(&mut kernel, rules(web(&json!({"sessionAffinity": "ClientIP"})), &[A, B], &options()));
    assert_eq!(world.answering("out", "10.96.0.5:80", 24).len(), 1, "a client stays with its endpoint");
}

#[test]
#[ignore = "needs root"]
fn session_affinity_outlasts_the_table() {
    let world = World::new();
    world.serve_tcp("a", 8080);
    world.serve_tcp("b", 8080);
    let sticky = |seconds: u32, options: &Options| {
        let config = json!({"clientIP": {"timeoutSeconds": seconds}});
        rules(web(&json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": config})), &[A, B], options)
    };
    let mut kernel = KernelTable::default();
    world.apply(&mut kernel, sticky(900, &options()));
    let first = world.answering("out", "10.96.0.5:80", 1);
    for round in 0..8 {
        kernel = KernelTable::default();
        for (why, table, expect) in [
            ("a restart", sticky(900, &options()), Applied::Everything),
            ("another timeout", sticky(600, &options()), Applied::Difference),
            (
                "other options",
                sticky(600, &Options { masquerade_pods: true, ..options() }),
                Applied::Everything,
            ),
        ] {
            assert_eq!(world.apply(&mut kernel, table), expect, "{why}");
            assert_eq!(world.answering("out", "10.96.0.5:80", 1), first, "{why}, round {round}");
        }
    }
    world.apply(&mut KernelTable::default(), sticky(30, &options()));
    let list = || Command::new("nft").args(["--json", "list", "ruleset"]).output().unwrap().stdout;
    let listed: Value = serde_json::from_slice(&world.inside("node", list)).unwrap();
    let sets = listed["nftables"].as_array().unwrap().iter();
    let left: Vec<u64> = sets.filter_map(|one| one["set"]["elem"][0]["elem"]["expires"].as_u64()).collect();
    assert!(matches!(left[..], [0..=30]), "a shorter timeout also applies to known clients: {left:?}");
}

#[test]
#[ignore = "needs root"]
fn load_balancers_drop_clients_outside_the_source_ranges() {
    let world = World::new();
    world.serve_tcp("a", 8080);
    world.ip(&format!("-n {} route add {BALANCED} via 10.90.0.21", world.name("out")));
    let mut kernel = KernelTable::default();
    let mut from = |ranges: &[&str]| {
        let spec = web(&json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ranges}));
        world.apply(&mut kernel, rules(spec, &[A], &options()));
        let [balanced, node_port] = [&format!("{BALANCED}:80"), "10.90.0.21:30080"]
            .map(|to| world.ask("out", to).map_err(|error| error.kind()));
        assert_eq!(balanced, node_port, "{ranges:?}");
        balanced
    };
    assert!(from(&[]).unwrap().starts_with("a "));
    assert!(from(&["198.51.100.0/24", "10.90.0.0/24"]).unwrap().starts_with("a "));
    assert_eq!(from(&["198.51.100.0/24"]), Err(std::io::ErrorKind::TimedOut));
}

#[test]
#[ignore = "needs root"]
fn traffic_leaving_the_cluster_is_masqueraded() {
    let world = World::new();
    world.serve_tcp("out", 8080);
    world.serve_tcp("b", 8080);
    let mut kernel = KernelTable::default();
    let masquerade = Options { masquerade_pods: true, ..options() };
    world.apply(&mut kernel, rules(web(&json!({})), &[A], &masquerade));
    assert_eq!(world.ask("a", "10.90.0.99:8080").unwrap(), "out 10.90.0.21");
    assert_eq!(world.ask("a", "10.244.1.3:8080").unwrap(), "b 10.244.1.2", "pods see each other's addresses");
    nft(&world, "flush ruleset");
    world.apply(&mut kernel, pod_table(&masquerade));
    assert_eq!(
        world.ask("a", "10.90.0.99:8080").unwrap(),
        "out 10.90.0.21",
        "also without rules for Services"
    );
}

#[test]
#[ignore = "needs root"]
fn stale_udp_connections_end() {
    let world = World::new();
    world.serve_udp("a", 8080);
    world.serve_udp("b", 8080);
    let spec = || json!({"clusterIP": "10.96.0.5", "ports": [{"port": 53, "protocol": "UDP"}]});
    let mut kernel = KernelTable::default();
    let client = world.inside("out", || UdpSocket::bind("0.0.0.0:5353").unwrap());
    client.set_read_timeout(Some(WAIT)).unwrap();
    let ask = || {
        client.send_to(b"?", "10.96.0.5:53").unwrap();
        let mut buffer = [0; 64];
        client.recv(&mut buffer).map(|n| String::from_utf8_lossy(&buffer[..n]).into_owned())
    };
    world.apply(&mut kernel, rules(spec(), &[A], &options()));
    assert_eq!(ask().unwrap(), "a");
    let draining = ruleset(spec(), &[A_TERMINATING, B], &options()).frontends;
    assert_eq!(clean_node(&world, &draining), 0, "a terminating endpoint keeps its flows while it serves");
    let second = ruleset(spec(), &[B], &options());
    world.apply(&mut kernel, second.table);
    assert_eq!(ask().unwrap(), "a", "the kernel remembers the connection");
    assert_eq!(clean_node(&world, &second.frontends), 1);
    assert_eq!(ask().unwrap(), "b");
    assert_eq!(clean_node(&world, &second.frontends), 0, "a live one is left alone");
    assert_eq!(
        clean_node(&world, &Frontends::default().changed_since(&second.frontends)),
        1,
        "the Service is deleted"
    );
}

#[test]
#[ignore = "needs root"]
fn a_connection_without_a_reply_moves_to_another_endpoint() {
    let (world, mut kernel) = (World::new(), KernelTable::default());
    world.serve_tcp("b", 8080);
    let _listener = world.inside("a", || TcpListener::bind("0.0.0.0:8080").unwrap());
    world.apply(&mut kernel, rules(web(&json!({})), &[A], &options()));
    let _answered = world.inside("out", || TcpStream::connect("10.96.0.5:80").unwrap());
    // The endpoint falls silent, like a host without power.
    let silence = "add table ip t; add chain ip t c { type filter hook input priority 0; policy drop; }";
    assert!(world.inside("a", || Command::new("nft").arg(silence).status().unwrap()).success());
    let client = world.inside("out", || {
        let client = socket(
            AddressFamily::Inet,
            SockType::Stream,
            SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC,
            None,
        )
        .unwrap();
        assert_eq!(connect(client.as_raw_fd(), &SockaddrIn::new(10, 96, 0, 5, 80)), Err(Errno::EINPROGRESS));
        TcpStream::from(client)
    });
    let next = ruleset(web(&json!({})), &[B], &options());
    world.apply(&mut kernel, next.table);
    assert_eq!(clean_node(&world, &next.frontends), 1, "the answered connection stays");
    // The client repeats its SYN after a second.
    client.set_nonblocking(false).unwrap();
    client.set_read_timeout(Some(WAIT * 10)).unwrap();
    let mut name = [0];
    (&client).read_exact(&mut name).unwrap();
    assert_eq!(&name, b"b");
}

#[test]
#[ignore = "needs root"]
fn terminating_endpoints_serve_under_local_policies() {
    let (world, mut kernel) = (World::new(), KernelTable::default());
    world.serve_tcp("a", 8080);
    world.serve_tcp("b", 8080);
    world.ip(&format!("-n {} route add {BALANCED} via 10.90.0.21", world.name("out")));
    world.ip(&format!("-n {} route add {BALANCED} dev eth0", world.name("node")));
    let spec = web(
        &json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local"}),
    );
    let (balancer, node_port, cluster_ip) = (&*format!("{BALANCED}:80"), "10.90.0.21:30080", "10.96.0.5:80");
    let mut check = |endpoints: &[(&str, &str)], ways: &[(&str, &str, &str)]| {
        world.apply(&mut kernel, rules(spec.clone(), endpoints, &options()));
        for (from, to, expect) in ways {
            assert_eq!(world.answering(from, to, 8), set(&[expect]), "{endpoints:?}: {from} to {to}");
        }
    };
    let local =
        [("out", balancer, "a"), ("out", node_port, "a"), ("b", cluster_ip, "a"), ("node", cluster_ip, "a")];
    check(&[A_TERMINATING, B], &local);
    check(&[A_TERMINATING], &local);
    // Pods and hosts of the cluster are not external: they prefer a ready endpoint anywhere.
    let inside = |expect| [("a", balancer, expect), ("a", node_port, expect), ("node", balancer, expect)];
    check(&[A_TERMINATING, B], &inside("b"));
    check(&[B_TERMINATING], &inside("b"));
}

#[test]
#[ignore = "needs root"]
fn a_flushed_or_replaced_table_is_restored() {
    let world = World::new();
    let mut kernel = KernelTable::default();
    world.apply(&mut kernel, rules(web(&json!({})), &[A], &options()));
    let check = |kernel: &mut KernelTable| world.inside("node", || kernel.check());
    nft(&world, "add table ip other; add chain ip other services; add rule ip other services accept");
    assert!(check(&mut kernel));
    let saved_copy = "delete table ip kube-proxy; add table ip kube-proxy; add chain ip kube-proxy services; \
        add rule ip kube-proxy services accept";
    for commands in ["flush table ip kube-proxy", saved_copy, "flush ruleset"] {
        nft(&world, commands);
        assert!(!check(&mut kernel), "{commands}");
        assert_eq!(world.apply(&mut kernel, rules(web(&json!({})), &[A], &options())), Applied::Everything);
        assert!(check(&mut kernel));
    }
}

#[test]
#[ignore = "needs root"]
fn a_forward_chain_with_a_drop_policy_is_detected() {
    let world = World::new();
    let drops = || world.inside("node", || wait(drops_forwarded()));
    assert!(!drops());
    // The same chain as `iptables -P FORWARD` creates.
    for (policy, expect) in [("drop", true), ("accept", false)] {
        let chain = format!("{{ type filter hook forward priority 0; policy {policy}; }}");
        nft(&world, &format!("add table ip filter; add chain ip filter FORWARD {chain}"));
        assert_eq!(drops(), expect, "{policy}");
    }
}

#[test]
#[ignore = "needs root"]
fn routes_follow_the_nodes() {
    let world = World::new();
    world.ip(&format!("-n {} route del 10.96.0.0/12 dev eth0", world.name("node")));
    let node = |name: &str, cidr: &str, address: &str| {
        let node = json!({"metadata": {"name": name}, "spec": {"podCIDR": cidr},
            "status": {"addresses": [{"type": "InternalIP", "address": address}]}});
        Arc::new(serde_json::from_value(node).unwrap())
    };
    let nodes = [node("node", "10.244.1.0/24", "10.90.0.21"), node("other", "10.244.2.0/24", "10.90.0.99")];
    let sync = |count: usize| {
        let services = Some("10.96.0.0/12".parse().unwrap());
        world.inside("node", || wait(pod_routes("node").to_services(services).sync(&nodes[..count])).unwrap())
    };
    let routes = || {
        let output = Command::new("ip").args(["-n", &world.name("node"), "route"]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(sync(2), 2);
    assert!(routes().contains("10.244.2.0/24 via 10.90.0.99 dev eth0 proto 213"), "{}", routes());
    assert!(routes().contains("10.96.0.0/12 dev eth0 proto 213"), "{}", routes());
    assert_eq!(sync(2), 0, "{}", routes());
    assert_eq!(sync(1), 1);
    assert!(!routes().contains("10.244.2.0/24"), "{}", routes());
    assert!(routes().contains("10.244.1.0/24 dev cni0"), "others' routes are left alone: {}", routes());
    world.ip(&format!("-n {} route add 10.244.2.0/24 via 10.244.2.0 dev eth0 onlink", world.name("node")));
    assert_eq!(sync(2), 0, "{}", routes());
}

/// Two nodes with a router between them that has no routes to pods. Each node has one pod, with an MTU of
/// 1500.
#[test]
#[ignore = "needs root"]
fn pods_are_reached_across_routers() {
    let world = World::of(&["one", "two", "router", "a", "b"]);
    let hosts = [("one", 1), ("two", 2)];
    for ((host, number), pod) in hosts.into_iter().zip(["a", "b"]) {
        let (address, gateway) = (format!("10.9{number}.0.1/24"), format!("10.9{number}.0.254/24"));
        world.link(host, "eth0", &address, "router", &format!("to{host}"), Some(&gateway));
        world.ip(&format!("-n {} route add default via 10.9{number}.0.254", world.name(host)));
        let (address, gateway) = (format!("10.244.{number}.7/24"), format!("10.244.{number}.1/24"));
        world.link(pod, "eth0", &address, host, "veth", Some(&gateway));
        world.ip(&format!("-n {} route add default via 10.244.{number}.1", world.name(pod)));
        // GSO is off: a veth passes unsegmented packets whatever its MTU.
        world.ip(&format!("-n {} link set eth0 gso_max_segs 1", world.name(pod)));
        let table = rules(web(&json!({})), &[], &options());
        world.inside(host, || wait(KernelTable::default().apply(table)).unwrap());
    }
    for host in ["one", "two", "router"] {
        world.inside(host, || std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap());
    }
    // As in a cloud, larger packets to this node are dropped without an ICMP message.
    world.ip(&format!("-n {} link set eth0 mtu 1400", world.name("two")));
    let nodes = hosts.map(|(host, number)| {
        let address = json!([{"type": "InternalIP", "address": format!("10.9{number}.0.1")}]);
        let node = json!({"metadata": {"name": host}, "spec": {"podCIDR": format!("10.244.{number}.0/24")},
            "status": {"addresses": address}});
        Arc::new(serde_json::from_value(node).unwrap())
    });
    // A node that has just joined sees other Nodes before its own.
    assert_eq!(world.inside("one", || wait(pod_routes("one").sync(&nodes[1..]))).unwrap(), 1);
    for (host, changes) in [("one", 0), ("two", 1)] {
        assert_eq!(world.inside(host, || wait(pod_routes(host).sync(&nodes))).unwrap(), changes);
        assert_eq!(world.inside(host, || wait(pod_routes(host).sync(&nodes))).unwrap(), 0);
    }
    world.serve_tcp("b", 80);
    // The node's own traffic comes from its overlay address, so that the reply returns through the overlay.
    assert_eq!(world.ask("one", "10.244.2.7:80").unwrap(), "b 10.244.1.0");
    for (from, address, to) in [("a", "10.244.1.7:81", "b"), ("b", "10.244.2.7:81", "a")] {
        let listener = world.inside(from, || TcpListener::bind(address).unwrap());
        std::thread::spawn(move || listener.accept().unwrap().0.write_all(&vec![b'x'; 1 << 20]));
        let received = world.ask(to, address).map(|text| text.len()).map_err(|error| error.kind());
        assert_eq!(received, Ok(1 << 20), "from {from} to {to}");
    }
    // A network plugin takes over.
    world.inside("one", || wait(Routes::new("one").sync(&nodes))).unwrap();
    assert!(world.inside("one", || nix::net::if_::if_nametoindex("trireme-vxlan")).is_err());
}

//! The hosts' own ports, and the ways into the pod network.

use std::net::UdpSocket;
use std::process::Command;
use std::sync::Arc;

use clap::Parser;
use meta::network::Family;
use proxy::{
    Config, Flags, HostSources, Hosts, KernelTable, NodeView, Options, Routes, Tunnel, Tunnels, guard, plan,
    pod_table,
};
use serde_json::{Value, json};

use crate::world::{WAIT, World, wait};

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    flags: Flags,
}

/// The configuration of a dual-stack cluster with these flags.
pub(crate) fn flags(words: &[&str]) -> Flags {
    let ranges =
        ["", "--cluster-cidr=10.244.0.0/16,fd00:244::/56", "--service-cluster-ip-range=10.96.0.0/12"];
    Cli::parse_from(ranges.iter().chain(words)).flags
}

pub(crate) fn config(words: &[&str]) -> Config {
    Config::new(flags(words)).unwrap()
}

/// Applies the rules of a worker with these flags. The master has 10.90.0.99, and the Service leads to port 8080 of `a`.
fn apply(world: &World, flags: &[&str], spec: &Value) {
    let config = config(flags);
    let other = json!({"metadata": {"name": "other"}, "spec": {"podCIDR": "10.244.2.0/24"},
        "status": {"addresses": [{"type": "InternalIP", "address": "10.90.0.22"}]}});
    let nodes = [Arc::new(serde_json::from_value(other).unwrap())];
    let sources = HostSources {
        nodes: &nodes,
        masters: vec![[10, 90, 0, 99].into()],
        local: [[10, 90, 0, 21].into()].into(),
        ..HostSources::default()
    };
    let node = NodeView { hosts: Hosts::new(&config, sources), ..NodeView::default() };
    let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
        "endpoints": [{"addresses": ["10.244.1.2"], "nodeName": node.name}], "ports": [{"port": 8080, "protocol": spec["ports"][0]["protocol"]}]});
    let slices = [Arc::new(serde_json::from_value(slice).unwrap())];
    let services =
        [Arc::new(serde_json::from_value(json!({"metadata": {"name": "web"}, "spec": spec})).unwrap())];
    for family in Family::ALL {
        let masquerade_pods = flags.contains(&"--masquerade-pods");
        let options = Options {
            family,
            cluster_cidr: family.network("10.244.0.0/16"),
            masquerade_pods,
            ..Options::default()
        };
        let is_proxy = !flags.contains(&"--proxy-services=false");
        let mut table =
            if is_proxy { plan(&services, &slices, &node, &options).table } else { pod_table(&options) };
        guard(&mut table, &config, &node.hosts);
        world.apply(&mut KernelTable::default(), table);
    }
}

/// A host, a source address, a destination, and the datagram.
type Datagram<'a> = (&'a str, &'a str, &'a str, &'a [u8]);

/// Whether a datagram arrives. The `control` is sent after it and must arrive, so that no timeout decides.
fn arrives(world: &World, receiver: &UdpSocket, datagram: Datagram<'_>, control: Datagram<'_>) -> bool {
    let receive = || {
        let mut buffer = [0; 16];
        let length = receiver.recv(&mut buffer).expect("the control arrives");
        buffer[..length] == *datagram.3
    };
    for (host, from, to, bytes) in [datagram, control] {
        world.inside(host, || UdpSocket::bind((from, 0)).unwrap().send_to(bytes, to).unwrap());
    }
    receive() && !receive()
}

fn receiver(world: &World, host: &str, port: u16) -> UdpSocket {
    let socket = world.inside(host, || UdpSocket::bind(("0.0.0.0", port)).unwrap());
    socket.set_read_timeout(Some(WAIT)).unwrap();
    socket
}

#[test]
#[ignore = "needs root"]
fn neither_a_service_nor_a_host_port_takes_a_port_of_a_host() {
    let world = World::new();
    for (host, port) in [("a", 8080), ("b", 8080), ("node", 22), ("node", 6443), ("out", 22)] {
        world.serve_tcp(host, port);
    }
    world.ip(&format!("-n {} route add default via 10.90.0.21", world.name("out")));
    // The CNI plugin portmap makes such rules.
    for hook in ["prerouting", "output"] {
        let rules = format!(
            "add table ip nat; add chain ip nat {hook} {{ type nat hook {hook} priority -100; }}; \
             add rule ip nat {hook} fib daddr type local tcp dport {{ 22, 6443 }} dnat to 10.244.1.3:8080"
        );
        assert!(world.inside("node", || Command::new("nft").arg(&rules).status().unwrap()).success());
    }
    let spec = json!({"clusterIP": "10.96.0.5", "externalIPs": ["10.90.0.21", "10.90.0.99", "192.0.2.1"],
        "ports": [{"port": 22, "nodePort": 22, "protocol": "TCP"}]});
    apply(&world, &[], &spec);
    for (from, to, expect) in [
        ("out", "10.90.0.21:22", "node"),
        ("node", "10.90.0.21:22", "node"),
        ("node", "127.0.0.1:6443", "node"),
        ("node", "10.90.0.99:22", "out"),
        ("b", "10.90.0.99:22", "out"),
        ("out", "192.0.2.1:22", "a"),
        ("node", "10.96.0.5:22", "a"),
        ("out", "10.90.0.21:6443", "b"),
    ] {
        assert_eq!(world.answering(from, to, 1), [expect.to_owned()].into(), "{from} to {to}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_neighbor_reaches_only_published_ports() {
    let world = World::new();
    world.serve_tcp("out", 80);
    world.ip(&format!("-n {} route add default via 10.90.0.21", world.name("out")));
    for address in ["10.90.0.98", "10.244.9.9", "10.244.2.9"] {
        world.ip(&format!("-n {} address add {address}/32 dev lo", world.name("out")));
    }
    world.ip(&format!("-n {} route add default via 10.90.0.99", world.name("node")));
    let pod = receiver(&world, "a", 8080);
    let spec = json!({"clusterIP": "10.96.0.5", "externalIPs": ["192.0.2.1"],
        "ports": [{"port": 80, "nodePort": 30080, "protocol": "UDP"}]});
    let ways = [
        ("neighbor", "10.90.0.98", "10.244.1.2:8080"),
        ("cluster-ip", "10.90.0.98", "10.96.0.5:80"),
        ("no-pod", "10.244.9.9", "10.244.1.2:8080"),
        ("master", "10.90.0.99", "10.244.1.2:8080"),
        ("pod", "10.244.2.9", "10.244.1.2:8080"),
        ("as-pod", "10.244.9.9", "10.90.0.21:30080"),
        ("node-port", "10.90.0.98", "10.90.0.21:30080"),
        ("external-ip", "10.90.0.98", "192.0.2.1:80"),
    ];
    let wireguard = "--pod-tunnel=wireguard";
    let auto = "--pod-tunnel=auto";
    let all = "neighbor cluster-ip no-pod master pod as-pod node-port external-ip";
    for (flags, expect) in [
        ([wireguard, "--masquerade-pods"], "node-port external-ip"),
        ([wireguard, "--masquerade-pods=false"], "as-pod node-port external-ip"),
        ([wireguard, "--standby-pod-tunnel=auto"], "master pod as-pod node-port external-ip"),
        ([wireguard, "--standby-pod-tunnel=vxlan"], "as-pod node-port external-ip"),
        ([wireguard, "--trusted-interfaces=eth*"], all),
        (["--pod-tunnel=vxlan", "--masquerade-pods"], "node-port external-ip"),
        ([auto, "--masquerade-pods"], "master pod node-port external-ip"),
        ([auto, "--masquerade-pods=false"], "master pod as-pod node-port external-ip"),
        ([auto, "--manage-routes=false"], all),
        ([auto, "--trusted-interfaces=eth0"], all),
        // The table of the previous row stays, as that of another proxy.
        ([auto, "--proxy-services=false"], "master pod as-pod node-port external-ip"),
        ([wireguard, "--proxy-services=false"], "as-pod node-port external-ip"),
    ] {
        apply(&world, &flags, &spec);
        world.ask("a", "10.90.0.99:80").expect("a pod reaches the outside");
        let control: Datagram<'_> = ("b", "10.244.1.3", "10.96.0.5:80", b"control");
        let open =
            ways.iter().filter(|(_, from, to)| arrives(&world, &pod, ("out", from, to, b"test"), control));
        assert_eq!(open.map(|(name, ..)| *name).collect::<Vec<_>>().join(" "), expect, "{flags:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn without_its_routes_nothing_passes_beside_wireguard() {
    let world = World::new();
    for address in ["10.90.0.22", "10.244.2.2"] {
        world.ip(&format!("-n {} address add {address}/32 dev eth0", world.name("out")));
    }
    // With this, all packets wait for the same neighbor, and keep their order.
    for network in ["default", "10.90.0.22"] {
        world.ip(&format!("-n {} route add {network} via 10.90.0.99", world.name("node")));
    }
    world.ip(&format!("-n {} route add default via 10.90.0.21", world.name("out")));
    let out = receiver(&world, "out", 53);
    let ways = [("a", "10.90.0.22:53"), ("a", "10.244.2.2:53"), ("node", "10.90.0.22:53")];
    for (tunnel, expect) in
        [("--pod-tunnel=auto", [true; 3]), ("--pod-tunnel=wireguard", [false, false, true])]
    {
        apply(&world, &[tunnel, "--masquerade-pods"], &json!({}));
        let found = ways.map(|(host, to)| {
            arrives(
                &world,
                &out,
                (host, "0.0.0.0", to, b"test"),
                (host, "0.0.0.0", "10.90.0.99:53", b"control"),
            )
        });
        assert_eq!(found, expect, "{tunnel}");
    }
}

#[test]
#[ignore = "needs root"]
fn only_hosts_send_into_the_overlay() {
    let world = World::new();
    world.ip(&format!("-n {} address add 10.90.0.98/24 dev eth0", world.name("out")));
    apply(&world, &["--masquerade-pods"], &json!({}));
    let node = receiver(&world, "node", 4789);
    let master = receiver(&world, "out", 4789);
    let [ours, other] = [213, 1].map(|identifier| [8, 0, 0, 0, 0, 0, identifier, 0]);
    for (host, from, to, socket, expect) in [
        ("out", "10.90.0.99", "10.90.0.21:4789", &node, true),
        ("node", "10.90.0.21", "10.90.0.99:4789", &master, true),
        ("out", "10.90.0.98", "10.90.0.21:4789", &node, false),
        ("a", "10.244.1.2", "10.90.0.21:4789", &node, false),
        ("a", "10.244.1.2", "10.244.1.1:4789", &node, false),
        ("a", "10.244.1.2", "10.90.0.99:4789", &master, false),
    ] {
        assert_eq!(
            arrives(&world, socket, (host, from, to, &ours), (host, from, to, &other)),
            expect,
            "{from} to {to}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn a_pod_does_not_reach_the_loopback_addresses_of_its_node() {
    let world = World::new();
    for host in ["a", "node"] {
        world.inside(host, || std::fs::write("/proc/sys/net/ipv4/conf/all/route_localnet", "1").unwrap());
    }
    world.ip(&format!("-n {} address flush dev lo", world.name("a")));
    let node = receiver(&world, "node", 53);
    let control: Datagram<'_> = ("a", "10.244.1.2", "10.244.1.1:53", b"control");
    let is_open = || arrives(&world, &node, ("a", "10.244.1.2", "127.0.0.1:53", b"test"), control);
    assert!(is_open());
    apply(&world, &[], &json!({}));
    assert!(!is_open());
}

/// A second link stands for the tunnel. The rules drop a reply that leaves beside it.
#[test]
#[ignore = "needs root"]
fn with_wireguard_and_a_strict_reverse_path_filter_a_node_reaches_node_ports() {
    let world = World::new();
    world.serve_tcp("a", 8080);
    world.link("node", "trireme-wg", "10.244.1.0/32", "out", "tunnel", Some("10.244.2.0/16"));
    let strict = "cd /proc/sys/net/ipv4/conf; echo 0 >all/rp_filter; echo 1 >eth0/rp_filter";
    let other = "ip address flush dev eth0; ip address add 10.90.0.22/24 dev eth0; cd /proc/sys/net/ipv4/conf; \
                 echo 1 >eth0/rp_filter; echo 2 >tunnel/rp_filter";
    for (host, commands) in [("node", strict), ("out", other)] {
        assert_eq!(world.output(host, &format!("set -e; {commands}; echo done")), "done");
    }
    let other = json!({"metadata": {"name": "other"}, "status": {"addresses": [{"type": "InternalIP", "address": "10.90.0.22"}]}});
    let nodes = [Arc::new(serde_json::from_value(other).unwrap())];
    // A folder is no key, so the sync ends before it needs WireGuard's programs.
    let folder = tempfile::tempdir().unwrap();
    let sync = |active| {
        let tunnels = Tunnels { active, key_file: folder.path().into(), ..Tunnels::default() };
        let mut routes = Routes::new("node").to_pods("10.244.0.0/16".parse()).through(tunnels);
        world.inside("node", || wait(routes.sync(&nodes)))
    };
    for (policy, expect) in [("Local", "a 10.90.0.22"), ("Cluster", "a 10.244.1.1")] {
        let error = sync(Tunnel::Wireguard).unwrap_err().to_string();
        assert!(error.contains("cannot use the WireGuard key"), "{error}");
        let spec = json!({"type": "NodePort", "clusterIP": "10.96.0.5", "externalTrafficPolicy": policy,
            "ports": [{"port": 80, "nodePort": 30080, "protocol": "TCP"}]});
        apply(&world, &["--pod-tunnel=wireguard", "--trusted-interfaces=trireme-wg"], &spec);
        assert_eq!(world.ask("out", "10.90.0.21:30080").expect(policy), expect);
    }
    assert_eq!(world.output("node", "cat /proc/sys/net/ipv4/conf/eth0/rp_filter"), "1");
    assert_eq!(world.output("node", "ip rule show priority 212").lines().count(), 1);
    sync(Tunnel::None).unwrap();
    assert_eq!(world.output("node", "ip rule show priority 212"), "");
}

//! Reloads of the firewall and restarts of the proxy, while forbidden packets arrive without pause.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use meta::network::Family;
use nix::sched::{CloneFlags, unshare};
use proxy::{Backstop, Hosts, KernelTable, LocalNode, NodeView, Options, guard, plan, plan_policies};
use serde_json::{Value, json};

use crate::guard::{config, flags};
use crate::world::{WAIT, World, wait};

/// The sender, the receiver and its address. A policy isolates pod `a`, and `out` is no host of the cluster.
const FORBIDDEN: [(&str, &str, &str); 6] = [
    ("b", "a", "10.244.1.2:7001"),
    ("a", "out", "10.90.0.99:7002"),
    ("a", "node", "10.90.0.21:7003"),
    ("out", "b", "10.244.1.3:7004"),
    ("b", "a", "[fd00:244:0:1::2]:7005"),
    ("a", "node", "[fd00:244:0:1::1]:7006"),
];
const ALLOWED: (&str, &str, &str) = ("b", "out", "10.90.0.99:7000");
const LISTING: &str = "iptables-legacy --wait -t security -S; ip6tables-legacy --wait -t security -S";

fn read<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).unwrap())
}

fn shell(world: &World, host: &str, commands: &str) {
    assert_eq!(world.output(host, &format!("set -e; {commands}; echo done")), "done", "{commands}");
}

fn dual_stack() -> World {
    let world = World::new();
    world.ip(&format!("-n {} route add 10.244.1.0/24 via 10.90.0.21", world.name("out")));
    for (host, device, number) in [("node", "cni0", 1), ("a", "eth0", 2), ("b", "eth0", 3)] {
        shell(&world, host, &format!("ip address add fd00:244:0:1::{number}/64 dev {device}"));
    }
    shell(&world, "node", "echo 1 >/proc/sys/net/bridge/bridge-nf-call-ip6tables");
    world
}

fn apply_guards(world: &World) {
    for family in Family::ALL {
        let options = Options { family, ..Options::default() };
        let mut table = plan(&[], &[], &NodeView::default(), &options).table;
        guard(&mut table, &config(&[]), &Hosts::default());
        world.apply(&mut KernelTable::default(), table);
    }
}

fn apply_policies(world: &World) {
    let policies = [read(json!({"metadata": {"name": "p", "namespace": "default"},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}}))];
    let pods =
        [read(json!({"metadata": {"name": "a", "namespace": "default"}, "spec": {"nodeName": "node"},
        "status": {"podIP": "10.244.1.2", "podIPs": [{"ip": "10.244.1.2"}, {"ip": "fd00:244:0:1::2"}]}}))];
    for family in Family::ALL {
        let here = LocalNode { family, name: "node".into(), ..LocalNode::default() };
        world.apply(&mut KernelTable::default(), plan_policies(&policies, &pods, &[], &here));
    }
}

fn sync(world: &World, backstop: &mut Backstop, has_policies: Option<bool>) {
    world.inside("node", || wait(backstop.sync(has_policies))).unwrap();
}

/// Does what a starting proxy does, and returns its backstop.
fn start(world: &World) -> Backstop {
    let mut backstop = Backstop::new(&config(&[]));
    sync(world, &mut backstop, None);
    apply_guards(world);
    apply_policies(world);
    sync(world, &mut backstop, Some(true));
    backstop
}

/// A sender and its receiver.
fn sockets(world: &World, (from, to, address): (&str, &str, &str)) -> (UdpSocket, UdpSocket) {
    let any = if address.starts_with('[') { "[::]:0" } else { "0.0.0.0:0" };
    let sender = world.inside(from, || UdpSocket::bind(any).unwrap());
    sender.connect(address).unwrap();
    sender.set_nonblocking(true).unwrap();
    (sender, world.inside(to, || UdpSocket::bind(address).unwrap()))
}

/// Whether a datagram arrives within the `time`. The first ones may wait for a neighbor's address.
fn passes(world: &World, way: (&str, &str, &str), time: Duration) -> bool {
    let (sender, receiver) = sockets(world, way);
    receiver.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    let started = Instant::now();
    while started.elapsed() < time {
        let _ = sender.send(b"test");
        if receiver.recv(&mut [0; 8]).is_ok() {
            return true;
        }
    }
    false
}

fn is_open(world: &World) -> bool {
    passes(world, ALLOWED, WAIT)
}

fn is_closed(world: &World) -> bool {
    !passes(world, ALLOWED, WAIT / 20)
}

/// The addresses of [`FORBIDDEN`] that a datagram reaches during the `work`.
fn reached_during(world: &World, work: impl FnOnce() + Send) -> Vec<&'static str> {
    let pairs = FORBIDDEN.map(|way| sockets(world, way));
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                pairs.iter().for_each(|(sender, _)| _ = sender.send(b"test"));
            }
        });
        let outcome = scope.spawn(work).join();
        is_done.store(true, Ordering::Relaxed);
        outcome.unwrap();
    });
    let has_datagram = |receiver: &UdpSocket| {
        receiver.set_nonblocking(true).unwrap();
        receiver.recv(&mut [0; 8]).is_ok()
    };
    let reached = FORBIDDEN.iter().zip(&pairs).filter(|(_, (_, receiver))| has_datagram(receiver));
    reached.map(|((.., address), _)| *address).collect()
}

#[test]
#[ignore = "needs root"]
fn no_forbidden_packet_passes_during_reloads_and_restarts() {
    let world = dual_stack();
    for way in FORBIDDEN {
        assert!(passes(&world, way, WAIT * 2), "{way:?}");
    }
    apply_guards(&world);
    apply_policies(&world);
    let flush = || shell(&world, "node", "nft flush ruleset");
    let without_backstop = reached_during(&world, || {
        flush();
        assert!(is_open(&world));
        apply_guards(&world);
        apply_policies(&world);
    });
    assert_eq!(without_backstop, FORBIDDEN.map(|(.., address)| address));

    let mut backstop = start(&world);
    let reached = reached_during(&world, || {
        for round in 0..10 {
            flush();
            let mut restorations = [apply_guards, apply_policies];
            restorations.rotate_left(round % 2);
            for restore in restorations {
                sync(&world, &mut backstop, Some(true));
                assert!(is_closed(&world));
                restore(&world);
            }
            sync(&world, &mut backstop, Some(true));
            assert!(is_open(&world));
            // In every other round, the flush comes while no proxy runs.
            if round % 2 == 1 {
                flush();
            }
            backstop = start(&world);
        }
    });
    assert_eq!(reached, [""; 0]);
    assert!(is_open(&world));
}

/// Runs `test` where iptables-legacy fails, and nft claims a version. Only that thread and its children see these mounts.
fn without_legacy(version: &str, test: impl FnOnce() + Send) {
    let folder = tempfile::tempdir().unwrap();
    let script = format!(
        r#"mount --make-rprivate /
        nft=$(command -v nft); cp "$nft" real
        printf '#!/bin/sh\n[ "$1" = --version ] && echo "nftables v{version} (Name)" || exec %s/real "$@"\n' "$PWD" >nft
        chmod +x nft; mount --bind nft "$nft"; mount --bind /bin/false "$(command -v iptables-legacy)""#
    );
    std::thread::scope(|scope| {
        scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNS).expect("this test needs root");
            let status = Command::new("sh").args(["-ec", &script]).current_dir(&folder).status();
            assert!(status.unwrap().success());
            test();
        });
    });
}

#[test]
#[ignore = "needs root"]
fn without_iptables_legacy_no_forbidden_packet_passes_while_the_proxy_runs() {
    without_legacy("1.0.9", || {
        let world = dual_stack();
        let mut backstop = start(&world);
        let reached = reached_during(&world, || {
            for _ in 0..3 {
                shell(&world, "node", "nft flush ruleset");
                sync(&world, &mut backstop, Some(true));
                assert!(is_closed(&world));
                apply_guards(&world);
                apply_policies(&world);
                sync(&world, &mut backstop, Some(true));
                assert!(is_open(&world));
            }
        });
        assert_eq!(reached, [""; 0]);
        shell(&world, "node", "nft flush ruleset");
        assert!(passes(&world, ("out", "node", "10.90.0.21:7000"), WAIT));
        drop(backstop);
        assert!(is_open(&world), "an earlier release, which marks nothing, finds no drop");
    });
}

#[test]
#[ignore = "needs root"]
fn without_iptables_legacy_a_saved_ruleset_loads_after_a_flush() {
    without_legacy("1.0.9", || {
        let world = dual_stack();
        let mut backstop = start(&world);
        let folder = tempfile::tempdir().unwrap();
        let saved = folder.path().join("nftables.conf").display().to_string();
        shell(&world, "node", "nft add table inet firewall");
        shell(&world, "node", &format!("(echo flush ruleset; nft list ruleset) >{saved}; nft flush ruleset"));
        apply_guards(&world);
        apply_policies(&world);
        sync(&world, &mut backstop, Some(true));
        shell(&world, "node", &format!("nft -f {saved}; nft list table inet firewall >/dev/null"));
        sync(&world, &mut backstop, Some(true));
        assert!(is_open(&world));
        shell(&world, "node", "nft flush ruleset");
        assert!(is_closed(&world));
    });
}

#[test]
#[ignore = "needs root"]
fn without_iptables_legacy_an_old_nft_gets_no_table_that_it_cannot_list() {
    without_legacy("1.0.6", || {
        let world = dual_stack();
        apply_guards(&world);
        let mut backstop = Backstop::new(&config(&[]));
        assert!(world.inside("node", || wait(backstop.sync(Some(false)))).is_err());
        assert!(!world.output("node", "nft list ruleset").contains("owner"));
    });
}

#[test]
#[ignore = "needs root"]
fn a_hosts_packets_for_services_do_not_leave_it_during_a_reload() {
    let world = dual_stack();
    let way = ("node", "out", "10.96.0.5:7000");
    shell(&world, "out", "ip address add 10.96.0.5 dev eth0");
    start(&world);
    assert!(passes(&world, way, WAIT), "no Service has this address");
    shell(&world, "node", "nft flush ruleset");
    assert!(!passes(&world, way, WAIT / 20));
}

#[test]
#[ignore = "needs root"]
fn a_closed_host_is_reached_and_opens_once_it_knows_that_it_has_no_policies() {
    let world = dual_stack();
    let mut backstop = start(&world);
    shell(&world, "node", "nft flush ruleset");
    assert!(passes(&world, ("out", "node", "10.90.0.21:7000"), WAIT));
    assert!(passes(&world, ("node", "node", "10.244.1.1:7000"), WAIT));
    apply_guards(&world);
    sync(&world, &mut backstop, None);
    assert!(is_closed(&world));
    sync(&world, &mut backstop, Some(false));
    assert!(is_open(&world));
}

/// Applies the rules of a host that masquerades pods, and leads the node port 30080 to `b`.
fn apply_translations(world: &World) {
    let services = [read(json!({"metadata": {"name": "web"}, "spec": {"type": "NodePort",
        "clusterIP": "10.96.0.5", "ports": [{"port": 80, "nodePort": 30080}]}}))];
    let slices = [read(json!({"metadata": {"labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4", "endpoints": [{"addresses": ["10.244.1.3"]}], "ports": [{"port": 8080}]}))];
    let cluster_cidr = Family::V4.network("10.244.0.0/16");
    let options = Options { cluster_cidr, masquerade_pods: true, ..Options::default() };
    let mut table = plan(&services, &slices, &NodeView::default(), &options).table;
    guard(&mut table, &config(&[]), &Hosts::default());
    world.apply(&mut KernelTable::default(), table);
}

/// The two ends of a connection to `address`, which must lead to port 8080 of `to`.
fn connection(world: &World, from: &str, to: &str, address: &str) -> [TcpStream; 2] {
    let listener = world.inside(to, || TcpListener::bind("0.0.0.0:8080").unwrap());
    let client = world.inside(from, || TcpStream::connect_timeout(&address.parse().unwrap(), WAIT).unwrap());
    [client, listener.accept().unwrap().0]
}

#[test]
#[ignore = "needs root"]
fn connections_through_nat_go_on_after_a_reload_while_the_switch_is_on() {
    for is_on in [true, false] {
        let world = dual_stack();
        let mut backstop = start(&world);
        apply_translations(&world);
        let connections = [
            connection(&world, "out", "b", "10.90.0.21:30080"),
            connection(&world, "node", "b", "10.90.0.21:30080"),
            connection(&world, "b", "out", "10.90.0.99:8080"),
        ];
        shell(&world, "node", "nft flush ruleset");
        if !is_on {
            shell(&world, "node", "echo / >/proc/net/xt_recent/trireme-ip");
        }
        for mut end in connections.iter().flatten() {
            end.write_all(b"x").unwrap();
        }
        world.refused("out", "10.90.0.21:7000");
        world.refused("node", "127.0.0.1:7000");
        apply_translations(&world);
        sync(&world, &mut backstop, Some(false));
        let outcome = |mut end: &TcpStream| {
            end.set_read_timeout(Some(WAIT * 5)).unwrap();
            end.read_exact(&mut [0]).map_err(|error| error.kind())
        };
        for (number, ends) in connections.iter().enumerate() {
            if is_on {
                assert_eq!(ends.each_ref().map(outcome), [Ok(()); 2], "{number}");
            } else {
                // The end outside the pod has sent to the host's address.
                let outside = &ends[usize::from(number == 2)];
                assert_eq!(outcome(outside), Err(ErrorKind::ConnectionReset), "{number}");
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn an_open_host_resets_a_connection_that_it_does_not_know() {
    let world = dual_stack();
    start(&world);
    let [mut client, server] = connection(&world, "out", "node", "10.90.0.21:8080");
    // The server's socket ends unnoticed, because closing it with unread data sends one reset.
    client.write_all(b"x").unwrap();
    server.peek(&mut [0]).unwrap();
    let chain = "{ type filter hook input priority 0; }";
    let rule = "tcp flags & (rst | ack) == rst | ack drop";
    shell(&world, "out", &format!("nft 'add table ip t; add chain ip t c {chain}; add rule ip t c {rule}'"));
    drop(server);
    client.write_all(b"x").unwrap();
    client.set_read_timeout(Some(WAIT)).unwrap();
    assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
#[ignore = "needs root"]
fn other_programs_list_save_and_reload_the_ruleset() {
    let world = dual_stack();
    start(&world);
    serde_json::from_str::<Value>(&world.output("node", "nft --json list ruleset")).unwrap();
    shell(&world, "node", r#"saved=$(nft list ruleset); printf 'flush ruleset\n%s\n' "$saved" | nft -f -"#);
    let late = "{ type filter hook postrouting priority 0; }";
    let rules = format!("add table ip t; add chain ip t c {late}; add rule ip t c meta mark != 0 drop");
    shell(&world, "node", &format!("nft '{rules}'"));
    assert!(is_open(&world));
}

#[test]
#[ignore = "needs root"]
fn the_tables_of_an_earlier_release_work_at_once_and_after_a_reload_with_the_switch_off() {
    let world = dual_stack();
    let mut backstop = start(&world);
    apply_guards(&world);
    shell(&world, "node", "nft delete table ip trireme-network-policy");
    assert!(is_open(&world));
    // The package turns the switch off while the proxy still runs.
    shell(&world, "node", "echo / >/proc/net/xt_recent/trireme-ip");
    sync(&world, &mut backstop, Some(false));
    shell(&world, "node", "nft flush ruleset");
    assert!(is_open(&world));
    sync(&world, &mut Backstop::new(&config(&[])), None);
    assert!(is_closed(&world));
}

#[test]
#[ignore = "needs root"]
fn a_stopped_proxys_pods_stay_closed_without_a_time_limit() {
    let world = dual_stack();
    drop(start(&world));
    let listing = world.output("node", LISTING);
    assert!(listing.contains("-j DROP") && !listing.contains("--seconds"), "{listing}");
    let reached = reached_during(&world, || {
        shell(&world, "node", "nft flush ruleset");
        assert!(is_closed(&world));
    });
    assert_eq!(reached, [""; 0]);
}

#[test]
#[ignore = "needs root"]
fn the_rules_are_written_once_and_removed_without_those_of_others() {
    let world = dual_stack();
    let foreign = "iptables-legacy --wait -t security -A INPUT -i other -j DROP";
    shell(&world, "node", foreign);
    let before = world.output("node", LISTING);
    start(&world);
    let written = world.output("node", LISTING);
    let mut backstop = start(&world);
    assert_eq!(world.output("node", LISTING), written);
    shell(&world, "node", &format!("iptables-legacy --wait -t security -F; {foreign}"));
    sync(&world, &mut backstop, Some(true));
    assert_eq!(world.output("node", LISTING), written);

    sync(&world, &mut Backstop::new(&config(&["--manage-routes=false"])), Some(false));
    assert_eq!(world.output("node", LISTING), before, "another network plug-in");
    start(&world);
    world.inside("node", || wait(proxy::run(flags(&["--cleanup"]), Default::default()))).unwrap();
    assert_eq!(world.output("node", &format!("{LISTING}; nft list tables")), before, "reset");
}

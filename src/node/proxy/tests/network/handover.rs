//! The passing on of connections when an address moves.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use meta::network::Family;
use proxy::{KernelTable, handover_table};

use crate::world::{WAIT, World, wait};

const ADDRESS: &str = "10.90.0.100";

/// The number of packets that a host has received on eth1.
fn received(world: &World, host: &str) -> u64 {
    let table = world.inside(host, || std::fs::read_to_string("/proc/thread-self/net/dev").unwrap());
    table.split_once("eth1:").unwrap().1.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
#[ignore = "needs root"]
fn two_nodes_that_name_each_other_do_not_pass_a_packet_back_and_forth() {
    let world = World::of(&["out", "one", "other"]);
    world.link("one", "eth0", &format!("{ADDRESS}/24"), "out", "eth0", Some("10.90.0.99/24"));
    world.link("one", "eth1", "10.91.0.1/24", "other", "eth1", Some("10.91.0.2/24"));
    // Neither node tracks connections yet, so both will take this one for unknown.
    let _server = world.inside("one", || TcpListener::bind((ADDRESS, 80)).unwrap());
    let mut client = world.inside("out", || TcpStream::connect((ADDRESS, 80)).unwrap());
    for (node, former) in [("one", "10.91.0.2"), ("other", "10.91.0.1")] {
        let table = handover_table(Family::V4, &[(ADDRESS.parse().unwrap(), former.parse().unwrap())].into());
        world.inside(node, || wait(KernelTable::default().apply(table)).unwrap());
    }
    let (before, begun) = (received(&world, "other"), Instant::now());
    client.write_all(b"x").unwrap();
    while received(&world, "other") == before {
        assert!(begun.elapsed() < WAIT, "the packet is not passed on");
    }
    std::thread::sleep(Duration::from_millis(100));
    let passed = received(&world, "other") - before;
    assert!(passed < 30, "{passed} packets");
}

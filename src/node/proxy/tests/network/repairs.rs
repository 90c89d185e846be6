//! Routes, rules and tunnels after a network manager has changed them.

use std::sync::Arc;

use proxy::{Routes, Tunnel, Tunnels};
use serde_json::json;

use crate::world::{World, wait};

fn two_nodes() -> World {
    let world = World::of(&["w1", "w2"]);
    world.link("w1", "eth0", "10.90.0.1/24", "w2", "eth0", Some("10.90.0.2/24"));
    world
}

/// Syncs both nodes, of which w1 has this address.
fn sync(world: &World, address: &str, standby: Option<Tunnel>) {
    let nodes = [(1, address), (2, "10.90.0.2")].map(|(n, address)| {
        let node = json!({"metadata": {"name": format!("w{n}")}, "spec": {"podCIDR": format!("10.244.{n}.0/24")},
            "status": {"addresses": [{"type": "InternalIP", "address": address}]}});
        Arc::new(serde_json::from_value(node).unwrap())
    });
    for host in ["w1", "w2"] {
        let tunnels = Tunnels { active: Tunnel::Vxlan, standby, ..Tunnels::default() };
        let mut routes = Routes::new(host).to_pods("10.244.0.0/16".parse()).through(tunnels);
        world.inside(host, || wait(routes.sync(&nodes))).unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn one_sync_repairs_the_overlay() {
    let world = two_nodes();
    world.serve_tcp("w2", 80);
    sync(&world, "10.90.0.1", None);
    for (damage, address) in [
        ("ip link set trireme-vxlan down", "10.90.0.1"),
        ("ip address flush dev trireme-vxlan", "10.90.0.1"),
        ("ip address add 10.244.2.0 dev trireme-vxlan", "10.90.0.1"),
        ("ip link delete trireme-vxlan", "10.90.0.1"),
        ("ip address flush dev eth0 && ip address add 10.90.0.7/24 dev eth0", "10.90.0.7"),
        ("ip address add 10.90.0.8/24 dev eth0", "10.90.0.8"),
    ] {
        assert_eq!(world.output("w1", &format!("{damage} && echo done")), "done");
        sync(&world, address, None);
        assert_eq!(world.ask("w1", "10.244.2.0:80").expect(damage), "w2 10.244.1.0");
    }
}

#[test]
#[ignore = "needs root"]
fn rules_get_the_protocol_that_networkd_spares() {
    let world = two_nodes();
    for host in ["w1", "w2"] {
        sync(&world, "10.90.0.1", Some(Tunnel::None));
        let rules = world.output(host, "ip -details rule show table 214");
        assert!(rules.lines().count() == 1 && rules.contains("proto kernel"), "{rules}");
    }
}

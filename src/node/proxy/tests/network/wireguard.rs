//! The kernel's WireGuard. The build machines' kernel has none, so `tests/run cgroup-v2` runs this in its guest.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use proxy::{Routes, Tunnel, Tunnels};
use serde_json::json;

use crate::world::{World, wait};

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn the_kernel_carries_both_families_also_after_a_new_key() {
    let (world, keys) = (World::of(&["w1", "w2"]), tempfile::tempdir().unwrap());
    world.link("w1", "eth0", "10.90.0.1/24", "w2", "eth0", Some("10.90.0.2/24"));
    world.serve_tcp("w2", 80);
    let mut hosts = ["w1", "w2"].map(|host| {
        let pods = ["10.244.0.0/16", "fd00:244::/56"].map(|range| range.parse().unwrap());
        let tunnels =
            Tunnels { active: Tunnel::Wireguard, key_file: keys.path().join(host), ..Tunnels::default() };
        (host, Routes::new(host).to_pods(pods).through(tunnels))
    });
    let node = |n: u8| -> Arc<Node> {
        let key = world.output(&format!("w{n}"), "wg show trireme-wg public-key");
        let node = json!({"metadata": {"name": format!("w{n}"), "annotations": {"trireme.io/wireguard-public-key": key}},
            "spec": {"podCIDRs": [format!("10.244.{n}.0/24"), format!("fd00:244:0:{n}::/64")]},
            "status": {"addresses": [{"type": "InternalIP", "address": format!("10.90.0.{n}")}]}});
        Arc::new(serde_json::from_value(node).unwrap())
    };
    for _ in 0..2 {
        // The first pass makes the keys, and the second one knows them.
        for _ in 0..2 {
            let nodes = [1, 2].map(node);
            hosts
                .iter_mut()
                .for_each(|(host, routes)| _ = world.inside(host, || wait(routes.sync(&nodes))).unwrap());
        }
        assert!(world.output("w1", "ip -details link show trireme-wg").contains(" wireguard "));
        for (to, expect) in [("10.244.2.0:80", "w2 10.244.1.0"), ("[fd00:244:0:2::]:80", "w2 fd00:244:0:1::")]
        {
            // WireGuard repeats a handshake that came too early after five seconds.
            assert_eq!((0..5).find_map(|_| world.ask("w1", to).ok()).as_deref(), Some(expect));
        }
        std::fs::remove_file(keys.path().join("w2")).unwrap();
    }
}

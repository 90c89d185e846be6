//! Each way in, at each kind of address.

use meta::rules::hosts::{MASTER_LABEL, OWN_PORTS};
use serde_json::{Value, json};

use super::*;
use crate::{NodeView, Options, flags::tests::config, plan, service_health};

/// A master's Node, an API server and a witness without Nodes, and the virtual IP.
const MASTERS: [&str; 6] = ["10.0.0.1", "fd00::1", "192.0.2.1", "10.0.0.3", "10.0.0.4", "10.0.0.100"];
/// This worker's Node, tunnel, bridge and second interface.
const WORKERS: [&str; 6] = ["10.0.0.2", "fd00::2", "192.0.2.2", "10.244.2.0", "10.244.2.1", "172.16.0.2"];
/// An address of the pool, one that a load balancer has put on this host, and a cluster IP that a Node claims.
const FREE: [&str; 3] = ["10.0.0.200", "10.0.0.201", "10.96.0.9"];

fn parse<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).unwrap())
}

fn view(flag: &str) -> NodeView {
    let node = |n: u8, labels: Value| {
        let addresses = json!([{"type": "InternalIP", "address": format!("10.0.0.{n}")},
            {"type": "InternalIP", "address": format!("fd00::{n}")}, {"type": "InternalIP", "address": FREE[2]},
            {"type": "ExternalIP", "address": format!("192.0.2.{n}")}]);
        parse(json!({"metadata": {"labels": labels}, "spec": {"podCIDR": format!("10.244.{n}.0/24")},
            "status": {"addresses": addresses}}))
    };
    let slice = json!({"metadata": {"namespace": "default", "name": "kubernetes"}, "addressType": "IPv4",
        "endpoints": [{"addresses": ["10.0.0.3"]}], "ports": [{"port": 6443}]});
    let sources = HostSources {
        nodes: &[node(1, json!({MASTER_LABEL: ""})), node(2, json!({}))],
        services: &[parse(
            json!({"status": {"loadBalancer": {"ingress": [{"ip": FREE[1]}, {"ip": WORKERS[0]}]}}}),
        )],
        slices: &[parse(slice)],
        masters: MASTERS[4..].iter().map(|ip| ip.parse().unwrap()).collect(),
        endpoints: ["198.51.100.1:443".parse().unwrap()].into(),
        local: [WORKERS[0], WORKERS[5], FREE[1]].map(|ip| ip.parse().unwrap()).into(),
    };
    let flags = ["--cluster-cidr=10.244.0.0/16", "--service-cluster-ip-range=10.96.0.0/12", flag];
    NodeView { hosts: Hosts::new(&config(&flags).unwrap(), sources), ..NodeView::default() }
}

/// Whether a Service gets an address and port. The answer must be the same for each way to ask for them.
fn is_served(node: &NodeView, address: &str, port: u16, protocol: &str) -> bool {
    let options = Options { family: Family::of(address.parse::<IpAddr>().unwrap()), ..Options::default() };
    let ways = [
        ("spec", "externalIPs", json!([address])),
        ("spec", "clusterIPs", json!([address])),
        ("status", "loadBalancer", json!({"ingress": [{"ip": address}]})),
    ];
    let answers = ways.map(|(part, field, value)| {
        let ports = json!([{"port": port, "protocol": protocol}]);
        let mut service = json!({"spec": {"clusterIPs": ["10.96.0.5", "fd00:96::5"], "ports": ports}});
        service[part][field] = value;
        let rules = plan(&[parse(service)], &[], node, &options);
        assert_eq!(
            rules.table.render().contains(address),
            rules.refusals.is_empty(),
            "{field} {address} {port}"
        );
        rules.refusals.is_empty()
    });
    assert_eq!(answers, [answers[0]; 3], "{address} {port}");
    answers[0]
}

#[test]
fn no_service_gets_a_port_of_a_host() {
    let node = view("--pod-tunnel=wireguard");
    for port in OWN_PORTS {
        let is_free_on_workers = port.used_on == UsedOn::Masters;
        for (addresses, expect) in [(&MASTERS[..], false), (&WORKERS, is_free_on_workers), (&FREE, true)] {
            for address in addresses {
                assert_eq!(
                    is_served(&node, address, port.number, port.protocol),
                    expect,
                    "{address} {port:?}"
                );
            }
        }
        let ports = json!([{"port": 80, "nodePort": port.number, "protocol": port.protocol}]);
        let service = parse(json!({"spec": {"clusterIP": "10.96.0.5", "ports": ports}}));
        let rules = plan(&[service], &[], &node, &Options::default());
        assert_eq!(
            rules.table.render().contains(&format!(" . {} :", port.number)),
            is_free_on_workers,
            "{port:?}"
        );
    }
}

#[test]
fn other_ports_stay_free() {
    for (flag, address, port, protocol, expect) in [
        ("--pod-tunnel=auto", "10.0.0.1", 443, "TCP", true),
        ("--pod-tunnel=auto", "10.0.0.1", 22, "UDP", true),
        ("--pod-tunnel=auto", "10.0.0.1", 51820, "UDP", true),
        ("--standby-pod-tunnel=wireguard", "10.0.0.1", 51820, "UDP", false),
        ("--pod-tunnel=auto", "198.51.100.1", 22, "TCP", true),
        ("--pod-tunnel=auto", "198.51.100.1", 443, "TCP", false),
        ("--ssh-ports=2222", "10.0.0.2", 22, "TCP", true),
        ("--ssh-ports=2222", "10.0.0.2", 2222, "TCP", false),
    ] {
        assert_eq!(is_served(&view(flag), address, port, protocol), expect, "{flag} {address} {port}");
    }
}

#[test]
fn no_health_check_listens_on_a_port_of_the_host() {
    for (port, expect) in [(10250, (0, 1)), (30000, (1, 0))] {
        let spec =
            json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": port});
        let mut checks = service_health::plan(&[parse(json!({"spec": spec}))], &[], "");
        let refusals = service_health::remove_refused(&mut checks, &view("--pod-tunnel=auto").hosts);
        assert_eq!((checks.len(), refusals.len()), expect, "{port}");
    }
}

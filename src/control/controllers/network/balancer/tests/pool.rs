//! Addresses from the pool.

use std::{collections::HashMap, sync::Arc};

use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};

use super::{BOTH, LAST_YEAR, NONE, addresses, created, edit, service, sync, with_ports, world};
use crate::{
    framework::{
        controller::Key,
        store::Stores,
        testing::{NOON, cluster_meta, load, merge},
    },
    network::balancer::Balancer,
};

/// The nodes have 10.0.0.1 and 10.0.0.2.
const RANGES: [&str; 2] = ["10.0.0.2-10.0.0.4", "public=192.0.2.0/30"];

fn set_settings(stores: &Stores, settings: &str) {
    let info = json!({"metadata": cluster_meta("cluster-info"), "data": {"settings": settings}});
    stores.cluster_info.put(Arc::new(serde_json::from_value(info).unwrap()));
}

fn set_pool(stores: &Stores, ranges: &[&str]) {
    set_settings(stores, &json!({"loadBalancerAddresses": ranges}).to_string());
}

fn pooled(web: Value) -> Stores {
    let stores = world(service("web", web));
    set_pool(&stores, &RANGES);
    stores
}

fn annotated(pairs: &[(&str, &str)], ports: &[i32]) -> Value {
    let mut service = with_ports(ports);
    let annotations: HashMap<_, _> = pairs.iter().copied().collect();
    merge(&mut service, &json!({"metadata": {"annotations": annotations}}));
    service
}

/// The Service's address, or else its events.
fn outcome(stores: &Stores, name: &str) -> String {
    let (addresses, events) = sync(&Balancer::default(), stores, name, NOON);
    if addresses.is_empty() { events.concat() } else { addresses.join(" ") }
}

#[test]
fn a_service_gets_the_address_that_it_asks_for_or_the_reason_why_not() {
    let spec = |field: &str, value: &str| json!({"spec": {field: value}});
    let metallb = |key, value| annotated(&[(key, value)], &[80]);
    for (web, expect) in [
        (json!({}), "10.0.0.3"),
        (with_ports(&[22]), "10.0.0.3"),
        (spec("loadBalancerClass", "trireme.io/pool"), "10.0.0.3"),
        (spec("loadBalancerClass", "trireme.io/node"), "10.0.0.1 10.0.0.2"),
        (spec("loadBalancerIP", "10.0.0.4"), "10.0.0.4"),
        (spec("loadBalancerIP", "192.0.2.0"), "192.0.2.0"),
        (spec("loadBalancerIP", "10.0.0.2"), "10.0.0.2 belongs to node b: choose another"),
        (spec("loadBalancerIP", "10.0.0.9"), "10.0.0.9 is not in the pool"),
        (metallb("metallb.io/loadBalancerIPs", "fd00::4, 10.0.0.4"), "10.0.0.4"),
        (metallb("metallb.universe.tf/loadBalancerIPs", "soon"), "\"soon\" is no IPv4 address"),
        (metallb("metallb.universe.tf/address-pool", "public"), "192.0.2.1"),
        (metallb("metallb.io/address-pool", "other"), "the pool \"other\" does not exist"),
    ] {
        let found = outcome(&pooled(web.clone()), "web");
        assert!(found == expect || found.starts_with("Sync") && found.contains(expect), "{web}: {found}");
    }
}

#[test]
fn a_service_gets_an_address_in_each_of_its_families_that_the_pool_has() {
    let both = ["10.0.0.3", "fd00::100/120"];
    for (pool, spec, expect) in [
        (&both[..], json!({"ipFamilies": ["IPv6", "IPv4"]}), "fd00::100 10.0.0.3"),
        (&both, json!({"ipFamilies": ["IPv4", "IPv6"], "loadBalancerIP": "FD00::1AB"}), "10.0.0.3 fd00::1ab"),
        (&both[..1], json!({"ipFamilies": ["IPv6", "IPv4"]}), "10.0.0.3"),
        (&both[..1], json!({"ipFamilies": ["IPv6"]}), "the pool has no IPv6 addresses"),
    ] {
        let stores = pooled(json!({"spec": spec}));
        set_pool(&stores, pool);
        for found in [outcome(&stores, "web"), outcome(&stores, "web")] {
            assert!(
                found == expect || found.starts_with("Sync") && found.contains(expect),
                "{spec}: {found}"
            );
        }
    }
}

#[test]
fn an_address_is_kept_until_it_leaves_the_pool() {
    let stores = pooled(json!({}));
    assert_eq!(outcome(&stores, "web"), "10.0.0.3");
    load::<Service>(&stores, service("older", created(LAST_YEAR)));
    load::<Service>(&stores, service("third", json!({})));
    assert!(outcome(&stores, "third").contains("has no free address"));
    assert_eq!([outcome(&stores, "older"), outcome(&stores, "web")], ["10.0.0.4", "10.0.0.3"]);
    edit(&stores, "older", json!({"spec": {"loadBalancerIP": "10.0.0.3"}}));
    assert!(outcome(&stores, "older").contains("taken by Service ns/web"));
    assert_eq!(outcome(&stores, "third"), "10.0.0.4");
    set_settings(&stores, "{");
    assert_eq!(outcome(&stores, "web"), "10.0.0.3", "invalid settings take nothing away");
    set_pool(&stores, &["10.0.0.7"]);
    edit(&stores, "third", json!({"spec": {"type": "ClusterIP"}}));
    assert_eq!(outcome(&stores, "web"), "10.0.0.7");
}

#[test]
fn services_move_between_the_nodes_and_the_pool() {
    let stores = world(service("web", json!({})));
    let conditions = || {
        let status = stores.services.get(&Key::new("ns", "web")).unwrap().status.clone().unwrap();
        status.conditions.into_iter().flatten().map(|condition| condition.type_).collect::<Vec<_>>()
    };
    assert_eq!(addresses(&stores, "web"), BOTH);
    set_pool(&stores, &RANGES);
    assert_eq!(addresses(&stores, "web"), ["10.0.0.3"]);
    assert_eq!(conditions(), ["trireme.io/AddressAssigned"]);
    load::<Service>(&stores, service("later", json!({"spec": {"loadBalancerClass": "trireme.io/node"}})));
    assert_eq!(addresses(&stores, "later"), BOTH, "the port of the nodes is free again");
    set_pool(&stores, &[]);
    assert_eq!(
        (addresses(&stores, "web"), addresses(&stores, "later").len()),
        (NONE.map(String::from).into(), 2)
    );
}

#[test]
fn an_address_is_shared_only_by_consent_and_without_a_common_port() {
    let sharing = |key, ports: &[i32]| annotated(&[("metallb.io/allow-shared-ip", key)], ports);
    let local = |app: &str| json!({"spec": {"externalTrafficPolicy": "Local", "selector": {"app": app}}});
    for (other, edits, expect) in [
        (sharing("a", &[53]), None, "10.0.0.3"),
        (sharing("a", &[53, 80]), None, "10.0.0.4"),
        (sharing("b", &[53]), None, "10.0.0.4"),
        (with_ports(&[53]), None, "10.0.0.4"),
        (sharing("a", &[53]), Some(["web", "web"]), "10.0.0.3"),
        (sharing("a", &[53]), Some(["web", "dns"]), "10.0.0.4"),
    ] {
        let stores = pooled(sharing("a", &[80]));
        assert_eq!(outcome(&stores, "web"), "10.0.0.3");
        load::<Service>(&stores, service("other", other.clone()));
        for (name, app) in ["web", "other"].into_iter().zip(edits.into_iter().flatten()) {
            edit(&stores, name, local(app));
        }
        assert_eq!(outcome(&stores, "other"), expect, "{other} {edits:?}");
    }
    let stores = pooled(sharing("a", &[80]));
    edit(&stores, "web", created(LAST_YEAR));
    load::<Service>(&stores, service("other", sharing("a", &[53])));
    assert_eq!([outcome(&stores, "web"), outcome(&stores, "other")], ["10.0.0.3"; 2]);
    edit(&stores, "web", with_ports(&[53, 80]));
    assert_eq!([outcome(&stores, "web"), outcome(&stores, "other")], ["10.0.0.4", "10.0.0.3"]);
}

#[test]
fn the_pool_leaves_out_the_addresses_of_the_control_plane() {
    let stores = world(service("web", json!({})));
    let settings =
        json!({"loadBalancerAddresses": ["10.0.0.3-10.0.0.9"], "transition": {"endpoint": ["10.0.0.5"]}});
    let data = json!({"settings": settings.to_string(), "masterAddresses": "m=10.0.0.3", "virtualAddress": "10.0.0.4"});
    let info = json!({"metadata": cluster_meta("cluster-info"), "data": data});
    stores.cluster_info.put(Arc::new(serde_json::from_value(info).unwrap()));
    assert_eq!(outcome(&stores, "web"), "10.0.0.6");
}

#[test]
fn a_vpn_server_has_its_port_unless_the_nodes_need_it() {
    let stores = world(service("web", json!({"spec": {"ports": [{"port": 51820, "protocol": "UDP"}]}})));
    for (settings, expect) in [
        (json!({"podTunnel": "vxlan"}), "10.0.0.1 10.0.0.2"),
        (json!({"transition": {"tunnel": "wireguard"}}), "taken by the pods' network"),
        (json!({"podTunnel": "wireguard"}), "taken by the pods' network"),
        (json!({"podTunnel": "wireguard", "loadBalancerAddresses": RANGES}), "10.0.0.3"),
    ] {
        set_settings(&stores, &settings.to_string());
        assert!(outcome(&stores, "web").ends_with(expect), "{settings}");
    }
}

#[test]
fn a_disabled_balancer_takes_back_only_its_own_addresses() {
    let own = pooled(json!({}));
    assert_eq!(outcome(&own, "web"), "10.0.0.3");
    let foreign = pooled(json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}}}));
    for (stores, expect) in [(own, ""), (foreign, "192.0.2.9")] {
        set_settings(&stores, r#"{"disable": ["load-balancer"]}"#);
        assert_eq!(outcome(&stores, "web"), expect);
    }
}

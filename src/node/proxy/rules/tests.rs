//! Rules for given Services and EndpointSlices.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};

use super::{NodeView, Options, plan};
use crate::quarantine::Source;
use crate::ruleset::Ruleset;

fn service(spec: Value) -> Value {
    json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": spec})
}

fn endpoints(list: &[(&str, &str)]) -> Value {
    let all: Vec<Value> =
        list.iter().map(|(ip, node)| json!({"addresses": [ip], "nodeName": node})).collect();
    json!({"metadata": {"name": "web-1", "namespace": "shop", "labels": {"kubernetes.io/service-name": "web"}},
           "addressType": "IPv4", "endpoints": all, "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}]})
}

fn rules(service: &Value, endpoints: &Value) -> Ruleset {
    let node = NodeView { name: "w1".to_owned(), ..NodeView::default() };
    let options = Options { cluster_cidr: Some("10.244.0.0/16".parse().unwrap()), ..Options::default() };
    let service = Arc::new(serde_json::from_value(service.clone()).unwrap());
    let slice = Arc::new(serde_json::from_value(endpoints.clone()).unwrap());
    plan(&[service], &[slice], &node, &options)
}

/// The table's script, without the static parts and the table's name.
fn text(rules: &Ruleset) -> String {
    rules.table.difference(&rules.table.frame()).replace(" ip kube-proxy", "")
}

fn port() -> Value {
    json!({"name": "http", "port": 80, "protocol": "TCP"})
}

#[track_caller]
fn check(spec: Value, list: &[(&str, &str)], expect: &str) {
    let got = text(&rules(&service(spec), &endpoints(list)));
    let id = got.split("-shop/web").next().and_then(|s| s.rsplit('-').next()).unwrap_or_default().to_owned();
    let got = got.replace(&format!("{id}-shop/web/tcp/http"), "ID");
    let expect: String = expect.lines().map(|l| format!("{}\n", l.trim())).collect();
    assert_eq!(got, expect, "\n{got}");
}

#[test]
fn a_service_with_two_endpoints() {
    check(
        json!({"clusterIP": "10.96.0.5", "ports": [port()]}),
        &[("10.244.1.2", "w1"), ("10.244.2.3", "w2")],
        "add chain service-ID
        add rule service-ID meta l4proto tcp dnat ip addr . port to numgen random mod 2 map { 0 : 10.244.1.2 . 8080, 1 : 10.244.2.3 . 8080 }
        add element cluster-ips { 10.96.0.5 }
        add element hairpins { 10.244.1.2 . 10.244.1.2, 10.244.2.3 . 10.244.2.3 }
        add element service-ips { 10.96.0.5 . tcp . 80 : goto service-ID }",
    );
}

#[test]
fn services_without_endpoints_refuse() {
    let mut node_port = port();
    node_port["nodePort"] = 30080.into();
    check(
        json!({"type": "NodePort", "clusterIP": "10.96.0.5", "ports": [node_port]}),
        &[],
        "add element cluster-ips { 10.96.0.5 }
        add element no-endpoint-nodeports { tcp . 30080 : goto reject-chain }
        add element no-endpoint-services { 10.96.0.5 . tcp . 80 : goto reject-chain }",
    );
    check(json!({"clusterIP": "None", "ports": [port()]}), &[("10.244.1.2", "w1")], "");
    check(json!({"type": "ExternalName", "externalName": "x"}), &[], "");
    check(
        json!({"clusterIP": "10.96.0.5", "internalTrafficPolicy": "Local", "ports": [port()]}),
        &[("10.244.2.3", "w2")],
        "add element cluster-ips { 10.96.0.5 }
        add element hairpins { 10.244.2.3 . 10.244.2.3 }
        add element no-endpoint-services { 10.96.0.5 . tcp . 80 : drop }",
    );
}

#[test]
fn node_ports_with_local_policy_keep_the_source() {
    let mut node_port = port();
    node_port["nodePort"] = 30080.into();
    check(
        json!({"type": "NodePort", "clusterIP": "10.96.0.5", "externalTrafficPolicy": "Local", "ports": [node_port]}),
        &[("10.244.1.2", "w1")],
        "add chain external-ID
        add chain local-ID
        add chain service-ID
        add rule external-ID ip saddr 10.244.0.0/16 goto service-ID
        add rule external-ID fib saddr type local jump mark-for-masquerade
        add rule external-ID fib saddr type local goto service-ID
        add rule external-ID goto local-ID
        add rule local-ID meta l4proto tcp dnat to 10.244.1.2:8080
        add rule service-ID meta l4proto tcp dnat to 10.244.1.2:8080
        add element cluster-ips { 10.96.0.5 }
        add element hairpins { 10.244.1.2 . 10.244.1.2 }
        add element service-ips { 10.96.0.5 . tcp . 80 : goto service-ID }
        add element service-nodeports { tcp . 30080 : goto external-ID }",
    );
}

#[test]
fn load_balancers_admit_their_source_ranges_only() {
    let mut service = service(json!({"type": "LoadBalancer", "clusterIP": "10.96.0.5", "ports": [port()],
        "externalIPs": ["192.0.2.9"], "loadBalancerSourceRanges": ["198.51.100.0/24", "10.0.0.0/8", " 10.1.0.0/16"]}));
    service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    let check = |endpoints: &[(&str, &str)], expect: &[&str]| {
        let text = text(&rules(&service, &self::endpoints(endpoints)));
        for line in expect {
            assert!(text.lines().any(|got| got.contains(line)), "{line}: {text}");
        }
    };
    check(
        &[("10.244.1.2", "w1")],
        &[
            "ip saddr != { 10.0.0.0/8, 192.0.2.1/32, 198.51.100.0/24 } drop",
            "192.0.2.1 . tcp . 80 : goto firewall-",
            "192.0.2.9 . tcp . 80 : goto external-",
        ],
    );
    check(&[], &["192.0.2.1 . tcp . 80 : goto reject-chain"]);
}

#[test]
fn source_ranges_apply_to_the_node_ports_of_our_own_load_balancers() {
    let served = json!({"conditions": [{"type": "trireme.io/PortsReserved", "status": "True", "reason": "Reserved",
        "message": "80/TCP", "lastTransitionTime": "2026-01-01T00:00:00Z"}]});
    let foreign = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    for (has_own_balancers, class, status, expect) in [
        (true, None, json!({}), "firewall"),
        (true, Some("trireme.io/pool"), json!({}), "firewall"),
        (false, None, served, "firewall"),
        (true, Some("example.com/other"), foreign.clone(), "external"),
        (false, None, foreign, "external"),
    ] {
        let mut web = service(
            json!({"type": "LoadBalancer", "clusterIP": "10.96.0.5", "loadBalancerClass": class,
            "ports": [{"name": "http", "port": 80, "nodePort": 30080}], "loadBalancerSourceRanges": ["10.0.0.0/8"]}),
        );
        web["status"] = status;
        let services = [Arc::new(serde_json::from_value(web).unwrap())];
        let slices = [Arc::new(serde_json::from_value(endpoints(&[("10.244.1.2", "w1")])).unwrap())];
        let node = NodeView { has_own_balancers, ..NodeView::default() };
        let text = text(&plan(&services, &slices, &node, &Options::default()));
        assert!(text.contains(&format!("tcp . 30080 : goto {expect}-")), "{class:?}: {text}");
    }
}

#[test]
fn the_annotation_for_source_ranges_applies_without_the_field() {
    for (field, annotation, expect) in [
        (json!(null), "10.0.0.0/8, 172.16.0.0/12", Some("10.0.0.0/8, 172.16.0.0/12, 192.0.2.1/32")),
        (json!(["10.1.0.0/16"]), "10.0.0.0/8", Some("10.1.0.0/16, 192.0.2.1/32")),
        (json!([]), " ", None),
    ] {
        let mut service =
            service(json!({"clusterIP": "10.96.0.5", "ports": [port()], "loadBalancerSourceRanges": field}));
        service["metadata"]["annotations"] = json!({super::SOURCE_RANGES: annotation});
        service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
        let text = text(&rules(&service, &endpoints(&[("10.244.1.2", "w1")])));
        let sources = text.split_once("ip saddr != { ").and_then(|(_, rest)| rest.split(" } drop").next());
        assert_eq!(sources, expect, "{text}");
    }
}

#[test]
fn affinity_remembers_clients() {
    let spec = json!({"clusterIP": "10.96.0.5", "ports": [port()], "sessionAffinity": "ClientIP",
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 60}}});
    let rules = rules(&service(spec), &endpoints(&[("10.244.1.2", "w1"), ("10.244.2.3", "w2")]));
    let text = rules.table.render();
    assert!(text.contains("{ type ipv4_addr ; flags dynamic, timeout ; timeout 60s ; }"), "{text}");
    assert!(text.contains("__10.244.1.2/8080 { ip saddr timeout 60s }"), "{text}");
    let remembered = text.find("ip saddr @affinity-").unwrap();
    assert!(remembered < text.find("numgen").unwrap(), "{text}");
}

#[test]
fn only_what_changed_is_changed() {
    let spec = || service(json!({"clusterIP": "10.96.0.5", "ports": [port()]}));
    let two = rules(&spec(), &endpoints(&[("10.244.1.2", "w1"), ("10.244.2.3", "w2")]));
    let one = rules(&spec(), &endpoints(&[("10.244.2.3", "w2")]));
    assert_eq!(two.table.difference(&two.table), "");
    let change = one.table.difference(&two.table);
    let lines: Vec<&str> = change.lines().collect();
    assert_eq!(lines.len(), 3, "{change}");
    assert!(lines[0].starts_with("flush chain ip kube-proxy service-"));
    assert!(lines[1].ends_with("dnat to 10.244.2.3:8080"));
    assert_eq!(lines[2], "delete element ip kube-proxy hairpins { 10.244.1.2 . 10.244.1.2 }");
    let none = rules(&spec(), &endpoints(&[]));
    let change = none.table.difference(&one.table);
    assert!(change.contains("delete element ip kube-proxy service-ips { 10.96.0.5 . tcp . 80 }"), "{change}");
    assert!(change.contains("add element ip kube-proxy no-endpoint-services"), "{change}");
}

#[test]
fn names_stay_within_nfts_limit() {
    let long =
        |length: usize| super::unique_name(&"x".repeat(length), super::name_affix_length(super::Family::V4));
    assert!(format!("endpoint-{}__255.255.255.255/65535", long(300)).len() <= 120);
    assert_ne!(long(300), long(301));
}

#[test]
fn source_ranges_without_a_load_balancer_address_make_no_rule() {
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.5", "externalIPs": ["192.0.2.9"],
        "ports": [port()], "loadBalancerSourceRanges": ["2001:db8::/32"]});
    let text = text(&rules(&service(spec), &endpoints(&[("10.244.1.2", "w1")])));
    assert!(text.contains("goto external-") && !text.contains("firewall-"), "{text}");
}

#[test]
fn an_external_address_does_not_take_a_cluster_ip() {
    let read = |service: Value| Arc::new(serde_json::from_value(service).unwrap());
    let other = json!({"metadata": {"name": "other"},
        "spec": {"clusterIP": "10.96.0.6", "externalIPs": ["10.96.0.5"], "ports": [port()]}});
    let web = service(json!({"clusterIP": "10.96.0.5", "ports": [port()]}));
    let slice = Arc::new(serde_json::from_value(endpoints(&[("10.244.1.2", "w1")])).unwrap());
    let text = text(&plan(&[read(other), read(web)], &[slice], &NodeView::default(), &Options::default()));
    assert!(text.contains("no-endpoint-services { 10.96.0.6 . tcp . 80 : goto reject-chain }"), "{text}");
}

#[test]
fn an_address_and_port_have_one_owner() {
    // The first Service has no endpoints, so its verdict is a rejection.
    let check = |first: Value, status: Value, second: Value, expect: &str| {
        let mut old = json!({"metadata": {"name": "old"}, "spec": first, "status": {"loadBalancer": status}});
        (old["spec"]["clusterIP"], old["spec"]["ports"]) = (json!("10.96.0.6"), json!([port()]));
        let mut web =
            service(json!({"clusterIP": "10.96.0.5", "ports": [port()], "externalIPs": ["192.0.2.1"]}));
        web["status"] = json!({"loadBalancer": second});
        let services = [old, web].map(|service| Arc::new(serde_json::from_value(service).unwrap()));
        let slice = Arc::new(serde_json::from_value(endpoints(&[("10.244.1.2", "w1")])).unwrap());
        let text = text(&plan(&services, &[slice], &NodeView::default(), &Options::default()));
        let verdicts: Vec<&str> = text.split("192.0.2.1 . tcp . 80 : goto ").skip(1).collect();
        assert!(verdicts.len() == 1 && verdicts[0].starts_with(expect), "{text}");
    };
    let external = || json!({"externalIPs": ["192.0.2.1"]});
    let load_balancer_ips =
        |port: u16| json!({"ingress": [{"ip": "192.0.2.1", "ports": [{"port": port, "protocol": "TCP"}]}]});
    check(external(), json!({}), json!({}), "reject-chain");
    check(external(), json!({}), load_balancer_ips(80), "external-");
    check(json!({}), load_balancer_ips(80), json!({}), "reject-chain");
    // The port of the first Service was just changed from 81 to 80.
    check(json!({}), load_balancer_ips(81), load_balancer_ips(80), "external-");
}

#[test]
fn the_size_of_a_service_is_limited() {
    for (count, is_refused) in [(256, false), (257, true)] {
        let spec = json!({"externalIPs": vec!["192.0.2.9"; count], "ports": vec![port(); 256]});
        let service: Service = serde_json::from_value(service(spec)).unwrap();
        assert_eq!(service.size_error().is_some(), is_refused);
    }
}

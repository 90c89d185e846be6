//! Addresses and reservations for given Services, nodes and pods.

mod pool;

use k8s_openapi::api::{apps::v1::DaemonSet, core::v1::Node, discovery::v1::EndpointSlice};
use meta::rules::load_balancer::EXCLUDED;
use serde_json::{Value, json};

use super::{ports::CLASS, *};
use crate::common::slim_pod::Pod;
use crate::framework::testing::{NOON, at, cluster_meta, context, load, merge, meta};

fn service(name: &str, extra: Value) -> Value {
    let mut service = json!({"metadata": meta(name), "spec": {"type": "LoadBalancer",
        "externalTrafficPolicy": "Cluster", "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30080}]}});
    merge(&mut service, &extra);
    service
}

fn node(name: &str, ip: &str, extra: Value) -> Value {
    let mut node = json!({"metadata": cluster_meta(name), "status": {
        "addresses": [{"type": "Hostname", "address": name}, {"type": "InternalIP", "address": ip}],
        "conditions": [{"type": "Ready", "status": "True"}]}});
    merge(&mut node, &extra);
    node
}

/// Nodes a and b, and the Service `web`.
fn world(web: Value) -> Stores {
    let stores = Stores::default();
    load::<Node>(&stores, node("a", "10.0.0.1", json!({})));
    load::<Node>(&stores, node("b", "10.0.0.2", json!({})));
    load::<Service>(&stores, web);
    stores
}

/// Reconciles a Service and stores its new status. Returns its addresses and the events.
fn sync(balancer: &Balancer, stores: &Stores, name: &str, now: &str) -> (Vec<String>, Vec<String>) {
    let (answers, key, mut events) = (HashMap::new(), Key::new("ns", name), Vec::new());
    for action in balancer.reconcile(&context(stores, &answers, at(now)), &key).actions {
        match action {
            Action::Update { object, subresource: "status", .. } => drop(load::<Service>(stores, object)),
            Action::Event(event) => events.push(format!("{} {}", event.reason, event.message)),
            other => panic!("{other:?}"),
        }
    }
    let again = balancer.reconcile(&context(stores, &answers, at(now)), &key);
    assert!(again.actions.is_empty(), "{:?}", again.actions);
    let service = stores.services.get(&key).unwrap();
    (ingress(&service).iter().filter_map(|one| one.ip.clone()).collect(), events)
}

/// The addresses that a Service gets from a controller that has just started.
fn addresses(stores: &Stores, name: &str) -> Vec<String> {
    sync(&Balancer::default(), stores, name, NOON).0
}

fn edit(stores: &Stores, name: &str, patch: Value) {
    let mut service = serde_json::to_value(&*stores.services.named("ns", name).unwrap()).unwrap();
    merge(&mut service, &patch);
    load::<Service>(stores, service);
}

fn with_ports(numbers: &[i32]) -> Value {
    json!({"spec": {"ports": numbers.iter().map(|number| json!({"port": number})).collect::<Vec<_>>()}})
}

fn created(time: &str) -> Value {
    json!({"metadata": {"creationTimestamp": time}})
}

/// A pod with hostPort 80.
fn pod(name: &str, node: &str, extra: Value) -> Value {
    let mut pod = json!({"metadata": meta(name), "spec": {"nodeName": node, "containers": [{"name": "c",
        "ports": [{"containerPort": 8080, "hostPort": 80, "protocol": "TCP"}]}]}});
    merge(&mut pod, &extra);
    pod
}

const BOTH: [&str; 2] = ["10.0.0.1", "10.0.0.2"];
const NONE: [&str; 0] = [];
const LAST_YEAR: &str = "2025-01-01T00:00:00Z";
const EVENING: &str = "2026-01-01T18:00:00Z";

#[test]
fn services_get_the_addresses_of_nodes() {
    let check = |web: Value, b: Value, expect: &[&str]| {
        let stores = world(service("web", web.clone()));
        load::<Node>(&stores, node("b", "10.0.0.2", b));
        assert_eq!(addresses(&stores, "web"), expect, "{web}");
    };
    check(json!({}), json!({}), &BOTH);
    check(json!({"spec": {"loadBalancerClass": CLASS}}), json!({}), &BOTH);
    check(json!({"spec": {"loadBalancerClass": "example.com/other"}}), json!({}), &[]);
    check(json!({"spec": {"type": "NodePort"}}), json!({}), &[]);
    check(json!({}), json!({"metadata": {"labels": {EXCLUDED: ""}}}), &BOTH[..1]);
    check(json!({}), json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}), &BOTH[..1]);
    let master = || json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}});
    check(json!({}), master(), &BOTH);
    check(with_ports(&[6443]), master(), &BOTH[..1]);
    check(json!({"spec": {"ports": [{"port": 30080, "nodePort": 30080}]}}), json!({}), &BOTH);
}

#[test]
fn a_change_wakes_only_the_rivals_for_its_ports() {
    let stores = world(service("web", with_ports(&[80, 443])));
    load::<Service>(&stores, service("tls", with_ports(&[443, 8443])));
    load::<Service>(&stores, service("mail", with_ports(&[25])));
    let check = |change: Change, expect: &[&str]| {
        let woken = Balancer::default().wake(&stores, &change);
        assert_eq!(Vec::from_iter(BTreeSet::from_iter(woken.iter().map(|key| &*key.name))), expect);
    };
    let put = |object: Value| stores.put(serde_json::from_value::<Service>(object).unwrap());
    check(put(service("new", with_ports(&[80]))), &["new", "tls", "web"]);
    check(put(service("new", with_ports(&[25]))), &["mail", "new", "tls", "web"]);
    check(put(service("new", with_ports(&[26]))), &["mail", "new"]);
    check(put(service("inner", json!({"spec": {"type": "ClusterIP", "ports": [{"port": 80}]}}))), &["inner"]);
    check(stores.put(serde_json::from_value::<Pod>(pod("p", "a", json!({}))).unwrap()), &["web"]);
}

#[test]
fn local_services_get_nodes_with_ready_or_serving_endpoints() {
    let stores = world(service("web", json!({"spec": {"externalTrafficPolicy": "Local"}})));
    assert_eq!(
        sync(&Balancer::default(), &stores, "web", NOON).1,
        [format!("UnAvailableLoadBalancer {NO_NODES}")]
    );
    for (ready, serving, terminating, expect) in [
        (true, true, false, &BOTH[..]),
        (false, true, true, &BOTH),
        (false, false, true, &BOTH[1..]),
        (false, false, false, &BOTH[1..]),
    ] {
        let conditions = json!({"ready": ready, "serving": serving, "terminating": terminating});
        let mut slice = json!({"metadata": meta("web-1"), "addressType": "IPv4", "endpoints": [
            {"addresses": ["10.1.0.1"], "nodeName": "a", "conditions": conditions},
            {"addresses": ["10.1.0.2"], "nodeName": "b"}]});
        slice["metadata"]["labels"] = json!({SERVICE_NAME: "web"});
        load::<EndpointSlice>(&stores, slice);
        assert_eq!(addresses(&stores, "web"), expect, "{conditions}");
    }
}

#[test]
fn a_new_service_does_not_get_a_port_in_use() {
    let check = |port: i32, other: Value, user: &str| {
        let stores = world(service("web", with_ports(&[port])));
        load::<Service>(&stores, service("other", other));
        let (ips, events) = sync(&Balancer::default(), &stores, "web", NOON);
        let failed = format!(
            "SyncLoadBalancerFailed Error syncing load balancer: port {port}/TCP of the nodes is taken by {user}"
        );
        match user {
            "" => assert_eq!((ips.len(), events.len()), (2, 1), "{events:?}"),
            _ => assert_eq!((ips.len(), events), (0, vec![failed])),
        }
    };
    check(22, json!({}), "SSH");
    check(10249, json!({}), "kube-proxy");
    check(80, created(LAST_YEAR), "Service ns/other");
    check(81, created(LAST_YEAR), "");
    check(80, created(EVENING), "");
    check(30080, created(EVENING), "the node port of Service ns/other");
    check(30081, json!({"spec": {"healthCheckNodePort": 30081}}), "the health check of Service ns/other");
    check(
        80,
        json!({"spec": {"type": "ClusterIP", "externalIPs": BOTH}}),
        "an external IP of Service ns/other",
    );
    // A Service that cannot get all its ports takes none.
    check(80, with_ports(&[22, 80]), "");
    // The younger Service has addresses without ports.
    let mut served = created(EVENING);
    served["status"] = json!({"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}]}});
    check(80, served, "Service ns/other");
}

#[test]
fn a_service_keeps_its_port_against_an_older_one() {
    let cluster_ip = json!({"spec": {"type": "ClusterIP"}});
    for (before, change) in [
        (cluster_ip, json!({"spec": {"type": "LoadBalancer"}})),
        (with_ports(&[81]), with_ports(&[80])),
        (with_ports(&[81]), with_ports(&[81, 80])),
    ] {
        let stores = world(service("old", created(LAST_YEAR)));
        edit(&stores, "old", before);
        addresses(&stores, "old");
        load::<Service>(&stores, service("web", json!({})));
        assert_eq!(addresses(&stores, "web"), BOTH);
        // The reservation does not depend on addresses: a Local Service without endpoints has none.
        edit(&stores, "web", json!({"spec": {"externalTrafficPolicy": "Local"}}));
        assert_eq!(addresses(&stores, "web"), NONE);
        edit(&stores, "old", change);
        assert_eq!(addresses(&stores, "old"), NONE);
        edit(&stores, "web", json!({"spec": {"externalTrafficPolicy": "Cluster"}}));
        assert_eq!(addresses(&stores, "web"), BOTH);
        // A finalizer keeps the Service, but not its port.
        edit(&stores, "web", json!({"metadata": {"deletionTimestamp": NOON}}));
        assert_eq!(addresses(&stores, "web"), NONE);
        assert_eq!(addresses(&stores, "old"), BOTH);
    }
}

#[test]
fn a_failed_edit_does_not_release_the_other_ports() {
    let stores = world(service("web", json!({})));
    assert_eq!(addresses(&stores, "web"), BOTH);
    load::<Service>(&stores, service("old", created(LAST_YEAR)));
    edit(&stores, "web", with_ports(&[80, 22]));
    assert_eq!([addresses(&stores, "web"), addresses(&stores, "old")], [NONE, NONE]);
    edit(&stores, "web", json!({"spec": {"type": "ClusterIP"}}));
    addresses(&stores, "web");
    assert_eq!(record(&stores.services.named("ns", "web").unwrap()), None);
    assert_eq!(addresses(&stores, "old"), BOTH);
}

#[test]
fn host_ports_and_external_ips_win_only_if_they_came_first() {
    let stores = world(service("web", json!({})));
    load::<DaemonSet>(&stores, json!({"metadata": meta("agent")}));
    let mut replaced = created(EVENING);
    replaced["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "agent", "uid": "uid-agent", "controller": true}]);
    load::<Pod>(&stores, pod("agent-2", "a", replaced));
    assert_eq!(addresses(&stores, "web"), BOTH[1..]);
    load::<Service>(&stores, service("old", json!({"spec": {"type": "ClusterIP", "externalIPs": BOTH}})));
    load::<Pod>(&stores, pod("late", "b", created(EVENING)));
    let (ips, events) = sync(&Balancer::default(), &stores, "web", EVENING);
    assert_eq!(ips, BOTH[1..]);
    assert_eq!(events, ["HostPortTaken hostPort 80/TCP gets no traffic: Service ns/web had it first"]);
    edit(&stores, "old", json!({"spec": {"externalIPs": null}}));
    load::<Pod>(&stores, pod("early", "b", json!({})));
    let (ips, events) = sync(&Balancer::default(), &stores, "web", EVENING);
    assert!(ips.is_empty() && events[0].contains("is taken by pod ns/early"), "{events:?}");
}

#[test]
fn each_port_has_its_own_time_of_reservation() {
    let stores = world(service("web", json!({})));
    assert_eq!(addresses(&stores, "web"), BOTH);
    // Both pods are newer than the reservation of port 80, and older than that of port 443.
    let afternoon = || created("2026-01-01T15:00:00Z");
    load::<Pod>(&stores, pod("plain", "a", afternoon()));
    let mut both = afternoon();
    both["spec"] = json!({"containers": [{"name": "c",
        "ports": [{"containerPort": 80, "hostPort": 80}, {"containerPort": 443, "hostPort": 443}]}]});
    load::<Pod>(&stores, pod("both", "b", both));
    edit(&stores, "web", with_ports(&[80, 443]));
    assert_eq!(sync(&Balancer::default(), &stores, "web", EVENING).0, BOTH[..1]);
    let web = stores.services.named("ns", "web").unwrap();
    assert_eq!(record(&web).unwrap().message, format!("80/TCP, 443/TCP since {EVENING}"));
    assert_eq!(addresses(&stores, "web"), BOTH[..1], "the times are read from the condition");
}

#[test]
fn events_for_a_new_service_are_delayed() {
    let web = json!({"metadata": {"creationTimestamp": NOON}, "spec": {"externalTrafficPolicy": "Local"}});
    let stores = world(service("web", web));
    assert_eq!(sync(&Balancer::default(), &stores, "web", "2026-01-01T12:00:01Z").1.len(), 0);
    assert_eq!(sync(&Balancer::default(), &stores, "web", "2026-01-01T12:00:11Z").1.len(), 1);
}

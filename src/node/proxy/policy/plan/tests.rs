//! Rules for given policies and pods.

use serde_json::{Value, json};

use super::*;

fn read<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).unwrap())
}

/// A pod in namespace `shop`, unless `name` is `NAMESPACE/NAME`. Its label `app` is its name.
fn pod(name: &str, node: &str, address: &str) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
    let ports = json!([{"name": "http", "containerPort": 8080}]);
    json!({"metadata": {"name": name, "namespace": namespace, "labels": {"app": name}},
        "spec": {"nodeName": node, "containers": [{"ports": ports}]}, "status": {"podIP": address}})
}

fn policy(name: &str, spec: Value) -> Value {
    json!({"metadata": {"name": name, "namespace": "shop"}, "spec": spec})
}

fn label_in(key: &str, value: &str) -> Value {
    json!({"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]})
}

fn table(policies: &[Value], pods: &[Value]) -> Table {
    let namespace = |name: &str| {
        read(json!({"metadata": {"name": name, "labels": {"kubernetes.io/metadata.name": name}}}))
    };
    let policies: Vec<_> = policies.iter().cloned().map(read).collect();
    let pods: Vec<_> = pods.iter().cloned().map(read).collect();
    let here =
        LocalNode { name: "w1".into(), pods: Some("10.244.1.0/24".parse().unwrap()), ..LocalNode::default() };
    plan(&policies, &pods, &["shop", "ops"].map(namespace), &here)
}

/// The table's script, without the static parts and the hashes in names.
fn text(table: &Table) -> String {
    let text = table.difference(&table.frame()).replace(&format!(" ip {TABLE}"), "");
    let is_hash = |part: &&str| part.len() == 16 && part.chars().all(|c| c.is_ascii_hexdigit());
    let hashes: BTreeSet<String> = text.split('-').filter(is_hash).map(str::to_owned).collect();
    hashes.iter().fold(text, |text, hash| text.replace(&format!("{hash}-"), ""))
}

#[track_caller]
fn check(policies: &[Value], pods: &[Value], expect: &str) {
    let got = text(&table(policies, pods));
    let expect: String = expect.lines().map(|l| format!("{}\n", l.trim())).collect();
    assert_eq!(got, expect, "\n{got}");
}

/// Three pods: `web` on this node, `db` on another node, and `agent` on this node in another namespace.
fn shop() -> [Value; 3] {
    [pod("web", "w1", "10.244.1.2"), pod("db", "w2", "10.244.2.3"), pod("ops/agent", "w1", "10.244.1.4")]
}

#[test]
fn selected_pods_are_isolated_and_others_are_not() {
    let all = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]});
    check(
        &[policy("none", all)],
        &shop(),
        "add chain egress-all-shop/none
        add chain egress-shop/none
        add chain ingress-all-shop/none
        add chain ingress-shop/none
        add rule egress-all-shop/none jump egress-shop/none
        add rule egress-all-shop/none drop
        add rule ingress-all-shop/none jump ingress-shop/none
        add rule ingress-all-shop/none drop
        add element egress-pods { 10.244.1.2 : goto egress-all-shop/none, 10.244.1.4 : accept }
        add element ingress-pods { 10.244.1.2 : goto ingress-all-shop/none, 10.244.1.4 : accept }
        add element selves { 10.244.1.2 . 10.244.1.2 }",
    );
    // A policy that selects no pod of this node adds no rules.
    let db =
        json!({"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [{"from": [{"podSelector": {}}]}]});
    let nothing = "add element egress-pods { 10.244.1.2 : accept, 10.244.1.4 : accept }
        add element ingress-pods { 10.244.1.2 : accept, 10.244.1.4 : accept }";
    check(&[policy("db", db)], &shop(), nothing);
    let odd = json!({"podSelector": {"matchExpressions": [{"key": "app", "operator": "Odd"}]}});
    check(&[policy("odd", odd)], &shop(), nothing);
}

#[test]
fn policies_add_up() {
    let from =
        |peer: Value| json!({"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": [peer]}]});
    let table = table(
        &[
            policy("b", from(json!({"podSelector": label_in("app", "db")}))),
            policy("a", from(json!({"namespaceSelector": {}, "podSelector": label_in("app", "agent")}))),
        ],
        &shop(),
    );
    let text = text(&table);
    for line in [
        "add rule ingress-all-shop/a_b jump ingress-shop/a",
        "add rule ingress-all-shop/a_b jump ingress-shop/b",
        "add rule ingress-shop/a ip saddr @peers-_/app_in__agent_ accept",
        "add rule ingress-shop/b ip saddr @peers-shop/app_in__db_ accept",
        "add element peers-_/app_in__agent_ { 10.244.1.4 }",
        "add element peers-shop/app_in__db_ { 10.244.2.3 }",
        "add element egress-pods { 10.244.1.2 : accept, 10.244.1.4 : accept }",
    ] {
        assert!(text.lines().any(|got| got == line), "{line}\n{text}");
    }
}

#[test]
fn peers_and_ports() {
    let check = |direction: &str, peers: Value, ports: Value, expect: &[&str]| {
        let (list, types) = if direction == "ingress" { ("from", "Ingress") } else { ("to", "Egress") };
        let rule = json!({list: peers, "ports": ports});
        let spec = json!({"podSelector": {"matchLabels": {"app": "web"}}, direction: [rule], "policyTypes": [types]});
        let text = text(&table(&[policy("p", spec)], &shop()));
        let start = format!("add rule {direction}-shop/p ");
        let got: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix(&start)).collect();
        assert_eq!(got, expect, "\n{text}");
        text
    };
    let http = json!([{"port": 80}]);
    check("ingress", json!([]), json!([]), &["accept"]);
    check("ingress", json!(null), http.clone(), &["ip protocol . th dport { tcp . 80 } accept"]);
    let block =
        json!([{"ipBlock": {"cidr": "10.1.2.3/8", "except": ["10.1.0.0/16", "10.1.2.0/24", "10.9.0.0/16"]}}]);
    check(
        "egress",
        block,
        json!(null),
        &["ip daddr 10.0.0.0/8 ip daddr != { 10.1.0.0/16, 10.9.0.0/16 } accept"],
    );
    check("ingress", json!([{"ipBlock": {"cidr": "fd00::/8"}}]), json!(null), &[]);
    let padded = json!([{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["0010.1.0.0/16"]}}]);
    check("ingress", padded.clone(), json!(null), &[]);
    check("egress", padded, json!(null), &[]);
    let odd = json!({"podSelector": {"matchExpressions": [{"key": "app", "operator": "Odd"}]}});
    check("ingress", json!([odd]), json!(null), &[]);
    let ops = json!([{"namespaceSelector": label_in("kubernetes.io/metadata.name", "ops")}]);
    let set = "@peers-_kubernetes.io/metadata.name_in__ops_/";
    let text = check(
        "egress",
        ops,
        json!([{"port": "http"}, {"port": 53, "protocol": "UDP"}]),
        &[
            &format!("ip daddr {set} ip protocol . th dport {{ udp . 53 }} accept"),
            &format!("ip daddr {set} ip daddr . meta l4proto . th dport @port-http/tcp accept"),
        ],
    );
    assert!(text.contains("@peers-_kubernetes.io/metadata.name_in__ops_/ "));
    assert!(text.contains("add element port-http/tcp { 10.244.1.2 . tcp . 8080, 10.244.1.4 . tcp . 8080, 10.244.2.3 . tcp . 8080 }"));
}

#[test]
fn pods_without_an_address_of_their_own() {
    let all = || policy("all", json!({"podSelector": {"matchLabels": {"app": "web"}}}));
    let changed = |pointer: &str, value: Value| {
        let mut web = pod("web", "w1", "10.244.1.2");
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        web.pointer_mut(parent).unwrap()[key] = value;
        text(&table(&[all()], &[web]))
    };
    let held = "add element held { 10.244.1.0/24 }\n";
    // Bound to this node, its address not known yet.
    assert_eq!(changed("/status/podIP", json!(null)), held);
    assert_eq!(changed("/spec/hostNetwork", json!(true)), "");
    assert_eq!(changed("/status/phase", json!("Succeeded")), "");
    let mut other = pod("other", "w1", "10.244.1.9");
    other["status"] = json!({});
    assert!(!text(&table(&[all()], &[other])).contains(held), "no policy selects it");
}

#[test]
fn a_reused_pod_ip_belongs_to_the_new_pod() {
    let only = policy("p", json!({"podSelector": {"matchLabels": {"app": "old"}}}));
    let mut old = pod("old", "w1", "10.244.1.2");
    old["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    for pods in [[old.clone(), pod("new", "w1", "10.244.1.2")], [pod("a", "w1", "10.244.1.2"), old]] {
        let text = text(&table(std::slice::from_ref(&only), &pods));
        assert!(text.contains("ingress-pods { 10.244.1.2 : accept }"), "{text}");
    }
}

#[test]
fn a_selected_pod_may_start_once_its_address_has_its_rules() {
    let policies = [read(policy("p", json!({"podSelector": {}})))];
    let here = LocalNode { name: "w1".into(), ..LocalNode::default() };
    let pods = [
        pod("web", "w1", "10.244.1.2"),
        pod("new", "w1", ""),
        pod("ops/free", "w1", ""),
        pod("far", "w2", "10.244.2.2"),
        // After a reboot, this pod has got the address that the status of `web` still shows.
        pod("rebooted", "w1", "10.244.1.2"),
    ];
    let pods = pods.map(|mut pod| {
        pod["metadata"]["uid"] = pod["metadata"]["name"].clone();
        read(pod)
    });
    assert_eq!(enforced_pods(&policies, &pods, &here), [("free", None), ("web", "10.244.1.2".parse().ok())]);
}

#[test]
fn rules_for_the_address_and_port_of_the_api_service() {
    let check = |peers: Value, ports: Value, expect: Option<&str>| {
        let peers: Arc<Vec<NetworkPolicyPeer>> = read(peers);
        let ports: Arc<Vec<NetworkPolicyPort>> = read(ports);
        let rules = api_rules([10, 96, 0, 1].into(), (peers.as_slice(), Some(ports.as_slice())));
        assert_eq!(rules.first().and_then(|rule| rule.split("meta").next()), expect, "{peers:?} {ports:?}");
    };
    let block = |cidr: &str, except: &[&str]| json!([{"ipBlock": {"cidr": cidr, "except": except}}]);
    check(json!([]), json!([{"port": 443}]), Some(""));
    check(json!([]), json!([{"port": 400, "endPort": 500}]), Some(""));
    check(json!([]), json!([{"port": 80}, {"port": 443, "protocol": "UDP"}, {"port": "https"}]), None);
    check(json!([{"namespaceSelector": {}}]), json!([]), None);
    check(block("10.96.0.1/32", &[]), json!([]), Some(""));
    check(block("192.0.2.0/24", &[]), json!([]), None);
    check(block("0.0.0.0/0", &["10.0.0.0/8"]), json!([]), None);
    check(block("0.0.0.0/0", &["192.168.0.0/16"]), json!([]), Some("ip daddr != { 192.168.0.0/16 } "));
}

#[test]
fn a_new_pod_only_adds_set_elements() {
    let spec = json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]});
    let before = table(&[policy("p", spec.clone())], &shop());
    let mut pods = shop().to_vec();
    pods.push(pod("more", "w1", "10.244.1.7"));
    let change = table(&[policy("p", spec)], &pods).difference(&before);
    assert_eq!(change.lines().count(), 4, "{change}");
    assert!(
        change.lines().all(|line| line.starts_with("add element ") && line.contains("10.244.1.7")),
        "{change}"
    );
}

#[test]
fn a_policy_that_is_left_out_still_isolates_its_pods() {
    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{}]});
    let all = [read(policy("good", spec.clone())), read(policy("bad", spec))];
    let here = LocalNode { name: "w1".into(), ..LocalNode::default() };
    let text = text(&plan(&restricted(&all, &all[..1]), &shop().map(read), &[], &here));
    assert!(
        text.contains("add rule ingress-shop/good accept") && text.contains("jump ingress-shop/bad"),
        "{text}"
    );
    assert!(!text.contains("add rule ingress-shop/bad"), "{text}");
}

#[test]
fn many_peers_and_ports_are_added_not_multiplied() {
    let from: Vec<_> = (0..50).map(|n| json!({"ipBlock": {"cidr": format!("10.{n}.0.0/16")}})).collect();
    let ports: Vec<_> = (0..50).map(|n| json!({"port": format!("p{n}")})).collect();
    let spec = json!({"podSelector": {}, "ingress": [{"from": from, "ports": ports}]});
    let text = text(&table(&[policy("p", spec)], &shop()));
    assert!(
        text.contains("add rule ingress-shop/p ip saddr 10.7.0.0/16 jump ingress-shop/p-ports-0"),
        "{text}"
    );
    assert_eq!(text.matches("add rule ingress-shop/p").count(), 100);
}

//! Property: nft and the kernel accept the rules for any valid Services, EndpointSlices, NetworkPolicies and pods, and
//! the difference between any two such tables. `TRIREME_RULE_SEEDS=5000` tries more seeds.

use std::sync::Arc;

use meta::network::Family;
use proxy::{KernelTable, LocalNode, NodeView, Options, Table, plan, plan_policies, validate};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::world::{World, wait};

// The lists are short so that random objects often collide. They include extreme, overlapping, adjacent and
// IPv6 values.
const ADDRESSES: &[&str] =
    &["10.244.1.2", "10.244.1.3", "10.96.0.1", "192.0.2.1", "1.0.0.0", "255.255.255.255", "2001:db8::1"];
const NETWORKS: &[&str] = &[
    "0.0.0.0/0",
    "0.0.0.0/1",
    "128.0.0.0/1",
    "0.0.0.0/32",
    "10.0.0.0/8",
    "10.1.2.3/8",
    "010.001.0.0/16",
    "10.1.0.0/17",
    "10.1.128.0/17",
    "192.0.2.1/32",
    "255.255.255.254/31",
    "255.255.255.255/32",
    "::/0",
    "2001:db8::/32",
    "2001:db8::1/128",
    "8000::/1",
    "::ffff:10.0.0.0/104",
];
const PORTS: &[i32] = &[1, 2, 53, 80, 81, 255, 256, 30_000, 65_534, 65_535];
const PROTOCOLS: &[&str] = &["TCP", "UDP", "SCTP"];
/// Some are keywords of nft.
const PORT_NAMES: &[&str] = &["http", "tcp", "drop", "1-a", "a", "abcdefghijklmno"];
const NODES: &[&str] = &["node", "other"];

struct Random(StdRng);

impl Random {
    fn one<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.0.random_range(..of.len())].clone()
    }

    fn flag(&mut self) -> bool {
        self.0.random()
    }

    /// A list of at most `max` items; it may be empty or absent.
    fn list(&mut self, max: usize, mut item: impl FnMut(&mut Self) -> Value) -> Value {
        let length = self.0.random_range(..=max + 1).checked_sub(1);
        length.map_or(Value::Null, |length| (0..length).map(|_| item(self)).collect())
    }

    fn some(&mut self, max: usize, of: &[&str]) -> Value {
        self.list(max, |random| random.one(of).into())
    }

    fn namespace(&mut self) -> String {
        self.one(&["0".to_owned(), "n".repeat(63)])
    }

    /// A Service and an EndpointSlice of it.
    fn service(&mut self, index: usize) -> (Value, Value) {
        let name = format!("{}{index}", "s".repeat(self.one(&[1, 62])));
        let metadata = json!({"name": name, "namespace": self.namespace(),
            "labels": {"kubernetes.io/service-name": name}});
        let ports: Vec<Value> = (0..self.one(&[1, 1, 3])).map(|index| self.service_port(index)).collect();
        let (v4, v6) = (format!("10.96.0.{}", index + 1), format!("fd00::{}", index + 1));
        let ips = self.one(&[json!([v4]), json!([v4]), json!([v6, v4]), json!([v6]), json!(["None"])]);
        let spec = json!({"type": self.one(&["ClusterIP", "NodePort", "LoadBalancer", "LoadBalancer"]),
            "clusterIP": ips[0], "clusterIPs": ips, "ports": ports,
            "externalIPs": self.some(2, ADDRESSES), "loadBalancerSourceRanges": self.some(4, NETWORKS),
            "internalTrafficPolicy": self.one(&["Cluster", "Local"]),
            "externalTrafficPolicy": self.one(&["Cluster", "Local"]),
            "sessionAffinity": self.one(&["None", "ClientIP"]),
            "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": self.one(&[1, 10_800, 86_400])}}});
        let ingress =
            self.list(2, |r| json!({"ip": r.one(ADDRESSES), "ipMode": r.one(&["VIP", "VIP", "Proxy"])}));
        let endpoints = self.list(5, Self::endpoint).as_array().cloned().unwrap_or_default();
        let slice = json!({"metadata": metadata, "addressType": self.one(&["IPv4", "IPv4", "IPv4", "IPv6"]),
            "ports": ports, "endpoints": endpoints});
        (json!({"metadata": metadata, "spec": spec, "status": {"loadBalancer": {"ingress": ingress}}}), slice)
    }

    fn service_port(&mut self, index: usize) -> Value {
        let name = self.one(&[PORT_NAMES[index].to_owned(), format!("{}{index}", "p".repeat(62))]);
        json!({"name": name, "protocol": self.one(PROTOCOLS), "port": self.one(PORTS),
            "nodePort": self.one(&[0, 30_000, 32_767])})
    }

    fn endpoint(&mut self) -> Value {
        json!({"addresses": [self.one(ADDRESSES)], "nodeName": self.one(NODES),
            "conditions": {"ready": self.flag(), "serving": self.flag(), "terminating": self.flag()}})
    }

    fn policy(&mut self, index: usize) -> Value {
        let name = format!("{}{index}", "0.".repeat(self.one(&[0, 126])));
        let spec = json!({"podSelector": self.selector(), "policyTypes": self.some(2, &["Ingress", "Egress"]),
            "ingress": self.list(2, |r| r.rule("from")), "egress": self.list(2, |r| r.rule("to"))});
        json!({"metadata": {"name": name, "namespace": self.namespace()}, "spec": spec})
    }

    fn rule(&mut self, peers: &str) -> Value {
        json!({peers: self.list(8, Self::peer), "ports": self.list(8, Self::policy_port)})
    }

    fn peer(&mut self) -> Value {
        match self.one(&[0, 0, 1, 2]) {
            0 => json!({"ipBlock": {"cidr": self.one(NETWORKS), "except": self.some(4, NETWORKS)}}),
            1 => json!({"podSelector": self.selector()}),
            _ => json!({"podSelector": self.selector(), "namespaceSelector": self.selector()}),
        }
    }

    fn policy_port(&mut self) -> Value {
        let (protocol, a, b) = (self.one(PROTOCOLS), self.one(PORTS), self.one(PORTS));
        let (port, end) = match self.one(&[0, 1, 1, 2, 2, 3, 3]) {
            0 => (Value::Null, None),
            1 => (a.into(), None),
            2 => (a.min(b).into(), Some(a.max(b))),
            _ => (self.one(PORT_NAMES).into(), None),
        };
        json!({"protocol": protocol, "port": port, "endPort": end})
    }

    fn selector(&mut self) -> Value {
        let key = self.one(&["app".to_owned(), format!("{}a/{}", "a.".repeat(126), "K".repeat(63))]);
        let values = ["", "a", "A_b.c"];
        let expression = match self.one(&["In", "NotIn", "Exists", "DoesNotExist"]) {
            operator @ ("In" | "NotIn") => json!({"key": key, "operator": operator, "values": values}),
            operator => json!({"key": key, "operator": operator}),
        };
        let label = json!({"app": self.one(&values)});
        self.one(&[json!({}), json!({"matchLabels": label}), json!({"matchExpressions": [expression]})])
    }

    fn pod(&mut self, index: usize) -> Value {
        let port = |r: &mut Self| json!({"name": r.one(PORT_NAMES), "protocol": r.one(PROTOCOLS), "containerPort": r.one(PORTS)});
        json!({"metadata": {"name": format!("p{index}"), "namespace": self.namespace(), "labels": {"app": "a"}},
            "spec": {"nodeName": self.one(NODES), "containers": [{"ports": self.list(3, port)}]},
            "status": {"podIP": self.some(1, ADDRESSES)[0]}})
    }

    fn options(&mut self) -> Options {
        let family = self.one(&Family::ALL);
        Options {
            family,
            cluster_cidr: family.network(self.one(NETWORKS)),
            node_port_networks: (0..3).filter_map(|_| family.network(self.one(NETWORKS))).collect(),
            masquerade_all: self.flag(),
            masquerade_pods: self.flag(),
            changing_range: None,
            prefer_same_node: self.flag(),
        }
    }
}

fn read<T: DeserializeOwned>(values: impl IntoIterator<Item = Value>) -> Vec<Arc<T>> {
    values.into_iter().map(|value| Arc::new(serde_json::from_value(value).unwrap())).collect()
}

/// For each seed, generates two tables, validates and applies the first, and then updates it to the second.
fn check(tables: impl Fn(&mut Random) -> [Table; 2] + Sync) {
    let seeds = std::env::var("TRIREME_RULE_SEEDS").map_or(24, |seeds| seeds.parse().unwrap());
    World::of(&["node"]).inside("node", || {
        for seed in 0..seeds {
            let [first, second] = tables(&mut Random(StdRng::seed_from_u64(seed)));
            let mut kernel = KernelTable::default();
            let outcome = wait(async {
                validate(&first).await?;
                kernel.apply(first).await?;
                kernel.apply(second).await
            });
            assert!(outcome.is_ok(), "seed {seed}: {outcome:?}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn any_services_make_valid_rules() {
    check(|random| {
        let (node, options) = (NodeView { name: "node".into(), ..NodeView::default() }, random.options());
        [(); 2].map(|()| {
            let (services, slices): (Vec<_>, Vec<_>) = (0..10).map(|index| random.service(index)).unzip();
            plan(&read(services), &read(slices), &node, &options).table
        })
    });
}

#[test]
#[ignore = "needs root"]
fn any_policies_make_valid_rules() {
    check(|random| {
        let family = random.one(&Family::ALL);
        [(); 2].map(|()| {
            let api = ["10.96.0.1", "fd00::1"].iter().find_map(|api| family.address(api));
            let pods = family.network(random.one(NETWORKS));
            let own = ["10.0.0.1", "fd00::2"].iter().find_map(|own| family.address(own));
            let nodes = Vec::from_iter(
                own.zip(pods).map(|(own, pods)| proxy::NodeAddresses { own, tunnel: pods.network() }),
            );
            let here = LocalNode { family, name: "node".into(), pods, api, nodes };
            let policies = read((0..10).map(|index| random.policy(index)));
            let pods = read((0..10).map(|index| random.pod(index)));
            let namespaces = read((0..2).map(|_| json!({"metadata": {"name": random.namespace()}})));
            plan_policies(&policies, &pods, &namespaces, &here)
        })
    });
}

//! Node IPAM: allocates a pod CIDR of each IP family to each node, also of a family that is added later.
//!
//! No CIDR is allocated twice. A new leader waits until its store agrees with a consistent read. It adds its own recent
//! allocations, and writes under its epoch, so a deposed leader cannot write once its successor has started reading.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use meta::network::{Family, pod_cidr};
use parking_lot::Mutex;
use serde_json::json;

use crate::common::current::catch_up;
use crate::framework::{
    controller::{Action, Context, Controller, Key, Plan, Severity, Target, event},
    store::{Change, Stores},
};

/// The controller, with the CIDRs that it has allocated but not yet observed on their nodes.
pub(crate) struct Ipam {
    cluster: Vec<(IpNet, u8)>,
    given: Mutex<HashMap<String, Vec<IpNet>>>,
    /// Whether the store has the allocations of all earlier leaders.
    is_current: AtomicBool,
}

impl Ipam {
    /// `cluster` holds the cluster CIDRs, at most one per IP family, each with the node mask size.
    #[must_use]
    pub(crate) fn new(cluster: Vec<(IpNet, u8)>) -> Self {
        Self { cluster, given: Mutex::default(), is_current: AtomicBool::new(false) }
    }

    /// The cluster CIDRs of which a node has no part yet.
    fn lacking(&self, node: &Node) -> Vec<(IpNet, u8)> {
        self.cluster.iter().copied().filter(|(all, _)| pod_cidr(node, Family::of(*all)).is_none()).collect()
    }
}

impl Controller for Ipam {
    fn begin(&self, _: &Stores, _: Duration) {
        self.given.lock().clear();
        self.is_current.store(false, Ordering::Relaxed);
    }

    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.nodes.keys()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            // Others may be waiting for its CIDRs.
            Change::Node(d) if d.new.is_none() => {
                let waiting = stores.nodes.all().into_iter().filter(|node| !self.lacking(node).is_empty());
                [d.key()].into_iter().chain(waiting.map(|node| Key::of_meta(&node.metadata))).collect()
            }
            Change::Node(d) => vec![d.key()],
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let mut given = self.given.lock();
        let Some(node) = context.stores.nodes.get(key) else {
            given.remove(&key.name);
            return Plan::none();
        };
        let lacking = self.lacking(&node);
        if lacking.is_empty() || node.metadata.deletion_timestamp.is_some() {
            given.remove(&key.name);
            return Plan::none();
        }
        if !self.is_current.load(Ordering::Relaxed) {
            if let Err(plan) = catch_up::<Node>(context, "") {
                return plan;
            }
            self.is_current.store(true, Ordering::Relaxed);
        }
        let nodes = context.stores.nodes.all();
        let texts = nodes.iter().filter_map(|node| node.spec.as_ref()?.pod_cidrs.as_ref()).flatten();
        let taken = texts.filter_map(|text| text.parse::<IpNet>().ok());
        let mine = given.get(&key.name).cloned();
        let reserved = given.iter().filter(|(n, _)| **n != key.name).flat_map(|(_, r)| r);
        let taken: Vec<IpNet> = taken.chain(reserved.copied()).collect();
        let still_free = |list: &Vec<IpNet>| list.iter().all(|r| !taken.iter().any(|t| overlap(t, r)));
        let ranges = mine.filter(still_free).or_else(|| choose(&lacking, &taken));
        let Some(ranges) = ranges else {
            let text = format!("Node {} status is now: CIDRNotAvailable", key.name);
            return Plan::of(vec![event(&*node, Severity::Normal, "CIDRNotAvailable", text)]);
        };
        given.insert(key.name.clone(), ranges.clone());
        Plan::of(vec![assign(&node, &ranges)])
    }
}

fn assign(node: &Node, ranges: &[IpNet]) -> Action {
    let had = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten()).cloned();
    let texts: Vec<String> = had.chain(ranges.iter().map(ToString::to_string)).collect();
    let meta = &node.metadata;
    let patch = json!({
        "metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version},
        "spec": {"podCIDR": texts.first(), "podCIDRs": texts},
    });
    Action::Patch { target: Target::of(node), subresource: "", patch }
}

fn overlap(a: &IpNet, b: &IpNet) -> bool {
    a.contains(&b.network()) || b.contains(&a.network())
}

/// The first free CIDR of each IP family; `None` if a family is exhausted.
fn choose(cluster: &[(IpNet, u8)], taken: &[IpNet]) -> Option<Vec<IpNet>> {
    cluster.iter().map(|(net, size)| first_free(net, *size, taken)).collect()
}

fn first_free(net: &IpNet, size: u8, taken: &[IpNet]) -> Option<IpNet> {
    let bits = if net.addr().is_ipv4() { 32 } else { 128 };
    let step = 1_u128.checked_shl(u32::from(bits - size))?;
    let count = 1_u128.checked_shl(u32::from(size.checked_sub(net.prefix_len())?))?;
    let start = number(net.network());
    let mut inside = Vec::from_iter(taken.iter().filter(|one| overlap(one, net)));
    inside.sort_by_key(|one| one.network());
    let position = |ip: IpAddr| number(ip).saturating_sub(start) / step;
    let mut free = 0;
    for one in inside {
        if position(one.network()) > free {
            break;
        }
        free = free.max(position(one.broadcast()).checked_add(1)?);
    }
    (free < count).then(|| IpNet::new(address(net.addr().is_ipv4(), start + free * step), size).ok())?
}

fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u32::from(ip).into(),
        IpAddr::V6(ip) => ip.into(),
    }
}

fn address(v4: bool, number: u128) -> IpAddr {
    match u32::try_from(number) {
        Ok(number) if v4 => Ipv4Addr::from(number).into(),
        _ => Ipv6Addr::from(number).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framework::controller::{Answer, Question, Resource};
    use crate::framework::testing::{NOON, at, cluster_meta, context, load};

    fn nets(list: &[&str]) -> Vec<IpNet> {
        list.iter().map(|n| n.parse().unwrap()).collect()
    }

    /// The answer of a live list with these nodes and versions.
    fn live(nodes: &[(&str, u64)]) -> HashMap<Question, Answer> {
        let question = Question::Versions { resource: Resource::of::<Node>(), namespace: String::new() };
        let versions = nodes.iter().map(|(name, version)| (Key::new("", *name), *version));
        HashMap::from([(question, Answer::Versions { list: 0, objects: versions.collect() })])
    }

    #[test]
    fn each_leader_reads_the_nodes_until_its_store_has_them_all() {
        let stores = Stores::default();
        let controller = Ipam::new(vec![("10.244.0.0/16".parse().unwrap(), 24)]);
        load::<Node>(&stores, json!({"metadata": cluster_meta("a")}));
        let check = |answers: HashMap<Question, Answer>, expect: (usize, usize)| {
            let plan = controller.reconcile(&context(&stores, &answers, at(NOON)), &Key::new("", "a"));
            assert_eq!((plan.questions.len(), plan.actions.len()), expect);
        };
        check(HashMap::new(), (1, 0));
        check(live(&[("unseen", u64::MAX)]), (0, 0));
        check(live(&[("a", 0)]), (0, 1));
        check(HashMap::new(), (0, 1));
        controller.begin(&stores, Duration::ZERO);
        check(HashMap::new(), (1, 0));
    }

    #[test]
    fn a_deletion_wakes_the_nodes_without_a_range() {
        let stores = Stores::default();
        let controller = Ipam::new(vec![("10.244.0.0/23".parse().unwrap(), 24)]);
        let node = |name, cidr| json!({"metadata": cluster_meta(name), "spec": {"podCIDRs": [cidr]}});
        load::<Node>(&stores, node("stays", "10.244.0.0/24"));
        load::<Node>(&stores, json!({"metadata": cluster_meta("waits")}));
        let old = serde_json::from_value::<Node>(node("leaves", "10.244.1.0/24")).unwrap();
        let change = Change::Node(client::Change { old: Some(old.into()), new: None });
        assert_eq!(controller.wake(&stores, &change), ["leaves", "waits"].map(|name| Key::new("", name)));
    }

    #[test]
    fn first_free_range() {
        let check = |cluster: &str, size, taken: &[&str], expect: Option<&str>| {
            let got = first_free(&cluster.parse().unwrap(), size, &nets(taken));
            assert_eq!(got.map(|n| n.to_string()).as_deref(), expect);
        };
        check("10.244.0.0/16", 24, &[], Some("10.244.0.0/24"));
        check("10.244.0.0/16", 24, &["10.244.0.0/24", "10.244.2.0/24"], Some("10.244.1.0/24"));
        check("10.244.0.0/16", 24, &["10.244.0.0/23"], Some("10.244.2.0/24"));
        check("10.244.0.0/23", 24, &["10.244.0.0/24", "10.244.1.0/24"], None);
        check("10.244.0.0/16", 24, &["10.0.0.0/8"], None);
        check("10.244.0.0/16", 24, &["10.244.1.0/24", "fd00::/64", "10.244.0.128/25"], Some("10.244.2.0/24"));
        check("10.244.0.0/24", 24, &[], Some("10.244.0.0/24"));
        check("fd00::/48", 64, &["fd00::/64"], Some("fd00:0:0:1::/64"));
    }

    #[test]
    fn a_node_gains_a_range_of_a_new_family() {
        let stores = Stores::default();
        let controller =
            Ipam::new(vec![("10.244.0.0/16".parse().unwrap(), 24), ("fd00::/56".parse().unwrap(), 64)]);
        let answers = live(&[]);
        load::<Node>(
            &stores,
            json!({"metadata": cluster_meta("a"), "spec": {"podCIDRs": ["10.244.7.0/24"]}}),
        );
        let plan = controller.reconcile(&context(&stores, &answers, at(NOON)), &Key::new("", "a"));
        let [Action::Patch { patch, .. }] = &plan.actions[..] else { panic!("{plan:?}") };
        assert_eq!(
            patch["spec"],
            json!({"podCIDR": "10.244.7.0/24", "podCIDRs": ["10.244.7.0/24", "fd00::/64"]})
        );
    }

    #[test]
    fn two_nodes_at_once_get_two_ranges() {
        let stores = Stores::default();
        let controller = Ipam::new(vec![("10.244.0.0/16".parse().unwrap(), 24)]);
        let answers = live(&[]);
        load::<Node>(
            &stores,
            json!({"metadata": cluster_meta("c"), "spec": {"podCIDRs": ["10.244.0.0/24"]}}),
        );
        let mut got = Vec::new();
        for name in ["a", "b", "a"] {
            load::<Node>(&stores, json!({"metadata": cluster_meta(name)}));
            let plan = controller.reconcile(&context(&stores, &answers, at(NOON)), &Key::new("", name));
            let [Action::Patch { patch, .. }] = &plan.actions[..] else { panic!("{plan:?}") };
            got.push(patch["spec"]["podCIDR"].as_str().unwrap().to_owned());
        }
        assert_eq!(got, ["10.244.1.0/24", "10.244.2.0/24", "10.244.1.0/24"]);
    }
}

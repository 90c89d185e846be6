//! Node IPAM: allocates a pod CIDR of each IP family to each node, also of a family that is added later.
//!
//! No CIDR is allocated twice. The allocator gets the used CIDRs by a consistent read, adds its own recent allocations,
//! and writes under the leader's epoch. A deposed leader therefore cannot write once its successor has started reading.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use meta::network::{Family, pod_cidr};
use parking_lot::Mutex;
use serde_json::json;

use crate::framework::{
    controller::{
        Action, Answer, Context, Controller, Key, Plan, Question, Resource, Severity, Target, event,
    },
    store::{Change, Stores},
};

/// The controller, with the CIDRs that it has allocated but not yet observed on their nodes.
pub(crate) struct Ipam {
    cluster: Vec<(IpNet, u8)>,
    given: Mutex<HashMap<String, Vec<IpNet>>>,
}

impl Ipam {
    /// `cluster` holds the cluster CIDRs, at most one per IP family, each with the node mask size.
    #[must_use]
    pub(crate) fn new(cluster: Vec<(IpNet, u8)>) -> Self {
        Self { cluster, given: Mutex::default() }
    }
}

impl Controller for Ipam {
    fn begin(&self, _: &Stores, _: Duration) {
        self.given.lock().clear();
    }

    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.nodes.keys()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        match change {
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
        let lacks = |(all, _): &(IpNet, u8)| pod_cidr(&node, Family::of(*all)).is_none();
        let lacking: Vec<(IpNet, u8)> = self.cluster.iter().copied().filter(lacks).collect();
        if lacking.is_empty() || node.metadata.deletion_timestamp.is_some() {
            given.remove(&key.name);
            return Plan::none();
        }
        let question = Question::Texts { resource: Resource::of::<Node>(), pointer: "/spec/podCIDRs" };
        let taken = match context.answers.get(&question) {
            None => return Plan::ask(vec![question]),
            Some(Answer::Texts(list)) => list.iter().filter_map(|t| t.parse().ok()).collect::<Vec<IpNet>>(),
            Some(_) => return Plan { requeue: Some(Duration::from_secs(1)), ..Plan::none() },
        };
        let mine = given.get(&key.name).cloned();
        let reserved = given.iter().filter(|(n, _)| **n != key.name).flat_map(|(_, r)| r);
        let taken: Vec<IpNet> = taken.into_iter().chain(reserved.copied()).collect();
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
    // Each allocated CIDR rules out one candidate, so this ends after `taken.len() + 1` tries unless larger
    // CIDRs were assigned manually.
    (0..count).find_map(|i| {
        let candidate = IpNet::new(address(net.addr().is_ipv4(), start + i * step), size).ok()?;
        (!taken.iter().any(|t| overlap(t, &candidate))).then_some(candidate)
    })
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
    use crate::framework::testing::{NOON, at, cluster_meta, context, load};

    fn nets(list: &[&str]) -> Vec<IpNet> {
        list.iter().map(|n| n.parse().unwrap()).collect()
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
        check("10.244.0.0/24", 24, &[], Some("10.244.0.0/24"));
        check("fd00::/48", 64, &["fd00::/64"], Some("fd00:0:0:1::/64"));
    }

    #[test]
    fn a_node_gains_a_range_of_a_new_family() {
        let stores = Stores::default();
        let controller =
            Ipam::new(vec![("10.244.0.0/16".parse().unwrap(), 24), ("fd00::/56".parse().unwrap(), 64)]);
        let question = Question::Texts { resource: Resource::of::<Node>(), pointer: "/spec/podCIDRs" };
        let answers = HashMap::from([(question, Answer::Texts(vec!["10.244.7.0/24".into()]))]);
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
        let question = Question::Texts { resource: Resource::of::<Node>(), pointer: "/spec/podCIDRs" };
        let answers = HashMap::from([(question, Answer::Texts(vec!["10.244.0.0/24".into()]))]);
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

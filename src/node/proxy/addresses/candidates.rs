//! The nodes that can answer for each address, in the order of preference. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, ObjectReference, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;
use meta::network::{Family, internal_ip};
use meta::rules::load_balancer::{EXCLUDED, assigned};
use sha2::{Digest, Sha256};

use crate::endpoints::{is_ready, is_serving_terminating};
use crate::rules::is_proxied;

const UNREADY_TAINTS: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

/// The addresses of the silent nodes.
pub(super) type Silent = BTreeSet<IpAddr>;

/// The drawbacks of a node, the gravest first. An address moves from a live node only to one that is less than it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Drawbacks {
    pub(super) is_unready: bool,
    /// Whether it has only terminating pods of a Service with `externalTrafficPolicy: Local`.
    pub(super) is_losing_pods: bool,
    pub(super) is_cordoned: bool,
}

/// The Services of one address, and the nodes that can serve them all.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Candidates {
    pub(super) services: Vec<ObjectReference>,
    /// The nodes' addresses. Nodes with equal drawbacks are in an order that differs for each address.
    pub(super) nodes: Vec<(IpAddr, Drawbacks)>,
}

/// The cluster as this node has last seen it, in one IP family.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct View {
    /// This node's address, if this host is a node.
    pub(super) own: Option<IpAddr>,
    /// The names of all nodes.
    pub(super) nodes: BTreeMap<IpAddr, String>,
    /// The nodes that answer on no way.
    pub(super) silent: Silent,
    /// Whether this node has lost all of several others. The loss of a single one says nothing about which has failed.
    pub(super) is_alone: bool,
    pub(super) addresses: BTreeMap<IpAddr, Candidates>,
}

impl View {
    /// The view is empty if no Service has an address of the pool. `silent` has the names of the silent nodes.
    pub(crate) fn new(
        family: Family,
        services: &[Arc<Service>],
        slices: &[Arc<EndpointSlice>],
        nodes: &[Arc<Node>],
        own: Option<&Node>,
        silent: &BTreeSet<String>,
    ) -> Self {
        let mut sharing: BTreeMap<IpAddr, Vec<&Service>> = BTreeMap::new();
        for service in services.iter().filter(|service| is_proxied(service)) {
            assigned(service)
                .into_iter()
                .filter(|address| Family::of(*address) == family)
                .for_each(|address| sharing.entry(address).or_default().push(service));
        }
        if sharing.is_empty() {
            return Self::default();
        }
        let of =
            |(address, services): (IpAddr, Vec<_>)| (address, candidates(address, &services, slices, nodes));
        let others: Vec<_> = nodes
            .iter()
            .filter(|node| own.is_none_or(|own| own.metadata.name != node.metadata.name))
            .collect();
        // A node that was off when kube-proxy started is never silent.
        let are_lost = others.iter().all(|node| silent.contains(&node.name_any()) || is_unready(node));
        Self {
            is_alone: others.len() > 1 && !silent.is_empty() && are_lost,
            own: own.and_then(|own| internal_ip(own, family)),
            nodes: nodes
                .iter()
                .filter_map(|node| Some((internal_ip(node, family)?, node.name_any())))
                .collect(),
            silent: nodes
                .iter()
                .filter(|node| silent.contains(&node.name_any()))
                .filter_map(|node| internal_ip(node, family))
                .collect(),
            addresses: sharing.into_iter().map(of).collect(),
        }
    }

    pub(super) fn own_name(&self) -> &str {
        self.own.and_then(|own| self.nodes.get(&own)).map_or("", String::as_str)
    }

    /// A node's place among the candidates of an address, and its drawbacks; `None` if it is no candidate.
    pub(super) fn standing(&self, address: IpAddr, node: IpAddr) -> Option<(usize, Drawbacks)> {
        let mut all = self.addresses.get(&address)?.nodes.iter().enumerate();
        all.find(|(_, (one, _))| *one == node).map(|(place, (_, drawbacks))| (place, *drawbacks))
    }

    /// Whether this node is a candidate, and `other` is none or has more drawbacks.
    pub(super) fn is_worse(&self, address: IpAddr, other: IpAddr) -> bool {
        let drawbacks = |node| Some(self.standing(address, node)?.1);
        self.own.and_then(drawbacks).is_some_and(|own| drawbacks(other).is_none_or(|other| own < other))
    }
}

fn is_unready(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| UNREADY_TAINTS.contains(&taint.key.as_str()))
}

fn candidates(
    address: IpAddr,
    services: &[&Service],
    slices: &[Arc<EndpointSlice>],
    nodes: &[Arc<Node>],
) -> Candidates {
    let local: Vec<_> = services.iter().filter_map(|service| local_pods(service, slices)).collect();
    let candidate = |node: &Node| {
        let (name, spec) = (node.name_any(), node.spec.as_ref());
        let has_ready_pod: Vec<bool> =
            local.iter().map(|pods| pods.get(&*name).copied()).collect::<Option<_>>()?;
        let drawbacks = Drawbacks {
            is_unready: is_unready(node),
            is_losing_pods: has_ready_pod.contains(&false),
            is_cordoned: spec.is_some_and(|spec| spec.unschedulable == Some(true)),
        };
        let order: [u8; 32] = Sha256::digest(format!("{address} {name}")).into();
        Some((drawbacks, order, internal_ip(node, Family::of(address))?))
    };
    let allowed = nodes.iter().filter(|node| !node.labels().contains_key(EXCLUDED));
    let mut found: Vec<_> = allowed.filter_map(|node| candidate(node)).collect();
    found.sort_unstable();
    Candidates {
        services: services.iter().map(|service| client::reference(*service)).collect(),
        nodes: found.into_iter().map(|(drawbacks, _, node)| (node, drawbacks)).collect(),
    }
}

/// The nodes with a serving pod of the Service, and whether one of those pods is ready. `None` unless the Service has
/// `externalTrafficPolicy: Local`.
fn local_pods<'a>(service: &Service, slices: &'a [Arc<EndpointSlice>]) -> Option<BTreeMap<&'a str, bool>> {
    service.spec.as_ref().filter(|spec| spec.external_traffic_policy.as_deref() == Some("Local"))?;
    let is_own = |slice: &&Arc<EndpointSlice>| {
        slice.metadata.namespace == service.metadata.namespace
            && slice.labels().get("kubernetes.io/service-name") == service.metadata.name.as_ref()
    };
    let mut nodes = BTreeMap::new();
    for endpoint in slices.iter().filter(is_own).flat_map(|slice| &slice.endpoints) {
        if let Some(node) = &endpoint.node_name
            && (is_ready(endpoint) || is_serving_terminating(endpoint))
        {
            *nodes.entry(node.as_str()).or_default() |= is_ready(endpoint);
        }
    }
    Some(nodes)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
        Arc::new(serde_json::from_value(value).unwrap())
    }

    /// The view of the last node, without the first `skipped` ones. `shown` is the address in `status.loadBalancer`.
    fn view(policy: &str, shown: &str, skipped: usize, silent: &[&str]) -> View {
        let condition = json!({"type": meta::rules::load_balancer::ASSIGNED, "status": "True", "reason": "",
            "message": "10.0.0.100", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let service = json!({"metadata": {"name": "web"}, "spec": {"externalTrafficPolicy": policy},
            "status": {"conditions": [condition], "loadBalancer": {"ingress": [{"ip": shown}]}}});
        let nodes = [
            ("unready", json!({"taints": [{"key": UNREADY_TAINTS[1], "effect": "NoSchedule"}]})),
            ("cordoned", json!({"unschedulable": true})),
            ("excluded", json!({})),
            ("plain", json!({})),
        ];
        let node = |((name, spec), number): ((&str, Value), u8)| {
            let labels = if name == "excluded" { json!({EXCLUDED: ""}) } else { json!({}) };
            let addresses = json!([{"type": "InternalIP", "address": format!("10.0.0.{number}")}]);
            parse(
                json!({"metadata": {"name": name, "labels": labels}, "spec": spec, "status": {"addresses": addresses}}),
            )
        };
        let endpoint = |node: &str, ready: bool, terminating: bool| json!({"addresses": ["10.1.0.1"], "nodeName": node, "conditions": {"ready": ready, "terminating": terminating}});
        let endpoints = [
            endpoint("plain", false, true),
            endpoint("cordoned", true, false),
            endpoint("unready", false, false),
        ];
        let metadata = json!({"labels": {"kubernetes.io/service-name": "web"}});
        let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints});
        let nodes: Vec<Arc<Node>> = nodes.into_iter().zip(1..).map(node).collect();
        let silent = silent.iter().map(ToString::to_string).collect();
        View::new(Family::V4, &[parse(service)], &[parse(slice)], &nodes[skipped..], Some(&nodes[3]), &silent)
    }

    #[test]
    fn a_node_is_alone_when_it_has_lost_all_of_several_others() {
        let is_alone = |skipped, silent: &[&str]| view("Cluster", "10.0.0.100", skipped, silent).is_alone;
        assert!(is_alone(0, &["cordoned", "excluded"]) && is_alone(1, &["cordoned", "excluded"]));
        assert!(!is_alone(0, &["unready", "cordoned"]) && !is_alone(2, &["excluded"]) && !is_alone(3, &[]));
    }

    /// The candidates of a Service with the given policy.
    fn ranked(policy: &str, shown: &str) -> Vec<String> {
        let view = view(policy, shown, 0, &[]);
        let all = view.addresses.values().flat_map(|candidates| &candidates.nodes);
        all.map(|(node, _)| view.nodes[node].clone()).collect()
    }

    #[test]
    fn nodes_are_ranked_by_their_state_and_their_pods() {
        assert_eq!(ranked("Cluster", "10.0.0.100"), ["plain", "cordoned", "unready"]);
        assert_eq!(ranked("Local", "10.0.0.100"), ["cordoned", "plain"]);
        assert!(ranked("Cluster", "10.0.0.1").is_empty(), "a node's address is not announced");
    }
}

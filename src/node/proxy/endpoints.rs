//! Selects the endpoints of a Service port that receive traffic from this node. Pure.
//!
//! Invariants: terminating endpoints that are still serving receive traffic only if no endpoint is ready;
//! other unready endpoints never do. A topology preference (same node or zone) is ignored if it would leave
//! no endpoints, and so is the silence of nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use meta::network::Family;

use crate::frontends::Endpoints;
use crate::hosts::Hosts;

/// This node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeView {
    /// The node's name.
    pub name: String,
    /// Value of its zone label.
    pub zone: Option<String>,
    /// The names of the nodes that no longer answer this one.
    pub silent: BTreeSet<String>,
    /// The cluster's hosts, whose own ports no Service gets.
    pub hosts: Hosts,
    /// Whether Trireme's own load balancers are on.
    pub has_own_balancers: bool,
}

/// The selected endpoints of a Service port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Targets {
    /// For the traffic policy `Cluster`.
    pub(crate) cluster: BTreeSet<SocketAddr>,
    /// For the traffic policy `Local`.
    pub(crate) local: BTreeSet<SocketAddr>,
    /// All ready or serving endpoints. They keep their UDP flows, even if they get no new ones.
    pub(crate) serving: Endpoints,
}

struct Candidate<'a> {
    address: SocketAddr,
    endpoint: &'a Endpoint,
}

pub(crate) fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true)
}

pub(crate) fn is_serving_terminating(endpoint: &Endpoint) -> bool {
    let conditions = endpoint.conditions.as_ref();
    let ending = conditions.and_then(|c| c.terminating).unwrap_or(false);
    ending && conditions.and_then(|c| c.serving).unwrap_or(true)
}

impl Candidate<'_> {
    fn is_silent(&self, node: &NodeView) -> bool {
        self.endpoint.node_name.as_ref().is_some_and(|name| node.silent.contains(name))
    }

    fn on(&self, node: &NodeView) -> bool {
        self.endpoint.node_name.as_deref() == Some(&node.name)
    }

    fn node_hints(&self) -> Option<Vec<&str>> {
        let hints = self.endpoint.hints.as_ref()?.for_nodes.as_ref()?;
        (!hints.is_empty()).then(|| hints.iter().map(|h| h.name.as_str()).collect())
    }

    fn zone_hints(&self) -> Option<Vec<&str>> {
        let hints = self.endpoint.hints.as_ref()?.for_zones.as_ref()?;
        (!hints.is_empty()).then(|| hints.iter().map(|h| h.name.as_str()).collect())
    }
}

/// Chooses among the endpoints of the port with this name and protocol.
pub(crate) fn choose(
    service: &Service,
    slices: &[&EndpointSlice],
    family: Family,
    port: (&str, &str),
    node: &NodeView,
    prefer_same_node: bool,
) -> Targets {
    let mut all = candidates(slices, family, port);
    all.retain(|c| is_ready(c.endpoint) || is_serving_terminating(c.endpoint));
    if all.iter().any(|c| !c.is_silent(node)) {
        all.retain(|c| !c.is_silent(node));
    }
    let usable = |on: &dyn Fn(&Candidate<'_>) -> bool| -> Vec<&Candidate<'_>> {
        let ready: Vec<_> = all.iter().filter(|c| on(c) && is_ready(c.endpoint)).collect();
        if ready.is_empty() { all.iter().filter(|c| on(c)).collect() } else { ready }
    };
    let everywhere = usable(&|_| true);
    let addresses = |from: Vec<&Candidate<'_>>| from.into_iter().map(|c| c.address).collect();
    Targets {
        serving: Endpoints::new(all.iter().map(|c| c.address).collect()),
        local: addresses(usable(&|c| c.on(node))),
        cluster: addresses(prefer_near(service, everywhere, node, prefer_same_node)),
    }
}

fn candidates<'a>(
    slices: &[&'a EndpointSlice],
    family: Family,
    (name, protocol): (&str, &str),
) -> Vec<Candidate<'a>> {
    let mut found = Vec::new();
    for slice in slices.iter().filter(|s| s.address_type == family.name()) {
        let wanted = slice.ports.iter().flatten().find(|p| {
            p.name.as_deref().unwrap_or_default() == name
                && p.protocol.as_deref().unwrap_or("TCP") == protocol
        });
        let Some(port) = wanted.and_then(|p| p.port).and_then(|p| u16::try_from(p).ok()) else { continue };
        for endpoint in &slice.endpoints {
            let address = endpoint.addresses.first().and_then(|a| family.address(a));
            if let Some(address) = address {
                found.push(Candidate { address: SocketAddr::new(address, port), endpoint });
            }
        }
    }
    found
}

/// Narrows the endpoints to those preferred for this node, unless none would remain.
fn prefer_near<'a>(
    service: &Service,
    all: Vec<&'a Candidate<'a>>,
    node: &NodeView,
    prefer_same_node: bool,
) -> Vec<&'a Candidate<'a>> {
    let mut preferences: Vec<Vec<&Candidate<'_>>> = Vec::new();
    if prefer_same_node {
        preferences.push(all.iter().filter(|c| c.on(node)).copied().collect());
    }
    if uses_hints(service) {
        preferences.push(filter_by_hints(&all, Candidate::node_hints, Some(&node.name)));
        preferences.push(filter_by_hints(&all, Candidate::zone_hints, node.zone.as_deref()));
    }
    preferences.into_iter().find(|p| !p.is_empty()).unwrap_or(all)
}

fn uses_hints(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    let annotation =
        |key: &str| service.metadata.annotations.as_ref().and_then(|a| a.get(key)).map(String::as_str);
    spec.and_then(|s| s.traffic_distribution.as_deref()).is_some_and(|t| !t.is_empty())
        || annotation("service.kubernetes.io/topology-mode").is_some_and(|m| m.eq_ignore_ascii_case("auto"))
}

/// The endpoints with a topology hint for `here`. Hints are ignored while any endpoint lacks one, because
/// they are still being assigned.
fn filter_by_hints<'a>(
    all: &[&'a Candidate<'a>],
    hints: fn(&'a Candidate<'a>) -> Option<Vec<&'a str>>,
    here: Option<&str>,
) -> Vec<&'a Candidate<'a>> {
    let Some(here) = here.filter(|_| all.iter().all(|c| hints(c).is_some())) else { return Vec::new() };
    all.iter().filter(|c| hints(c).is_some_and(|h| h.contains(&here))).copied().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{Family, NodeView, choose};

    fn endpoint(ip: &str, node: &str, conditions: Value) -> Value {
        json!({"addresses": [ip], "nodeName": node, "conditions": conditions,
               "hints": {"forNodes": [{"name": node}], "forZones": [{"name": format!("zone-{node}")}]}})
    }

    fn check(service: Value, endpoints: &[Value], same_node: bool, cluster: &[&str], local: &[&str]) {
        let service = serde_json::from_value(json!({"metadata": {"name": "s"}, "spec": service})).unwrap();
        let slice = json!({"metadata": {"name": "s-1"}, "addressType": "IPv4", "endpoints": endpoints,
            "ports": [{"name": "http", "port": 80, "protocol": "TCP"}]});
        let slice = serde_json::from_value(slice).unwrap();
        let node = NodeView {
            name: "w1".to_owned(),
            zone: Some("zone-w2".to_owned()),
            silent: ["dead".to_owned()].into(),
            ..NodeView::default()
        };
        let got = choose(&service, &[&slice], Family::V4, ("http", "TCP"), &node, same_node);
        let text = |set: &std::collections::BTreeSet<std::net::SocketAddr>| -> Vec<String> {
            set.iter().map(|a| a.ip().to_string()).collect()
        };
        assert_eq!(
            (text(&got.cluster), text(&got.local)),
            (
                cluster.iter().map(|s| (*s).to_owned()).collect(),
                local.iter().map(|s| (*s).to_owned()).collect(),
            )
        );
    }

    #[test]
    fn ready_endpoints_are_preferred_to_serving_terminating_ones() {
        let ready = json!({"ready": true});
        let ending = json!({"ready": false, "serving": true, "terminating": true});
        let dead = json!({"ready": false, "serving": false, "terminating": true});
        let a = || endpoint("10.0.0.1", "w1", ready.clone());
        let b = || endpoint("10.0.0.2", "w2", ready.clone());
        check(json!({}), &[a(), b()], false, &["10.0.0.1", "10.0.0.2"], &["10.0.0.1"]);
        let (c, d) = (endpoint("10.0.0.3", "w1", ending.clone()), endpoint("10.0.0.4", "w1", dead));
        check(json!({}), &[b(), c.clone(), d.clone()], false, &["10.0.0.2"], &["10.0.0.3"]);
        check(json!({}), &[c, d], false, &["10.0.0.3"], &["10.0.0.3"]);
        let unstated = endpoint("10.0.0.5", "w1", json!({"ready": false, "terminating": true}));
        check(json!({}), &[unstated], false, &["10.0.0.5"], &["10.0.0.5"]);
        check(json!({}), &[], false, &[], &[]);
    }

    #[test]
    fn a_silent_node_gets_connections_only_if_no_other_serves() {
        let dead = || endpoint("10.0.0.1", "dead", json!({"ready": true}));
        for (conditions, expect) in [
            (json!({"ready": true}), "10.0.0.2"),
            (json!({"ready": false, "terminating": true}), "10.0.0.2"),
            (json!({"ready": false}), "10.0.0.1"),
        ] {
            check(json!({}), &[dead(), endpoint("10.0.0.2", "w2", conditions)], false, &[expect], &[]);
        }
    }

    #[test]
    fn topology_hints_fall_back_to_all_endpoints() {
        let ready = json!({"ready": true});
        let a = || endpoint("10.0.0.1", "w1", ready.clone());
        let b = || endpoint("10.0.0.2", "w2", ready.clone());
        let c = || endpoint("10.0.0.3", "w3", ready.clone());
        let same = json!({"trafficDistribution": "PreferSameNode"});
        check(same.clone(), &[a(), b()], false, &["10.0.0.1"], &["10.0.0.1"]);
        check(same.clone(), &[b(), c()], false, &["10.0.0.2"], &[]);
        check(same.clone(), &[c()], false, &["10.0.0.3"], &[]);
        let unhinted = json!({"addresses": ["10.0.0.9"], "nodeName": "w9"});
        check(same, &[a(), unhinted], false, &["10.0.0.1", "10.0.0.9"], &["10.0.0.1"]);
        check(json!({}), &[a(), b()], true, &["10.0.0.1"], &["10.0.0.1"]);
        check(json!({}), &[b(), c()], true, &["10.0.0.2", "10.0.0.3"], &[]);
    }
}

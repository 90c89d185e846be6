//! Endpoints for the components that kubeadm runs as pods and Trireme runs as processes of its hosts.
//!
//! A Service in `kube-system` that selects such a pod by kubeadm's labels gets the hosts' addresses, so that
//! monitoring charts find the components. These endpoints are always ready, so that a scraper reports a dead
//! component. They have no `targetRef`: Prometheus would add a label that breaks the sums of etcd's alerts.

use std::{collections::BTreeMap, net::IpAddr};

use k8s_openapi::api::core::v1::{Node, Service, ServiceSpec};
use serde_json::Value;

use super::{Port, addresses, port, selected, selector_spec};
use crate::framework::{
    controller::Key,
    store::{Change, Stores},
};

const NAMESPACE: &str = "kube-system";
/// The key of `kube-public/cluster-info` under which masters publish `NAME=ADDRESS,…`.
const MASTERS: &str = "masterAddresses";
/// The label that all pods of kubeadm's control plane have in addition to `component`.
const TIER: (&str, &str) = ("tier", "control-plane");

/// The hosts that run a component.
#[derive(Clone, Copy, PartialEq)]
enum Hosts {
    Masters,
    All,
}

/// The label that names each component.
const COMPONENTS: [((&str, &str), Hosts); 5] = [
    (("component", "etcd"), Hosts::Masters),
    (("component", "kube-apiserver"), Hosts::Masters),
    (("component", "kube-controller-manager"), Hosts::Masters),
    (("component", "kube-scheduler"), Hosts::Masters),
    (("k8s-app", "kube-proxy"), Hosts::All),
];

/// The hosts of the component that a Service selects.
fn wanted(service: &Service) -> Option<Hosts> {
    let spec = selector_spec(service).filter(|_| service.metadata.namespace.as_deref() == Some(NAMESPACE))?;
    let selector = spec.selector.as_ref()?;
    let has = |(key, value): (&str, &str)| selector.get(key).is_some_and(|found| found == value);
    let is_named = |(label, hosts): &((&str, &str), Hosts)| {
        has(*label) && selector.len() == 1 + usize::from(*hosts == Hosts::Masters && has(TIER))
    };
    COMPONENTS.into_iter().find(is_named).map(|(_, hosts)| hosts)
}

fn address(node: &Node) -> Option<IpAddr> {
    let mut internal = node.status.as_ref()?.addresses.iter().flatten().filter(|a| a.type_ == "InternalIP");
    internal.find_map(|a| a.address.parse().ok())
}

/// The Endpoints of the running API servers.
fn api_servers() -> Key {
    Key::new("default", "kubernetes")
}

/// The masters in cluster-info, without the witnesses. Those run only the store, and are outside the tunnel, so a
/// scraper's token would reach them in clear text.
fn listed_masters(data: &BTreeMap<String, String>) -> impl Iterator<Item = &str> {
    let text = |key: &str| data.get(key).map_or("", String::as_str);
    let settings: Value = serde_json::from_str(text("settings")).unwrap_or_default();
    let is_witness =
        move |name: &str| settings["witnesses"].as_array().is_some_and(|all| all.contains(&name.into()));
    let pairs = text(MASTERS).split(',').filter_map(|pair| pair.split_once('='));
    pairs.filter(move |(name, _)| !is_witness(name)).map(|(_, address)| address)
}

/// The masters that `kube-public/cluster-info` lists, also those that are down, and the running API servers.
fn masters(stores: &Stores) -> Vec<IpAddr> {
    let (info, servers) = (stores.cluster_info.all(), stores.endpoints.get(&api_servers()));
    let listed = info.iter().filter_map(|info| info.data.as_ref()).flat_map(listed_masters);
    let subsets = servers.iter().flat_map(|servers| servers.subsets.iter().flatten());
    let running = subsets.flat_map(|subset| subset.addresses.iter().flatten()).map(|one| one.ip.as_str());
    listed.chain(running).filter_map(|text| text.parse().ok()).collect()
}

/// The addresses of the hosts whose component the Service selects, each with the name of its Node. A host on
/// which the component does run as a selected pod is left out.
pub(super) fn of(stores: &Stores, service: &Service, spec: &ServiceSpec) -> BTreeMap<IpAddr, Option<String>> {
    let mut found = BTreeMap::new();
    let Some(hosts) = wanted(service) else { return found };
    found.extend(masters(stores).into_iter().map(|address| (address, None)));
    for node in stores.nodes.all() {
        if let Some(address) = address(&node).filter(|one| hosts == Hosts::All || found.contains_key(one)) {
            found.insert(address, node.metadata.name.clone());
        }
    }
    for address in selected(stores, service, spec).iter().flat_map(|pod| addresses(pod)) {
        found.remove(&address);
    }
    found
}

/// The Service's ports on a host. Named target ports are omitted, because only pods name their ports.
pub(super) fn ports(spec: &ServiceSpec) -> Vec<Port> {
    let mut found: Vec<Port> = spec.ports.iter().flatten().filter_map(|wanted| port(wanted, None)).collect();
    found.sort();
    found
}

/// The Services that select a component, if `change` changes the hosts.
pub(super) fn services(stores: &Stores, change: &Change) -> Vec<Key> {
    let matters = match change {
        Change::Node(d) => d.old.as_deref().and_then(address) != d.new.as_deref().and_then(address),
        Change::Endpoints(d) => d.key() == api_servers(),
        Change::ClusterInfo => true,
        _ => false,
    };
    let services = if matters { stores.services.within(NAMESPACE) } else { Vec::new() };
    services.iter().filter(|s| wanted(s).is_some()).map(|s| Key::of_meta(&s.metadata)).collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Endpoints;
    use serde_json::json;

    use super::*;
    use crate::{common::slim_pod::Pod, framework::testing::load};

    #[test]
    fn selectors_of_kubeadm_find_hosts() {
        let stores = Stores::default();
        // m2 is down. The master 10.0.0.3 has no Node, and has not been listed yet.
        for (name, ip) in [("m1", 1), ("m2", 2), ("w1", 4), ("w2", 5)] {
            let status = json!({"addresses": [{"type": "InternalIP", "address": format!("10.0.0.{ip}")}]});
            load::<Node>(&stores, json!({"metadata": {"name": name}, "status": status}));
        }
        let info = json!({"metadata": {"namespace": "kube-public", "name": "cluster-info"},
            "data": {MASTERS: "m1=10.0.0.1,m2=10.0.0.2,far=10.9.0.1", "settings": r#"{"witnesses": ["far"]}"#}});
        stores.cluster_info.put(std::sync::Arc::new(serde_json::from_value(info).unwrap()));
        let servers = json!({"metadata": {"namespace": "default", "name": "kubernetes"},
            "subsets": [{"addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.3"}]}]});
        load::<Endpoints>(&stores, servers);
        let pod = json!({"metadata": {"namespace": NAMESPACE, "name": "p", "labels": {"k8s-app": "kube-proxy"}},
            "status": {"phase": "Running", "podIP": "10.0.0.5"}});
        load::<Pod>(&stores, pod);
        let check = |namespace: &str, selector: Value, expect: &[&str]| {
            let service = json!({"metadata": {"namespace": namespace}, "spec": {"selector": selector}});
            let service: Service = serde_json::from_value(service).unwrap();
            let found = of(&stores, &service, service.spec.as_ref().unwrap()).into_iter();
            let found: Vec<_> = found.map(|(ip, node)| node.unwrap_or(ip.to_string())).collect();
            assert_eq!(found, expect, "{namespace} {selector}");
        };
        let masters = ["m1", "m2", "10.0.0.3"];
        check(NAMESPACE, json!({"component": "etcd"}), &masters);
        check(NAMESPACE, json!({"component": "kube-scheduler", "tier": "control-plane"}), &masters);
        check(NAMESPACE, json!({"k8s-app": "kube-proxy"}), &["m1", "m2", "10.0.0.3", "w1"]);
        check(NAMESPACE, json!({"component": "etcd", "app": "shop"}), &[]);
        check(NAMESPACE, json!({"tier": "control-plane"}), &[]);
        check("shop", json!({"component": "etcd"}), &[]);
    }
}

//! Selects the nodes on which a Service uses its reserved ports. Pure.
//!
//! Invariants: a node is left out if it needs one of the ports for its control plane, or for a hostPort or an external
//! IP that was there before the reservation.

use std::{
    cmp::Ordering,
    collections::{BTreeSet, HashMap, HashSet},
    net::IpAddr,
    sync::Arc,
};

use jiff::Timestamp;
use k8s_openapi::{
    api::{
        core::v1::{ContainerPort, Node, Service},
        discovery::v1::Endpoint,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use meta::{
    network::{Family, internal_ip, service_families},
    rules::{
        hosts::{OWN_PORTS, UsedOn, is_master},
        load_balancer::EXCLUDED,
    },
};

use super::ports::{Grant, Port, in_use_message, ingress, requested, reserved, with_ports_of};
use crate::{
    common::{ownership::owner_name, pods, select, slim_pod::Pod},
    framework::{
        controller::Key,
        store::{Index, Stores},
    },
    node,
};

/// Taint of nodes that the cluster autoscaler is about to delete.
const AUTOSCALER_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// The nodes of a Service.
#[derive(Default)]
pub(super) struct Placement {
    pub(super) addresses: BTreeSet<IpAddr>,
    /// Describes why a node was left out.
    pub(super) conflict: Option<String>,
    /// Pods of other applications whose hostPort gets no traffic, because the Service had it first.
    pub(super) shadowed: Vec<(Arc<Pod>, Port)>,
}

/// Places a Service that has all its ports, in each of its families.
pub(super) fn place(stores: &Stores, service: &Service, grant: &Grant) -> Placement {
    let each = service_families(service).into_iter().map(|family| place_in(family, stores, service, grant));
    let both =
        each.reduce(|first, second| Placement { addresses: &first.addresses | &second.addresses, ..first });
    both.unwrap_or_default()
}

fn place_in(family: Family, stores: &Stores, service: &Service, grant: &Grant) -> Placement {
    let (mut nodes, mut placement) = (HashMap::new(), Placement::default());
    let local = is_local(service).then(|| nodes_with_endpoints(stores, service));
    let of_masters = OWN_PORTS
        .iter()
        .copied()
        .find(|port| port.used_on == UsedOn::Masters && grant.ports.contains_key(&Port::from(*port)));
    for node in stores.nodes.all() {
        let name = node.metadata.name.clone().unwrap_or_default();
        let is_wanted = local.as_ref().is_none_or(|local| local.contains(&name));
        match (address(&node, family).filter(|_| is_wanted), of_masters.filter(|_| is_master(&node))) {
            (Some(address), None) => drop(nodes.insert(name, address)),
            (Some(_), Some(port)) => placement.conflict = Some(in_use_message(&port.into(), port.user)),
            (None, _) => {}
        }
    }
    let reserved = reserved(service);
    let serves = |address: IpAddr, port: &Port| {
        reserved.contains_key(port) && ingress(service).iter().any(|one| one.ip == Some(address.to_string()))
    };
    for (other, address, port) in external_ips(stores, service, grant) {
        if created(&other.metadata) <= grant.ports.get(&port).copied()
            && !serves(address, &port)
            && nodes.values().any(|one| *one == address)
        {
            nodes.retain(|_, one| *one != address);
            let user = format!("an external IP of Service {}", Key::of_meta(&other.metadata));
            placement.conflict = Some(in_use_message(&port, &user));
        }
    }
    for pod in with_ports_of(&stores.pods, grant.ports.keys().map(|port| port.number)) {
        let name = pods::node(&pod).unwrap_or_default();
        for port in host_ports(&pod) {
            let (Some(&since), Some(&address)) = (grant.ports.get(&port), nodes.get(name)) else { continue };
            let was_first = match workload_created(stores, &pod).cmp(&Some(since)) {
                Ordering::Less => true,
                Ordering::Equal => !serves(address, &port),
                Ordering::Greater => false,
            };
            if was_first {
                nodes.remove(name);
                placement.conflict =
                    Some(in_use_message(&port, &format!("pod {}", Key::of_meta(&pod.metadata))));
            } else if !selects(service, &pod) {
                placement.shadowed.push((pod.clone(), port));
            }
        }
    }
    placement.shadowed.retain(|(pod, _)| pods::node(pod).is_some_and(|name| nodes.contains_key(name)));
    Placement { addresses: nodes.into_values().collect(), ..placement }
}

pub(super) fn is_local(service: &Service) -> bool {
    service.spec.as_ref().and_then(|s| s.external_traffic_policy.as_deref()) == Some("Local")
}

/// The address of a node, unless it is excluded or not ready.
pub(super) fn address(node: &Node, family: Family) -> Option<IpAddr> {
    let labels = node.metadata.labels.as_ref();
    let excluded = labels.is_some_and(|labels| labels.contains_key(EXCLUDED))
        || node::taints(node).iter().any(|taint| taint.key == AUTOSCALER_TAINT)
        || node.metadata.deletion_timestamp.is_some();
    internal_ip(node, family).filter(|_| !excluded && node::ready(node) == "True")
}

/// The hostPorts of a pod.
pub(super) fn host_ports(pod: &Pod) -> BTreeSet<Port> {
    let spec = pod.spec.iter().filter(|spec| spec.node_name.is_some() && !pods::is_finished(pod));
    let containers = spec.flat_map(|s| s.containers.iter().chain(s.init_containers.iter().flatten()));
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    // A port on a loopback address is not on the node's address.
    let is_loopback = |ip: &str| ip.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let on_node = |port: &ContainerPort| {
        let number = port
            .host_port
            .filter(|number| *number != 0 && !port.host_ip.as_deref().is_some_and(is_loopback))?;
        Some(Port::new(number, port.protocol.as_deref()))
    };
    ports.filter_map(on_node).collect()
}

/// The external IPs at which other Services have one of the granted ports.
fn external_ips(stores: &Stores, service: &Service, grant: &Grant) -> Vec<(Arc<Service>, IpAddr, Port)> {
    let mut found = Vec::new();
    let all = with_ports_of(&stores.services, grant.ports.keys().map(|port| port.number));
    for other in all.into_iter().filter(|other| other.metadata.uid != service.metadata.uid) {
        let Some(ips) = other.spec.as_ref().and_then(|spec| spec.external_ips.as_ref()) else { continue };
        for port in requested(&other).iter().filter(|port| grant.ports.contains_key(*port)) {
            found.extend(ips.iter().filter_map(|ip| Some((other.clone(), ip.parse().ok()?, port.clone()))));
        }
    }
    found
}

fn created(meta: &ObjectMeta) -> Option<Timestamp> {
    meta.creation_timestamp.as_ref().map(|time| time.0)
}

/// The creation time of the pod's DaemonSet, StatefulSet or Deployment, else its own: a hostPort must not be
/// lost when its pod is replaced.
fn workload_created(stores: &Stores, pod: &Pod) -> Option<Timestamp> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let owner = |meta: &ObjectMeta, kind: &str| Some(Key::new(namespace, owner_name(meta, kind)?));
    let daemon_set = || created(&stores.daemon_sets.get(&owner(&pod.metadata, "DaemonSet")?)?.metadata);
    let stateful_set = || created(&stores.stateful_sets.get(&owner(&pod.metadata, "StatefulSet")?)?.metadata);
    let deployment = || {
        let set = stores.replica_sets.get(&owner(&pod.metadata, "ReplicaSet")?)?;
        let deployment = owner(&set.metadata, "Deployment").and_then(|key| stores.deployments.get(&key));
        deployment.map_or_else(|| created(&set.metadata), |deployment| created(&deployment.metadata))
    };
    daemon_set().or_else(stateful_set).or_else(deployment).or_else(|| created(&pod.metadata))
}

fn selects(service: &Service, pod: &Pod) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    service.metadata.namespace == pod.metadata.namespace
        && selector.is_some_and(|selector| select::contains(selector, pod.labels()))
}

/// Names of the nodes on which kube-proxy has an endpoint for the Service: one that is ready, or one that is
/// terminating and still serving.
fn nodes_with_endpoints(stores: &Stores, service: &Service) -> HashSet<String> {
    let is_usable = |endpoint: &&Endpoint| {
        endpoint.conditions.as_ref().is_none_or(|state| {
            state.ready != Some(false) || (state.terminating == Some(true) && state.serving != Some(false))
        })
    };
    let slices = stores.slices.by(Index::Service, &Key::of_meta(&service.metadata).to_string());
    let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter());
    endpoints.filter(is_usable).filter_map(|endpoint| endpoint.node_name.clone()).collect()
}

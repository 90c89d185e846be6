//! The endpoints of Services: EndpointSlices and the legacy Endpoints.
//!
//! Invariants:
//! - An unready or terminating pod is never `ready`, unless the Service sets `publishNotReadyAddresses`.
//! - A pod in a terminal phase is not listed.

mod hosts;
pub(crate) mod legacy;
pub(crate) mod mirroring;
mod pack;
pub(crate) mod slices;

use std::{net::IpAddr, sync::Arc};

use k8s_openapi::{
    api::{
        core::v1::{Service, ServicePort, ServiceSpec},
        discovery::v1::EndpointSlice,
    },
    apimachinery::pkg::util::intstr::IntOrString,
};

use crate::{
    common::{by_label, pods, select, slim_pod::Pod},
    framework::{
        controller::Key,
        store::{Delta, Index, SERVICE_NAME, Stores},
    },
};

/// The label of objects that belong to a Service without a cluster IP.
pub(crate) const HEADLESS: &str = "service.kubernetes.io/headless";

/// The label that names the controller that manages a slice.
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";

/// The Service of a slice, if `manager` manages the slice.
fn service_of(slice: &EndpointSlice, manager: &str) -> Option<Key> {
    let labels = slice.metadata.labels.as_ref()?;
    let service =
        labels.get(SERVICE_NAME).filter(|_| labels.get(MANAGED_BY).is_some_and(|m| m == manager))?;
    Some(Key::new(slice.metadata.namespace.as_deref().unwrap_or_default(), service))
}

/// The slices of a Service that `manager` manages.
fn slices_of(stores: &Stores, service: &Key, manager: &str) -> Vec<EndpointSlice> {
    let all = stores.slices.by(Index::Service, &service.to_string());
    let is_ours =
        |s: &Arc<EndpointSlice>| s.metadata.deletion_timestamp.is_none() && service_of(s, manager).is_some();
    all.into_iter().filter(is_ours).map(|s| (*s).clone()).collect()
}

/// A Service port, resolved to a pod's target port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Port {
    pub(crate) name: String,
    pub(crate) protocol: String,
    pub(crate) port: i32,
    pub(crate) app_protocol: Option<String>,
}

/// Returns the Service's spec, if the Service finds its endpoints by a selector.
pub(crate) fn selector_spec(service: &Service) -> Option<&ServiceSpec> {
    let spec = service.spec.as_ref()?;
    let external = spec.type_.as_deref() == Some("ExternalName");
    let selects = spec.selector.as_ref().is_some_and(|s| !s.is_empty());
    (selects && !external).then_some(spec)
}

fn is_headless(spec: &ServiceSpec) -> bool {
    spec.cluster_ip.as_deref() == Some("None")
}

/// The pods that the Service selects, that have an IP address and that are not in a terminal phase.
pub(crate) fn selected(stores: &Stores, service: &Service, spec: &ServiceSpec) -> Vec<Arc<Pod>> {
    let Some(selector) = spec.selector.as_ref() else { return Vec::new() };
    let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
    let fits = |p: &Arc<Pod>| {
        select::contains(selector, p.labels()) && !pods::is_finished(p) && !addresses(p).is_empty()
    };
    by_label::pods(stores, namespace, Some(selector)).into_iter().filter(fits).collect()
}

/// The Service's address types, the primary one first.
fn families(spec: &ServiceSpec) -> Vec<&'static str> {
    let of = |is_v6: bool| if is_v6 { "IPv6" } else { "IPv4" };
    match spec.ip_families.as_deref() {
        None | Some([]) => vec![of(spec.cluster_ip.as_deref().is_some_and(|ip| ip.contains(':')))],
        Some(list) => list.iter().map(|family| of(family == "IPv6")).collect(),
    }
}

/// A pod's address of one type.
fn address_in(pod: &Pod, family: &str) -> Option<IpAddr> {
    addresses(pod).into_iter().find(|ip| ip.is_ipv6() == (family == "IPv6"))
}

/// A pod's addresses, the primary one first.
pub(crate) fn addresses(pod: &Pod) -> Vec<IpAddr> {
    let Some(status) = pod.status.as_ref() else { return Vec::new() };
    let all = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str());
    let mut found: Vec<IpAddr> = all.filter_map(|ip| ip.parse().ok()).collect();
    if found.is_empty() {
        found.extend(status.pod_ip.as_deref().and_then(|ip| ip.parse::<IpAddr>().ok()));
    }
    found
}

/// The Service's ports, resolved for this pod. Named ports that the pod lacks are omitted.
pub(crate) fn ports(spec: &ServiceSpec, pod: &Pod) -> Vec<Port> {
    let mut found: Vec<Port> = spec.ports.iter().flatten().filter_map(|p| port(p, Some(pod))).collect();
    found.sort();
    found
}

fn port(wanted: &ServicePort, pod: Option<&Pod>) -> Option<Port> {
    let protocol = wanted.protocol.clone().unwrap_or_else(|| "TCP".into());
    let number = match wanted.target_port.as_ref() {
        None => wanted.port,
        Some(IntOrString::Int(0)) => wanted.port,
        Some(IntOrString::Int(n)) => *n,
        Some(IntOrString::String(name)) => named(pod?, name, &protocol)?,
    };
    let name = wanted.name.clone().unwrap_or_default();
    Some(Port { name, protocol, port: number, app_protocol: wanted.app_protocol.clone() })
}

fn named(pod: &Pod, name: &str, protocol: &str) -> Option<i32> {
    let spec = pod.spec.as_ref()?;
    // A sidecar is an init container that keeps running.
    let sidecars =
        spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|c| c.ports.iter().flatten());
    ports
        .filter(|p| p.name.as_deref() == Some(name) && p.protocol.as_deref().unwrap_or("TCP") == protocol)
        .map(|p| p.container_port)
        .next()
}

/// A pod's DNS hostname, if its `subdomain` is the Service's name.
pub(crate) fn hostname(service: &Service, pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let hostname = spec.hostname.clone().filter(|h| !h.is_empty())?;
    (spec.subdomain.as_deref() == service.metadata.name.as_ref()).then_some(hostname)
}

/// The Services that select a changed pod, before or after the change.
pub(crate) fn services_of(stores: &Stores, delta: &Delta<Pod>) -> Vec<Key> {
    if delta.old.as_deref().zip(delta.new.as_deref()).is_some_and(|(a, b)| has_same_endpoint(a, b)) {
        return Vec::new();
    }
    let wants = |s: &Service| {
        let selector = selector_spec(s).and_then(|spec| spec.selector.as_ref());
        selector.is_some_and(|sel| delta.both().any(|p| select::contains(sel, p.labels())))
    };
    let services = by_label::selecting(&stores.services, delta);
    services.iter().filter(|s| wants(s)).map(|s| Key::of_meta(&s.metadata)).collect()
}

/// Whether two versions of a pod produce the same endpoint.
fn has_same_endpoint(a: &Pod, b: &Pod) -> bool {
    let view = |p: &Pod| {
        let spec = p.spec.as_ref();
        (
            pods::is_ready(p),
            pods::is_finished(p),
            p.metadata.deletion_timestamp.is_some(),
            pods::node(p).map(ToOwned::to_owned),
            addresses(p),
            spec.and_then(|s| s.hostname.clone()),
        )
    };
    a.labels() == b.labels() && a.metadata.uid == b.metadata.uid && view(a) == view(b)
}

/// The Service's labels to copy to its endpoints, and the label of a headless Service.
pub(crate) fn service_labels(service: &Service, spec: &ServiceSpec) -> select::Labels {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    if is_headless(spec) {
        labels.insert(HEADLESS.into(), String::new());
    } else {
        labels.remove(HEADLESS);
    }
    labels
}

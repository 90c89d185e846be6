//! An index of Services and their endpoints, by name and by IP address. It does not handle DNS messages.
//!
//! Invariants: the index reflects the latest event for each Service, whether the Service or its
//! EndpointSlices arrive first. Indexed addresses map back to their names.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::records::Records;

/// Namespace and name.
pub(crate) type Key = (String, String);

/// A named port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Port {
    pub(crate) name: String,
    /// Lower case.
    pub(crate) protocol: String,
    pub(crate) number: u16,
}

/// An endpoint of a Service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Endpoint {
    pub(crate) address: IpAddr,
    /// First label of the endpoint's DNS name: its hostname, or its address with dashes.
    pub(crate) label: String,
    pub(crate) ports: Vec<Port>,
}

/// What a Service's name resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// The cluster IPs and ports.
    Addresses(Vec<IpAddr>, Vec<Port>),
    /// The endpoints of a headless Service.
    Headless(Vec<Endpoint>),
    /// The target of an ExternalName Service.
    External(String),
}

#[derive(Clone, Debug, Default)]
struct ServiceEntry {
    service: Option<Arc<Service>>,
    slices: BTreeMap<String, Arc<EndpointSlice>>,
    target: Option<Target>,
}

/// All names that the cluster answers.
#[derive(Clone, Debug, Default)]
pub struct Index {
    services: BTreeMap<Key, ServiceEntry>,
    /// For reverse lookups: the Services of each address, with the endpoint's label if it is an endpoint.
    reverse: HashMap<IpAddr, BTreeSet<(Key, Option<String>)>>,
    pub(crate) nodes: HashMap<String, Vec<IpAddr>>,
    pub(crate) records: Records,
}

impl Index {
    /// Records that a Service was added, updated or deleted (`None`).
    pub fn service(&mut self, namespace: &str, name: &str, service: Option<Arc<Service>>) {
        self.change((namespace.to_owned(), name.to_owned()), |services| services.service = service);
    }

    /// Records that an EndpointSlice was added, updated or deleted. `old` identifies its previous Service.
    pub fn slice(&mut self, old: Option<&Arc<EndpointSlice>>, new: Option<&Arc<EndpointSlice>>) {
        if let Some((key, name)) = old.and_then(|s| slice_key(s)) {
            self.change(key, |services| drop(services.slices.remove(&name)));
        }
        if let Some((slice, (key, name))) = new.and_then(|s| Some((s, slice_key(s)?))) {
            self.change(key, |services| drop(services.slices.insert(name, slice.clone())));
        }
    }

    fn change(&mut self, key: Key, change: impl FnOnce(&mut ServiceEntry)) {
        let services = self.services.entry(key.clone()).or_default();
        let old = services.target.take();
        change(services);
        let new = target(services);
        services.target.clone_from(&new);
        if services.service.is_none() && services.slices.is_empty() {
            self.services.remove(&key);
        }
        for (address, label) in old.iter().flat_map(addresses) {
            let empty = self.reverse.get_mut(&address).is_some_and(|names| {
                names.remove(&(key.clone(), label));
                names.is_empty()
            });
            if empty {
                self.reverse.remove(&address);
            }
        }
        for (address, label) in new.iter().flat_map(addresses) {
            self.reverse.entry(address).or_default().insert((key.clone(), label));
        }
    }

    pub(crate) fn target(&self, namespace: &str, name: &str) -> Option<&Target> {
        self.services.get(&(namespace.to_owned(), name.to_owned()))?.target.as_ref()
    }

    /// The addresses of a Service's endpoints whose name begins with `label`.
    pub(crate) fn endpoint(&self, namespace: &str, name: &str, label: &str) -> Vec<IpAddr> {
        let Some(services) = self.services.get(&(namespace.to_owned(), name.to_owned())) else {
            return Vec::new();
        };
        let named = |all: &[Endpoint]| all.iter().filter(|e| e.label == label).map(|e| e.address).collect();
        match &services.target {
            Some(Target::Headless(endpoints)) => named(endpoints),
            // These names are rarely used, so they are not indexed.
            Some(Target::Addresses(..)) => named(&published(services)),
            Some(Target::External(_)) | None => Vec::new(),
        }
    }

    /// Whether the namespace has a Service.
    pub(crate) fn has_namespace(&self, namespace: &str) -> bool {
        let from = (namespace.to_owned(), String::new());
        self.services
            .range(from..)
            .take_while(|((n, _), _)| n == namespace)
            .any(|(_, services)| services.target.is_some())
    }

    pub(crate) fn names_of(&self, address: IpAddr) -> impl Iterator<Item = &(Key, Option<String>)> {
        self.reverse.get(&address).into_iter().flatten()
    }
}

fn slice_key(slice: &EndpointSlice) -> Option<(Key, String)> {
    let meta = &slice.metadata;
    let service = meta.labels.as_ref()?.get("kubernetes.io/service-name")?.clone();
    Some(((meta.namespace.clone().unwrap_or_default(), service), meta.name.clone().unwrap_or_default()))
}

fn addresses(target: &Target) -> Vec<(IpAddr, Option<String>)> {
    match target {
        Target::Addresses(addresses, _) => addresses.iter().map(|a| (*a, None)).collect(),
        Target::Headless(endpoints) => endpoints.iter().map(|e| (e.address, Some(e.label.clone()))).collect(),
        Target::External(_) => Vec::new(),
    }
}

fn target(services: &ServiceEntry) -> Option<Target> {
    let spec = services.service.as_ref()?.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return spec.external_name.clone().map(Target::External);
    }
    let listed = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    let addresses: BTreeSet<IpAddr> = listed.clone().filter_map(|a| a.parse().ok()).collect();
    let headless = listed.clone().any(|a| a == "None");
    if headless {
        return Some(Target::Headless(published(services)));
    }
    let ports = spec.ports.iter().flatten().filter_map(|p| {
        let name = p.name.clone().unwrap_or_default();
        let protocol = p.protocol.as_deref().unwrap_or("TCP").to_ascii_lowercase();
        Some(Port { name, protocol, number: u16::try_from(p.port).ok()? })
    });
    Some(Target::Addresses(addresses.into_iter().collect(), ports.collect()))
}

/// The endpoints of a Service that have DNS records.
fn published(services: &ServiceEntry) -> Vec<Endpoint> {
    let spec = services.service.as_ref().and_then(|service| service.spec.as_ref());
    let unready = spec.and_then(|spec| spec.publish_not_ready_addresses) == Some(true);
    let endpoints: BTreeSet<Endpoint> =
        services.slices.values().flat_map(|s| endpoints(s, unready)).collect();
    endpoints.into_iter().collect()
}

fn endpoints(slice: &EndpointSlice, unready: bool) -> Vec<Endpoint> {
    let ports = slice.ports.iter().flatten().filter_map(|p| {
        let name = p.name.clone().unwrap_or_default();
        let protocol = p.protocol.as_deref().unwrap_or("TCP").to_ascii_lowercase();
        Some(Port { name, protocol, number: u16::try_from(p.port?).ok()? })
    });
    let ports: Vec<Port> = ports.collect();
    let ready = |e: &&k8s_openapi::api::discovery::v1::Endpoint| {
        unready || e.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true)
    };
    let usable = slice.endpoints.iter().filter(ready);
    let each = usable.flat_map(|e| {
        let hostname = e.hostname.as_ref().filter(|h| !h.is_empty()).map(|h| h.to_ascii_lowercase());
        let ports = ports.clone();
        e.addresses.iter().filter_map(move |address| {
            let address: IpAddr = address.parse().ok()?;
            let label = hostname.clone().unwrap_or_else(|| address_label(address));
            Some(Endpoint { address, label, ports: ports.clone() })
        })
    });
    each.collect()
}

/// `10.0.0.1` as a label: `10-0-0-1`.
fn address_label(address: IpAddr) -> String {
    address.to_string().replace(['.', ':'], "-")
}

//! An index of Services and their endpoints, by name and by IP address. It does not handle DNS messages.
//!
//! Invariants: the index reflects the latest event for each Service, whether the Service or its
//! EndpointSlices arrive first. Indexed addresses map back to their names. A changed slice costs only its
//! own endpoints.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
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

/// The endpoints of a Service. Each is counted, because several slices may list it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Endpoints {
    all: BTreeMap<Endpoint, usize>,
    /// The same endpoints by label and address.
    names: BTreeMap<(String, IpAddr), usize>,
}

impl Endpoints {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Endpoint> {
        self.all.keys()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    fn named(&self, label: &str) -> Vec<IpAddr> {
        let from = self.names.range((label.to_owned(), IpAddr::V4(Ipv4Addr::UNSPECIFIED))..);
        from.map(|(name, _)| name).take_while(|name| name.0 == label).map(|name| name.1).collect()
    }

    /// Returns the endpoint's address and label if it is the first with them.
    fn add(&mut self, endpoint: Endpoint) -> Option<Owner> {
        let names = self.names.entry((endpoint.label.clone(), endpoint.address)).or_default();
        *names += 1;
        let first = (*names == 1).then(|| (endpoint.address, Some(endpoint.label.clone())));
        *self.all.entry(endpoint).or_default() += 1;
        first
    }

    /// Returns the endpoint's address and label if it was the last with them.
    fn remove(&mut self, endpoint: Endpoint) -> Option<Owner> {
        release(&mut self.all, &endpoint);
        let name = (endpoint.label, endpoint.address);
        release(&mut self.names, &name).then_some((name.1, Some(name.0)))
    }
}

/// Lowers a count, and returns whether that has removed the key.
fn release<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) -> bool {
    let Some(count) = counts.get_mut(key) else { return false };
    *count -= 1;
    *count == 0 && counts.remove(key).is_some()
}

/// An address of a Service, with the endpoint's label if it is an endpoint's.
type Owner = (IpAddr, Option<String>);

/// For reverse lookups: the Services of each address, with the endpoint's label if it is an endpoint.
#[derive(Clone, Debug, Default)]
struct Reverse(HashMap<IpAddr, BTreeSet<(Key, Option<String>)>>);

impl Reverse {
    fn add(&mut self, key: &Key, owners: impl Iterator<Item = Owner>) {
        for (address, label) in owners {
            self.0.entry(address).or_default().insert((key.clone(), label));
        }
    }

    fn remove(&mut self, key: &Key, owners: impl Iterator<Item = Owner>) {
        for (address, label) in owners {
            let Some(names) = self.0.get_mut(&address) else { continue };
            names.remove(&(key.clone(), label));
            if names.is_empty() {
                self.0.remove(&address);
            }
        }
    }
}

/// What a Service's name resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// The cluster IPs and ports.
    Addresses(Vec<IpAddr>, Vec<Port>),
    /// The endpoints of a headless Service.
    Headless(Endpoints),
    /// The target of an ExternalName Service.
    External(String),
}

#[derive(Clone, Debug, Default)]
struct ServiceEntry {
    service: Option<Arc<Service>>,
    slices: BTreeMap<String, Arc<EndpointSlice>>,
    target: Option<Target>,
}

impl ServiceEntry {
    fn publishes_unready(&self) -> bool {
        let spec = self.service.as_ref().and_then(|service| service.spec.as_ref());
        spec.and_then(|spec| spec.publish_not_ready_addresses) == Some(true)
    }
}

/// All names that the cluster answers.
#[derive(Clone, Debug, Default)]
pub struct Index {
    services: BTreeMap<Key, ServiceEntry>,
    reverse: Reverse,
    pub(crate) nodes: HashMap<String, Vec<IpAddr>>,
    pub(crate) records: Records,
}

impl Index {
    /// Records that a Service was added, updated or deleted (`None`).
    pub fn service(&mut self, namespace: &str, name: &str, service: Option<Arc<Service>>) {
        let key = (namespace.to_owned(), name.to_owned());
        let entry = self.services.entry(key.clone()).or_default();
        self.reverse.remove(&key, entry.target.iter().flat_map(addresses));
        entry.service = service;
        entry.target = target(entry);
        self.reverse.add(&key, entry.target.iter().flat_map(addresses));
        self.remove_if_unused(&key);
    }

    /// Records that an EndpointSlice was added, updated or deleted. `old` identifies its previous Service.
    pub fn slice(&mut self, old: Option<&Arc<EndpointSlice>>, new: Option<&Arc<EndpointSlice>>) {
        let before = old.and_then(|slice| slice_key(slice));
        let after = new.and_then(|slice| slice_key(slice));
        if before != after
            && let Some((key, name)) = before
        {
            self.set_slice(&key, name, None);
        }
        if let Some((key, name)) = after {
            self.set_slice(&key, name, new);
        }
    }

    fn set_slice(&mut self, key: &Key, name: String, new: Option<&Arc<EndpointSlice>>) {
        let entry = self.services.entry(key.clone()).or_default();
        let old = match new {
            Some(slice) => entry.slices.insert(name, slice.clone()),
            None => entry.slices.remove(&name),
        };
        let unready = entry.publishes_unready();
        if let Some(Target::Headless(all)) = &mut entry.target {
            // Adding first leaves the reverse entries of unchanged endpoints alone.
            let added = new.into_iter().flat_map(|slice| endpoints(slice, unready));
            self.reverse.add(key, added.filter_map(|endpoint| all.add(endpoint)));
            let removed = old.iter().flat_map(|slice| endpoints(slice, unready));
            self.reverse.remove(key, removed.filter_map(|endpoint| all.remove(endpoint)));
        }
        self.remove_if_unused(key);
    }

    fn remove_if_unused(&mut self, key: &Key) {
        if self.services.get(key).is_some_and(|entry| entry.service.is_none() && entry.slices.is_empty()) {
            self.services.remove(key);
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
        match &services.target {
            Some(Target::Headless(endpoints)) => endpoints.named(label),
            // These names are rarely used, so they are not indexed.
            Some(Target::Addresses(..)) => published(services).named(label),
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
        self.reverse.0.get(&address).into_iter().flatten()
    }
}

fn slice_key(slice: &EndpointSlice) -> Option<(Key, String)> {
    let meta = &slice.metadata;
    let service = meta.labels.as_ref()?.get("kubernetes.io/service-name")?.clone();
    Some(((meta.namespace.clone().unwrap_or_default(), service), meta.name.clone().unwrap_or_default()))
}

fn addresses(target: &Target) -> Vec<Owner> {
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
fn published(services: &ServiceEntry) -> Endpoints {
    let unready = services.publishes_unready();
    let mut all = Endpoints::default();
    for endpoint in services.slices.values().flat_map(|slice| endpoints(slice, unready)) {
        all.add(endpoint);
    }
    all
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn headless() -> Arc<Service> {
        Arc::new(serde_json::from_value(json!({"spec": {"clusterIP": "None"}})).unwrap())
    }

    /// Versions of three slices, which overlap in their endpoints, with equal and with different ports.
    fn slice(step: usize) -> Arc<EndpointSlice> {
        let endpoint = |number: usize| json!({"addresses": [format!("10.0.0.{}", number % 5)], "hostname": format!("db-{}", number % 2)});
        let service = if step.is_multiple_of(7) { "other" } else { "db" };
        let slice = json!({"metadata": {"name": format!("s{}", step % 3), "namespace": "shop",
                "labels": {"kubernetes.io/service-name": service}},
            "addressType": "IPv4", "ports": [{"port": 80 + step / 4 % 2}],
            "endpoints": [endpoint(step), endpoint(step + 1), endpoint(step * 3)]});
        Arc::new(serde_json::from_value(slice).unwrap())
    }

    #[test]
    fn changes_of_slices_leave_the_index_that_a_rebuild_makes() {
        let mut index = Index::default();
        index.service("shop", "db", Some(headless()));
        let mut slices: [Option<Arc<EndpointSlice>>; 3] = Default::default();
        for step in 1..100usize {
            let new = (!step.is_multiple_of(11)).then(|| slice(step));
            index.slice(slices[step % 3].as_ref(), new.as_ref());
            slices[step % 3] = new;
            let mut rebuilt = Index::default();
            slices.iter().for_each(|slice| rebuilt.slice(None, slice.as_ref()));
            rebuilt.service("shop", "db", Some(headless()));
            assert_eq!(index.target("shop", "db"), rebuilt.target("shop", "db"), "{step}");
            assert_eq!(index.reverse.0, rebuilt.reverse.0, "{step}");
            assert!(index.services.keys().eq(rebuilt.services.keys()), "{step}");
        }
    }
}

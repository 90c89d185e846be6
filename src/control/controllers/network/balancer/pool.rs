//! Decides which address of the pool each Service has. Pure.
//!
//! Invariants:
//! - A Service keeps its address while that is in the pool and fits its request.
//! - An address has one Service, or several that have the same sharing key and no common port.
//! - An edit of one Service never takes an address or a port from another.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::Arc,
};

use k8s_openapi::api::core::v1::{Node, Service};
use meta::network::{Family, service_families};
use meta::rules::hosts::Published;
use meta::rules::load_balancer::{AddressRange, DEFAULT_POOL, assigned};
use serde::Deserialize;

use super::{
    nodes::is_local,
    ports::{POOL_CLASS, Port, class, ingress, is_ours, requested},
};
use crate::framework::{
    controller::Key,
    indexes::{ingress_addresses, node_addresses},
    store::{Index, Stores},
};

/// The prefixes of MetalLB's annotations: the current one, and the one that older manifests have.
const PREFIXES: [&str; 2] = ["metallb.io", "metallb.universe.tf"];
const WHERE_TO_ADD: &str = "load-balancer-addresses in /etc/trireme/config.yaml";

/// An address of one family, or the reason why a Service has none.
pub(super) type Assignment = Result<IpAddr, String>;

/// The ranges of the cluster's settings.
pub(super) struct Pool {
    /// `None` if the settings are missing or invalid. Services then keep the addresses that they have.
    ranges: Option<Vec<AddressRange>>,
    /// Whether the settings leave all Services to another load balancer; `None` if they are missing or invalid.
    pub(super) is_disabled: Option<bool>,
}

impl Pool {
    pub(super) fn of(stores: &Stores) -> Self {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Settings {
            #[serde(default)]
            load_balancer_addresses: Vec<String>,
            #[serde(default)]
            disable: Vec<String>,
        }
        let info = stores.cluster_info.all().pop();
        let settings: Option<Settings> =
            info.and_then(|info| serde_json::from_str(info.data.as_ref()?.get("settings")?).ok());
        Self {
            is_disabled: settings.as_ref().map(|all| all.disable.iter().any(|part| part == "load-balancer")),
            ranges: settings
                .and_then(|all| all.load_balancer_addresses.iter().map(|text| text.parse().ok()).collect()),
        }
    }

    /// Whether a Service gets its address from the pool, and not from the nodes.
    pub(super) fn serves(&self, service: &Service) -> bool {
        let by_default = self.ranges.as_ref().map_or(!assigned(service).is_empty(), |all| !all.is_empty());
        is_ours(service) && class(service).map_or(by_default, |class| class == POOL_CLASS)
    }

    /// Whether a Service gets the nodes' addresses.
    pub(super) fn leaves_to_nodes(&self, service: &Service) -> bool {
        is_ours(service) && !self.serves(service)
    }

    /// The assignments of a Service that the pool serves, in the order of its families.
    pub(super) fn assign(&self, stores: &Stores, service: &Service) -> Vec<Assignment> {
        let key = Key::of_meta(&service.metadata);
        let among =
            |services, nodes: Vec<_>, family| self.assign_all(stores, services, &nodes, family).remove(&key);
        // Only the users of its address decide whether a Service keeps it.
        let kept = |family| {
            let own = assigned(service).into_iter().find(|address| Family::of(*address) == family)?;
            let text = own.to_string();
            let users = [Index::Address, Index::ForeignAddress].map(|index| stores.services.by(index, &text));
            among(users.concat(), stores.nodes.by(Index::ForeignAddress, &text), family)
                .filter(|one| *one == Ok(own))
        };
        let chosen = |family| among(stores.services.by(Index::Balanced, ""), stores.nodes.all(), family);
        self.families(service)
            .into_iter()
            .filter_map(|family| kept(family).or_else(|| chosen(family)))
            .collect()
    }

    /// The families in which a Service needs an address: those of its own that the pool has, or else its first.
    fn families(&self, service: &Service) -> Vec<Family> {
        let own = service_families(service);
        let is_offered = |family: &Family| match self.ranges {
            Some(_) => self.ranges_for(service, *family).next().is_some(),
            None => assigned(service).into_iter().any(|address| Family::of(address) == *family),
        };
        let offered: Vec<Family> = own.iter().copied().filter(is_offered).collect();
        if offered.is_empty() { own.into_iter().take(1).collect() } else { offered }
    }

    /// The assignment of each of these Services that needs an address of this family.
    fn assign_all(
        &self,
        stores: &Stores,
        services: Vec<Arc<Service>>,
        nodes: &[Arc<Node>],
        family: Family,
    ) -> HashMap<Key, Assignment> {
        let (mut ours, others): (Vec<_>, Vec<_>) =
            services.into_iter().partition(|service| self.serves(service));
        ours.retain(|service| self.families(service).contains(&family));
        ours.sort_by_cached_key(|service| {
            let created = service.metadata.creation_timestamp.as_ref().map(|time| time.0);
            (has_new_port(service), created, Key::of_meta(&service.metadata))
        });
        let mut users =
            Users { foreign: foreign_addresses(stores, &others, nodes), services: BTreeMap::new() };
        let mut found = HashMap::new();
        let mut waiting = Vec::new();
        for service in &ours {
            let own = assigned(service).into_iter().find(|address| Family::of(*address) == family);
            match own.filter(|address| self.may_keep(service, *address, &users)) {
                Some(address) => {
                    users.add(address, service);
                    found.insert(Key::of_meta(&service.metadata), Ok(address));
                }
                None => waiting.push(service),
            }
        }
        // Services that name their address come first, so that no other takes it by chance.
        waiting.sort_by_key(|service| matches!(wanted_address(service, family), Ok(None)));
        for service in waiting {
            let assignment = self.choose(service, family, &users);
            assignment.iter().for_each(|address| users.add(*address, service));
            found.insert(Key::of_meta(&service.metadata), assignment);
        }
        found
    }

    /// The ranges of a family in the pool that the Service asks for, or else in all.
    fn ranges_for<'a>(
        &'a self,
        service: &'a Service,
        family: Family,
    ) -> impl Iterator<Item = &'a AddressRange> {
        let name = annotation(service, "address-pool");
        self.ranges
            .iter()
            .flatten()
            .filter(move |range| range.family() == family && name.is_none_or(|name| name == range.pool))
    }

    fn contains(&self, service: &Service, address: IpAddr) -> bool {
        self.ranges_for(service, Family::of(address)).any(|range| range.addresses.contains(&address))
    }

    fn may_keep(&self, service: &Service, address: IpAddr, users: &Users<'_>) -> bool {
        wanted_address(service, Family::of(address))
            .is_ok_and(|wanted| wanted.is_none_or(|wanted| wanted == address))
            && (self.ranges.is_none() || self.contains(service, address))
            && users.conflict(address, service).is_none()
    }

    fn choose(&self, service: &Service, family: Family, users: &Users<'_>) -> Assignment {
        let name = annotation(service, "address-pool");
        let pool = name.map_or("the pool".into(), |name| format!("the pool {name:?}"));
        if self.ranges_for(service, family).next().is_none() {
            return Err(match self.ranges_for(service, family.other()).next() {
                Some(_) => format!("{pool} has no {family} addresses: add some to {WHERE_TO_ADD}"),
                None => format!("{pool} does not exist: add it to {WHERE_TO_ADD}"),
            });
        }
        if let Some(address) = wanted_address(service, family)? {
            if !self.contains(service, address) {
                return Err(format!(
                    "{address} is not in {pool}: choose another, or add it to {WHERE_TO_ADD}"
                ));
            }
            return users.conflict(address, service).map_or(Ok(address), Err);
        }
        // A named pool is used only on request, unless there is no other.
        let has_default = self.ranges_for(service, family).any(|range| range.pool == DEFAULT_POOL);
        let ranges =
            || self.ranges_for(service, family).filter(|range| !has_default || range.pool == DEFAULT_POOL);
        let shared = users.services.keys().copied();
        let shared = shared.filter(|address| ranges().any(|range| range.addresses.contains(address)));
        // Some clients take these for the address of a network or of its broadcasts.
        let free = ranges().flat_map(AddressRange::iter);
        let free = free.filter(|address| match address {
            IpAddr::V4(address) => !matches!(address.octets()[3], 0 | 255),
            IpAddr::V6(address) => address.segments()[7] != 0,
        });
        shared.chain(free).find(|address| users.conflict(*address, service).is_none()).ok_or_else(|| {
            format!("{pool} has no free address: delete a Service, share an address, or add some to {WHERE_TO_ADD}")
        })
    }
}

/// The users of addresses.
struct Users<'a> {
    /// The addresses that the pool must not assign, each with the name of its user.
    foreign: HashMap<IpAddr, String>,
    services: BTreeMap<IpAddr, Vec<&'a Service>>,
}

impl<'a> Users<'a> {
    fn add(&mut self, address: IpAddr, service: &'a Service) {
        self.services.entry(address).or_default().push(service);
    }

    /// The reason why `service` cannot have the address.
    fn conflict(&self, address: IpAddr, service: &Service) -> Option<String> {
        if let Some(user) = self.foreign.get(&address) {
            return Some(format!("{address} belongs to {user}: choose another"));
        }
        self.services.get(&address)?.iter().find_map(|other| {
            let why = sharing_conflict(service, other)?;
            Some(format!("{address} is taken by Service {}, {why}", Key::of_meta(&other.metadata)))
        })
    }
}

fn sharing_conflict(service: &Service, other: &Service) -> Option<String> {
    let key = |service| annotation(service, "allow-shared-ip");
    let selector = |service: &Service| service.spec.as_ref().and_then(|spec| spec.selector.clone());
    if key(service).is_none() || key(service) != key(other) {
        return Some("and to share it both need the same annotation metallb.io/allow-shared-ip".into());
    }
    if let Some(port) = requested(service).intersection(&requested(other)).next() {
        return Some(format!("which also has port {port}"));
    }
    // One node answers for both, so it must have the pods of both.
    (is_local(service) && is_local(other) && selector(service) != selector(other))
        .then(|| "and with externalTrafficPolicy Local both must select the same pods".into())
}

pub(super) fn published(stores: &Stores) -> Published {
    stores.cluster_info.all().pop().map(|info| Published::read(&info)).unwrap_or_default()
}

/// The addresses of hosts, and those that other load balancers have assigned.
fn foreign_addresses(
    stores: &Stores,
    others: &[Arc<Service>],
    nodes: &[Arc<Node>],
) -> HashMap<IpAddr, String> {
    let mut found = HashMap::new();
    for service in others.iter().filter(|service| assigned(service).is_empty()) {
        found.extend(
            ingress_addresses(service).map(|ip| (ip, format!("Service {}", Key::of_meta(&service.metadata)))),
        );
    }
    found.extend(published(stores).masters.into_iter().map(|ip| (ip, "the control plane".into())));
    for node in nodes {
        found.extend(
            node_addresses(node).map(|ip| (ip, format!("node {}", Key::of_meta(&node.metadata).name))),
        );
    }
    found
}

/// One of MetalLB's annotations.
fn annotation<'a>(service: &'a Service, name: &str) -> Option<&'a str> {
    let all = service.metadata.annotations.as_ref()?;
    let value = PREFIXES.iter().find_map(|prefix| all.get(&format!("{prefix}/{name}")))?;
    Some(value.trim()).filter(|value| !value.is_empty())
}

/// The address of a family that a Service asks for. It may name one of each, or of only one of its families.
fn wanted_address(service: &Service, family: Family) -> Result<Option<IpAddr>, String> {
    let field = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref());
    let Some(text) = annotation(service, "loadBalancerIPs").or(field.filter(|text| !text.is_empty())) else {
        return Ok(None);
    };
    let of = |family: Family| text.split(',').find_map(|one| family.address(one.trim()));
    let is_usable = service_families(service).into_iter().any(|own| of(own).is_some());
    is_usable
        .then(|| of(family))
        .ok_or_else(|| format!("the requested address {text:?} is no {family} address"))
}

/// Whether the Service requests a port that its address does not serve yet.
fn has_new_port(service: &Service) -> bool {
    let served = ingress(service).iter().flat_map(|one| one.ports.iter().flatten());
    let served = served.map(|port| Port::new(port.port, Some(&port.protocol))).collect();
    !requested(service).is_subset(&served)
}

/// The part of a Service, other than its spec, on which the assignments depend.
pub(super) fn inputs(service: &Service) -> (Vec<IpAddr>, [Option<&str>; 3]) {
    let names = ["address-pool", "allow-shared-ip", "loadBalancerIPs"];
    (assigned(service), names.map(|name| annotation(service, name)))
}

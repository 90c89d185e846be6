//! Decides which Service may use a port of the nodes. Pure.
//!
//! A Service's reservation is a condition in its status, so it survives restarts, edits and times without addresses.
//!
//! Invariants: a port has one user, in this order: the host, a node port, the Service that has reserved it, the oldest
//! Service that can get all its ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{LoadBalancerIngress, Service, ServicePort},
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};
use meta::rules::{
    hosts::{OwnPort, own_ports},
    load_balancer::assigned,
};

use crate::framework::{
    controller::Key,
    store::{Index, Store, Stores},
};

/// The loadBalancerClass of Services that get the nodes' addresses even if the cluster has a pool.
pub(super) const CLASS: &str = "trireme.io/node";
/// The loadBalancerClass of Services that wait for an address of the pool even if the cluster has none.
pub(super) const POOL_CLASS: &str = "trireme.io/pool";
/// The type of the condition whose message lists the reserved ports. A port that was reserved after the condition's
/// lastTransitionTime has its own time: `80/TCP, 443/TCP since 2026-01-01T12:00:00Z`.
pub(super) const RESERVED: &str = "trireme.io/PortsReserved";
const SINCE: &str = " since ";

/// A port of the nodes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Port {
    pub(super) number: i32,
    pub(super) protocol: String,
}

impl Port {
    /// The default protocol is TCP.
    pub(super) fn new(number: i32, protocol: Option<&str>) -> Self {
        Self { number, protocol: protocol.unwrap_or("TCP").to_owned() }
    }

    fn parse(text: &str) -> Option<Self> {
        let (number, protocol) = text.split_once('/')?;
        Some(Self::new(number.parse().ok()?, Some(protocol)))
    }
}

impl From<OwnPort> for Port {
    fn from(port: OwnPort) -> Self {
        Self::new(port.number.into(), Some(port.protocol))
    }
}

impl fmt::Display for Port {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.number, self.protocol)
    }
}

/// The message for a port that `user` has.
pub(super) fn in_use_message(port: &Port, user: &str) -> String {
    format!("port {port} of the nodes is taken by {user}")
}

pub(super) fn class(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.load_balancer_class.as_deref()
}

/// Whether a Service is of type LoadBalancer, and has one of this controller's classes or none.
pub(super) fn has_our_class(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("LoadBalancer")
        && class(service).is_none_or(|class| [CLASS, POOL_CLASS].contains(&class))
}

/// Whether this controller gives the Service addresses.
pub(super) fn is_ours(service: &Service) -> bool {
    has_our_class(service) && service.metadata.deletion_timestamp.is_none()
}

pub(super) fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default()
}

fn ports(service: &Service) -> impl Iterator<Item = &ServicePort> {
    service.spec.iter().flat_map(|spec| spec.ports.iter().flatten())
}

/// The ports in the Service's spec.
pub(super) fn requested(service: &Service) -> BTreeSet<Port> {
    ports(service).map(|port| Port::new(port.port, port.protocol.as_deref())).collect()
}

/// The condition that records the Service's reservation.
fn reservation(service: &Service) -> Option<&Condition> {
    service.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == RESERVED)
}

/// The reserved ports that the Service still requests, each with the time of its reservation. A status may have
/// only addresses, which count for all ports and give no time.
pub(super) fn reserved(service: &Service) -> BTreeMap<Port, Option<Timestamp>> {
    let requested = requested(service);
    match reservation(service) {
        Some(condition) => {
            let read = |item: &str| {
                let (port, since) = item.split_once(SINCE).unwrap_or((item, ""));
                let since = since.parse::<Timestamp>().unwrap_or(condition.last_transition_time.0);
                Some((Port::parse(port).filter(|port| requested.contains(port))?, Some(since)))
            };
            condition.message.split(", ").filter_map(read).collect()
        }
        None if ingress(service).is_empty() || !assigned(service).is_empty() => BTreeMap::new(),
        None => requested.into_iter().map(|port| (port, None)).collect(),
    }
}

/// The pods or Services that want a port of the nodes with one of these numbers, sorted by name.
pub(super) fn with_ports_of<K: kube::Resource>(
    store: &Store<K>,
    numbers: impl Iterator<Item = i32>,
) -> Vec<Arc<K>> {
    let found = numbers.flat_map(|number| store.by(Index::Port, &number.to_string()));
    BTreeMap::from_iter(found.map(|one| (Key::of(&*one), one))).into_values().collect()
}

/// The Services that decide who gets these ports: those that want one, and in turn the rivals for their other ports.
pub(super) fn rivals(
    stores: &Stores,
    mut open: Vec<i32>,
    uses_nodes: impl Fn(&Service) -> bool,
) -> Vec<Arc<Service>> {
    let mut numbers = BTreeSet::new();
    while let Some(number) = open.pop() {
        if numbers.insert(number) {
            let found = stores.services.by(Index::Port, &number.to_string());
            let users = found.iter().filter(|one| uses_nodes(one));
            open.extend(users.flat_map(|one| ports(one)).map(|port| port.port));
        }
    }
    with_ports_of(&stores.services, numbers.into_iter())
}

/// The ports that a Service may use.
pub(super) struct Grant {
    /// Each port, with the time at which the Service got it.
    pub(super) ports: BTreeMap<Port, Timestamp>,
    /// Describes a requested port that has another user.
    pub(super) conflict: Option<String>,
}

impl Grant {
    /// Distributes the ports among those of its [`rivals`] that use the nodes, and returns the share of `service`.
    pub(super) fn of(
        service: &Service,
        rivals: &[Arc<Service>],
        uses_nodes: impl Fn(&Service) -> bool,
        has_wireguard: bool,
        now: Timestamp,
    ) -> Self {
        let users = users(rivals, uses_nodes, has_wireguard);
        let key = Key::of_meta(&service.metadata);
        // The API keeps whole seconds.
        let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
        let (reserved, mut ports, mut conflict) = (reserved(service), BTreeMap::new(), None);
        for port in requested(service) {
            match users.get(&port) {
                Some(user) if user.is(&key) => {
                    let since = reserved.get(&port).copied().flatten().unwrap_or(now);
                    ports.insert(port, since);
                }
                Some(user) => conflict = conflict.or_else(|| Some(in_use_message(&port, &user.name))),
                None => {}
            }
        }
        Self { ports, conflict }
    }

    /// The condition that records the grant; `None` if it has no ports.
    pub(super) fn condition(&self) -> Option<Condition> {
        let first = *self.ports.values().min()?;
        let item = |(port, since): (&Port, &Timestamp)| {
            if *since == first { port.to_string() } else { format!("{port}{SINCE}{since}") }
        };
        let ports: Vec<String> = self.ports.iter().map(item).collect();
        Some(Condition {
            type_: RESERVED.into(),
            status: "True".into(),
            reason: "Reserved".into(),
            message: ports.join(", "),
            last_transition_time: Time(first),
            observed_generation: None,
        })
    }
}

/// The user of a port.
struct PortOwner {
    /// The Service that may use the port for its load balancer.
    service: Option<Key>,
    name: String,
}

impl PortOwner {
    fn balancer(service: &Service) -> Self {
        let key = Key::of_meta(&service.metadata);
        Self { name: format!("Service {key}"), service: Some(key) }
    }

    fn is(&self, key: &Key) -> bool {
        self.service.as_ref() == Some(key)
    }
}

fn users(
    all: &[Arc<Service>],
    uses_nodes: impl Fn(&Service) -> bool,
    has_wireguard: bool,
) -> BTreeMap<Port, PortOwner> {
    let host = |port: OwnPort| (port.into(), PortOwner { service: None, name: port.user.to_owned() });
    let mut users: BTreeMap<Port, PortOwner> = all
        .iter()
        .flat_map(|service| node_ports(service))
        .chain(own_ports(false, has_wireguard).map(host))
        .collect();
    let mut ours: Vec<&Service> = all.iter().map(Arc::as_ref).filter(|service| uses_nodes(service)).collect();
    // Two Services have a reservation for the same port only if one was written from an outdated cache.
    ours.sort_by_cached_key(|service| {
        let created = service.metadata.creation_timestamp.as_ref().map(|time| time.0);
        (ingress(service).is_empty(), created, Key::of_meta(&service.metadata))
    });
    for service in &ours {
        for port in reserved(service).into_keys() {
            users.entry(port).or_insert_with(|| PortOwner::balancer(service));
        }
    }
    for service in &ours {
        let (key, ports) = (Key::of_meta(&service.metadata), requested(service));
        if ports.iter().all(|port| users.get(port).is_none_or(|user| user.is(&key))) {
            users.extend(ports.into_iter().map(|port| (port, PortOwner::balancer(service))));
        }
    }
    users
}

/// The ports that the API server has allocated to a Service. A node port may equal its own Service port.
fn node_ports(service: &Service) -> Vec<(Port, PortOwner)> {
    let key = || Key::of_meta(&service.metadata);
    let node_port = |port: &ServicePort| {
        let number = port.node_port?;
        let user = PortOwner {
            service: (number == port.port).then(key),
            name: format!("the node port of Service {}", key()),
        };
        Some((Port::new(number, port.protocol.as_deref()), user))
    };
    let health_check = service.spec.as_ref().and_then(|spec| spec.health_check_node_port).map(|number| {
        (
            Port::new(number, None),
            PortOwner { service: None, name: format!("the health check of Service {}", key()) },
        )
    });
    ports(service).filter_map(node_port).chain(health_check).collect()
}

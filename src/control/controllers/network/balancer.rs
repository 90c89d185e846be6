//! Load balancers without a cloud provider: a LoadBalancer Service gets an address of the cluster's `pool`, or else the
//! addresses of the `nodes`, and kube-proxy forwards its ports. Services with another loadBalancerClass are ignored. There
//! are no external resources, so no finalizer is needed. The API server clears the addresses when the type changes.
//!
//! Invariants: a Service gets the nodes' addresses only if it has all its `ports`, and keeps a port against later users.

mod nodes;
mod pool;
mod ports;

use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    time::Duration,
};

use k8s_openapi::{
    api::core::v1::{LoadBalancerIngress, LoadBalancerStatus, PortStatus, Service},
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};
use meta::network::Family;
use meta::rules::hosts::is_master;
use meta::rules::load_balancer::{ASSIGNED, assigned};
use parking_lot::Mutex;

use self::{
    nodes::{Placement, address, host_ports, is_local},
    pool::{Assignment, Pool},
    ports::{Grant, Port, RESERVED, has_our_class, ingress, is_ours, requested, rivals, with_ports_of},
};
use crate::framework::{
    controller::{Action, Context, Controller, Key, Plan, Severity, elapsed, event, update},
    indexes,
    store::{Change, Delta, Index, SERVICE_NAME, Stores},
};

/// How long a new Service may be without endpoints before an UnAvailableLoadBalancer event is recorded.
const ENDPOINTS_GRACE_PERIOD: Duration = Duration::from_secs(10);
const NO_NODES: &str = "There are no available nodes for LoadBalancer: they must be ready, and have ready endpoints if \
                        externalTrafficPolicy is Local";

#[derive(Default)]
pub(crate) struct Balancer {
    /// The current warnings for each Service: an event is recorded only for a new one.
    warnings: Mutex<HashMap<Key, Vec<Action>>>,
    /// The last valid value of the setting.
    is_disabled: Mutex<bool>,
}

impl Controller for Balancer {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        let all = stores.services.by(Index::Balanced, "");
        all.iter()
            .filter(|s| has_our_class(s) || record(s).is_some())
            .map(|s| Key::of_meta(&s.metadata))
            .collect()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            // Other Services may be waiting for this Service's ports or its address.
            Change::Service(d)
                if d.differs(|s| (&s.spec, &s.metadata.uid, is_ours(s), record(s), pool::inputs(s))) =>
            {
                neighbours(stores, d)
            }
            Change::Service(d) => vec![d.key()],
            Change::Node(d)
                if d.differs(|node| (Family::ALL.map(|family| address(node, family)), is_master(node))) =>
            {
                self.keys(stores)
            }
            Change::ClusterInfo => self.keys(stores),
            Change::Pod(d) if d.differs(host_ports) => {
                let numbers = d.both().flat_map(|pod| indexes::host_ports(pod));
                let services = with_ports_of(&stores.services, numbers);
                services
                    .iter()
                    .filter(|one| has_our_class(one))
                    .map(|one| Key::of_meta(&one.metadata))
                    .collect()
            }
            Change::EndpointSlice(d) => {
                let named = d.both().filter_map(|slice| {
                    let name = slice.metadata.labels.as_ref()?.get(SERVICE_NAME)?;
                    Some(Key::new(slice.metadata.namespace.clone().unwrap_or_default(), name))
                });
                let local = |key: &Key| stores.services.get(key).is_some_and(|s| is_ours(&s) && is_local(&s));
                named.filter(local).collect()
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let (mut plan, mut warnings) = (Plan::none(), Vec::new());
        let pool = Pool::of(context.stores);
        if let Some(is_disabled) = pool.is_disabled {
            *self.is_disabled.lock() = is_disabled;
        }
        match context.stores.services.get(key) {
            Some(service) if *self.is_disabled.lock() => plan.actions.extend(release(&service)),
            Some(service) if pool.serves(&service) => {
                assign(context, &service, &pool.assign(context.stores, &service), &mut plan, &mut warnings);
            }
            Some(service) if is_ours(&service) => balance(context, &service, &pool, &mut plan, &mut warnings),
            Some(service) => plan.actions.extend(release(&service)),
            None => {}
        }
        let mut known = self.warnings.lock();
        let before = known.remove(key).unwrap_or_default();
        plan.actions.extend(
            warnings.iter().filter(|warning| !before.iter().any(|old| is_same(old, warning))).cloned(),
        );
        if !warnings.is_empty() {
            known.insert(key.clone(), warnings);
        }
        plan
    }
}

/// A changed Service, its rivals for ports of the nodes, and those of the pool that have its address or wait for one.
fn neighbours(stores: &Stores, delta: &Delta<Service>) -> Vec<Key> {
    let pool = Pool::of(stores);
    let uses_nodes = |other: &Service| pool.leaves_to_nodes(other);
    let numbers = delta.both().flat_map(|service| indexes::service_ports(service)).collect();
    let mut found = rivals(stores, numbers, uses_nodes);
    found.retain(|other| uses_nodes(other));
    let addresses = delta.both().flat_map(|service| ingress(service)).filter_map(|one| one.ip.as_deref());
    let may_free_one = delta.both().any(|service| has_our_class(service) || !ingress(service).is_empty());
    let by_address = addresses
        .chain(may_free_one.then_some(""))
        .flat_map(|address| stores.services.by(Index::Address, address));
    found.extend(by_address.filter(|other| pool.serves(other)));
    found.iter().map(|other| Key::of_meta(&other.metadata)).chain([delta.key()]).collect()
}

/// Whether two events say the same about the same object, whatever its resourceVersion.
fn is_same(a: &Action, b: &Action) -> bool {
    matches!((a, b), (Action::Event(a), Action::Event(b)) if a.about.uid == b.about.uid && a.message == b.message)
}

/// Plans the status of a Service that the pool serves.
fn assign(
    context: &Context<'_>,
    service: &Service,
    assignments: &[Assignment],
    plan: &mut Plan,
    warnings: &mut Vec<Action>,
) {
    let addresses: Vec<IpAddr> = assignments.iter().flatten().copied().collect();
    let message = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let condition = || match record(service) {
        Some(known) if assigned(service) == addresses && known.message == message => known.clone(),
        _ => Condition {
            type_: ASSIGNED.into(),
            status: "True".into(),
            reason: "Assigned".into(),
            message: message.clone(),
            last_transition_time: Time(context.now),
            observed_generation: None,
        },
    };
    let entries = entries(addresses.iter().copied(), &requested(service));
    publish(service, &with_status(service, Some(entries), (!addresses.is_empty()).then(condition)), plan);
    warnings.extend(assignments.iter().filter_map(|one| Some(failure(service, one.as_ref().err()?))));
}

/// Writes the status of `changed`, unless `service` has it already.
fn publish(service: &Service, changed: &Service, plan: &mut Plan) {
    if (ingress(changed), record(changed)) != (ingress(service), record(service)) {
        plan.act(update(changed, "status"));
    }
    if !ingress(changed).is_empty() && ingress(changed) != ingress(service) {
        let (reason, message) = match ingress(service) {
            [] => ("EnsuredLoadBalancer", "Ensured load balancer"),
            _ => ("UpdatedLoadBalancer", "Updated load balancer with new hosts"),
        };
        plan.act(event(service, Severity::Normal, reason, message.into()));
    }
}

fn failure(service: &Service, why: &str) -> Action {
    let message = format!("Error syncing load balancer: {why}");
    event(service, Severity::Warning, "SyncLoadBalancerFailed", message)
}

/// Plans the status of a Service that gets the nodes' addresses, and collects the warnings that apply to it.
fn balance(
    context: &Context<'_>,
    service: &Service,
    pool: &Pool,
    plan: &mut Plan,
    warnings: &mut Vec<Action>,
) {
    let uses_nodes = |other: &Service| pool.leaves_to_nodes(other);
    let rivals = rivals(context.stores, indexes::service_ports(service), uses_nodes);
    let has_wireguard = pool::published(context.stores).has_wireguard;
    let grant = Grant::of(service, &rivals, uses_nodes, has_wireguard, context.now);
    let Placement { addresses, conflict, shadowed } = match &grant.conflict {
        None => nodes::place(context.stores, service, &grant),
        conflict => Placement { conflict: conflict.clone(), ..Placement::default() },
    };
    let entries = entries(addresses.iter().copied(), &grant.ports.keys().cloned().collect());
    publish(service, &with_status(service, Some(entries), grant.condition()), plan);
    for (pod, port) in shadowed {
        let message = format!(
            "hostPort {port} gets no traffic: Service {} had it first",
            Key::of_meta(&service.metadata)
        );
        warnings.push(event(&*pod, Severity::Warning, "HostPortTaken", message));
    }
    if !addresses.is_empty() {
        return;
    }
    let age = service.metadata.creation_timestamp.as_ref().map(|at| elapsed(at.0, context.now));
    match (
        conflict,
        age.and_then(|age| ENDPOINTS_GRACE_PERIOD.checked_sub(age)).filter(|left| !left.is_zero()),
    ) {
        (Some(taken), _) => warnings.push(failure(service, &taken)),
        (None, Some(left)) => plan.requeue_in(left),
        (None, None) => {
            warnings.push(event(service, Severity::Warning, "UnAvailableLoadBalancer", NO_NODES.into()))
        }
    }
}

/// Removes the record of a Service that is no longer served. The addresses of another load
/// balancer stay.
fn release(service: &Service) -> Option<Action> {
    record(service)?;
    Some(update(&with_status(service, has_our_class(service).then(Vec::new), None), "status"))
}

fn is_record(condition: &Condition) -> bool {
    [RESERVED, ASSIGNED].contains(&condition.type_.as_str())
}

/// The condition with the Service's ports of the nodes, or with its address of the pool.
fn record(service: &Service) -> Option<&Condition> {
    service.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| is_record(condition))
}

/// The entries of `status.loadBalancer`. kube-proxy serves only the listed ports, so that an edit of the spec cannot
/// take a port from its user.
fn entries(addresses: impl Iterator<Item = IpAddr>, ports: &BTreeSet<Port>) -> Vec<LoadBalancerIngress> {
    let port = |port: &Port| PortStatus { port: port.number, protocol: port.protocol.clone(), error: None };
    let entry = |address: IpAddr| LoadBalancerIngress {
        ip: Some(address.to_string()),
        ip_mode: Some("VIP".into()),
        ports: Some(ports.iter().map(port).collect()),
        hostname: None,
    };
    addresses.map(entry).collect()
}

/// The Service with `wanted` as its record, and with these entries unless they are `None`.
fn with_status(
    service: &Service,
    entries: Option<Vec<LoadBalancerIngress>>,
    wanted: Option<Condition>,
) -> Service {
    let mut status = service.status.clone().unwrap_or_default();
    let mut conditions = status.conditions.take().unwrap_or_default();
    if !conditions.iter().filter(|condition| is_record(condition)).eq(&wanted) {
        conditions.retain(|condition| !is_record(condition));
        conditions.extend(wanted);
    }
    status.conditions = Some(conditions).filter(|all| !all.is_empty());
    if let Some(entries) = entries.filter(|entries| entries.as_slice() != ingress(service)) {
        status.load_balancer =
            Some(LoadBalancerStatus { ingress: Some(entries).filter(|all| !all.is_empty()) });
    }
    Service { status: Some(status), ..service.clone() }
}

#[cfg(test)]
mod tests;

//! The endpointslice controller: maintains slices for the pods that a Service selects. Slices of other managers are
//! ignored.

use jiff::Timestamp;
use k8s_openapi::api::{
    core::v1::{Node, ObjectReference, Service, ServiceSpec},
    discovery::v1::{Endpoint, EndpointConditions, EndpointHints, EndpointSlice, ForNode, ForZone},
};

use super::{
    MANAGED_BY, address_in, families, hostname, hosts,
    pack::{Groups, SliceTemplate, identity, pack},
    ports, selected, selector_spec, service_labels,
};
use crate::{
    common::{pods, slim_pod::Pod},
    framework::{
        controller::{Action, Context, Controller, Key, Plan, delete, owned_by},
        store::{Change, Delta, Index, SERVICE_NAME, Stores},
    },
};

const MANAGER: &str = "endpointslice-controller.k8s.io";
const ZONE: &str = "topology.kubernetes.io/zone";

pub(crate) struct Slices;

impl Controller for Slices {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.services.keys()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        let keys = match change {
            Change::Service(d) => vec![d.key()],
            Change::Pod(d) => super::services_of(stores, d),
            Change::EndpointSlice(d) => super::service_of(d.latest(), MANAGER).into_iter().collect(),
            Change::Node(d) => by_node(stores, d),
            _ => Vec::new(),
        };
        [keys, hosts::services(stores, change)].concat()
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(service) = context.stores.services.get(key) else { return Plan::none() };
        reconcile(context, &service)
    }
}

/// The Services with pods on a node that was added or deleted, or whose zone changed.
fn by_node(stores: &Stores, delta: &Delta<Node>) -> Vec<Key> {
    if delta.old.as_deref().zip(delta.new.as_deref()).is_some_and(|(a, b)| zone(a) == zone(b)) {
        return Vec::new();
    }
    let on_it = stores.pods.by(Index::Node, &delta.key().name);
    let mut keys: Vec<Key> = on_it
        .into_iter()
        .flat_map(|p| super::services_of(stores, &Delta { old: None, new: Some(p) }))
        .collect();
    keys.sort();
    keys.dedup();
    keys
}

fn zone(node: &Node) -> Option<&String> {
    node.metadata.labels.as_ref()?.get(ZONE)
}

/// Plans the changes to a Service's slices.
pub(crate) fn reconcile(context: &Context<'_>, service: &Service) -> Plan {
    let Some(spec) = selector_spec(service) else { return Plan::none() };
    let mut ours = super::slices_of(context.stores, &Key::of_meta(&service.metadata), MANAGER);
    let mut plan = Plan::none();
    let families = families(spec);
    for slice in ours.extract_if(.., |s| !families.contains(&s.address_type.as_str())) {
        plan.act(delete(&slice));
    }
    let changed_at = |endpoint: &Endpoint| changed_at(context.stores, service, endpoint);
    let frame = SliceTemplate {
        name: service.metadata.name.clone().unwrap_or_default(),
        namespace: service.metadata.namespace.clone(),
        labels: labels(service, spec),
        annotations: None,
        owner: owned_by(service),
        changed_at: Some(&changed_at),
    };
    for family in families {
        let wanted = desired(context.stores, service, spec, family);
        let (mine, others) = ours.into_iter().partition(|s: &EndpointSlice| s.address_type == family);
        ours = others;
        plan.actions.extend(pack(&frame, family, mine, wanted));
    }
    // A terminating Service still has traffic, so its slices stay current. The garbage collector may be deleting them.
    if service.metadata.deletion_timestamp.is_some() {
        plan.actions.retain(|action| !matches!(action, Action::Create { .. }));
    }
    plan
}

/// When the readiness of an endpoint's pod last changed, or when the Service was created, if that is later.
fn changed_at(stores: &Stores, service: &Service, endpoint: &Endpoint) -> Option<Timestamp> {
    let target = endpoint.target_ref.as_ref()?;
    let pod = stores.pods.named(target.namespace.as_deref()?, target.name.as_deref()?)?;
    let changed = pods::condition(&pod, "Ready")?.last_transition_time.as_ref()?.0;
    Some(service.metadata.creation_timestamp.as_ref().map_or(changed, |created| created.0.max(changed)))
}

/// All endpoints of a family, by the ports that their pods serve.
fn desired(stores: &Stores, service: &Service, spec: &ServiceSpec, family: &str) -> Groups {
    let mut groups = Groups::new();
    for pod in selected(stores, service, spec) {
        if let Some(endpoint) = endpoint(stores, service, spec, &pod, family) {
            groups.entry(ports(spec, &pod)).or_default().push(endpoint);
        }
    }
    for (ip, node_name) in hosts::of(stores, service, spec) {
        if ip.is_ipv6() == (family == "IPv6") {
            let conditions =
                Some(EndpointConditions { ready: Some(true), serving: Some(true), terminating: Some(false) });
            let endpoint =
                Endpoint { addresses: vec![ip.to_string()], conditions, node_name, ..Default::default() };
            groups.entry(hosts::ports(spec)).or_default().push(endpoint);
        }
    }
    for group in groups.values_mut() {
        group.sort_by(|a, b| identity(a).cmp(&identity(b)));
        hint(spec.traffic_distribution.as_deref(), group);
    }
    groups
}

fn endpoint(
    stores: &Stores,
    service: &Service,
    spec: &ServiceSpec,
    pod: &Pod,
    family: &str,
) -> Option<Endpoint> {
    let address = address_in(pod, family)?;
    let publish = spec.publish_not_ready_addresses == Some(true);
    let node = pods::node(pod).and_then(|n| stores.nodes.named("", n));
    if node.is_none() && !publish {
        // The pod's node does not exist, so the pod is unreachable regardless of its status.
        return None;
    }
    let (serving, terminating) = (pods::is_ready(pod), pod.metadata.deletion_timestamp.is_some());
    Some(Endpoint {
        addresses: vec![address.to_string()],
        conditions: Some(EndpointConditions {
            ready: Some(publish || (serving && !terminating)),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname: hostname(service, pod),
        node_name: pods::node(pod).map(Into::into),
        target_ref: Some(ObjectReference {
            kind: Some("Pod".into()),
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            ..Default::default()
        }),
        zone: node.as_deref().and_then(zone).cloned(),
        ..Default::default()
    })
}

fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|c| c.ready) == Some(true)
}

/// Sets topology hints on all ready endpoints or on none. With partial hints, a node whose local endpoints
/// lack them would send its traffic elsewhere.
fn hint(distribution: Option<&str>, endpoints: &mut [Endpoint]) {
    let same_node = distribution == Some("PreferSameNode");
    let same_zone = matches!(distribution, Some("PreferClose" | "PreferSameZone"));
    let known = |e: &Endpoint| if same_node { e.node_name.is_some() } else { e.zone.is_some() };
    if !(same_node || same_zone) || !endpoints.iter().filter(|e| is_ready(e)).all(known) {
        return;
    }
    for endpoint in endpoints.iter_mut().filter(|e| is_ready(e)) {
        let node = endpoint.node_name.clone().filter(|_| same_node).map(|name| vec![ForNode { name }]);
        let zone = endpoint.zone.clone().map(|name| vec![ForZone { name }]);
        endpoint.hints = Some(EndpointHints { for_nodes: node, for_zones: zone });
    }
}

fn labels(service: &Service, spec: &ServiceSpec) -> crate::common::select::Labels {
    let mut labels = service_labels(service, spec);
    labels.insert(SERVICE_NAME.into(), service.metadata.name.clone().unwrap_or_default());
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    labels
}

#[cfg(test)]
mod tests;

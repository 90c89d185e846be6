//! The endpointslicemirroring controller: mirrors the user-managed Endpoints of Services without a selector to
//! EndpointSlices, because proxies read only slices.
//!
//! Invariants:
//! - User-managed slices are never modified.
//! - Mirrored slices are deleted with the Endpoints or the Service, and when the Service gets a selector.

use std::{collections::BTreeMap, net::IpAddr};

use k8s_openapi::api::{
    core::v1::{EndpointAddress, EndpointSubset, Endpoints, Service},
    discovery::v1::{Endpoint, EndpointConditions},
};

use super::{
    MANAGED_BY, Port,
    pack::{Groups, SliceTemplate, identity, pack},
    service_of, slices_of,
};
use crate::framework::{
    controller::{Context, Controller, Key, Plan, delete, owned_by},
    store::{Change, SERVICE_NAME, Stores},
};

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
/// The annotation of Endpoints that serve as a legacy leader election lock.
const LEADER_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";
/// Annotations that describe the Endpoints object itself and are not mirrored.
const OWN_ANNOTATIONS: &[&str] =
    &["kubectl.kubernetes.io/last-applied-configuration", "endpoints.kubernetes.io/last-change-trigger-time"];
/// Maximum number of mirrored addresses per subset.
const MAX_ADDRESSES_PER_SUBSET: usize = 1000;

pub(crate) struct Mirroring;

impl Controller for Mirroring {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        let mirrors = stores.slices.all();
        let mirrored = mirrors.iter().filter_map(|slice| service_of(slice, MANAGER));
        stores.endpoints.keys().into_iter().chain(mirrored).collect()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::Endpoints(d) => vec![d.key()],
            Change::Service(d) => vec![d.key()],
            Change::EndpointSlice(d) => service_of(d.latest(), MANAGER).into_iter().collect(),
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let mut mirrors = slices_of(context.stores, key, MANAGER);
        let endpoints = context.stores.endpoints.get(key).filter(|e| is_wanted(e));
        let service = context.stores.services.get(key).filter(|s| has_no_selector(s));
        let Some(endpoints) = endpoints.filter(|_| service.is_some()) else {
            return Plan::of(mirrors.iter().map(delete).collect());
        };
        let (frame, wanted) = (slice_template(&endpoints), groups(&endpoints));
        let mut plan = Plan::none();
        for (family, groups) in wanted {
            let mine = mirrors.extract_if(.., |slice| slice.address_type == family).collect();
            plan.actions.extend(pack(&frame, family, mine, groups));
        }
        plan.actions.extend(mirrors.iter().map(delete));
        plan
    }
}

fn is_wanted(endpoints: &Endpoints) -> bool {
    let meta = &endpoints.metadata;
    let skip = meta
        .labels
        .as_ref()
        .and_then(|labels| labels.get(SKIP_MIRROR_LABEL))
        .is_some_and(|skip| skip == "true");
    let lock =
        meta.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(LEADER_ANNOTATION));
    meta.deletion_timestamp.is_none() && !skip && !lock
}

fn has_no_selector(service: &Service) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_none_or(BTreeMap::is_empty)
}

fn slice_template(endpoints: &Endpoints) -> SliceTemplate<'static> {
    let meta = &endpoints.metadata;
    let name = meta.name.clone().unwrap_or_default();
    let mut labels = meta.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.into(), name.clone());
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    let mut annotations = meta.annotations.clone().unwrap_or_default();
    annotations.retain(|key, _| !OWN_ANNOTATIONS.contains(&key.as_str()));
    let (namespace, owner) = (meta.namespace.clone(), owned_by(endpoints));
    SliceTemplate { name, namespace, labels, annotations: Some(annotations), owner, changed_at: None }
}

/// The endpoints by IP family. Ports that have the same endpoints form one group, whichever subsets list them.
fn groups(endpoints: &Endpoints) -> BTreeMap<&'static str, Groups> {
    let mut served: Vec<(Vec<Port>, Vec<Endpoint>)> = Vec::new();
    for (port, list) in by_port(endpoints) {
        match served.iter_mut().find(|(ports, same)| port.is_some() && !ports.is_empty() && *same == list) {
            Some((ports, _)) => ports.extend(port),
            None => served.push((Vec::from_iter(port), list)),
        }
    }
    let mut families: BTreeMap<&'static str, Groups> = BTreeMap::new();
    for (ports, list) in served {
        for endpoint in list {
            // Skip invalid addresses.
            let Some(Ok(ip)) = endpoint.addresses.first().map(|ip| ip.parse::<IpAddr>()) else { continue };
            let groups = families.entry(if ip.is_ipv6() { "IPv6" } else { "IPv4" }).or_default();
            groups.entry(ports.clone()).or_default().push(endpoint);
        }
    }
    families
}

/// The sorted endpoints of each port. `None` has those of the subsets without ports.
fn by_port(endpoints: &Endpoints) -> BTreeMap<Option<Port>, Vec<Endpoint>> {
    let mut found: BTreeMap<Option<Port>, Vec<Endpoint>> = BTreeMap::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ready = subset.addresses.iter().flatten().map(|address| endpoint(address, true));
        let unready = subset.not_ready_addresses.iter().flatten().map(|address| endpoint(address, false));
        let listed: Vec<Endpoint> = ready.chain(unready).take(MAX_ADDRESSES_PER_SUBSET).collect();
        let ports = ports(subset);
        let none = ports.is_empty().then_some(None);
        for port in ports.into_iter().map(Some).chain(none) {
            found.entry(port).or_default().extend_from_slice(&listed);
        }
    }
    for list in found.values_mut() {
        // The last entry wins if an address is listed twice.
        list.reverse();
        list.sort_by(|a, b| identity(a).cmp(&identity(b)));
        list.dedup_by(|a, b| identity(a) == identity(b));
    }
    found
}

fn ports(subset: &EndpointSubset) -> Vec<Port> {
    let port = |p: &k8s_openapi::api::core::v1::EndpointPort| Port {
        name: p.name.clone().unwrap_or_default(),
        protocol: p.protocol.clone().unwrap_or_else(|| "TCP".into()),
        port: p.port,
        app_protocol: p.app_protocol.clone(),
    };
    let mut ports: Vec<Port> = subset.ports.iter().flatten().map(port).collect();
    ports.sort();
    ports
}

fn endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions { ready: Some(ready), ..Default::default() }),
        hostname: address.hostname.clone(),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use k8s_openapi::api::discovery::v1::EndpointSlice;
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::{
        controller::Action,
        testing::{NOON, at, context, load, merge, meta},
    };

    fn world(endpoints: &Value, selector: Value) -> Stores {
        let stores = Stores::default();
        load::<Service>(&stores, json!({"metadata": meta("db"), "spec": {"selector": selector}}));
        let mut object = json!({"metadata": meta("db"), "subsets": [{"ports": [{"port": 5432}],
            "addresses": [{"ip": "10.0.0.2"}, {"ip": "fd00::2"}], "notReadyAddresses": [{"ip": "10.0.0.1"}]}]});
        merge(&mut object, endpoints);
        load::<Endpoints>(&stores, object);
        stores
    }

    fn run(stores: &Stores) -> Vec<Action> {
        let answers = HashMap::new();
        Mirroring.reconcile(&context(stores, &answers, at(NOON)), &Key::new("ns", "db")).actions
    }

    /// Applies the create actions, and returns `family addresses ready-addresses` for each.
    fn create(stores: &Stores, actions: Vec<Action>) -> Vec<String> {
        let mut shown = Vec::new();
        for (n, action) in actions.into_iter().enumerate() {
            let Action::Create { mut object, .. } = action else { panic!("{action:?}") };
            object["metadata"]["name"] = json!(format!("db-{n}"));
            let slice: EndpointSlice = load(stores, object);
            let is_ready = |e: &&Endpoint| e.conditions.as_ref().unwrap().ready == Some(true);
            let ready = slice.endpoints.iter().filter(is_ready).count();
            assert_eq!(slice.metadata.owner_references.unwrap()[0].kind, "Endpoints");
            shown.push(format!("{} {} {ready}", slice.address_type, slice.endpoints.len()));
        }
        shown
    }

    #[test]
    fn endpoints_written_by_hand_are_mirrored() {
        let check = |endpoints: Value, selector: Value, expect: &[&str]| {
            let stores = world(&endpoints, selector);
            assert_eq!(create(&stores, run(&stores)), expect, "{endpoints}");
            assert_eq!(run(&stores), [], "a second look finds nothing to do");
        };
        check(json!({}), json!(null), &["IPv4 2 1", "IPv6 1 1"]);
        let twice = json!({"addresses": [{"ip": "10.0.0.1"}], "notReadyAddresses": [{"ip": "10.0.0.1"}]});
        check(json!({"subsets": [twice]}), json!(null), &["IPv4 1 0"]);
        let subset = |ip: &str, port: u16| json!({"addresses": [{"ip": ip}], "ports": [{"port": port}]});
        let (first, same, other) = (subset("10.0.0.1", 80), subset("10.0.0.1", 81), subset("10.0.0.2", 81));
        check(json!({"subsets": [first, same]}), json!(null), &["IPv4 1 1"]);
        check(json!({"subsets": [first, other]}), json!(null), &["IPv4 1 1", "IPv4 1 1"]);
        check(json!({"subsets": []}), json!(null), &[]);
        check(json!({}), json!({"app": "db"}), &[]);
        check(json!({"metadata": {"labels": {SKIP_MIRROR_LABEL: "true"}}}), json!(null), &[]);
        check(json!({"metadata": {"annotations": {LEADER_ANNOTATION: "{}"}}}), json!(null), &[]);
    }

    #[test]
    fn mirrored_slices_are_deleted_with_their_source() {
        let stores = world(&json!({}), json!(null));
        create(&stores, run(&stores));
        let deletes =
            |stores: &Stores| run(stores).iter().filter(|a| matches!(a, Action::Delete { .. })).count();
        let endpoints = stores.endpoints.named("ns", "db").unwrap();
        stores.endpoints.remove(&endpoints);
        assert_eq!(deletes(&stores), 2);
        assert_eq!(Mirroring.keys(&stores).len(), 2);
        stores.put((*endpoints).clone());
        load::<Service>(&stores, json!({"metadata": meta("db"), "spec": {"selector": {"app": "db"}}}));
        assert_eq!(deletes(&stores), 2);
    }
}

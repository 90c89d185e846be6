//! The endpoints controller: one Endpoints object per Service, of the same name, for clients without EndpointSlices.
//!
//! It holds at most 1000 addresses, ready ones first. An annotation marks a truncated object.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use k8s_openapi::{
    api::core::v1::{
        EndpointAddress, EndpointPort, EndpointSubset, Endpoints, ObjectReference, Service, ServiceSpec,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use parking_lot::Mutex;

use super::{Port, address_in, families, hostname, hosts, ports, selected, selector_spec, service_labels};
use crate::{
    common::{pods, slim_pod::Pod},
    framework::{
        controller::{Action, Context, Controller, Key, Plan, Resource, delete, json, update},
        store::{Change, Stores},
    },
};

const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const MANAGER: &str = "endpoint-controller";
/// Maximum number of addresses in an Endpoints object.
const MAX_ADDRESSES: usize = 1000;

#[derive(Default)]
pub(crate) struct Legacy {
    /// The UIDs of Endpoints whose Service has been deleted. They are deleted with it, also if a user wrote them.
    abandoned: Mutex<HashMap<Key, Option<String>>>,
}

impl Controller for Legacy {
    fn observe(&self, stores: &Stores, change: &Change, _: Duration) {
        match change {
            Change::Service(d) if d.new.is_none() => {
                let left = stores.endpoints.get(&d.key());
                self.abandoned.lock().extend(left.map(|e| (d.key(), e.metadata.uid.clone())));
            }
            Change::Service(d) => drop(self.abandoned.lock().remove(&d.key())),
            Change::Endpoints(d) if d.new.is_none() => drop(self.abandoned.lock().remove(&d.key())),
            _ => {}
        }
    }

    /// Includes managed Endpoints: their Service may have been deleted while there was no leader.
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        let left = stores.endpoints.all().into_iter().filter(|e| self.deletes(&e.metadata));
        stores.services.keys().into_iter().chain(left.map(|e| Key::of_meta(&e.metadata))).collect()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        let keys = match change {
            Change::Service(d) => vec![d.key()],
            Change::Pod(d) => super::services_of(stores, d),
            Change::Endpoints(d) => vec![d.key()],
            _ => Vec::new(),
        };
        [keys, hosts::services(stores, change)].concat()
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let existing = context.stores.endpoints.get(key);
        match context.stores.services.get(key) {
            Some(service) => reconcile(context.stores, &service, existing.as_deref()),
            None => Plan::of(
                existing.iter().filter(|e| self.deletes(&e.metadata)).map(|e| delete(&**e)).collect(),
            ),
        }
    }
}

impl Legacy {
    /// Whether these Endpoints are deleted if they have no Service.
    fn deletes(&self, meta: &ObjectMeta) -> bool {
        let manager = meta.labels.as_ref().and_then(|labels| labels.get(MANAGED_BY));
        manager.is_some_and(|name| name == MANAGER)
            || self.abandoned.lock().get(&Key::of_meta(meta)) == Some(&meta.uid)
    }
}

/// Plans the creation or update of a Service's Endpoints.
fn reconcile(stores: &Stores, service: &Service, existing: Option<&Endpoints>) -> Plan {
    let Some(spec) = selector_spec(service) else { return Plan::none() };
    let (subsets, truncated) = subsets(stores, service, spec);
    let action = match existing {
        None => Some(create(service, spec, subsets, truncated)),
        Some(old) => {
            let mut new = old.clone();
            new.subsets = Some(subsets).filter(|s| !s.is_empty());
            describe(&mut new.metadata, service, spec, truncated);
            (new != *old).then(|| update(&new, ""))
        }
    };
    Plan::of(action.into_iter().collect())
}

fn create(service: &Service, spec: &ServiceSpec, subsets: Vec<EndpointSubset>, truncated: bool) -> Action {
    let mut metadata = ObjectMeta {
        name: service.metadata.name.clone(),
        namespace: service.metadata.namespace.clone(),
        ..Default::default()
    };
    describe(&mut metadata, service, spec, truncated);
    let object = Endpoints { metadata, subsets: Some(subsets).filter(|s| !s.is_empty()) };
    let resource = Resource::of::<Endpoints>();
    Action::Create { resource, object: json(&object), outcome_events: None, exists_ok: false }
}

fn describe(meta: &mut ObjectMeta, service: &Service, spec: &ServiceSpec, truncated: bool) {
    let mut labels = service_labels(service, spec);
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    meta.labels = Some(labels);
    if truncated {
        meta.annotations.get_or_insert_default().insert(OVER_CAPACITY.into(), "truncated".into());
    } else if let Some(annotations) = &mut meta.annotations {
        annotations.remove(OVER_CAPACITY);
    }
}

type Grouped = BTreeMap<Vec<Port>, (Vec<EndpointAddress>, Vec<EndpointAddress>)>;

fn subsets(stores: &Stores, service: &Service, spec: &ServiceSpec) -> (Vec<EndpointSubset>, bool) {
    let publish = spec.publish_not_ready_addresses == Some(true);
    let mut found: Vec<(bool, Vec<Port>, EndpointAddress)> = Vec::new();
    for pod in selected(stores, service, spec) {
        if pod.metadata.deletion_timestamp.is_some() && !publish {
            continue;
        }
        let ports = ports(spec, &pod);
        // Skip a pod that serves none of the Service's ports, unless the Service has no ports (headless).
        if ports.is_empty() && spec.ports.as_ref().is_some_and(|p| !p.is_empty()) {
            continue;
        }
        found.extend(address(service, spec, &pod).map(|a| (publish || pods::is_ready(&pod), ports, a)));
    }
    for (ip, node_name) in hosts::of(stores, service, spec) {
        let address = EndpointAddress { ip: ip.to_string(), node_name, ..Default::default() };
        found.push((true, hosts::ports(spec), address));
    }
    // Ready addresses come first, so that they survive truncation.
    found.sort_by(|a, b| (!a.0, &a.2.ip).cmp(&(!b.0, &b.2.ip)));
    let truncated = found.len() > MAX_ADDRESSES;
    found.truncate(MAX_ADDRESSES);
    let mut groups = Grouped::new();
    for (ready, ports, address) in found {
        let group = groups.entry(ports).or_default();
        if ready { group.0.push(address) } else { group.1.push(address) }
    }
    (groups.into_iter().map(subset).collect(), truncated)
}

fn subset(
    (ports, (ready, not_ready)): (Vec<Port>, (Vec<EndpointAddress>, Vec<EndpointAddress>)),
) -> EndpointSubset {
    let port = |p: Port| EndpointPort {
        name: Some(p.name).filter(|n| !n.is_empty()),
        port: p.port,
        protocol: Some(p.protocol),
        app_protocol: p.app_protocol,
    };
    EndpointSubset {
        addresses: Some(ready).filter(|a| !a.is_empty()),
        not_ready_addresses: Some(not_ready).filter(|a| !a.is_empty()),
        ports: Some(ports.into_iter().map(port).collect::<Vec<_>>()).filter(|p| !p.is_empty()),
    }
}

/// The address of a pod in the Service's primary family.
fn address(service: &Service, spec: &ServiceSpec, pod: &Pod) -> Option<EndpointAddress> {
    Some(EndpointAddress {
        ip: address_in(pod, families(spec).first()?)?.to_string(),
        hostname: hostname(service, pod),
        node_name: pods::node(pod).map(Into::into),
        target_ref: Some(ObjectReference {
            kind: Some("Pod".into()),
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            ..Default::default()
        }),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::{
        store::Delta,
        testing::{NOON, at, context, load, merge, meta},
    };

    fn stores(pods: usize, ready: bool, extra: &Value) -> Stores {
        let stores = Stores::default();
        let mut service = json!({"metadata": meta("web"), "spec": {"selector": {"app": "web"},
            "ports": [{"port": 80, "targetPort": 8080}]}});
        merge(&mut service, extra);
        load::<Service>(&stores, service);
        for i in 0..pods {
            let mut pod = json!({"metadata": meta(&format!("p{i}")), "spec": {"containers": [], "nodeName": "n"},
                "status": {"phase": "Running", "podIP": format!("10.244.{}.{}", i / 200, i % 200 + 1),
                    "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}]}});
            pod["metadata"]["labels"] = json!({"app": "web"});
            load::<Pod>(&stores, pod);
        }
        stores
    }

    fn run(stores: &Stores) -> Value {
        let answers = HashMap::new();
        let plan = Legacy::default().reconcile(&context(stores, &answers, at(NOON)), &Key::new("ns", "web"));
        match plan.actions.first() {
            Some(Action::Create { object, .. }) => object.clone(),
            other => json!({"other": format!("{other:?}")}),
        }
    }

    #[test]
    fn ready_and_not_ready() {
        let object = run(&stores(2, true, &json!({})));
        assert_eq!(object["subsets"][0]["addresses"].as_array().unwrap().len(), 2);
        assert_eq!(object["subsets"][0]["ports"][0]["port"], 8080);
        let object = run(&stores(2, false, &json!({})));
        assert_eq!(object["subsets"][0]["notReadyAddresses"].as_array().unwrap().len(), 2);
        let object = run(&stores(1, false, &json!({"spec": {"publishNotReadyAddresses": true}})));
        assert_eq!(object["subsets"][0]["addresses"].as_array().unwrap().len(), 1);
        assert_eq!(run(&stores(0, true, &json!({}))).get("subsets"), None);
    }

    #[test]
    fn addresses_are_of_the_service_s_family() {
        for (ips, expect) in [
            (json!([{"ip": "fd00::1"}]), json!(null)),
            (json!([{"ip": "fd00::1"}, {"ip": "10.0.0.1"}]), json!("10.0.0.1")),
        ] {
            let stores = stores(0, true, &json!({"spec": {"ipFamilies": ["IPv4"]}}));
            let mut pod =
                json!({"metadata": meta("p"), "spec": {"containers": []}, "status": {"podIPs": ips}});
            pod["metadata"]["labels"] = json!({"app": "web"});
            load::<Pod>(&stores, pod);
            assert_eq!(run(&stores)["subsets"][0]["notReadyAddresses"][0]["ip"], expect);
        }
    }

    #[test]
    fn a_terminating_service_keeps_its_endpoints_current() {
        let object = run(&stores(1, true, &json!({"metadata": {"deletionTimestamp": NOON}})));
        assert_eq!(object["subsets"][0]["addresses"][0]["ip"], "10.244.0.1");
    }

    #[test]
    fn endpoints_are_truncated_at_1000_addresses() {
        let object = run(&stores(1001, true, &json!({})));
        assert_eq!(object["subsets"][0]["addresses"].as_array().unwrap().len(), 1000);
        assert_eq!(object["metadata"]["annotations"][OVER_CAPACITY], "truncated");
    }

    #[test]
    fn endpoints_without_a_service_are_found_and_deleted() {
        let stores = Stores::default();
        for (name, labels) in [
            ("old", json!({MANAGED_BY: "endpoint-controller"})),
            ("by-hand", json!({})),
            ("foreign", json!({MANAGED_BY: "me"})),
        ] {
            let mut endpoints = json!({"metadata": meta(name)});
            endpoints["metadata"]["labels"] = labels;
            load::<Endpoints>(&stores, endpoints);
        }
        assert_eq!(Legacy::default().keys(&stores), [Key::new("ns", "old")]);
        let answers = HashMap::new();
        let plan = Legacy::default().reconcile(&context(&stores, &answers, at(NOON)), &Key::new("ns", "old"));
        assert!(matches!(&plan.actions[..], [Action::Delete { .. }]), "{plan:?}");
    }

    #[test]
    fn a_user_s_endpoints_are_deleted_with_their_service() {
        let (stores, controller) = (stores(0, true, &json!({"spec": {"selector": null}})), Legacy::default());
        let answers = HashMap::new();
        let actions =
            || controller.reconcile(&context(&stores, &answers, at(NOON)), &Key::new("ns", "web")).actions;
        let mut endpoints: Endpoints = load(&stores, json!({"metadata": meta("web")}));
        let old = stores.services.named("ns", "web").unwrap();
        stores.services.remove(&old);
        assert_eq!(actions(), [], "Endpoints may be written before their Service");
        controller.observe(&stores, &Change::Service(Delta { old: Some(old), new: None }), Duration::ZERO);
        assert_eq!(actions(), [delete(&endpoints)]);
        endpoints.metadata.uid = Some("another".into());
        stores.put(endpoints);
        assert_eq!(actions(), []);
    }

    #[test]
    fn services_without_a_selector_are_skipped() {
        assert_eq!(run(&stores(1, true, &json!({"spec": {"selector": null}})))["other"], "None");
    }
}

//! Load balancers without a cloud provider: LoadBalancer Services get the nodes' addresses, where kube-proxy forwards
//! their ports. Services with another loadBalancerClass are ignored. There are no external resources, so no finalizer
//! is needed. The API server clears the status when the type changes.
//!
//! Invariants:
//! - Each port on the nodes has one user: the host, a hostPort, a node port, or the oldest Service that requests it.
//! - A Service gets an address only if all its ports are available.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    net::Ipv4Addr,
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::core::v1::{
    LoadBalancerIngress, LoadBalancerStatus, Node, Service, ServicePort, ServiceStatus,
};
use parking_lot::Mutex;

use crate::{
    common::{pods, slim_pod::Pod},
    framework::{
        controller::{Context, Controller, Key, Plan, Severity, elapsed, event, update},
        store::{Change, Index, SERVICE_NAME, Stores},
    },
    node,
};

/// The loadBalancerClass of this controller. It also handles Services without a class.
const CLASS: &str = "trireme.io/node";
/// Label that excludes a node.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Taint of nodes that the cluster autoscaler is about to delete.
const AUTOSCALER_TAINT: &str = "ToBeDeletedByClusterAutoscaler";
/// How long a new Service may be without endpoints before an UnAvailableLoadBalancer event is recorded.
const PATIENCE: Duration = Duration::from_secs(10);
/// Ports that no Service may use, each with the name of the host component that uses it.
const HOST: &[(&str, i32, &str)] = &[
    ("TCP", 22, "SSH"),
    ("TCP", 10250, "the kubelet"),
    ("TCP", 10256, "kube-proxy"),
    ("UDP", 4789, "the pods' network"),
];

#[derive(Default)]
pub(crate) struct Balancer {
    /// Last error of each Service: an event is recorded only when it changes.
    said: Mutex<HashMap<Key, String>>,
}

impl Controller for Balancer {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.services.all().iter().filter(|s| is_ours(s)).map(|s| Key::of_meta(&s.metadata)).collect()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            // Other Services may be waiting for this Service's ports.
            Change::Service(d) if d.differs(|service| (&service.spec, &service.metadata.uid)) => {
                let mut keys = self.keys(stores);
                keys.push(d.key());
                keys
            }
            Change::Service(d) => vec![d.key()],
            Change::Node(d) if d.differs(address) => self.keys(stores),
            Change::Pod(d) if d.differs(host_ports) => self.keys(stores),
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
        let service = context.stores.services.get(key).filter(|service| is_ours(service));
        let mut said = self.said.lock();
        let Some(service) = service else {
            said.remove(key);
            return Plan::none();
        };
        let mut plan = Plan::none();
        let wanted = addresses(context.stores, &service);
        let ips = wanted.as_ref().cloned().unwrap_or_default();
        if let Some(changed) = with_addresses(&service, &ips) {
            let (reason, message) = match (has_addresses(&service), ips.is_empty()) {
                (_, true) => (None, ""),
                (false, _) => (Some("EnsuredLoadBalancer"), "Ensured load balancer"),
                (true, _) => (Some("UpdatedLoadBalancer"), "Updated load balancer with new hosts"),
            };
            plan.act(update(&changed, "status"));
            plan.actions
                .extend(reason.map(|reason| event(&*service, Severity::Normal, reason, message.into())));
        }
        let complaint = match wanted {
            Ok(ips) if !ips.is_empty() => None,
            Ok(_) => Some((UNAVAILABLE, NO_NODES.to_owned())),
            Err(taken) => Some(("SyncLoadBalancerFailed", format!("Error syncing load balancer: {taken}"))),
        };
        let Some((reason, message)) = complaint else {
            said.remove(key);
            return plan;
        };
        let age = service.metadata.creation_timestamp.as_ref().map(|at| elapsed(at.0, context.now));
        let young = age.and_then(|age| PATIENCE.checked_sub(age)).filter(|left| !left.is_zero());
        if let Some(left) = young.filter(|_| reason == UNAVAILABLE) {
            plan.requeue_in(left);
        } else if said.get(key) != Some(&message) {
            plan.act(event(&*service, Severity::Warning, reason, message.clone()));
            said.insert(key.clone(), message);
        }
        plan
    }
}

const UNAVAILABLE: &str = "UnAvailableLoadBalancer";
const NO_NODES: &str = "There are no available nodes for LoadBalancer: they must be ready, and have ready endpoints if \
                        externalTrafficPolicy is Local";

/// Whether a Service is of type LoadBalancer and has this controller's class.
fn is_ours(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.and_then(|s| s.type_.as_deref()) == Some("LoadBalancer")
        && spec.and_then(|s| s.load_balancer_class.as_deref()).is_none_or(|class| class == CLASS)
        && service.metadata.deletion_timestamp.is_none()
}

fn is_local(service: &Service) -> bool {
    service.spec.as_ref().and_then(|s| s.external_traffic_policy.as_deref()) == Some("Local")
}

fn ports(service: &Service) -> impl Iterator<Item = &ServicePort> {
    service.spec.iter().flat_map(|spec| spec.ports.iter().flatten())
}

fn protocol(port: &ServicePort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

/// The address of a node, unless it is excluded or not ready. IPv4 only, like kube-proxy.
fn address(node: &Node) -> Option<Ipv4Addr> {
    let labels = node.metadata.labels.as_ref();
    let excluded = labels.is_some_and(|labels| labels.contains_key(EXCLUDED))
        || node::taints(node).iter().any(|taint| taint.key == AUTOSCALER_TAINT)
        || node.metadata.deletion_timestamp.is_some();
    let addresses = node.status.as_ref()?.addresses.iter().flatten().filter(|a| a.type_ == "InternalIP");
    let mut addresses = addresses.filter_map(|a| a.address.parse().ok());
    addresses.next().filter(|_| !excluded && node::ready(node) == "True")
}

/// The hostPorts of a pod.
fn host_ports(pod: &Pod) -> BTreeSet<(String, i32)> {
    let spec = pod.spec.iter().filter(|spec| spec.node_name.is_some() && !pods::is_finished(pod));
    let containers = spec.flat_map(|s| s.containers.iter().chain(s.init_containers.iter().flatten()));
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let taken = |port: &k8s_openapi::api::core::v1::ContainerPort| {
        let number = port.host_port.filter(|number| *number != 0)?;
        Some((port.protocol.clone().unwrap_or_else(|| "TCP".into()), number))
    };
    ports.filter_map(taken).collect()
}

/// Returns the node addresses to publish for `service`. `Err` describes a conflict over one of its ports.
fn addresses(stores: &Stores, service: &Service) -> Result<BTreeSet<Ipv4Addr>, String> {
    if let Some(taken) = taken(stores, service) {
        return Err(taken);
    }
    let local = is_local(service).then(|| nodes_with_endpoints(stores, service));
    let mut nodes = HashMap::new();
    for node in stores.nodes.all() {
        let name = node.metadata.name.clone().unwrap_or_default();
        if local.as_ref().is_none_or(|local| local.contains(&name)) {
            nodes.extend(address(&node).map(|address| (name, address)));
        }
    }
    let mut holder = None;
    let wanted: BTreeSet<(String, i32)> = ports(service).map(|p| (protocol(p).to_owned(), p.port)).collect();
    for pod in stores.pods.all() {
        if let Some((protocol, port)) = host_ports(&pod).intersection(&wanted).next()
            && nodes.remove(pods::node(&pod).unwrap_or_default()).is_some()
        {
            holder = Some(format!(
                "port {port}/{protocol} of the nodes is taken by pod {}",
                Key::of_meta(&pod.metadata)
            ));
        }
    }
    match holder {
        Some(holder) if nodes.is_empty() => Err(holder),
        _ => Ok(nodes.into_values().collect()),
    }
}

/// Describes a conflict that makes one of the Service's ports unavailable on all nodes, if there is one.
fn taken(stores: &Stores, service: &Service) -> Option<String> {
    let age = |service: &Service| {
        let created = service.metadata.creation_timestamp.as_ref().map(|at| at.0);
        (created, Key::of_meta(&service.metadata))
    };
    let (mine, others) = (age(service), stores.services.all());
    let others = || others.iter().map(|other| (other, age(other))).filter(|(_, age)| age.1 != mine.1);
    for port in ports(service) {
        let same = |number: Option<i32>, of: &str| number == Some(port.port) && of == protocol(port);
        let text = |who: String| {
            Some(format!("port {}/{} of the nodes is taken by {who}", port.port, protocol(port)))
        };
        if let Some((.., who)) = HOST.iter().find(|(of, number, _)| same(Some(*number), of)) {
            return text((*who).to_owned());
        }
        for (other, age) in others() {
            if ports(other).any(|p| same(p.node_port, protocol(p))) {
                return text(format!("the node port of Service {}", age.1));
            }
            if age < mine && is_ours(other) && ports(other).any(|p| same(Some(p.port), protocol(p))) {
                return text(format!("Service {}", age.1));
            }
        }
    }
    None
}

/// Names of the nodes on which a Service has ready endpoints.
fn nodes_with_endpoints(stores: &Stores, service: &Service) -> HashSet<String> {
    let slices = stores.slices.by(Index::Service, &Key::of_meta(&service.metadata).to_string());
    let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter());
    let ready = endpoints.filter(|e| e.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true));
    ready.filter_map(|endpoint| endpoint.node_name.clone()).collect()
}

fn has_addresses(service: &Service) -> bool {
    ingress(service).is_some_and(|ingress| !ingress.is_empty())
}

fn ingress(service: &Service) -> Option<&Vec<LoadBalancerIngress>> {
    service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()
}

/// The Service with these addresses in its status; `None` if it has them already.
fn with_addresses(service: &Arc<Service>, ips: &BTreeSet<Ipv4Addr>) -> Option<Service> {
    let one = |ip: &Ipv4Addr| LoadBalancerIngress {
        ip: Some(ip.to_string()),
        ip_mode: Some("VIP".into()),
        ..LoadBalancerIngress::default()
    };
    let wanted: Vec<LoadBalancerIngress> = ips.iter().map(one).collect();
    if ingress(service).map(Vec::as_slice).unwrap_or_default() == wanted {
        return None;
    }
    let ingress = (!wanted.is_empty()).then_some(wanted);
    let status = service.status.clone().unwrap_or_default();
    let status = ServiceStatus { load_balancer: Some(LoadBalancerStatus { ingress }), ..status };
    Some(Service { status: Some(status), ..(**service).clone() })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::controller::Action;
    use crate::framework::testing::{NOON, at, cluster_meta, context, load, merge, meta};

    fn service(name: &str, extra: Value) -> Value {
        let mut service = json!({"metadata": meta(name), "spec": {"type": "LoadBalancer",
            "externalTrafficPolicy": "Cluster", "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30080}]}});
        merge(&mut service, &extra);
        service
    }

    fn node(name: &str, ip: &str, extra: Value) -> Value {
        let mut node = json!({"metadata": cluster_meta(name), "status": {
            "addresses": [{"type": "Hostname", "address": name}, {"type": "InternalIP", "address": ip}],
            "conditions": [{"type": "Ready", "status": "True"}]}});
        merge(&mut node, &extra);
        node
    }

    /// Nodes a and b, and the Service `web`.
    fn world(web: Value) -> Stores {
        let stores = Stores::default();
        load::<Node>(&stores, node("a", "10.0.0.1", json!({})));
        load::<Node>(&stores, node("b", "10.0.0.2", json!({})));
        load::<Service>(&stores, web);
        stores
    }

    /// The new addresses of the Service, if they change, and the events.
    fn look(balancer: &Balancer, stores: &Stores, now: &str) -> (Option<Vec<String>>, Vec<String>) {
        let answers = HashMap::new();
        let plan = balancer.reconcile(&context(stores, &answers, at(now)), &Key::new("ns", "web"));
        let (mut ips, mut events) = (None, Vec::new());
        for action in plan.actions {
            match action {
                Action::Update { object, subresource: "status", .. } => {
                    let ingress = object["status"]["loadBalancer"]["ingress"].as_array().cloned();
                    let ingress = ingress.unwrap_or_default();
                    assert!(ingress.iter().all(|one| one["ipMode"] == "VIP"));
                    ips = Some(ingress.iter().map(|one| one["ip"].as_str().unwrap().to_owned()).collect());
                }
                Action::Event(event) => events.push(format!("{} {}", event.reason, event.message)),
                other => panic!("{other:?}"),
            }
        }
        (ips, events)
    }

    #[test]
    fn services_get_the_addresses_of_nodes() {
        let check = |web: Value, more: Option<Value>, expect: Option<&[&str]>| {
            let stores = world(web.clone());
            if let Some(node) = more {
                load::<Node>(&stores, node);
            }
            let (ips, _) = look(&Balancer::default(), &stores, NOON);
            assert_eq!(ips, expect.map(|ips| ips.iter().map(|ip| (*ip).to_owned()).collect()), "{web}");
        };
        let both: Option<&[&str]> = Some(&["10.0.0.1", "10.0.0.2"]);
        let plain = || service("web", json!({}));
        check(plain(), None, both);
        check(service("web", json!({"spec": {"loadBalancerClass": CLASS}})), None, both);
        check(service("web", json!({"spec": {"loadBalancerClass": "example.com/other"}})), None, None);
        check(service("web", json!({"spec": {"type": "NodePort"}})), None, None);
        let label = json!({"metadata": {"labels": {EXCLUDED: ""}}});
        check(plain(), Some(node("b", "10.0.0.2", label)), Some(&["10.0.0.1"]));
        let master = json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}});
        check(plain(), Some(node("b", "10.0.0.2", master)), both);
        let silent = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
        check(plain(), Some(node("b", "10.0.0.2", silent)), Some(&["10.0.0.1"]));
        let had = json!({"status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.1", "ipMode": "VIP"}]}}});
        check(service("web", had.clone()), None, both);
        let label = json!({"metadata": {"labels": {EXCLUDED: "true"}}});
        check(service("web", had), Some(node("b", "10.0.0.2", label)), None);
    }

    #[test]
    fn local_services_get_nodes_with_ready_endpoints() {
        let stores = world(service("web", json!({"spec": {"externalTrafficPolicy": "Local"}})));
        let balancer = Balancer::default();
        let endpoint = |node: &str, ready: bool| json!({"addresses": ["10.1.0.1"], "nodeName": node, "conditions": {"ready": ready}});
        let mut slice = json!({"metadata": meta("web-1"), "addressType": "IPv4", "endpoints": [endpoint("a", false), endpoint("b", true)]});
        slice["metadata"]["labels"] = json!({SERVICE_NAME: "web"});
        assert_eq!(look(&balancer, &stores, NOON).1, [format!("UnAvailableLoadBalancer {NO_NODES}")]);
        load::<k8s_openapi::api::discovery::v1::EndpointSlice>(&stores, slice);
        assert_eq!(look(&balancer, &stores, NOON).0.unwrap(), ["10.0.0.2"]);
    }

    #[test]
    fn a_port_belongs_to_one() {
        let check = |other: &dyn Fn(&Stores), port: i32, expect: &str| {
            let stores = world(service("web", json!({"spec": {"ports": [{"port": port}]}})));
            other(&stores);
            let balancer = Balancer::default();
            let (ips, events) = look(&balancer, &stores, NOON);
            if expect.is_empty() {
                assert!(ips.is_some_and(|ips| !ips.is_empty()) && events.len() == 1, "{events:?}");
                return;
            }
            let text = format!(
                "SyncLoadBalancerFailed Error syncing load balancer: port {port}/TCP of the nodes is taken by"
            );
            assert_eq!((ips, events), (None, vec![format!("{text} {expect}")]));
            assert_eq!(look(&balancer, &stores, NOON).1, Vec::<String>::new(), "it is said once");
        };
        let older = json!({"metadata": {"creationTimestamp": "2025-01-01T00:00:00Z"}});
        let younger = json!({"metadata": {"creationTimestamp": "2026-01-01T11:00:00Z"}});
        check(&|_| (), 22, "SSH");
        check(&|s| drop(load::<Service>(s, service("old", older.clone()))), 80, "Service ns/old");
        check(&|s| drop(load::<Service>(s, service("old", older.clone()))), 81, "");
        check(&|s| drop(load::<Service>(s, service("new", younger.clone()))), 80, "");
        check(
            &|s| drop(load::<Service>(s, service("new", younger.clone()))),
            30080,
            "the node port of Service ns/new",
        );
        let pod = |name: &str, node: &str| {
            json!({"metadata": meta(name), "spec": {"nodeName": node, "containers": [{"name": "c",
                "ports": [{"containerPort": 8080, "hostPort": 80, "protocol": "TCP"}]}]}})
        };
        check(&|s| drop(load::<Pod>(s, pod("p", "a"))), 80, "");
        let both = |s: &Stores| {
            load::<Pod>(s, pod("p", "a"));
            load::<Pod>(s, pod("q", "b"));
        };
        check(&both, 80, "pod ns/q");
    }

    #[test]
    fn new_services_are_given_time() {
        let web =
            json!({"metadata": {"creationTimestamp": NOON}, "spec": {"externalTrafficPolicy": "Local"}});
        let stores = world(service("web", web));
        assert_eq!(look(&Balancer::default(), &stores, "2026-01-01T12:00:01Z").1.len(), 0);
        assert_eq!(look(&Balancer::default(), &stores, "2026-01-01T12:00:11Z").1.len(), 1);
    }
}

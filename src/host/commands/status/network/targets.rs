//! Reads from the API what the network's probes go to, and the pods from which they may be sent.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use cluster::conflicts::is_ready;
use host_base::{Error, Result};
use host_config::{settings::NetworkPlugin, setup::Setup};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{Pod, Service},
    discovery::v1::EndpointSlice,
    networking::v1::NetworkPolicy,
};
use kube::{Api, ResourceExt, api::ListParams};

use crate::status::context::Cluster;

const SYSTEM: &str = "kube-system";
const DNS: &str = "kube-dns";
const MAX_DNS_PODS: usize = 10;
const MAX_PODS_PER_NODE: usize = 3;
/// The limit on the listed EndpointSlices, of which only a sample is needed.
const MAX_SLICES: u32 = 300;

#[derive(Debug, Default)]
pub(super) struct Targets {
    /// The address of the Service `kube-dns`, if it exists.
    pub(super) dns_service: Option<IpAddr>,
    pub(super) has_dns_deployment: bool,
    /// The ready DNS pods, each with its node.
    pub(super) dns_pods: Vec<(String, SocketAddr)>,
    /// Whether a NetworkPolicy may keep a host from the DNS pods.
    pub(super) has_dns_policy: bool,
    /// A few pods of each other node. No NetworkPolicy isolates them.
    pub(super) pods: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The pods of this host that no NetworkPolicy isolates, those of the system first.
    pub(super) own_pods: Vec<IpAddr>,
}

impl Targets {
    pub(super) async fn read(setup: &Setup, Cluster { client, nodes }: &Cluster<'_>) -> Result<Self> {
        let of_dns = ListParams::default().labels(&format!("kubernetes.io/service-name={DNS}"));
        let running =
            ListParams::default().fields(&format!("spec.nodeName={},status.phase=Running", setup.host.name));
        let (service, deployment, dns, slices, policies, own) = futures::try_join!(
            Box::pin(async { Api::<Service>::namespaced(client.clone(), SYSTEM).get_opt(DNS).await }),
            Box::pin(async { Api::<Deployment>::namespaced(client.clone(), SYSTEM).get_opt(DNS).await }),
            Box::pin(async { Api::<EndpointSlice>::namespaced(client.clone(), SYSTEM).list(&of_dns).await }),
            Box::pin(async {
                Api::<EndpointSlice>::all(client.clone()).list(&ListParams::default().limit(MAX_SLICES)).await
            }),
            Box::pin(async { Api::<NetworkPolicy>::all(client.clone()).list(&ListParams::default()).await }),
            Box::pin(async { Api::<Pod>::all(client.clone()).list(&running).await }),
        )
        .map_err(Error::api("read Services and pods"))?;
        let isolated: BTreeSet<_> = policies.iter().map(ResourceExt::namespace).collect();
        let mut targets = Self {
            dns_service: service.and_then(|service| service.spec?.cluster_ip?.parse().ok()),
            has_dns_deployment: deployment.is_some(),
            dns_pods: dns.iter().flat_map(dns_pods).take(MAX_DNS_PODS).collect(),
            has_dns_policy: isolated.contains(&Some(SYSTEM.into())),
            pods: BTreeMap::new(),
            own_pods: senders(&own.items, &isolated, setup.cluster.settings.network_plugin),
        };
        let settings = &setup.cluster.settings;
        let mut others: BTreeSet<_> =
            nodes.iter().filter(|node| is_ready(node)).map(ResourceExt::name_any).collect();
        others.remove(&setup.host.name);
        // Another plug-in may enforce policies of its own kinds.
        let is_open = |slice: &&EndpointSlice| {
            settings.network_plugin == NetworkPlugin::Trireme && !isolated.contains(&slice.namespace())
        };
        for (node, address) in dns.iter().chain(slices.iter()).filter(is_open).flat_map(ready_endpoints) {
            let is_full = targets.pods.get(&node).is_some_and(|pods| pods.len() >= MAX_PODS_PER_NODE);
            if !is_full && others.contains(&node) && settings.pod_network.contains(address) {
                targets.pods.entry(node).or_default().insert(address);
            }
        }
        Ok(targets)
    }
}

/// The nodes and addresses of the ready endpoints.
fn ready_endpoints(slice: &EndpointSlice) -> impl Iterator<Item = (String, IpAddr)> {
    let ready =
        slice.endpoints.iter().filter(|one| one.conditions.as_ref().and_then(|all| all.ready) != Some(false));
    ready.filter_map(|one| {
        Some((one.node_name.clone().unwrap_or_default(), one.addresses.first()?.parse().ok()?))
    })
}

fn dns_pods(slice: &EndpointSlice) -> impl Iterator<Item = (String, SocketAddr)> {
    let udp = slice.ports.iter().flatten().find(|port| port.protocol.as_deref() == Some("UDP"));
    let port = udp.and_then(|port| u16::try_from(port.port?).ok()).unwrap_or(53);
    ready_endpoints(slice).map(move |(node, address)| (node, SocketAddr::new(address, port)))
}

/// The addresses of the pods from which probes must succeed, those of the system first. `isolated` are the
/// namespaces with NetworkPolicies.
fn senders(pods: &[Pod], isolated: &BTreeSet<Option<String>>, plugin: NetworkPlugin) -> Vec<IpAddr> {
    let is_system = |pod: &Pod| pod.namespace().as_deref() == Some(SYSTEM);
    // Another plug-in may deny users' pods everything, with policies of its own kinds.
    let is_open = |pod: &&Pod| {
        !isolated.contains(&pod.namespace()) && (plugin == NetworkPlugin::Trireme || is_system(pod))
    };
    let mut open: Vec<&Pod> = pods.iter().filter(is_open).collect();
    open.sort_by_key(|pod| !is_system(pod));
    open.into_iter().filter_map(own_address).collect()
}

/// The address of a pod that has a network namespace of its own, and is not being deleted. A sandboxed runtime,
/// such as Kata or gVisor, has its own network stack.
pub(super) fn own_address(pod: &Pod) -> Option<IpAddr> {
    let spec = pod.spec.as_ref()?;
    let is_usable = spec.host_network != Some(true)
        && spec.runtime_class_name.is_none()
        && pod.metadata.deletion_timestamp.is_none();
    pod.status.as_ref()?.pod_ip.as_ref().filter(|_| is_usable)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_pod_that_may_be_cut_off_on_purpose_sends_no_probes() {
        let pod = |number: u8, namespace: &str, mut spec: Value| -> Pod {
            spec["containers"] = json!([]);
            let status = json!({"podIP": format!("10.244.0.{number}")});
            serde_json::from_value(
                json!({"metadata": {"namespace": namespace}, "spec": spec, "status": status}),
            )
            .unwrap()
        };
        let pods = [
            pod(1, "shop", json!({})),
            pod(2, "bank", json!({})),
            pod(3, "shop", json!({"runtimeClassName": "kata"})),
            pod(4, SYSTEM, json!({"hostNetwork": true})),
            pod(5, SYSTEM, json!({})),
        ];
        let numbers = |plugin| -> Vec<u8> {
            senders(&pods, &[Some("bank".into())].into(), plugin)
                .iter()
                .map(|address| address.to_string().pop().unwrap() as u8 - b'0')
                .collect()
        };
        assert_eq!(numbers(NetworkPlugin::Trireme), [5, 1]);
        assert_eq!(numbers(NetworkPlugin::None), [5]);
    }
}

//! The indexes of the informer stores, and the entries that each kind has in them.

use std::net::IpAddr;

use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Service},
    discovery::v1::EndpointSlice,
    networking::v1::ServiceCIDR,
    policy::v1::PodDisruptionBudget,
    storage::v1::VolumeAttachment,
};
use meta::{
    network::service_families,
    rules::{
        load_balancer::assigned,
        local_volume::hosts,
        storage::{claim_of, class_of_volume, volume_name},
    },
};

use crate::{
    common::{label_keys, slim_pod::Pod},
    node,
};

/// The values of [`Index::Counted`].
pub(crate) const READY: &str = "ready";
pub(crate) const UNREADY: &str = "unready";

/// The indexes of the stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Index {
    /// UID of the object's controller.
    Owner,
    /// Namespace of an object that no controller owns.
    Orphan,
    /// Node that a pod is bound to or a volume is attached to; host name of a local volume's node.
    Node,
    /// Namespace and service (`ns/service`) that an EndpointSlice belongs to.
    Service,
    /// Claim (`ns/claim`) that a pod uses or that a PersistentVolume's `claimRef` names; empty for an
    /// unclaimed volume.
    Claim,
    /// PersistentVolume of a VolumeAttachment or a claim; empty for a claim that names none.
    Volume,
    /// ResourceClaim (`ns/claim`) that a pod uses.
    DeviceClaim,
    /// ResourceClaimTemplate (`ns/template`) from which a pod still needs a claim.
    ClaimTemplate,
    /// Pool (`driver/pool`) of a ResourceSlice.
    Pool,
    /// Each label (`ns/key=value`) of a pod.
    Label,
    /// One label (`ns/key=value`) that the selector of a Service or a budget requires, or else the namespace.
    Selector,
    /// Empty, for a Service that is of type LoadBalancer or has conditions, as a former one may.
    Balanced,
    /// Each port number that a pod or a Service wants on the nodes.
    Port,
    /// Each address of the pool that a Service has; empty for one that may still need an address.
    Address,
    /// Each address of a node, or of a Service that has none of the pool.
    ForeignAddress,
    /// Empty, for a ServiceCIDR that is being deleted.
    Terminating,
    /// Everything but the labels that decides whether an unclaimed volume matches a claim.
    Offer,
    /// Each VolumeAttributesClass that a volume or a claim names.
    AttributesClass,
    /// Empty, for a node that is not ready.
    Unready,
    /// [`READY`] or [`UNREADY`], for a node that counts towards the health of the cluster.
    Counted,
    /// The zone of a node that counts.
    Zone,
    /// The zone of a node that counts and is not ready.
    UnreadyInZone,
}

pub(super) fn of_pod(pod: &Pod) -> Vec<(Index, String)> {
    let labels = label_keys::of_labels(&pod.metadata, pod.labels());
    let mut entries = Vec::from_iter(labels.map(|key| (Index::Label, key)));
    entries.extend(host_ports(pod).map(|number| (Index::Port, number.to_string())));
    if let Some(node) = pod.spec.as_ref().and_then(|s| s.node_name.as_deref()) {
        entries.push((Index::Node, node.clone()));
    }
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let claims = pod.claimed().into_iter();
    entries.extend(claims.map(|claim| (Index::Claim, format!("{namespace}/{}", claim.name))));
    entries.extend(pod.device_claims().filter_map(|(entry, named)| match named.name() {
        Some(name) => Some((Index::DeviceClaim, format!("{namespace}/{name}"))),
        None => Some((
            Index::ClaimTemplate,
            format!("{namespace}/{}", entry.resource_claim_template_name.as_ref()?),
        )),
    }));
    entries
}

pub(super) fn of_budget(budget: &PodDisruptionBudget) -> Vec<(Index, String)> {
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    vec![(
        Index::Selector,
        label_keys::of_selector(&budget.metadata, selector.and_then(|s| s.match_labels.as_ref())),
    )]
}

pub(super) fn of_service(service: &Service) -> Vec<(Index, String)> {
    let mut entries = Vec::new();
    let spec = service.spec.as_ref();
    if let Some(selector) = spec.and_then(|spec| spec.selector.as_ref()) {
        entries.push((Index::Selector, label_keys::of_selector(&service.metadata, Some(selector))));
    }
    let is_balanced = spec.and_then(|spec| spec.type_.as_deref()) == Some("LoadBalancer");
    let has_conditions = service.status.as_ref().is_some_and(|status| status.conditions.is_some());
    if has_conditions || is_balanced {
        entries.push((Index::Balanced, String::new()));
    }
    if is_balanced && lacks_address(service) {
        entries.push((Index::Address, String::new()));
    }
    entries.extend(assigned(service).iter().map(|address| (Index::Address, address.to_string())));
    if assigned(service).is_empty() {
        entries
            .extend(ingress_addresses(service).map(|address| (Index::ForeignAddress, address.to_string())));
    }
    entries.extend(service_ports(service).iter().map(|number| (Index::Port, number.to_string())));
    entries
}

/// The addresses in a Service's `status.loadBalancer`.
pub(crate) fn ingress_addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    let entries = service.status.iter().filter_map(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    entries.flatten().filter_map(|one| one.ip.as_ref()?.parse().ok())
}

/// The IP addresses of a node, of any type.
pub(crate) fn node_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let entries = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    entries.filter_map(|one| one.address.parse().ok())
}

/// The numbers of a pod's hostPorts.
pub(crate) fn host_ports(pod: &Pod) -> impl Iterator<Item = i32> {
    let containers =
        pod.spec.iter().flat_map(|s| s.containers.iter().chain(s.init_containers.iter().flatten()));
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports.filter_map(|port| port.host_port).filter(|number| *number != 0)
}

/// The numbers of a Service's node ports, and of its own ports if these may be at the nodes' addresses.
pub(crate) fn service_ports(service: &Service) -> Vec<i32> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let is_published = spec.type_.as_deref() == Some("LoadBalancer") || spec.external_ips.is_some();
    let ports =
        spec.ports.iter().flatten().flat_map(|port| [port.node_port, is_published.then_some(port.port)]);
    ports.chain([spec.health_check_node_port]).flatten().collect()
}

fn lacks_address(service: &Service) -> bool {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    status.and_then(|status| status.ingress.as_ref()).is_none_or(Vec::is_empty)
        || (1..service_families(service).len()).contains(&assigned(service).len())
}

pub(super) fn of_service_cidr(cidr: &ServiceCIDR) -> Vec<(Index, String)> {
    cidr.metadata.deletion_timestamp.iter().map(|_| (Index::Terminating, String::new())).collect()
}

pub(super) fn of_claim(claim: &PersistentVolumeClaim) -> Vec<(Index, String)> {
    let status = claim.status.as_ref();
    let wanted = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_ref());
    let current = status.and_then(|status| status.current_volume_attributes_class_name.as_ref());
    let target =
        status.and_then(|s| s.modify_volume_status.as_ref()?.target_volume_attributes_class_name.as_ref());
    let classes = [wanted, current, target].into_iter().flatten();
    let volume = (Index::Volume, volume_name(claim).unwrap_or_default().to_owned());
    classes.map(|name| (Index::AttributesClass, name.clone())).chain([volume]).collect()
}

pub(super) fn of_volume(volume: &PersistentVolume) -> Vec<(Index, String)> {
    let mut entries = vec![(Index::Claim, volume_claim(volume))];
    entries.extend(hosts(volume).iter().map(|host| (Index::Node, host.clone())));
    let Some(spec) = &volume.spec else { return entries };
    let attributes = &spec.volume_attributes_class_name;
    entries.extend(attributes.iter().map(|name| (Index::AttributesClass, name.clone())));
    if claim_of(volume).is_none() {
        let phase = volume.status.as_ref().map(|status| &status.phase);
        let state = (phase, volume.metadata.deletion_timestamp.is_some());
        let offer =
            (class_of_volume(volume), &spec.capacity, &spec.access_modes, &spec.volume_mode, attributes);
        entries.push((Index::Offer, format!("{state:?} {offer:?}")));
    }
    entries
}

pub(super) fn of_node(node: &Node) -> Vec<(Index, String)> {
    let is_ready = node::ready(node) == "True";
    let mut entries = Vec::from_iter((!is_ready).then_some((Index::Unready, String::new())));
    entries.extend(node_addresses(node).map(|address| (Index::ForeignAddress, address.to_string())));
    if node::is_counted(node) {
        entries.push((Index::Counted, if is_ready { READY } else { UNREADY }.to_owned()));
        entries.push((Index::Zone, node::zone(node)));
        entries.extend((!is_ready).then(|| (Index::UnreadyInZone, node::zone(node))));
    }
    entries
}

fn volume_claim(volume: &PersistentVolume) -> String {
    let claim = claim_of(volume).and_then(|c| c.namespace.as_ref().zip(c.name.as_ref()));
    claim.map(|(namespace, name)| format!("{namespace}/{name}")).unwrap_or_default()
}

pub(super) fn of_attachment(attachment: &VolumeAttachment) -> Vec<(Index, String)> {
    let volume = attachment.spec.source.persistent_volume_name.clone();
    let volume = volume.map(|name| (Index::Volume, name));
    volume.into_iter().chain([(Index::Node, attachment.spec.node_name.clone())]).collect()
}

/// The label that names the Service of an EndpointSlice.
pub(crate) const SERVICE_NAME: &str = "kubernetes.io/service-name";

pub(super) fn of_slice(slice: &EndpointSlice) -> Vec<(Index, String)> {
    let service = slice.metadata.labels.as_ref().and_then(|l| l.get(SERVICE_NAME));
    let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
    service.map(|s| (Index::Service, format!("{namespace}/{s}"))).into_iter().collect()
}

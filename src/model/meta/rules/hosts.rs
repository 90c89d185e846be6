//! The hosts' own ports, which no Service or pod may take, and the facts that the cluster publishes for hosts.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use serde_json::Value;

use crate::network::{VXLAN_PORT, WIREGUARD_PORT};

/// The label of a master's Node. A kubelet cannot set it.
pub const MASTER_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// The domain of the labels by which an operator trusts a Node. A kubelet cannot set them.
pub const RESTRICTED_LABEL_DOMAIN: &str = "node-restriction.kubernetes.io";
/// The annotation in which a node publishes its public key for WireGuard.
pub const WIREGUARD_KEY_ANNOTATION: &str = "trireme.io/wireguard-public-key";
/// Followed by a master's name, the key of cluster-info in which its kube-proxy publishes what a Node would have.
pub const NETWORK_KEY_PREFIX: &str = "network.";
/// A header of `/readyz` for the load balancer: the address of each master that the store's leader does not hear, or
/// `none`. Only the leader's process sends it.
pub const SILENT_MASTER_HEADER: &str = "trireme-silent-master";
/// The API group of Trireme's own permissions for the network.
pub const NETWORK_GROUP: &str = "networking.trireme.io";
/// The resource in [`NETWORK_GROUP`] that shows hosts the labels, addresses and ports of all pods.
pub const POD_ADDRESSES: &str = "podaddresses";

/// The hosts that use a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UsedOn {
    /// Masters and workers.
    AllHosts,
    /// Masters, witnesses included.
    Masters,
    /// All hosts of a cluster with WireGuard. In other clusters, the port is free for a VPN server.
    WireGuardHosts,
}

/// A port that hosts need for themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnPort {
    /// The number.
    pub number: u16,
    /// The protocol, as the API names it.
    pub protocol: &'static str,
    /// The listener, as messages name it.
    pub user: &'static str,
    /// The hosts that have the listener.
    pub used_on: UsedOn,
}

const fn tcp(number: u16, user: &'static str, used_on: UsedOn) -> OwnPort {
    OwnPort { number, protocol: "TCP", user, used_on }
}

const fn tunnel(number: u16, used_on: UsedOn) -> OwnPort {
    OwnPort { number, protocol: "UDP", user: "the pods' network", used_on }
}

const fn control_plane(number: u16) -> OwnPort {
    tcp(number, "the control plane", UsedOn::Masters)
}

/// The usual port of SSH.
pub const SSH: OwnPort = tcp(22, "SSH", UsedOn::AllHosts);
/// The store's port for clients.
pub const STORE: OwnPort = control_plane(2379);
/// The store's port for its other members.
pub const STORE_PEERS: OwnPort = control_plane(2380);
/// The API server's port. A worker's load balancer has it on the loopback address.
pub const API: OwnPort = control_plane(6443);
/// The kubelet's port.
pub const KUBELET: OwnPort = tcp(10250, "the kubelet", UsedOn::AllHosts);

/// All ports of hosts. A new listener needs a row.
pub const OWN_PORTS: &[OwnPort] = &[
    SSH,
    STORE,
    STORE_PEERS,
    control_plane(2381),
    tunnel(VXLAN_PORT, UsedOn::AllHosts),
    API,
    tcp(10248, "the kubelet", UsedOn::AllHosts),
    tcp(10249, "kube-proxy", UsedOn::AllHosts),
    KUBELET,
    tcp(10256, "kube-proxy", UsedOn::AllHosts),
    control_plane(10257),
    control_plane(10259),
    tunnel(WIREGUARD_PORT, UsedOn::WireGuardHosts),
];

/// The ports of one host.
pub fn own_ports(is_master: bool, has_wireguard: bool) -> impl Iterator<Item = OwnPort> {
    OWN_PORTS.iter().copied().filter(move |port| match port.used_on {
        UsedOn::AllHosts => true,
        UsedOn::Masters => is_master,
        UsedOn::WireGuardHosts => has_wireguard,
    })
}

/// Whether a Node is a master's.
#[must_use]
pub fn is_master(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(MASTER_LABEL))
}

/// The facts about hosts in the ConfigMap `kube-public/cluster-info`. During a `trireme change`, they include both states.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Published {
    /// The addresses of the masters and witnesses, and their virtual IPs.
    pub masters: Vec<IpAddr>,
    /// The URL of the API.
    pub endpoint: Option<String>,
    /// Whether the nodes listen for WireGuard.
    pub has_wireguard: bool,
}

impl Published {
    /// Reads the ConfigMap, and leaves out the parts that are missing or invalid.
    #[must_use]
    pub fn read(info: &ConfigMap) -> Self {
        let text = |key: &str| {
            info.data.as_ref().and_then(|data| data.get(key)).map(String::as_str).unwrap_or_default()
        };
        let settings: Value = serde_json::from_str(text("settings")).unwrap_or_default();
        let members = text("masterAddresses").split(',').filter_map(|pair| Some(pair.split_once('=')?.1));
        let changing = settings["transition"]["endpoint"].as_array().into_iter().flatten();
        let addresses = members.chain([text("virtualAddress")]).chain(changing.filter_map(Value::as_str));
        let kubeconfig: Value = serde_json::from_str(text("kubeconfig")).unwrap_or_default();
        Self {
            masters: addresses.filter_map(|address| address.parse().ok()).collect(),
            endpoint: kubeconfig["clusters"][0]["cluster"]["server"].as_str().map(str::to_owned),
            has_wireguard: settings["podTunnel"] == "wireguard"
                || settings["transition"]["tunnel"] == "wireguard",
        }
    }
}

//! The masters that are not Nodes. Each publishes its addresses and its WireGuard key in cluster-info, and the routes and
//! rules treat it as a Node without a pod CIDR. Pure.
//!
//! Invariant: an entry counts only while cluster-info lists its master, so a removed master loses the tunnel at once.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Node, NodeAddress, NodeStatus};
use kube::api::ObjectMeta;
use meta::rules::hosts::{NETWORK_KEY_PREFIX, WIREGUARD_KEY_ANNOTATION};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A master's entry in cluster-info.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Entry {
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) wireguard_key: Option<String>,
}

fn key_of(name: &str) -> String {
    format!("{NETWORK_KEY_PREFIX}{name}")
}

impl Entry {
    pub(crate) fn to_node(&self, name: &str) -> Node {
        let address = |ip: &IpAddr| NodeAddress { type_: "InternalIP".into(), address: ip.to_string() };
        let key = self.wireguard_key.iter().map(|key| (WIREGUARD_KEY_ANNOTATION.into(), key.clone()));
        Node {
            metadata: ObjectMeta {
                name: Some(name.into()),
                annotations: Some(key.collect()),
                ..ObjectMeta::default()
            },
            spec: None,
            status: Some(NodeStatus {
                addresses: Some(self.addresses.iter().map(address).collect()),
                ..NodeStatus::default()
            }),
        }
    }

    /// The merge patch of cluster-info that publishes it.
    pub(crate) fn to_patch(&self, name: &str) -> Value {
        json!({"data": {key_of(name): json!(self).to_string()}})
    }
}

/// Whether a Node stands for an entry. A stored one has a UID.
pub(crate) fn is_entry(node: &Node) -> bool {
    node.metadata.uid.is_none()
}

/// The Nodes, and one for each entry of a master that has none.
pub(crate) fn with_masters(mut nodes: Vec<Arc<Node>>, info: &ConfigMap) -> Vec<Arc<Node>> {
    let text = |key: &str| info.data.as_ref()?.get(key);
    for name in text("masterNames").into_iter().flat_map(|names| names.split(',')) {
        let entry = text(&key_of(name)).and_then(|text| serde_json::from_str::<Entry>(text).ok());
        if let Some(entry) = entry
            && nodes.iter().all(|node| node.metadata.name.as_deref() != Some(name))
        {
            nodes.push(entry.to_node(name).into());
        }
    }
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listed_master_without_a_node_is_added() {
        let entry = Entry { addresses: vec![[10, 0, 0, 1].into()], wireguard_key: Some("key".into()) };
        let mut data = json!({"masterNames": "plain,node,witness,damaged", "network.damaged": "{"});
        for name in ["plain", "node", "removed"] {
            data[key_of(name)] = entry.to_patch(name)["data"][key_of(name)].take();
        }
        let info = serde_json::from_value(json!({"metadata": {}, "data": data})).unwrap();
        let node = json!({"metadata": {"name": "node", "uid": "1"}});
        let node: Arc<Node> = Arc::new(serde_json::from_value(node).unwrap());
        let all = with_masters(vec![node.clone()], &info);
        assert_eq!(all, [node, entry.to_node("plain").into()]);
        assert_eq!([is_entry(&all[0]), is_entry(&all[1])], [false, true]);
    }
}

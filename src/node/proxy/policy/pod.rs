//! The fields of a pod that policies need: labels, node, address and named ports.
//!
//! No other fields are kept in memory, because every node watches all pods of the cluster.

use std::borrow::Cow;
use std::net::IpAddr;

use client::Change;
use k8s_openapi::api::core::v1::Pod as Whole;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use meta::network::Family;
use serde::Deserialize;

/// A pod.
#[derive(Clone, Debug, Deserialize)]
#[serde(from = "RawPod")]
pub struct Pod {
    /// Name, namespace, labels and resourceVersion.
    pub(crate) metadata: ObjectMeta,
    /// Fields of spec and status.
    pub(crate) facts: PolicyFields,
}

impl client::Decode for Pod {
    fn decode(json: &str) -> serde_json::Result<Self> {
        serde_json::from_str(json)
    }
}

/// Name, protocol and number of a port.
pub(crate) type NamedPort = (Box<str>, Box<str>, u16);

/// Fields of spec and status that policies need.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PolicyFields {
    /// `spec.nodeName`.
    pub(crate) node: Option<Box<str>>,
    /// At most one address of each family.
    pub(crate) addresses: Box<[IpAddr]>,
    /// Named ports.
    pub(crate) ports: Box<[NamedPort]>,
    /// Whether the pod has, or will get, an address of its own: no hostNetwork, not terminated.
    pub(crate) has_own_address: bool,
    /// Whether it is being deleted.
    pub(crate) is_terminating: bool,
}

/// The decoded fields of a pod.
#[derive(Deserialize)]
struct RawPod {
    metadata: ObjectMeta,
    #[serde(default)]
    spec: Spec,
    #[serde(default)]
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    node_name: Option<Box<str>>,
    host_network: bool,
    containers: Vec<Container>,
    init_containers: Option<Vec<Container>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Container {
    ports: Option<Vec<Port>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Port {
    name: Box<str>,
    protocol: Option<Box<str>>,
    container_port: u16,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    phase: Option<String>,
    #[serde(rename = "podIP")]
    ip: Option<String>,
    #[serde(rename = "podIPs")]
    ips: Option<Vec<Ip>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Ip {
    ip: String,
}

impl From<RawPod> for Pod {
    fn from(RawPod { metadata, spec, status }: RawPod) -> Self {
        let ips: Vec<String> = status.ips.into_iter().flatten().map(|one| one.ip).chain(status.ip).collect();
        let containers = spec.containers.into_iter().chain(spec.init_containers.into_iter().flatten());
        let ports = containers.flat_map(|c| c.ports.unwrap_or_default()).filter(|port| !port.name.is_empty());
        let protocol = |port: &mut Port| port.protocol.take().unwrap_or_else(|| "TCP".into());
        let finished = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        let facts = PolicyFields {
            node: spec.node_name.filter(|name| !name.is_empty()),
            addresses: Family::ALL
                .iter()
                .filter_map(|family| ips.iter().find_map(|ip| family.address(ip)))
                .collect(),
            ports: ports
                .map(|mut p| (std::mem::take(&mut p.name), protocol(&mut p), p.container_port))
                .collect(),
            has_own_address: !spec.host_network && !finished,
            is_terminating: metadata.deletion_timestamp.is_some(),
        };
        let ObjectMeta { name, namespace, uid, resource_version, labels, .. } = metadata;
        let metadata = ObjectMeta { name, namespace, uid, resource_version, labels, ..ObjectMeta::default() };
        Self { metadata, facts }
    }
}

impl Pod {
    /// The address of a family.
    pub(crate) fn address(&self, family: Family) -> Option<IpAddr> {
        self.facts.addresses.iter().copied().find(|address| Family::of(*address) == family)
    }

    /// The value of a label.
    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.metadata.labels.as_ref()?.get(key).map(String::as_str)
    }

    /// Whether a change affects policies; most changes are of other status fields.
    pub(crate) fn affects_policies(change: &Change<Self>) -> bool {
        change.differs(|pod| (&pod.metadata.labels, &pod.facts))
    }
}

impl Resource for Pod {
    type DynamicType = ();
    type Scope = <Whole as Resource>::Scope;

    fn kind((): &()) -> Cow<'_, str> {
        Whole::kind(&())
    }

    fn group((): &()) -> Cow<'_, str> {
        Whole::group(&())
    }

    fn version((): &()) -> Cow<'_, str> {
        Whole::version(&())
    }

    fn plural((): &()) -> Cow<'_, str> {
        Whole::plural(&())
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_what_policies_need_is_kept() {
        let check = |spec: Value, status: Value, expect: (Option<&str>, bool, usize)| {
            let metadata = json!({"name": "a", "namespace": "ns", "annotations": {"long": "text"}, "labels": {"app": "a"}});
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec, "status": status});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            assert!(pod.metadata.annotations.is_none() && pod.label("app") == Some("a"));
            let address = pod.address(Family::V4).map(|a| a.to_string());
            assert_eq!((address.as_deref(), pod.facts.has_own_address, pod.facts.ports.len()), expect);
        };
        let port = json!([{"ports": [{"name": "http", "containerPort": 80}, {"containerPort": 81}]}]);
        let ip = json!({"podIP": "10.0.0.1", "podIPs": [{"ip": "fd00::1"}, {"ip": "10.0.0.1"}]});
        check(json!({"containers": port, "nodeName": "w1"}), ip.clone(), (Some("10.0.0.1"), true, 1));
        check(json!({"containers": [{}], "hostNetwork": true}), ip, (Some("10.0.0.1"), false, 0));
        check(json!({"initContainers": port}), json!({"phase": "Pending"}), (None, true, 1));
        check(json!({}), json!({"phase": "Succeeded", "podIP": "10.0.0.1"}), (Some("10.0.0.1"), false, 0));
    }
}

//! Publishes the node's CSI drivers in the API: in its CSINode, and as topology labels and node IDs on the Node.
//!
//! Only the entries of the driver that registered or deregistered change. A conflicting label is an error.

use std::collections::BTreeMap;

use async_trait::async_trait;
use k8s_openapi::{
    api::{
        core::v1::Node,
        storage::v1::{CSINode, CSINodeDriver, CSINodeSpec, VolumeNodeResources},
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use kube::{
    Api, Client,
    api::{Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

use super::{Announce, proto::NodeGetInfoResponse};
use crate::{Error, error::Result};

/// The Node annotation that maps each driver to its ID for the node.
const NODE_ID_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";
/// Attempts to write the CSINode when it conflicts with other writers.
const CONFLICT_ATTEMPTS: usize = 5;

/// The implementation of [`Announce`] for a real API server.
pub(crate) struct NodeInfoManager {
    pub(crate) kube: Client,
    /// The node name.
    pub(crate) node: String,
}

fn is_conflict(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 409)
}

impl NodeInfoManager {
    /// Creates or updates the CSINode with `change`, retrying on conflicts.
    async fn update(&self, node: &Node, change: impl Fn(&mut CSINodeSpec)) -> Result<()> {
        let api: Api<CSINode> = Api::all(self.kube.clone());
        for attempt in 1.. {
            let old = api.get_opt(&self.node).await;
            let old = old.map_err(Error::api(format!("get csinode {}", self.node)))?;
            let mut new = old.clone().unwrap_or_else(|| empty(node));
            change(&mut new.spec);
            let sent = match &old {
                Some(old) if *old == new => return Ok(()),
                Some(_) => api.replace(&self.node, &PostParams::default(), &new).await,
                None => api.create(&PostParams::default(), &new).await,
            };
            match sent {
                Ok(_) => return Ok(()),
                Err(error) if is_conflict(&error) && attempt < CONFLICT_ATTEMPTS => {}
                Err(error) => return Err(Error::api(format!("write csinode {}", self.node))(error)),
            }
        }
        Ok(())
    }

    /// Creates the CSINode if it does not exist; the scheduler and attachers need it.
    pub(crate) async fn ensure_csi_node(&self, node: &Node) -> Result<()> {
        self.update(node, |_| ()).await
    }
}

#[async_trait]
impl Announce for NodeInfoManager {
    async fn announce(&self, driver: &str, info: Option<&NodeGetInfoResponse>) -> Result<()> {
        let api: Api<Node> = Api::all(self.kube.clone());
        let node = api.get(&self.node).await.map_err(Error::api(format!("get node {}", self.node)))?;
        if let Some(patch) = node_patch(&node.metadata, driver, info).map_err(Error::Volume)? {
            let patched = api.patch(&self.node, &PatchParams::default(), &Patch::Merge(&patch)).await;
            patched.map_err(Error::api(format!("update the labels of node {}", self.node)))?;
        }
        let row = info.map(|info| driver_entry(driver, info));
        self.update(&node, |spec| remove_outdated_entry(spec, driver, row.as_ref())).await?;
        self.update(&node, |spec| row.iter().for_each(|row| add(spec, row))).await
    }
}

fn empty(node: &Node) -> CSINode {
    let name = node.metadata.name.clone();
    let owner = OwnerReference {
        api_version: "v1".into(),
        kind: "Node".into(),
        name: name.clone().unwrap_or_default(),
        uid: node.metadata.uid.clone().unwrap_or_default(),
        ..OwnerReference::default()
    };
    let metadata = ObjectMeta { name, owner_references: Some(vec![owner]), ..ObjectMeta::default() };
    CSINode { metadata, spec: CSINodeSpec { drivers: Vec::new() } }
}

fn segments(info: &NodeGetInfoResponse) -> BTreeMap<&String, &String> {
    info.accessible_topology.iter().flat_map(|topology| &topology.segments).collect()
}

/// The driver's entry in the CSINode.
fn driver_entry(driver: &str, info: &NodeGetInfoResponse) -> CSINodeDriver {
    let keys: Vec<String> = segments(info).into_keys().cloned().collect();
    let count = i32::try_from(info.max_volumes_per_node).unwrap_or(i32::MAX);
    CSINodeDriver {
        name: driver.to_owned(),
        node_id: info.node_id.clone(),
        topology_keys: (!keys.is_empty()).then_some(keys),
        allocatable: (count > 0).then_some(VolumeNodeResources { count: Some(count) }),
    }
}

/// Removes the driver's entry unless it equals `row`. Entries are immutable and can only be replaced.
fn remove_outdated_entry(spec: &mut CSINodeSpec, driver: &str, row: Option<&CSINodeDriver>) {
    spec.drivers.retain(|known| known.name != driver || Some(known) == row);
}

fn add(spec: &mut CSINodeSpec, row: &CSINodeDriver) {
    if !spec.drivers.contains(row) {
        spec.drivers.push(row.clone());
    }
}

/// The merge patch for the Node's labels and node IDs; `None` if nothing changes.
fn node_patch(
    meta: &ObjectMeta,
    driver: &str,
    info: Option<&NodeGetInfoResponse>,
) -> std::result::Result<Option<Value>, String> {
    let text = meta.annotations.as_ref().and_then(|all| all.get(NODE_ID_ANNOTATION));
    let old: BTreeMap<String, String> =
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let mut ids = old.clone();
    match info {
        Some(info) => drop(ids.insert(driver.to_owned(), info.node_id.clone())),
        None => drop(ids.remove(driver)),
    }
    let mut labels = serde_json::Map::new();
    for (key, value) in info.map(segments).unwrap_or_default() {
        match meta.labels.as_ref().and_then(|all| all.get(key)) {
            Some(known) if known == value => {}
            Some(known) => {
                return Err(format!(
                    "detected topology value collision: driver reported \"{key}\":\"{value}\" but existing label is \"{key}\":\"{known}\""
                ));
            }
            None => drop(labels.insert(key.clone(), json!(value))),
        }
    }
    if ids == old && labels.is_empty() {
        return Ok(None);
    }
    let ids = if ids.is_empty() { Value::Null } else { json!(json!(ids).to_string()) };
    Ok(Some(json!({"metadata": {"labels": labels, "annotations": {NODE_ID_ANNOTATION: ids}}})))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::csi::proto::Topology;

    fn info(id: &str, max: i64, zone: &str) -> NodeGetInfoResponse {
        let segments = [("example.com/zone".to_owned(), zone.to_owned())].into();
        NodeGetInfoResponse {
            node_id: id.into(),
            max_volumes_per_node: max,
            accessible_topology: (!zone.is_empty()).then_some(Topology { segments }),
        }
    }

    #[test]
    fn rows_of_drivers() {
        let mut spec = CSINodeSpec { drivers: Vec::new() };
        let mut set = |driver: &str, info: Option<&NodeGetInfoResponse>| {
            let row = info.map(|info| driver_entry(driver, info));
            remove_outdated_entry(&mut spec, driver, row.as_ref());
            row.iter().for_each(|row| add(&mut spec, row));
            serde_json::to_value(&spec).unwrap()["drivers"].clone()
        };
        let a = json!({"name": "a", "nodeID": "n1"});
        let b = json!({"name": "b", "nodeID": "n2", "topologyKeys": ["example.com/zone"], "allocatable": {"count": 5}});
        assert_eq!(set("a", Some(&info("n1", 0, ""))), json!([a]));
        assert_eq!(set("b", Some(&info("n2", 5, "z1"))), json!([a, b]));
        assert_eq!(set("b", Some(&info("n2", 5, "z1"))), json!([a, b]));
        assert_eq!(set("a", Some(&info("n3", 0, ""))), json!([b, {"name": "a", "nodeID": "n3"}]));
        assert_eq!(set("a", None), json!([b]));
        assert_eq!(set("c", None), json!([b]));
    }

    #[test]
    fn labels_and_ids_of_the_node() {
        let meta = |labels: Value, ids: Value| -> ObjectMeta {
            serde_json::from_value(
                json!({"labels": labels, "annotations": {NODE_ID_ANNOTATION: ids.to_string()}}),
            )
            .unwrap()
        };
        let known = meta(json!({"example.com/zone": "z1"}), json!({"a": "n1"}));
        let check = |meta: &ObjectMeta, driver: &str, info: Option<&NodeGetInfoResponse>, expect: Value| {
            let got = node_patch(meta, driver, info).unwrap();
            assert_eq!(got.map_or(Value::Null, |patch| patch["metadata"].clone()), expect);
        };
        check(&known, "a", Some(&info("n1", 0, "z1")), Value::Null);
        let both = json!({"labels": {}, "annotations": {NODE_ID_ANNOTATION: "{\"a\":\"n1\",\"b\":\"n2\"}"}});
        check(&known, "b", Some(&info("n2", 0, "z1")), both);
        check(&known, "a", None, json!({"labels": {}, "annotations": {NODE_ID_ANNOTATION: null}}));
        check(&known, "b", None, Value::Null);
        let first = json!({"labels": {"example.com/zone": "z1"}, "annotations": {NODE_ID_ANNOTATION: "{\"a\":\"n1\"}"}});
        check(&ObjectMeta::default(), "a", Some(&info("n1", 0, "z1")), first);
        let error = node_patch(&known, "a", Some(&info("n1", 0, "z2"))).unwrap_err();
        assert!(error.ends_with("existing label is \"example.com/zone\":\"z1\""), "{error}");
    }
}

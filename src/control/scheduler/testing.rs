//! Builders of pods and nodes for tests.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};

use crate::file::File;
use crate::pod::{PendingPod, PodInfo};
use crate::snapshot::{NodeInfo, Snapshot};
use crate::state::Settings;

/// A pod builder. The pod's UID equals its name.
#[derive(Clone)]
pub(crate) struct MakePod(pub(crate) Value);

pub(crate) fn pod(name: &str) -> MakePod {
    MakePod(json!({
        "metadata": {"name": name, "uid": name, "namespace": "default", "labels": {}},
        "spec": {"containers": [{"name": "c", "image": "i", "resources": {"requests": {}}}]},
        "status": {},
    }))
}

impl MakePod {
    pub(crate) fn set(mut self, pointer: &str, value: impl Into<Value>) -> Self {
        let mut at = &mut self.0;
        for part in pointer.trim_start_matches('/').split('/') {
            at = match part.parse::<usize>() {
                Ok(index) => &mut at[index],
                Err(_) => &mut at[part.replace("~1", "/").as_str()],
            };
        }
        *at = value.into();
        self
    }

    pub(crate) fn cpu(self, amount: &str) -> Self {
        self.set("/spec/containers/0/resources/requests/cpu", amount)
    }

    pub(crate) fn on(self, node: &str) -> Self {
        self.set("/spec/nodeName", node)
    }

    pub(crate) fn phase(self, phase: &str) -> Self {
        self.set("/status/phase", phase)
    }

    pub(crate) fn priority(self, priority: i32) -> Self {
        self.set("/spec/priority", priority)
    }

    pub(crate) fn gate(self, name: &str) -> Self {
        self.set("/spec/schedulingGates", json!([{"name": name}]))
    }

    pub(crate) fn label(self, key: &str, value: &str) -> Self {
        self.set(&format!("/metadata/labels/{}", key.replace('/', "~1")), value)
    }

    pub(crate) fn owner(self, uid: &str) -> Self {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": uid, "uid": uid, "controller": true});
        self.set("/metadata/ownerReferences", json!([owner]))
    }

    pub(crate) fn build(self) -> Arc<Pod> {
        Arc::new(serde_json::from_value(self.0).expect("a pod"))
    }

    pub(crate) fn pending(self) -> Arc<PendingPod> {
        Arc::new(PendingPod::new(self.build()))
    }

    /// The pod as the informer caches it.
    pub(crate) fn info(self) -> Arc<PodInfo> {
        let mut info = PodInfo::new(self.build());
        info.trim(|_| true);
        Arc::new(info)
    }
}

/// A node builder.
pub(crate) struct MakeNode(Value);

pub(crate) fn node(name: &str) -> MakeNode {
    let labels = json!({"kubernetes.io/hostname": name});
    MakeNode(json!({
        "metadata": {"name": name, "uid": name, "labels": labels},
        "spec": {},
        "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"}},
    }))
}

impl MakeNode {
    pub(crate) fn cpu(self, amount: &str) -> Self {
        self.has("cpu", amount)
    }

    pub(crate) fn has(mut self, resource: &str, amount: &str) -> Self {
        self.0["status"]["allocatable"][resource] = amount.into();
        self
    }

    pub(crate) fn pods(mut self, count: usize) -> Self {
        self.0["status"]["allocatable"]["pods"] = count.to_string().into();
        self
    }

    pub(crate) fn label(mut self, key: &str, value: &str) -> Self {
        self.0["metadata"]["labels"][key] = value.into();
        self
    }

    pub(crate) fn taint(mut self, key: &str, effect: &str) -> Self {
        self.0["spec"]["taints"] = json!([{"key": key, "effect": effect}]);
        self
    }

    pub(crate) fn cordoned(mut self) -> Self {
        self.0["spec"]["unschedulable"] = true.into();
        self
    }

    pub(crate) fn build(self) -> Arc<Node> {
        Arc::new(serde_json::from_value(self.0).expect("a node"))
    }
}

pub(crate) fn node_info(name: &str, cpu: &str) -> Arc<NodeInfo> {
    Arc::new(NodeInfo::from_node(node(name).cpu(cpu).build()))
}

/// A cluster of these nodes, on which these pods run.
pub(crate) fn cluster(nodes: Vec<MakeNode>, pods: &[MakePod]) -> Snapshot {
    let mut snapshot = Snapshot::default();
    nodes.into_iter().for_each(|n| snapshot.set_node(n.build()));
    pods.iter().for_each(|p| snapshot.set_pod(p.clone().info()));
    snapshot
}

/// Parses a configuration file; `text` is the part after `apiVersion` and `kind`.
pub(crate) fn configured(text: &str) -> Result<Settings, String> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let head = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";
    std::fs::write(file.path(), format!("{head}{text}")).expect("written");
    File::read(Some(file.path())).and_then(crate::flags::settings).map_err(|error| error.to_string())
}

/// Applies a merge patch without deletions.
pub(crate) fn merge(into: &mut Value, patch: &Value) {
    match (into.as_object_mut(), patch.as_object()) {
        (Some(fields), Some(patch)) => {
            patch.iter().for_each(|(key, value)| merge(fields.entry(key).or_insert(json!(null)), value));
        }
        _ => *into = patch.clone(),
    }
}

//! The resource metrics API (`metrics.k8s.io`): CPU and memory usage of nodes and pods, in metrics-server's
//! format.
//!
//! Usage is fetched on demand. Kubelets compute the CPU rate themselves, so any API server can respond
//! without keeping history. A kubelet's data is used only for its own node and the pods bound to that node.
//! Nodes and pods without data are omitted.

mod kubelets;
mod summary;

use std::collections::BTreeSet;

use api::{GroupResource, Object, catalog::Resource, meta::status::Status};
use bytes::Bytes;
use serde_json::{Map, Value};

pub(crate) use kubelets::Kubelets;

/// Whether a resource belongs to `metrics.k8s.io` and is therefore not in the store.
pub(crate) fn is(resource: &Resource) -> bool {
    resource.group == "metrics.k8s.io" && !resource.custom
}

/// The NotFound error for a node or pod without metrics.
pub(crate) fn not_found(resource: &Resource, namespace: &str, name: &str) -> Status {
    let name = if resource.namespaced { format!("{namespace}/{name}") } else { name.to_owned() };
    Status::not_found(&GroupResource::new(&resource.group, &resource.singular), &name)
}

/// A node or a running pod whose metrics are requested.
pub(crate) struct Subject<'e> {
    /// `NAME` or `NAMESPACE/NAME`.
    key: &'e str,
    uid: &'e str,
    labels: Map<String, Value>,
    /// The node whose kubelet reports the usage.
    node: &'e str,
}

impl<'e> Subject<'e> {
    /// Builds a subject from an object's selectable fields. `None` for a pod that is not running.
    pub(crate) fn new(
        resource: &Resource,
        key: &'e str,
        uid: &'e str,
        labels: Map<String, Value>,
        field: impl Fn(&str) -> &'e str,
    ) -> Option<Self> {
        let node = if resource.namespaced {
            (field("status.phase") == "Running").then(|| field("spec.nodeName"))?
        } else {
            key
        };
        (!node.is_empty()).then_some(Self { key, uid, labels, node })
    }

    /// Whether the kubelet's `uid` refers to this pod rather than to an earlier pod of the same name.
    /// Upstream kubelets report static pods under a hash (without dashes) instead of the mirror pod's UID.
    fn is_same(&self, uid: &str) -> bool {
        self.uid == uid || !uid.contains('-')
    }
}

/// The metrics objects of these nodes or pods. `kubelet` fetches a node's summary.
pub(crate) async fn metrics_objects<F>(
    kubelets: &Kubelets,
    resource: &Resource,
    subjects: &[Subject<'_>],
    kubelet: impl Fn(String) -> F,
) -> Vec<Object>
where
    F: Future<Output = api::Result<Bytes>>,
{
    let nodes: BTreeSet<String> = subjects.iter().map(|subject| subject.node.to_owned()).collect();
    let summaries = kubelets.summaries(nodes, kubelet).await;
    let objects = subjects.iter().filter_map(|subject| {
        let summary = summaries.get(subject.node)?;
        if !resource.namespaced {
            return summary::of_node(resource, subject, summary.node.as_ref()?);
        }
        let pod = summary.pods.get(subject.key).filter(|pod| subject.is_same(&pod.uid))?;
        summary::of_pod(resource, subject, pod)
    });
    objects.collect()
}

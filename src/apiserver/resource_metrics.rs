//! `metrics.k8s.io`: what nodes and pods use, as metrics-server serves it, computed when asked for.
//!
//! Kubelets measure, and make a rate of the CPU time themselves: any API server can answer from what they say now. Keeps
//! true: a kubelet speaks only for its own node and the pods that are bound to it. What has no figures is left out.

mod kubelets;
mod summary;

use std::collections::BTreeSet;

use api::{GroupResource, Object, catalog::Resource, meta::status::Status};
use bytes::Bytes;
use serde_json::{Map, Value};

pub(crate) use kubelets::Kubelets;

/// Whether a resource is one of these, which the store does not hold.
pub(crate) fn is(resource: &Resource) -> bool {
    resource.group == "metrics.k8s.io" && !resource.custom
}

/// There are no figures of that name.
pub(crate) fn missing(resource: &Resource, namespace: &str, name: &str) -> Status {
    let name = if resource.namespaced { format!("{namespace}/{name}") } else { name.to_owned() };
    Status::not_found(&GroupResource::new(&resource.group, &resource.singular), &name)
}

/// A node, or a pod that runs.
pub(crate) struct Subject<'e> {
    /// `NAME` or `NAMESPACE/NAME`.
    key: &'e str,
    uid: &'e str,
    labels: Map<String, Value>,
    /// The node whose kubelet knows.
    node: &'e str,
}

impl<'e> Subject<'e> {
    /// From what field selectors may ask for; `None` for a pod that does not run.
    pub(crate) fn new(
        resource: &Resource,
        key: &'e str,
        uid: &'e str,
        labels: Map<String, Value>,
        field: impl Fn(&str) -> &'e str,
    ) -> Option<Self> {
        let node = match resource.namespaced {
            true => (field("status.phase") == "Running").then(|| field("spec.nodeName"))?,
            false => key,
        };
        (!node.is_empty()).then_some(Self { key, uid, labels, node })
    }

    /// Whether a pod is the one that its kubelet means, and not its namesake of a moment ago. Kubelets of Kubernetes know
    /// static pods by a hash instead of the uid that their objects have.
    fn is_same(&self, uid: &str) -> bool {
        self.uid == uid || !uid.contains('-')
    }
}

/// The usage of these nodes; `kubelet` fetches a node's summary.
pub(crate) async fn figures<F>(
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

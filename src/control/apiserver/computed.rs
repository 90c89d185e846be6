//! Resources that are not stored, but computed for each get and list: `componentstatuses` from the server's own
//! state, and `metrics.k8s.io` from data that are fetched from the kubelets.

use crate::{health::component_status, kubelet, resource_metrics, server::Server, watchcache::Entry};
use api::{Object, Resource};
use std::sync::Arc;

/// All objects of a resource that the server computes from its own state; `None` for other resources.
pub(crate) fn local_entries(server: &Server, r: &Resource) -> Option<Vec<Arc<Entry>>> {
    component_status::is(r).then(|| component_status::entries(server, r))
}

/// Whether the objects of a resource come from [`fetch`] and [`fetch_all`]. They have no resourceVersion.
pub(crate) fn is_fetched(r: &Resource) -> bool {
    resource_metrics::is(r)
}

/// Fetches the metrics of the node or pod with this name.
pub(crate) async fn fetch(server: &Server, r: &Resource, namespace: &str, name: &str) -> api::Result<Object> {
    let _ = server.cache().wait_until_fresh().await;
    let measured = server.cache().get(&server.resource("", &r.plural), namespace, name);
    let found = kubelet::usage(server, r, measured.as_slice()).await.pop();
    found.ok_or_else(|| resource_metrics::not_found(r, namespace, name))
}

/// Fetches the metrics of the selected nodes or pods.
pub(crate) async fn fetch_all(
    server: &Server,
    r: &Resource,
    namespace: &str,
    is_selected: impl Fn(&Entry) -> bool,
) -> Vec<Object> {
    // If the store is unreachable, metrics for the cached objects are better than none.
    let _ = server.cache().wait_until_fresh().await;
    let (mut measured, _) = server.cache().list(&server.resource("", &r.plural), namespace);
    measured.retain(|entry| is_selected(entry));
    kubelet::usage(server, r, &measured).await
}

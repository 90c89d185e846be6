//! Asks the API whether this node's view is current. A watch that is cut off looks like a cluster in which nothing changes.

use std::sync::Arc;
use std::time::Duration;

use client::{Client, Informer};
use futures::future::{BoxFuture, FutureExt};
use k8s_openapi::api::core::v1::Node;
use kube::Api;

/// The question to the API; cheap to clone.
#[derive(Clone)]
pub(crate) struct Freshness(pub(super) Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>);

impl Freshness {
    /// Compares the cached Node of this name with the API's, whose taints show an outage that the cache has missed.
    pub(crate) fn new(client: &Client, nodes: &Informer<Node>, name: &str) -> Self {
        let shared = (Api::<Node>::all(client.kube()), nodes.clone(), name.to_owned());
        Self(Arc::new(move || {
            let (api, nodes, name) = shared.clone();
            async move {
                let Ok(current) = api.get(&name).await else { return false };
                nodes.get("", &name).is_some_and(|cached| cached.spec == current.spec)
            }
            .boxed()
        }))
    }

    /// Whether the API confirms the view within this time.
    pub(super) async fn confirm(self, limit: Duration) -> bool {
        tokio::time::timeout(limit, (self.0)()).await.unwrap_or(false)
    }
}

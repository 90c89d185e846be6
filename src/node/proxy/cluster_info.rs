//! The hosts that no Node names: masters, witnesses and the API's endpoint, from the ConfigMap `kube-public/cluster-info`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use client::{Client, Store, SyncState};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::{Api, runtime::watcher};
use meta::rules::hosts::Published;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::{sync::Notify, task::JoinSet};

use crate::{hosts::HostSources, masters};

/// The watched ConfigMap; cheap to clone.
#[derive(Clone)]
pub(crate) struct ClusterInfo {
    store: Store<ConfigMap>,
    state: SyncState,
    /// The URL that this proxy uses, which stands for the endpoint if the cluster publishes none.
    own_url: String,
    endpoints: Arc<Mutex<BTreeSet<SocketAddr>>>,
}

impl ClusterInfo {
    pub(crate) fn start(
        client: &Client,
        tasks: &mut JoinSet<()>,
        on_change: impl Fn() + Send + 'static,
    ) -> Self {
        let store: Store<ConfigMap> = Store::default();
        let api = Api::namespaced(client.kube(), "kube-public");
        let named = watcher::Config::default().fields("metadata.name=cluster-info");
        // Kubernetes' own roles do not allow this watch.
        let state = client::inform(store.clone(), api, named, tasks, move |_| on_change()).optional();
        Self { store, state, own_url: client.config().cluster_url.to_string(), endpoints: Arc::default() }
    }

    /// Waits until the ConfigMap has been listed or refused.
    pub(crate) async fn synced(&self) {
        self.state.wait().await;
    }

    fn published(&self) -> Published {
        self.store.all().pop().map(|info| Published::read(&info)).unwrap_or_default()
    }

    /// The masters and the endpoint.
    pub(crate) fn sources(&self) -> HostSources<'static> {
        let endpoints = self.endpoints.lock().clone();
        HostSources { masters: self.published().masters, endpoints, ..HostSources::default() }
    }

    /// Adds the masters that are not Nodes.
    pub(crate) fn with_masters(&self, nodes: Vec<Arc<Node>>) -> Vec<Arc<Node>> {
        masters::with_masters(nodes, &self.store.all().pop().unwrap_or_default())
    }

    pub(crate) fn has_own_balancers(&self) -> bool {
        self.store.all().pop().is_some_and(|info| has_own_balancers(&info))
    }

    /// Keeps the endpoint's addresses current, until dropped. The last ones stay while DNS fails.
    pub(crate) async fn resolve_loop(&self, changed: &Notify, period: Duration) {
        self.synced().await;
        loop {
            let url = self.published().endpoint.unwrap_or_else(|| self.own_url.clone());
            if let Some(found) = resolve(&url).await.filter(|found| *found != *self.endpoints.lock()) {
                *self.endpoints.lock() = found;
                changed.notify_one();
            }
            tokio::time::sleep(period).await;
        }
    }
}

/// Whether the masters are Trireme's, and the settings leave its load balancers on.
fn has_own_balancers(info: &ConfigMap) -> bool {
    let text = info.data.as_ref().and_then(|data| data.get("settings"));
    let settings: Value = text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let is_disabled =
        settings["disable"].as_array().into_iter().flatten().any(|part| part == "load-balancer");
    !is_disabled && !Published::read(info).masters.is_empty()
}

/// The addresses behind an HTTPS URL; `None` if its name cannot be resolved now.
async fn resolve(url: &str) -> Option<BTreeSet<SocketAddr>> {
    let url: Uri = url.parse().ok()?;
    let host = url.host()?.trim_matches(['[', ']']);
    let found = tokio::net::lookup_host((host, url.port_u16().unwrap_or(443))).await;
    found.ok().map(Iterator::collect)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn load_balancers_are_ours_unless_they_are_disabled_or_the_masters_are_not() {
        let masters = "m1=10.0.0.1";
        for (data, expect) in [
            (json!({"masterAddresses": masters}), true),
            (json!({"masterAddresses": masters, "settings": r#"{"disable": ["dns"]}"#}), true),
            (json!({"masterAddresses": masters, "settings": r#"{"disable": ["load-balancer"]}"#}), false),
            (json!({"kubeconfig": ""}), false),
        ] {
            let info = serde_json::from_value(json!({"metadata": {}, "data": data})).unwrap();
            assert_eq!(super::has_own_balancers(&info), expect, "{data}");
        }
    }

    #[tokio::test]
    async fn an_endpoint_has_the_port_of_its_url() {
        for (url, expect) in
            [("https://[fd00::1]:6443", "[fd00::1]:6443"), ("https://10.0.0.1", "10.0.0.1:443")]
        {
            assert_eq!(super::resolve(url).await, Some([expect.parse().unwrap()].into()));
        }
    }
}

//! Follows the addresses of the Nodes. An informer would keep the whole objects, which is too much in a large cluster.

use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{self, Event};
use kube::{Api, ResourceExt};
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use crate::index::Index;

/// `listed` is cancelled after the first list, also a failed one, because Services must resolve without it.
pub(crate) async fn follow(api: Api<Node>, index: Arc<RwLock<Index>>, listed: CancellationToken) {
    let mut events = pin!(watcher::watcher(api, watcher::Config::default()).default_backoff());
    let mut next = HashMap::new();
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Init) => next.clear(),
            Ok(Event::InitApply(node)) => next.extend([addresses(&node)]),
            Ok(Event::InitDone) => {
                index.write().nodes = std::mem::take(&mut next);
                listed.cancel();
            }
            Ok(Event::Apply(node)) => index.write().nodes.extend([addresses(&node)]),
            Ok(Event::Delete(node)) => drop(index.write().nodes.remove(&node.name_any())),
            Err(error) => {
                tracing::debug!(%error, "cannot watch the Nodes");
                listed.cancel();
            }
        }
    }
}

fn addresses(node: &Node) -> (String, Vec<IpAddr>) {
    let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let internal = all.filter(|one| one.type_ == "InternalIP").filter_map(|one| one.address.parse().ok());
    (node.name_any(), internal.collect())
}

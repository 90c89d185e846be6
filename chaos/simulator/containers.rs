//! The containers and Service rules of the hollow nodes. They outlive a kubelet, but not the power of their host.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use dev::node::{Sandbox, Sandboxes};
use kube::ResourceExt;
use platform::net::Listener;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::history::{self, Recorder};
use crate::workloads::NODE_PORT;

/// The label `app` of the StatefulSet's pods, whose containers the history records.
const STATEFUL_APP: &str = "db";

/// The containers of all nodes.
pub(super) struct Containers {
    nodes: RefCell<BTreeMap<String, Node>>,
    recorder: Arc<Recorder>,
}

#[derive(Default)]
pub(super) struct Node {
    pub(super) sandboxes: Sandboxes,
    /// The pod addresses to which the node's port leads.
    pub(super) endpoints: BTreeSet<String>,
}

impl Containers {
    pub(super) fn new(recorder: Arc<Recorder>) -> Self {
        Self { nodes: RefCell::default(), recorder }
    }

    /// Calls `act` with a node's state, and records the StatefulSet's containers if they have changed.
    pub(super) fn with<T>(&self, node: &str, act: impl FnOnce(&mut Node) -> T) -> T {
        let before = self.stateful();
        let result = act(self.nodes.borrow_mut().entry(node.into()).or_default());
        let running = self.stateful();
        if running != before {
            self.recorder.record(history::Containers { at: self.recorder.now(), running });
        }
        result
    }

    fn stateful(&self) -> Vec<history::Container> {
        let nodes = self.nodes.borrow();
        let all = nodes
            .iter()
            .flat_map(|(host, node)| node.sandboxes.running.iter().map(move |entry| (host, entry)));
        all.filter(|(_, (_, it))| it.pod.labels().get("app").is_some_and(|app| app == STATEFUL_APP))
            .map(|(host, (id, it))| history::Container {
                pod: it.pod.name_any(),
                host: host.clone(),
                id: id.clone(),
            })
            .collect()
    }

    pub(super) fn lose_power(&self, node: &str) {
        self.with(node, |node| {
            node.sandboxes.running.clear();
            node.endpoints.clear();
        });
    }

    /// Answers at the node's port while one of its endpoints is a running container.
    pub(super) async fn serve(self: Rc<Self>, node: String) {
        let Ok(listener) = Listener::bind("0.0.0.0", NODE_PORT).await else { return };
        while let Ok((mut client, _)) = listener.accept().await {
            let leads_to_pod = |node: &mut Node| {
                let is_endpoint = |it: &Sandbox| node.endpoints.contains(&it.address.to_string());
                node.sandboxes.running.values().any(is_endpoint)
            };
            if self.with(&node, leads_to_pod) {
                tokio::spawn(async move {
                    client.read_u8().await?;
                    client.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await
                });
            }
        }
    }
}

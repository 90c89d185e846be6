//! The objects that show who leads, and whether pods can run.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use client::Informer;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, ServiceAccount};
use kube::{Api, runtime::watcher};
use tokio::{sync::Notify, task::JoinSet};

pub(crate) struct Objects {
    leases: Informer<Lease>,
    nodes: Informer<Node>,
    accounts: Informer<ServiceAccount>,
    pub(crate) changed: Arc<Notify>,
    _tasks: JoinSet<()>,
}

impl Objects {
    pub(crate) fn watch(client: &kube::Client) -> Self {
        let (mut tasks, changed) = (JoinSet::new(), Arc::new(Notify::new()));
        let all = watcher::Config::default;
        let leases = Api::namespaced(client.clone(), "kube-system");
        let accounts = Api::namespaced(client.clone(), "default");
        Self {
            leases: Informer::start(leases, all(), &mut tasks, crate::node::notify(&changed)),
            nodes: Informer::start(
                Api::all(client.clone()),
                all(),
                &mut tasks,
                crate::node::notify(&changed),
            ),
            accounts: Informer::start(accounts, all(), &mut tasks, crate::node::notify(&changed)),
            changed,
            _tasks: tasks,
        }
    }

    /// The address of a Lease's holder, whose identity ends with `@ADDRESS:PORT`.
    pub(crate) fn holder(&self, lease: &str) -> Option<IpAddr> {
        let lease = self.leases.get("kube-system", lease)?;
        let (_, address) = lease.spec.as_ref()?.holder_identity.as_ref()?.rsplit_once('@')?;
        Some(address.parse::<SocketAddr>().ok()?.ip())
    }

    /// Whether this many nodes take pods, and the namespace `default` has the account that pods need.
    pub(crate) fn can_run_pods(&self, nodes: usize) -> bool {
        let takes_pods = |node: &&Arc<Node>| {
            let spec = node.spec.as_ref();
            spec.is_some_and(|spec| spec.pod_cidr.is_some() && spec.taints.as_ref().is_none_or(Vec::is_empty))
        };
        self.nodes.list().iter().filter(takes_pods).count() >= nodes
            && self.accounts.get("default", "default").is_some()
    }
}

//! NetworkPolicies: watches policies, pods and namespaces, and keeps the node's nftables table up to date.
//!
//! Invariants: pods are watched, and the table exists, only while this host is a node and the cluster has a
//! policy. Services and policies are synced independently. A change is synced at once, and the next one after
//! a pause proportional to the duration of that sync. The table stays when the proxy exits.
//!
//! Latency: a policy applies to running pods and their open connections after the next sync. The kubelet starts a
//! selected pod only after its rules are applied (`gate`). For a kubelet that does not wait, traffic of unknown addresses
//! is dropped while a selected pod of this node has no address.

mod blocks;
mod plan;
mod pod;
mod ports;
mod source;

use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{Change, Client, Informer, Recorder};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Namespace, Node};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::Api;
use kube::runtime::watcher;
use meta::network::{Family, Ranges, nth, pod_cidr};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

pub use blocks::NodeAddresses;
pub(crate) use plan::TABLE;
pub use plan::{LocalNode, plan};
pub use pod::Pod;

use crate::flags::Config;
use crate::gate::Gate;
use crate::health::Metrics;
use crate::nft::{Applied, remove};
use crate::tables::Tables;

/// Retry interval after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a sync, as a multiple of its duration: limits the CPU usage.
const PAUSE_FACTOR: u32 = 4;
/// Interval between warnings while the initial lists are missing.
const WARNING_PERIOD: Duration = Duration::from_secs(30);

/// Enforces NetworkPolicies on this host.
pub(crate) struct Enforcer {
    kube: kube::Client,
    name: String,
    sync_period: Duration,
    families: Vec<Family>,
    pods: Vec<IpNet>,
    services: Option<Ranges>,
    gate: Gate,
    policies: Informer<NetworkPolicy>,
    nodes: Informer<Node>,
    changed: Arc<Notify>,
    metrics: Metrics,
    recorder: Recorder,
}

/// Informers for pods and namespaces; they stop when this is dropped.
struct PeerInformers {
    pods: Informer<Pod>,
    namespaces: Informer<Namespace>,
    _tasks: JoinSet<()>,
}

impl Enforcer {
    pub(crate) fn new(
        config: &Config,
        client: &Client,
        tasks: &mut JoinSet<()>,
        (nodes, changed): (Informer<Node>, Arc<Notify>),
        gate: &Gate,
        metrics: Metrics,
        recorder: Recorder,
    ) -> Self {
        let kube = client.kube();
        let tell = changed.clone();
        let all = watcher::Config::default();
        let policies =
            Informer::start(Api::all(kube.clone()), all, tasks, move |change: Change<NetworkPolicy>| {
                if change.differs(|policy| &policy.spec) {
                    tell.notify_one();
                }
            });
        Self {
            kube,
            name: config.hostname.clone(),
            sync_period: config.sync_period,
            families: config.families(),
            pods: config.options.iter().filter_map(|options| options.cluster_cidr).collect(),
            services: config.service_cidr,
            gate: gate.clone(),
            policies,
            nodes,
            changed,
            metrics,
            recorder,
        }
    }

    /// Runs until dropped. Publishes whether this host needs the tables, and again whenever it has created them.
    pub(crate) async fn run(self, has_policies: &watch::Sender<Option<bool>>) {
        let lists = async { tokio::join!(self.policies.synced(), self.nodes.synced()) };
        synced("networkpolicies", lists, || self.policies.is_forbidden()).await;
        loop {
            if self.is_needed() {
                has_policies.send_replace(Some(true));
                self.enforce(has_policies).await;
            }
            has_policies.send_if_modified(|known| known.replace(false) != Some(false));
            let is_written = if self.policies.is_empty() { self.gate.open() } else { self.gate.admit(&[]) };
            if let Err(error) = remove(table_families(&self.families), TABLE).await {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "cannot delete the table for NetworkPolicies"
                );
                tokio::time::sleep(RETRY_INTERVAL).await;
            } else if !is_written {
                tokio::time::sleep(RETRY_INTERVAL).await;
            } else if !self.is_needed() {
                self.changed.notified().await;
            }
        }
    }

    fn is_needed(&self) -> bool {
        !self.policies.is_empty() && self.nodes.get("", &self.name).is_some()
    }

    /// Keeps the table up to date until there are no policies.
    async fn enforce(&self, has_policies: &watch::Sender<Option<bool>>) {
        self.gate.admit(&[]);
        let selected = self.start_informers();
        let lists = async { tokio::join!(selected.pods.synced(), selected.namespaces.synced()) };
        let is_forbidden = || selected.pods.is_forbidden() || selected.namespaces.is_forbidden();
        synced("pods and namespaces", lists, is_forbidden).await;
        let mut tables = Tables::new(&table_families(&self.families), &self.recorder);
        while self.is_needed() {
            let started = Instant::now();
            let done = self.sync(&selected, &mut tables, has_policies).await;
            self.metrics.policies.observe(started.elapsed().as_secs_f64());
            tokio::time::sleep(if done { started.elapsed() * PAUSE_FACTOR } else { RETRY_INTERVAL }).await;
            if done {
                tokio::select! {
                    biased;
                    () = tables.wait_until_lost() => tracing::warn!("the rules for NetworkPolicies were removed, restoring them"),
                    _ = tokio::time::timeout(self.sync_period, self.changed.notified()) => {}
                }
            }
        }
    }

    fn start_informers(&self) -> PeerInformers {
        let mut tasks = JoinSet::new();
        let (all, tell) = (watcher::Config::default, self.changed.clone());
        let pods = Informer::start(source::pods(self.kube.clone()), all(), &mut tasks, move |change| {
            if Pod::affects_policies(&change) {
                tell.notify_one();
            }
        });
        let tell = self.changed.clone();
        let on_change = move |change: Change<Namespace>| {
            if change.differs(|namespace| &namespace.metadata.labels) {
                tell.notify_one();
            }
        };
        let namespaces = Informer::start(Api::all(self.kube.clone()), all(), &mut tasks, on_change);
        PeerInformers { pods, namespaces, _tasks: tasks }
    }

    /// This node in one family.
    fn local_node(&self, family: Family) -> LocalNode {
        let api =
            self.services.map(|ranges| nth(ranges.primary(), 1)).filter(|api| Family::of(*api) == family);
        let pods = self.nodes.get("", &self.name).and_then(|node| pod_cidr(&node, family));
        let network = self.pods.iter().find(|network| Family::of(**network) == family);
        let nodes =
            network.map(|network| blocks::node_addresses(&self.nodes.list(), *network)).unwrap_or_default();
        LocalNode { family, name: self.name.clone(), pods, api, nodes }
    }

    /// Syncs the tables; false if that failed.
    async fn sync(
        &self,
        selected: &PeerInformers,
        tables: &mut Tables,
        has_policies: &watch::Sender<Option<bool>>,
    ) -> bool {
        let (policies, pods, namespaces) =
            (self.policies.list(), selected.pods.list(), selected.namespaces.list());
        let table = |family, admitted: &[_]| {
            if !self.families.contains(&family) {
                return (plan(&[], &[], &[], &self.local_node(family)), ());
            }
            (plan(&plan::restricted(&policies, admitted), &pods, &namespaces, &self.local_node(family)), ())
        };
        match tables.apply(&policies, table).await {
            Ok((Applied::Everything, _)) => {
                has_policies.send_replace(Some(true));
                tracing::info!(policies = policies.len(), "enforcing NetworkPolicies")
            }
            Ok((done, _)) => tracing::debug!(?done, "applied NetworkPolicies"),
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::error!(error, "cannot apply NetworkPolicies, trying again");
                self.metrics.policy_failures.inc();
                return false;
            }
        }
        let enforced = |family: &Family| plan::enforced_pods(&policies, &pods, &self.local_node(*family));
        self.gate.admit(&self.families.iter().flat_map(enforced).collect::<Vec<_>>())
    }
}

/// The families that need a table. Pods have link-local addresses of IPv6 also in a cluster without that family.
pub(crate) fn table_families(of_cluster: &[Family]) -> Vec<Family> {
    let has_ipv6 = std::path::Path::new("/proc/sys/net/ipv6").exists();
    Family::ALL
        .into_iter()
        .filter(|family| of_cluster.contains(family) || *family == Family::V6 && has_ipv6)
        .collect()
}

/// Waits for the first lists, and logs a warning while they are missing: until then no rule changes.
async fn synced(what: &str, lists: impl Future, is_forbidden: impl Fn() -> bool) {
    tokio::pin!(lists);
    while tokio::time::timeout(WARNING_PERIOD, &mut lists).await.is_err() {
        tracing::warn!("cannot enforce NetworkPolicies yet: {}", why_unlisted(what, is_forbidden()));
    }
}

fn why_unlisted(what: &str, is_forbidden: bool) -> String {
    if !is_forbidden {
        return format!("waiting for the API server to list {what}");
    }
    format!(
        "this proxy may not list {what}. Bind its user to the ClusterRole trireme:network-policy (on Kubernetes' own API \
         server, to a role that lists and watches them), or disable enforcement with --enforce-network-policy=false"
    )
}

#[cfg(test)]
mod tests {
    use super::why_unlisted;

    #[test]
    fn only_a_missing_permission_is_blamed_on_the_cluster_role() {
        assert!(why_unlisted("pods", true).contains("ClusterRole trireme:network-policy"));
        assert_eq!(why_unlisted("pods", false), "waiting for the API server to list pods");
    }
}

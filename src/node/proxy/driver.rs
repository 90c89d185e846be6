//! Watches Services, EndpointSlices and Nodes, and syncs rules, routes and conntrack entries.
//!
//! Invariants: the first change after an idle period is applied at once, later ones after a pause as long as
//! the last sync. Rules and routes are synced independently. Failures are retried. Stale conntrack entries are
//! deleted after the rules are applied.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{Change, Client, Informer, NamespacedName, Recorder, tasks::contain};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use kube::runtime::watcher;
use meta::network::{Family, Ranges, internal_ip, is_behind_nat, tunnel_address};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use crate::addresses::{self, Freshness, View};
use crate::cluster_info::ClusterInfo;
use crate::endpoints::NodeView;
use crate::frontends::Frontends;
use crate::gate::{Gate, Part};
use crate::guard::guarded_rules;
use crate::health::{Health, Metrics};
use crate::hosts::{HostSources, Hosts};
use crate::interfaces::local_addresses;
use crate::liveness::{self, Findings, Silent, Target};
use crate::nft::{Applied, watch_firewall};
use crate::node_ports::{node_port_addresses, options};
use crate::partial::{Inputs, Patch};
use crate::refusals::Reported;
use crate::routes::{self, Routes};
use crate::service_health::{self, ServiceHealthServer};
use crate::tables::Tables;
use crate::{Config, Error, boot, conntrack, host_ports, sysctl};

/// Retry interval after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The loops that act after a flush: those of hostPorts and of the backstop.
type Listeners<'a> = [&'a Notify; 2];

/// Watches the cluster and keeps the kernel up to date.
pub(crate) struct Driver {
    config: Config,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    nodes: Informer<Node>,
    info: ClusterInfo,
    /// The hosts whose ports the rules for Services protect.
    hosts: watch::Sender<Hosts>,
    reported: Reported,
    changed: Arc<Notify>,
    nodes_changed: Arc<Notify>,
    policies_changed: Arc<Notify>,
    tables: Tables,
    /// The inputs of the last sync if it has succeeded, and the time of the last full sync.
    last: Option<(Inputs, Instant)>,
    checks: ServiceHealthServer,
    /// The frontends at the time of the last deletion of stale conntrack entries.
    cleaned: BTreeMap<Family, Frontends>,
    findings: watch::Sender<Findings>,
    freshness: Freshness,
    /// The cluster as it was when the rules were last applied.
    views: BTreeMap<Family, watch::Sender<View>>,
    recorder: Recorder,
    health: Health,
    metrics: Metrics,
}

impl Driver {
    pub(crate) fn new(
        config: Config,
        client: &Client,
        tasks: &mut JoinSet<()>,
        health: Health,
        metrics: Metrics,
        recorder: Recorder,
    ) -> Self {
        let changed = Arc::new(Notify::new());
        let nodes_changed = Arc::new(Notify::new());
        let kube = client.kube();
        let all = watcher::Config::default;
        let notifier = || {
            let changed = changed.clone();
            let health = health.clone();
            move || {
                health.queued();
                changed.notify_one();
            }
        };
        let (services, slices) = if config.proxy_services {
            let on_service = notifier();
            let on_slice = notifier();
            let latency = metrics.latency.clone();
            (
                Informer::start(Api::all(kube.clone()), all(), tasks, move |_| on_service()),
                Informer::start(Api::all(kube.clone()), all(), tasks, move |change| {
                    latency.slice_changed(&change);
                    on_slice();
                }),
            )
        } else {
            // This slice has the API servers, which call webhooks in pods.
            let api = Api::namespaced(kube.clone(), "default");
            let named = all().fields("metadata.name=kubernetes");
            let on_slice = notifier();
            (Informer::fixed([]), Informer::start(api, named, tasks, move |_| on_slice()))
        };
        let on_info = notifier();
        let masters_changed = nodes_changed.clone();
        let info = ClusterInfo::start(client, tasks, move || {
            on_info();
            masters_changed.notify_one();
        });
        let on_node = notifier();
        let policies_changed = Arc::new(Notify::new());
        let others = [nodes_changed.clone(), policies_changed.clone()];
        let nodes = Informer::start(Api::all(kube), all(), tasks, move |change: Change<Node>| {
            if affects_proxy(&change) {
                on_node();
                others.iter().for_each(|other| other.notify_one());
            }
        });
        Self {
            freshness: Freshness::new(client, &nodes, &config.hostname),
            tables: Tables::new(&config.families(), &recorder),
            views: config.families().into_iter().map(|family| (family, watch::Sender::default())).collect(),
            config,
            services,
            slices,
            nodes,
            info,
            hosts: watch::Sender::default(),
            reported: Reported::default(),
            changed,
            nodes_changed,
            policies_changed,
            checks: ServiceHealthServer::new(health.clone()),
            last: None,
            cleaned: BTreeMap::new(),
            findings: watch::Sender::default(),
            recorder,
            health,
            metrics,
        }
    }

    /// The Nodes for NetworkPolicies, and the notification of their changes.
    pub(crate) fn nodes(&self) -> (Informer<Node>, Arc<Notify>) {
        (self.nodes.clone(), self.policies_changed.clone())
    }

    /// Runs until dropped. Notifies `restored` whenever it has created a whole table.
    pub(crate) async fn run(mut self, restored: &Notify, gate: &Gate) {
        let config = &self.config;
        let pods =
            config.options.iter().map(|options| options.cluster_cidr.unwrap_or(options.family.everything()));
        let services = if config.proxy_services || config.manage_routes { config.service_cidr } else { None };
        let routes = Routes::new(&config.hostname)
            .to_pods(pods.filter(|_| config.manage_routes))
            .to_services(services.into_iter().flat_map(Ranges::iter))
            .through(config.tunnels.clone());
        let nodes = self.nodes.clone();
        let nodes_changed = self.nodes_changed.clone();
        let period = config.sync_period;
        let replaced = Notify::new();
        let config = config.clone();
        let recorder = self.recorder.clone();
        let findings = self.findings.clone();
        let views = self.views.clone();
        let freshness = self.freshness.clone();
        let speakers = views.iter().map(|(family, view)| {
            addresses::run(*family, view.subscribe(), config.hook.as_deref(), &freshness, &recorder)
        });
        let info = self.info.clone();
        let changed = self.changed.clone();
        let hosts = self.hosts.subscribe();
        let nodes_and_masters = || async {
            tokio::join!(nodes.synced(), info.synced());
            info.with_masters(nodes.list())
        };
        // This comes first, because a node behind NAT pings addresses of the pod network.
        routes.prepare().await;
        tokio::join!(
            self.sync_loop([&replaced, restored], gate),
            info.resolve_loop(&changed, period),
            host_ports::report_loop(hosts, &recorder, period),
            probe_nodes(&config, &nodes, routes.tunnel_ends(), &findings),
            join_all(speakers),
            routes.sync_loop(nodes_and_masters, &nodes_changed, findings.subscribe(), gate),
            host_ports::restore_loop(&replaced),
            watch_firewall(period),
        );
    }

    /// Keeps the Service rules in sync. Notifies `replaced` whenever it has had to recreate the whole table,
    /// because the program that removed the table may have removed other rules too.
    async fn sync_loop(&mut self, replaced: Listeners<'_>, gate: &Gate) {
        tokio::join!(self.services.synced(), self.slices.synced(), self.nodes.synced(), self.info.synced());
        let mut findings = self.findings.subscribe();
        loop {
            let started = Instant::now();
            if !self.sync(replaced, gate).await {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            tokio::time::sleep(self.config.min_sync_period.unwrap_or_else(|| started.elapsed())).await;
            let age = self.last.as_ref().map(|(_, fully_synced)| fully_synced.elapsed()).unwrap_or_default();
            tokio::select! {
                biased;
                () = self.tables.wait_until_lost() => tracing::warn!("the rules were removed from the kernel, restoring them"),
                _ = findings.changed() => {}
                _ = tokio::time::timeout(self.config.sync_period.saturating_sub(age), self.changed.notified()) => {}
            }
        }
    }

    /// Syncs the rules; returns false if the sync must be retried.
    async fn sync(&mut self, replaced: Listeners<'_>, gate: &Gate) -> bool {
        let started = Instant::now();
        let changes = self.metrics.latency.pending_changes();
        let own = self.nodes.get("", &self.config.hostname);
        self.health.node(own.as_deref());
        let done = self.sync_rules(own.as_deref(), replaced, gate).await;
        self.metrics.sync.observe(started.elapsed().as_secs_f64());
        if done {
            self.health.updated();
            self.metrics.last.set(jiff::Timestamp::now().as_duration().as_secs_f64());
            self.metrics.latency.synced(changes, jiff::Timestamp::now());
        }
        done
    }

    /// The names of the nodes that are probed at these addresses.
    fn names(&self, nodes: &[Arc<Node>], addresses: &Silent) -> BTreeSet<String> {
        let is_named =
            |node: &&Arc<Node>| probed_address(&self.config, node).is_some_and(|ip| addresses.contains(&ip));
        nodes.iter().filter(is_named).filter_map(|node| node.metadata.name.clone()).collect()
    }

    fn node_view(&self, own: Option<&Node>, sources: HostSources<'_>) -> NodeView {
        NodeView {
            silent: self.names(sources.nodes, &self.findings.borrow().silent),
            name: self.config.hostname.clone(),
            zone: own
                .and_then(|own| own.metadata.labels.as_ref()?.get("topology.kubernetes.io/zone"))
                .cloned(),
            hosts: Hosts::new(&self.config, sources),
            has_own_balancers: self.info.has_own_balancers(),
        }
    }

    async fn sync_rules(&mut self, own: Option<&Node>, replaced: Listeners<'_>, gate: &Gate) -> bool {
        let nodes = self.nodes.list();
        let services = self.services.list();
        let slices = self.slices.list();
        let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        self.metrics.services.set(count(services.len()));
        self.metrics.endpoints.set(count(slices.len()));
        let options = options(&self.config, own);
        let local = local_addresses();
        let places = node_port_addresses(&options, &local);
        let hosts = self.info.with_masters(nodes.clone());
        let sources =
            HostSources { nodes: &hosts, services: &services, slices: &slices, local, ..self.info.sources() };
        let node = self.node_view(own, sources);
        let lost = self.names(&nodes, &self.findings.borrow().lost);
        let mut checks = service_health::plan(&services, &slices, &node.name);
        let refusals = service_health::remove_refused(&mut checks, &node.hosts);
        let inputs = Inputs { services, slices, node, options };
        let (applied, fully_synced) = match self.apply_partially(&inputs).await {
            Some((frontends, time)) => (Ok((Applied::Difference, frontends)), time),
            None => (self.apply_fully(&inputs, refusals).await, Instant::now()),
        };
        // A health check passes only after the rules are there.
        self.checks.sync(&checks, &places).await;
        if applied.is_ok() {
            for (family, view) in &self.views {
                view.send_replace(View::new(*family, &inputs.services, &inputs.slices, &nodes, own, &lost));
            }
        }
        if self.config.proxy_services {
            self.hosts.send_replace(inputs.node.hosts.clone());
        }
        let has_rules = applied.is_ok() && own.is_some();
        let is_done = self.finish(applied, replaced).await;
        if has_rules {
            gate.record_synced(Part::Services);
        }
        self.last = if is_done { Some((inputs, fully_synced)) } else { None };
        is_done
    }

    /// Returns all frontends and the time of the last full sync; `None` if a full sync is needed or due.
    async fn apply_partially(&mut self, inputs: &Inputs) -> Option<(Vec<(Family, Frontends)>, Instant)> {
        let (last, time) = self.last.take().filter(|(_, time)| time.elapsed() < self.config.sync_period)?;
        let mut all = Vec::new();
        for (family, Patch { before, after }) in contain(|| inputs.patches_since(&last))?? {
            if !self.tables.patch(&before.table, after.table).await {
                return None;
            }
            let mut frontends = self.cleaned.get(&family)?.clone();
            frontends.0.extend(after.frontends.0);
            all.push((family, frontends));
        }
        Some((all, time))
    }

    async fn apply_fully(
        &mut self,
        Inputs { services, slices, node, options }: &Inputs,
        mut refusals: BTreeMap<NamespacedName, String>,
    ) -> Result<(Applied, Vec<(Family, Frontends)>), Error> {
        let plan = |family, services: &[_]| {
            let rules = guarded_rules(&self.config, services, slices, node, &options[&family]);
            let addresses = rules.cluster_ips();
            (rules.table, (rules.frontends, rules.refusals, addresses))
        };
        let (done, families) = self.tables.apply(services, plan).await?;
        let mut all = Vec::new();
        let mut cluster_ips = BTreeSet::new();
        for (family, (frontends, refused, addresses)) in families {
            all.push((family, frontends));
            refusals.extend(refused);
            cluster_ips.extend(addresses);
        }
        if let Some(file) = &self.config.cluster_ips_file {
            boot::remember(file, &cluster_ips);
        }
        let about = |(name, message)| Some((client::reference(&*self.services.find(&name)?), message));
        self.reported.update(&self.recorder, refusals.into_iter().filter_map(about));
        Ok((done, all))
    }

    /// Does the work that follows the rules; returns false if the sync must be retried.
    async fn finish(
        &mut self,
        applied: Result<(Applied, Vec<(Family, Frontends)>), Error>,
        replaced: Listeners<'_>,
    ) -> bool {
        match applied {
            Ok((Applied::Everything, frontends)) => {
                tracing::info!(services = self.services.len(), "applied all rules");
                replaced.into_iter().for_each(Notify::notify_one);
                sysctl::apply(&self.config.sysctls);
                // Connections that began while there were no rules are tracked without translation.
                self.cleaned.clear();
                self.clean_conntrack(frontends).await
            }
            Ok((done, frontends)) => {
                tracing::debug!(?done, "applied rules");
                self.clean_conntrack(frontends).await
            }
            Err(error) => {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "cannot apply the rules, trying again"
                );
                self.metrics.failures.inc();
                false
            }
        }
    }

    async fn clean_conntrack(&mut self, all: Vec<(Family, Frontends)>) -> bool {
        let mut is_clean = true;
        for (family, frontends) in all {
            is_clean &= self.clean_family(family, frontends).await;
        }
        is_clean
    }

    async fn clean_family(&mut self, family: Family, frontends: Frontends) -> bool {
        let changed = frontends.changed_since(self.cleaned.entry(family).or_default());
        if changed.0.is_empty() {
            self.cleaned.insert(family, frontends);
            return true;
        }
        let cleaned =
            tokio::task::spawn_blocking(move || conntrack::clean(family, &changed, &local_addresses())).await;
        match cleaned {
            Ok(Ok(count)) => {
                self.metrics.stale.inc_by(u64::try_from(count).unwrap_or(0));
                self.cleaned.insert(family, frontends);
                true
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot delete stale conntrack entries, trying again");
                false
            }
            Err(error) => {
                tracing::error!(%error, "deleting stale conntrack entries failed");
                false
            }
        }
    }
}

/// The address at which a node is pinged: that of the cluster's primary family, or its end of the tunnel if NAT is in between.
fn probed_address(config: &Config, node: &Node) -> Option<IpAddr> {
    if config.tunnels.is_behind_nat || is_behind_nat(node) {
        tunnel_address(node)
    } else {
        internal_ip(node, config.options[0].family)
    }
}

/// Keeps `findings` current, unless the probes are turned off.
async fn probe_nodes(
    config: &Config,
    nodes: &Informer<Node>,
    tunnel_ends: watch::Receiver<BTreeMap<String, IpAddr>>,
    findings: &watch::Sender<Findings>,
) {
    let target = |node: &Arc<Node>| {
        let name = node.metadata.name.as_ref().filter(|name| **name != config.hostname)?;
        Some(Target { node: probed_address(config, node)?, tunnel: tunnel_ends.borrow().get(name).copied() })
    };
    let others = || nodes.list().iter().filter_map(target).collect();
    if config.probe_nodes {
        let error = liveness::run(config.options[0].family, others, findings).await;
        tracing::warn!(%error, "cannot ping other nodes, so a dead one gets connections until it is marked NotReady");
    }
}

/// Whether a Node update affects rules or routes. Heartbeats do not.
fn affects_proxy(change: &Change<Node>) -> bool {
    change.differs(|node| {
        let addresses = node.status.as_ref().and_then(|status| status.addresses.as_ref());
        (
            &node.spec,
            addresses,
            &node.metadata.labels,
            &node.metadata.deletion_timestamp,
            routes::published(node),
        )
    })
}

//! The only doer: follows the cluster, plans, and brings rules, routes and connections up to date.
//!
//! Keeps true: the first change after a pause is acted on at once, later ones at most `min_sync_period` later;
//! whatever fails is tried again, with all rules made anew; stale UDP connections are deleted after the rules are
//! in place. The rules stay when the program ends.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{Change, Client, Informer};
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use kube::runtime::watcher;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::checks::{self, Checks};
use crate::endpoints::NodeView;
use crate::health::{Health, Metrics};
use crate::nft::{Applied, Kernel, drops_forwarded};
use crate::ruleset::Udp;
use crate::{Config, Options, conntrack, routes, rules};

/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(1);

/// Follows the cluster and keeps the kernel up to date.
pub(crate) struct Driver {
    config: Config,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    nodes: Informer<Node>,
    changed: Arc<Notify>,
    kernel: Kernel,
    checks: Checks,
    cleaned: Option<Udp>,
    /// What was said last about routes, so that it is not said every second.
    complaint: Option<String>,
    /// Whether another firewall was found to keep the pods of different nodes apart.
    apart: bool,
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
    ) -> Self {
        let changed = Arc::new(Notify::new());
        let kube = client.kube();
        let tell = |(changed, health): (Arc<Notify>, Health)| {
            move || {
                health.queued();
                changed.notify_one();
            }
        };
        let told = || (changed.clone(), health.clone());
        let on = tell(told());
        let all = watcher::Config::default;
        let services = Informer::start(Api::all(kube.clone()), all(), tasks, move |_: Change<Service>| on());
        let on = tell(told());
        let slices =
            Informer::start(Api::all(kube.clone()), all(), tasks, move |_: Change<EndpointSlice>| on());
        let on = tell(told());
        let nodes = Informer::start(Api::all(kube), all(), tasks, move |change: Change<Node>| {
            if concerns_us(&change) {
                on();
            }
        });
        let kernel = Kernel::default();
        Self {
            config,
            services,
            slices,
            nodes,
            changed,
            kernel,
            checks: Checks::new(health.clone()),
            cleaned: None,
            complaint: None,
            apart: false,
            health,
            metrics,
        }
    }

    /// Until dropped.
    pub(crate) async fn run(mut self) {
        self.prepare_host();
        self.look_at_firewall().await;
        tokio::join!(self.services.synced(), self.slices.synced(), self.nodes.synced());
        let mut checked = Instant::now();
        loop {
            let done = self.sync().await;
            let pause = if done { self.config.min_sync_period } else { RETRY };
            tokio::time::sleep(pause).await;
            let due = self.config.sync_period.saturating_sub(checked.elapsed());
            if done && tokio::time::timeout(due, self.changed.notified()).await.is_err() {
                checked = Instant::now();
                self.look_at_firewall().await;
                if !self.kernel.check().await {
                    tracing::warn!("the rules are gone from the kernel, making them anew");
                }
            }
        }
    }

    fn prepare_host(&self) {
        for (path, value) in SYSCTLS {
            if let Err(error) = set_sysctl(path, value) {
                tracing::warn!(path, value, %error, "cannot set a kernel parameter that services need");
            }
        }
    }

    /// Says so when pods of different nodes cannot talk: nothing else does.
    async fn look_at_firewall(&mut self) {
        let before = std::mem::replace(&mut self.apart, drops_forwarded().await);
        if self.apart && !before {
            tracing::warn!(
                "iptables drops what is forwarded (Docker sets that), so pods of different nodes reach each other \
                 only if its chain FORWARD accepts their addresses; trireme agent adds such rules on hosts that it runs on"
            );
        }
    }

    /// Brings everything up to date; false when something has to be tried again.
    async fn sync(&mut self) -> bool {
        let started = Instant::now();
        let nodes = self.nodes.list();
        let own = nodes.iter().find(|n| n.metadata.name.as_deref() == Some(&self.config.hostname));
        self.health.node(own.map(Arc::as_ref));
        let rules_done = self.sync_rules(own.map(Arc::as_ref)).await;
        let routes_done = self.sync_routes(&nodes).await;
        self.metrics.sync.observe(started.elapsed().as_secs_f64());
        if rules_done {
            self.health.updated();
            self.metrics.last.set(jiff::Timestamp::now().as_duration().as_secs_f64());
        }
        rules_done && routes_done
    }

    async fn sync_rules(&mut self, own: Option<&Node>) -> bool {
        let labels = own.and_then(|n| n.metadata.labels.as_ref());
        let node = NodeView {
            name: self.config.hostname.clone(),
            zone: labels.and_then(|l| l.get("topology.kubernetes.io/zone")).cloned(),
        };
        let (services, slices) = (self.services.list(), self.slices.list());
        let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        self.metrics.services.set(count(services.len()));
        self.metrics.endpoints.set(count(slices.len()));
        let options = options(&self.config, own);
        let planned = rules::plan(&services, &slices, &node, &options);
        let places = node_port_addresses(&options, &local_addresses());
        self.checks.sync(&checks::plan(&services, &slices, &node.name), &places).await;
        let udp = planned.udp.clone();
        match self.kernel.apply(planned.table).await {
            Ok(Applied::Everything) => tracing::info!(services = services.len(), "applied all rules"),
            Ok(done) => tracing::debug!(?done, "applied rules"),
            Err(error) => {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "cannot apply the rules, trying again"
                );
                self.metrics.failures.inc();
                return false;
            }
        }
        self.clean_connections(udp).await
    }

    async fn clean_connections(&mut self, udp: Udp) -> bool {
        if self.cleaned.as_ref() == Some(&udp) {
            return true;
        }
        let wanted = udp.clone();
        let cleaned =
            tokio::task::spawn_blocking(move || conntrack::clean(&wanted, &local_addresses())).await;
        match cleaned {
            Ok(Ok(count)) => {
                self.metrics.stale.inc_by(u64::try_from(count).unwrap_or(0));
                self.cleaned = Some(udp);
                true
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot delete stale UDP connections, trying again");
                false
            }
            Err(error) => {
                tracing::error!(%error, "deleting stale UDP connections failed");
                false
            }
        }
    }

    async fn sync_routes(&mut self, nodes: &[Arc<Node>]) -> bool {
        if !self.config.manage_routes {
            return true;
        }
        let synced = routes::sync(nodes, &self.config.hostname, self.config.service_cidr).await;
        match &synced {
            Ok(0) => {}
            Ok(count) => tracing::info!(count, "changed routes"),
            Err(error) => {
                let complaint = error.to_string();
                if self.complaint.as_ref() != Some(&complaint) {
                    tracing::warn!(
                        error = error as &dyn std::error::Error,
                        "cannot set all routes, trying again"
                    );
                }
                self.complaint = Some(complaint);
            }
        }
        synced.is_ok()
    }
}

/// The options as they are on this node. A host that is no node (a master) has node ports on all its addresses.
fn options(config: &Config, own: Option<&Node>) -> Options {
    let mut options = config.options.clone();
    let address = own.filter(|_| config.primary).and_then(routes::internal_ip);
    options.node_port_networks.extend(address.map(Ipv4Net::from));
    options
}

/// The local addresses that node ports are open on; the unspecified one for all.
fn node_port_addresses(options: &Options, local: &BTreeSet<Ipv4Addr>) -> Vec<Ipv4Addr> {
    let open =
        |address: &&Ipv4Addr| options.node_port_networks.iter().any(|network| network.contains(*address));
    let found: Vec<Ipv4Addr> = local.iter().filter(open).copied().collect();
    // A node behind address translation does not have its own address.
    if found.is_empty() { vec![Ipv4Addr::UNSPECIFIED] } else { found }
}

/// What services need of the kernel: forwarding, nothing routed to loopback, and connection tracking of what
/// goes from pod to pod over a bridge (if there are bridges).
const SYSCTLS: &[(&str, &str)] = &[
    ("/proc/sys/net/ipv4/ip_forward", "1"),
    ("/proc/sys/net/ipv4/conf/all/route_localnet", "0"),
    ("/proc/sys/net/bridge/bridge-nf-call-iptables", "1"),
];

fn set_sysctl(path: &str, value: &str) -> std::io::Result<()> {
    match std::fs::read_to_string(path) {
        Ok(current) if current.trim() == value => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        _ => std::fs::write(path, value),
    }
}

/// Heartbeats of nodes change nothing for us.
fn concerns_us(change: &Change<Node>) -> bool {
    change.differs(|node| {
        let addresses = node.status.as_ref().and_then(|status| status.addresses.as_ref());
        (&node.spec, addresses, &node.metadata.labels, &node.metadata.deletion_timestamp)
    })
}

fn local_addresses() -> BTreeSet<Ipv4Addr> {
    let all = nix::ifaddrs::getifaddrs().map(|all| all.collect::<Vec<_>>()).unwrap_or_default();
    let addresses = all.iter().filter_map(|i| i.address.as_ref()?.as_sockaddr_in().map(|a| a.ip()));
    addresses.collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: crate::Flags,
    }

    #[test]
    fn node_ports_are_open_on_the_nodes_address() {
        let node: Node = serde_json::from_value(serde_json::json!({"metadata": {"name": "w1"},
            "status": {"addresses": [{"type": "InternalIP", "address": "10.90.0.21"}]}}))
        .unwrap();
        let local =
            ["127.0.0.1", "10.90.0.21", "10.90.0.100", "192.168.1.1"].map(|ip| ip.parse().unwrap()).into();
        let check = |flag: &str, node: Option<&Node>, expect: &[&str]| {
            let line = Line::parse_from(["kube-proxy", &format!("--nodeport-addresses={flag}")]);
            let config = Config::new(line.flags).unwrap();
            let found = node_port_addresses(&options(&config, node), &local);
            assert_eq!(found.iter().map(ToString::to_string).collect::<Vec<_>>(), expect, "{flag}");
        };
        check("primary", Some(&node), &["10.90.0.21"]);
        check("primary", None, &["0.0.0.0"]);
        check("10.90.0.0/24", Some(&node), &["10.90.0.21", "10.90.0.100"]);
        check("192.168.0.0/16,primary", Some(&node), &["10.90.0.21", "192.168.1.1"]);
        check("0.0.0.0/0", None, &["10.90.0.21", "10.90.0.100", "127.0.0.1", "192.168.1.1"]);
    }
}

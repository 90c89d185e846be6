//! Routes to the pods of other nodes and to services.
//!
//! Invariants: our routes have their own protocol number, and no other route is ever replaced or removed. A
//! Node can get a route only for its own part of the pod network.

mod ip;
mod overlay;
mod peers;
mod publish;
mod reverse_path;
mod tunnels;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use meta::network::{Family, internal_ip, node_addresses, pod_cidr};
use tokio::sync::{Notify, watch};

use crate::gate::{Gate, Part};
use crate::liveness::Findings;
use crate::masters::{self, Entry};
use crate::netlink::ROUTE_PROTOCOL;
use crate::notices::Notices;
use crate::{Error, sysctl};
use ip::{KernelRoute, MAIN, ip, is_on_link};
pub(crate) use overlay::{DEVICE as OVERLAY_DEVICE, VNI};
pub(crate) use peers::pod_ranges;
use peers::{Peer, peers};
pub(crate) use reverse_path::FROM_NODE_MARK;
pub use tunnels::{Tunnel, Tunnels};
use wireguard::WireGuard;
pub(crate) use wireguard::{DEVICE as WIREGUARD_DEVICE, own_addresses, published};

/// Longest time between two syncs.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Retry interval after a failure, and minimum interval between two syncs.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MIN_SYNC_INTERVAL: Duration = Duration::from_millis(100);
/// The routing table of the standby tunnel.
const STANDBY: &str = "214";

/// The next hop of a route.
#[derive(Clone, Debug, PartialEq, Eq)]
enum NextHop {
    Via(IpAddr),
    /// Through the overlay, to the node with this address.
    Overlay(IpAddr),
    Dev(String),
}

impl NextHop {
    fn is_of(&self, route: &KernelRoute) -> bool {
        let uses = |device: &str| route.dev.as_deref() == Some(device);
        match self {
            Self::Via(address) => route.gateway() == Some(*address) && !uses(overlay::DEVICE),
            Self::Overlay(node) => {
                route.gateway() == Some(overlay::gateway(route.family, *node)) && uses(overlay::DEVICE)
            }
            Self::Dev(name) => route.gateway().is_none() && uses(name),
        }
    }
}

/// A routing table, and a destination in it.
type Target = (&'static str, IpNet);

/// A change of the kernel's routes.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Change {
    Add(Target, NextHop),
    /// Gives a route of ours another next hop.
    Replace(Target, NextHop),
    Remove(Target),
}

/// The routes of one host.
#[derive(Default)]
pub struct Routes {
    own: String,
    pods: Vec<IpNet>,
    services: Vec<IpNet>,
    tunnels: Tunnels,
    wireguard: Option<WireGuard>,
    tunnel_ends: watch::Sender<BTreeMap<String, IpAddr>>,
    /// The warnings of the last sync, which are not logged again.
    warnings: BTreeSet<String>,
}

impl Routes {
    /// Creates an empty set of routes for the node named `own`.
    #[must_use]
    pub fn new(own: &str) -> Self {
        Self { own: own.to_owned(), ..Self::default() }
    }

    /// Adds routes to the pod CIDRs of other nodes within these pod networks.
    #[must_use]
    pub fn to_pods(self, pods: impl IntoIterator<Item = IpNet>) -> Self {
        Self { pods: pods.into_iter().map(|network| network.trunc()).collect(), ..self }
    }

    /// Adds a route to each of these Service networks, unless another route covers it. Without a route, the kernel
    /// refuses a connection before any rule sees it.
    #[must_use]
    pub fn to_services(self, services: impl IntoIterator<Item = IpNet>) -> Self {
        Self { services: services.into_iter().map(|network| network.trunc()).collect(), ..self }
    }

    /// Chooses the tunnels to the pod networks.
    #[must_use]
    pub fn through(self, tunnels: Tunnels) -> Self {
        let has_wireguard = tunnels.has_wireguard() && !self.pods.is_empty();
        Self { wireguard: has_wireguard.then(|| WireGuard::new(tunnels.clone())), tunnels, ..self }
    }

    /// The addresses at which pings take the same tunnel as the packets of pods, by node.
    pub(crate) fn tunnel_ends(&self) -> watch::Receiver<BTreeMap<String, IpAddr>> {
        self.tunnel_ends.subscribe()
    }

    /// Keeps traffic for pods off the default route until the first sync. Pods may run before the API answers.
    pub(crate) async fn prepare(&self) {
        if self.wireguard.is_some()
            && let Err(error) = self.route_into_wireguard().await
        {
            tracing::warn!(error = &error as &dyn std::error::Error, "cannot create the WireGuard interface");
        }
    }

    /// Syncs whenever `changed` is notified, the silent nodes change or the kernel reports a loss, until dropped. `hosts`
    /// waits until it knows all Nodes, and the masters that have none.
    pub(crate) async fn sync_loop<F: Future<Output = Vec<Arc<Node>>>>(
        mut self,
        hosts: impl Fn() -> F,
        changed: &Notify,
        mut findings: watch::Receiver<Findings>,
        gate: &Gate,
    ) {
        if self.tunnels.standby.is_none() {
            ip::remove_rules(STANDBY, STANDBY).await;
        }
        let notices = Notices::of_routing();
        let mut last_failure = None;
        loop {
            if let Some(wireguard) = &mut self.wireguard {
                wireguard.record_silent(&findings.borrow_and_update().silent);
            }
            let hosts = hosts().await;
            let synced = self.sync(&hosts).await;
            // Also after a failure, because one bad route must not keep all pods from starting.
            if hosts
                .iter()
                .any(|host| host.metadata.name.as_ref() == Some(&self.own) && !masters::is_entry(host))
            {
                gate.record_synced(Part::Routes);
            }
            let failure = synced.as_ref().err().map(ToString::to_string);
            match synced {
                Ok(count @ 1..) => tracing::info!(count, "changed routes"),
                Err(error) if failure != last_failure => {
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        "cannot set all routes, trying again"
                    );
                }
                _ => {}
            }
            last_failure = failure;
            tokio::time::sleep(MIN_SYNC_INTERVAL).await;
            let pause = if last_failure.is_some() { RETRY_INTERVAL } else { RESYNC_INTERVAL };
            tokio::select! {
                _ = tokio::time::timeout(pause, changed.notified()) => {}
                () = notices.next() => {}
                Some(()) = OptionFuture::from(self.wireguard.as_ref().map(WireGuard::changed)) => {}
                Ok(()) = findings.changed(), if self.wireguard.is_some() => {}
            }
        }
    }

    /// Adds the routes into WireGuard that depend on no Node, and removes none.
    async fn route_into_wireguard(&self) -> Result<(), Error> {
        wireguard::create(&self.pods).await?;
        let changes = self.plan(&[], &[], &self.present().await?, &mut BTreeSet::new());
        apply(changes.iter().filter(|change| matches!(change, Change::Add(..))), None).await
    }

    /// Syncs the kernel's routes with the nodes, and returns the number of changes.
    pub async fn sync(&mut self, nodes: &[Arc<Node>]) -> Result<usize, Error> {
        if self.wireguard.is_some() {
            wireguard::create(&self.pods).await?;
        }
        let own = nodes.iter().map(Arc::as_ref).find(|node| node.metadata.name.as_ref() == Some(&self.own));
        let repaired = overlay::repair(own).await;
        let (present, mut warnings) = (self.present().await?, BTreeSet::new());
        let peers = peers(nodes, &self.own, &self.pods, &mut warnings);
        let changes = self.plan(nodes, &peers, &present, &mut warnings);
        let mut outcome = repaired.and(apply(changes.iter(), own).await);
        self.tunnel_ends.send_replace(self.plan_tunnel_ends(&peers, &present));
        if !self.pod_routes(&peers, &present).values().any(|hop| matches!(hop, NextHop::Overlay(_))) {
            outcome = outcome.and(ip::remove(overlay::DEVICE).await);
        }
        if self.wireguard.is_none() {
            outcome = outcome.and(wireguard::cleanup().await);
        }
        // A new node may see other nodes' pod CIDRs before its own, so a tunnel gets its addresses separately.
        let ranges: Vec<IpNet> =
            self.pods.iter().filter_map(|all| pod_cidr(own?, Family::of(*all))).collect();
        for device in [overlay::DEVICE, wireguard::DEVICE].into_iter().filter(|device| ip::exists(device)) {
            for range in &ranges {
                outcome = outcome.and(ip::address_tunnel(device, *range).await);
            }
        }
        let senders = ranges.iter().map(IpNet::network).chain(self.tunnels.master_addresses.clone());
        for address in senders.filter(|_| self.tunnels.standby.is_some()) {
            outcome = outcome.and(ping_through_standby(address).await);
        }
        let mut annotations = Ok(None);
        if let Some(wireguard) = &mut self.wireguard {
            outcome = outcome.and(reverse_path::sync(&self.pods, &present).await);
            let local = wireguard::Local { node: own, pods: &self.pods, routes: &present };
            annotations = wireguard.sync(&local, &peers, &mut warnings).await.map(Some);
        }
        outcome = outcome.and(async { self.publish(own, annotations?).await }.await);
        warnings.difference(&self.warnings).for_each(|warning| tracing::warn!("{warning}"));
        self.warnings = warnings;
        outcome.map(|()| changes.len())
    }

    /// Publishes what other hosts need to reach this one, unless they have it.
    async fn publish(
        &self,
        own: Option<&Node>,
        annotations: Option<wireguard::Annotations>,
    ) -> Result<(), Error> {
        let Tunnels { kubeconfig: Some(kubeconfig), master_addresses, .. } = &self.tunnels else {
            return Ok(());
        };
        if !master_addresses.is_empty() && own.is_none_or(masters::is_entry) {
            let wireguard_key = annotations.and_then(|[key, ..]| key);
            let entry = Entry { addresses: master_addresses.clone(), wireguard_key };
            if own != Some(&entry.to_node(&self.own)) {
                publish::in_cluster_info(kubeconfig, &entry.to_patch(&self.own)).await?;
            }
        } else if let Some((own, wanted)) = own.zip(annotations)
            && published(own) != wanted.each_ref().map(Option::as_ref)
        {
            publish::in_node(kubeconfig, &self.own, wanted).await?;
        }
        Ok(())
    }

    /// The kernel's routes of IPv4, and of IPv6 if the cluster has it.
    async fn present(&self) -> Result<Vec<KernelRoute>, Error> {
        let mut all = ip::routes(Family::V4).await?;
        if self.pods.iter().chain(&self.services).any(|network| Family::of(*network) == Family::V6) {
            all.extend(ip::routes(Family::V6).await?);
        }
        Ok(all)
    }

    /// The changes that the nodes require, with the removals last, so that packets always have a route. Adds a warning for each route that cannot be set.
    fn plan(
        &self,
        nodes: &[Arc<Node>],
        peers: &[Peer<'_>],
        present: &[KernelRoute],
        warnings: &mut BTreeSet<String>,
    ) -> Vec<Change> {
        let mut wanted = self.pod_routes(peers, present);
        for &network in self.services.iter().filter(|network| !covered(**network, present)) {
            wanted.extend(main_interface(nodes, present).map(|dev| ((MAIN, network), NextHop::Dev(dev))));
        }
        let target = |route: &KernelRoute| {
            Some((
                [MAIN, wireguard::TABLE, STANDBY].into_iter().find(|table| *table == route.table())?,
                route.network()?,
            ))
        };
        let (ours, others): (Vec<_>, Vec<_>) = present.iter().partition(|route| route.is_ours());
        for route in others {
            if target(route)
                .and_then(|target| wanted.remove(&target))
                .is_some_and(|next_hop| !next_hop.is_of(route))
            {
                warnings.insert(format!(
                    "the route to {} belongs to another program and stays as it is; if that is a network plugin, set \
                     --manage-routes=false",
                    route.dst
                ));
            }
        }
        let mut changes = Vec::new();
        for (target, route) in ours.into_iter().filter_map(|route| Some((target(route)?, route))) {
            match wanted.remove(&target) {
                Some(next_hop) if next_hop.is_of(route) => {}
                Some(next_hop) => changes.push(Change::Replace(target, next_hop)),
                None => changes.push(Change::Remove(target)),
            }
        }
        changes.extend(wanted.into_iter().map(|(target, next_hop)| Change::Add(target, next_hop)));
        changes.sort_by_key(|change| matches!(change, Change::Remove(_)));
        changes
    }

    /// The value of [`Self::tunnel_ends`]. It is empty during a change, because pings then take the standby tunnel.
    fn plan_tunnel_ends(&self, peers: &[Peer<'_>], present: &[KernelRoute]) -> BTreeMap<String, IpAddr> {
        let routes = self.pod_routes(peers, present);
        let end = |peer: &Peer<'_>| {
            let primary = self.pods.first()?;
            let range = peer.ranges.iter().find(|range| primary.contains(*range))?;
            let is_tunneled = self.tunnels.active == Tunnel::Wireguard
                || matches!(routes.get(&(MAIN, *range)), Some(NextHop::Overlay(_)));
            is_tunneled.then_some((peer.node.metadata.name.clone()?, range.network()))
        };
        peers.iter().filter(|_| self.tunnels.standby.is_none()).filter_map(end).collect()
    }

    /// The routes to other nodes' pods, through both tunnels.
    fn pod_routes(&self, peers: &[Peer<'_>], present: &[KernelRoute]) -> BTreeMap<Target, NextHop> {
        let standby =
            self.tunnels.standby.into_iter().flat_map(|tunnel| self.routes_of(tunnel, peers, present));
        // A master that is not a Node pings from its own address, and a router may drop a reply beside the tunnel.
        let masters = peers.iter().filter(|peer| peer.ranges.is_empty());
        let masters: BTreeSet<IpNet> =
            masters.flat_map(|peer| own_addresses(peer.node, &self.pods)).collect();
        let standby = standby.filter(|((table, to), _)| *table == MAIN || masters.contains(to));
        let standby = standby.map(|((_, to), hop)| ((STANDBY, to), hop));
        self.routes_of(self.tunnels.active, peers, present).into_iter().chain(standby).collect()
    }

    /// The routes of one tunnel. WireGuard gets the whole pod networks, so that the packets for a node that it does not
    /// know yet are dropped, and also those from pods to the nodes themselves.
    fn routes_of(
        &self,
        tunnel: Tunnel,
        peers: &[Peer<'_>],
        present: &[KernelRoute],
    ) -> Vec<(Target, NextHop)> {
        if tunnel == Tunnel::Wireguard {
            let nodes = peers.iter().flat_map(|peer| wireguard::own_addresses(peer.node, &self.pods));
            let targets =
                self.pods.iter().map(|all| (MAIN, *all)).chain(nodes.map(|node| (wireguard::TABLE, node)));
            return targets.map(|target| (target, NextHop::Dev(wireguard::DEVICE.into()))).collect();
        }
        let route = |node: &Node, range: IpNet| {
            let near = internal_ip(node, Family::of(range))
                .filter(|ip| tunnel == Tunnel::None && is_on_link(*ip, present));
            let far = || internal_ip(node, Family::of(*self.pods.first()?)).map(NextHop::Overlay);
            Some(((MAIN, range), near.map(NextHop::Via).or_else(far)?))
        };
        peers
            .iter()
            .flat_map(|peer| peer.ranges.iter().filter_map(|range| route(peer.node, *range)))
            .collect()
    }
}

/// Sends the pings and replies from this host's address in the tunnel through the standby tunnel.
async fn ping_through_standby(address: IpAddr) -> Result<(), Error> {
    if address.is_ipv6() {
        // The address is also the anycast address of the pods' bridge. The kernel can treat it as that when a ping
        // arrives outside a tunnel, and by default it does not reply from an anycast address.
        sysctl::apply(&[("net.ipv6.anycast_src_echo_reply", sysctl::Value::Exactly(1))]);
    }
    let icmp = if address.is_ipv4() { "1" } else { "58" };
    ip::add_rule(address.into(), &["ipproto", icmp], STANDBY, STANDBY).await
}

/// Whether another program's route already covers the Service network.
fn covered(network: IpNet, present: &[KernelRoute]) -> bool {
    present
        .iter()
        .any(|r| r.table() == MAIN && !r.is_ours() && r.network().is_some_and(|n| n.contains(&network)))
}

/// The interface to other hosts: the one in a subnet with nodes, or else the first in any subnet.
fn main_interface(nodes: &[Arc<Node>], present: &[KernelRoute]) -> Option<String> {
    let outer = || present.iter().filter(|route| route.is_direct());
    let addresses: Vec<IpAddr> = nodes.iter().flat_map(|node| node_addresses(node, "InternalIP")).collect();
    let has_nodes = |r: &&KernelRoute| r.network().is_some_and(|n| addresses.iter().any(|a| n.contains(a)));
    outer().find(has_nodes).or_else(|| outer().next()).and_then(|r| r.dev.clone())
}

/// Removes all routes and tunnels of ours, and continues after a failure.
pub(crate) async fn cleanup(families: &[Family]) -> Result<(), Error> {
    let mut outcome = ip::remove(overlay::DEVICE).await.and(ip::remove(wireguard::DEVICE).await);
    for table in [wireguard::TABLE, STANDBY] {
        ip::remove_rules(table, table).await;
    }
    reverse_path::cleanup().await;
    let protocol = ROUTE_PROTOCOL.to_string();
    for family in families {
        let flushed = ip(&[family.option(), "route", "flush", "table", "all", "proto", &protocol]).await;
        outcome = outcome.and(flushed.map(drop));
    }
    outcome
}

/// Applies changes, and continues after a failure: one unreachable node must not block the routes to the others.
async fn apply(changes: impl Iterator<Item = &Change>, own: Option<&Node>) -> Result<(), Error> {
    let mut outcome = Ok(());
    for change in changes {
        outcome = outcome.and(apply_change(change, own).await);
    }
    outcome
}

/// Applies a change. `add` fails if the route exists, which protects a route that another program added after
/// planning.
async fn apply_change(change: &Change, own: Option<&Node>) -> Result<(), Error> {
    let (verb, &(table, network), next_hop) = match change {
        Change::Add(target, next_hop) => ("add", target, Some(next_hop)),
        Change::Replace(target, next_hop) => ("replace", target, Some(next_hop)),
        Change::Remove(target) => ("del", target, None),
    };
    let next_hop = match next_hop {
        Some(NextHop::Overlay(node)) => overlay::next_hop(Family::of(network), *node, own).await?,
        Some(NextHop::Via(node)) => vec!["via".to_owned(), node.to_string()],
        Some(NextHop::Dev(name)) => vec!["dev".to_owned(), name.clone()],
        None => Vec::new(),
    };
    let (family, network) = (Family::of(network).option(), network.to_string());
    let protocol = ROUTE_PROTOCOL.to_string();
    let mut words = vec![family, "route", verb, &network, "table", table, "proto", &protocol];
    words.extend(next_hop.iter().map(String::as_str));
    ip(&words).await.map(drop)
}

#[cfg(test)]
mod tests;

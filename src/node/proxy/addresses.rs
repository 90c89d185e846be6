//! Attracts the traffic for the addresses that Services have from the pool: one node answers ARP requests or
//! neighbor solicitations for each, or runs a hook.
//!
//! ```text
//! informers ─► candidates::View ─► election ◄─► link: arp, ndp
//!                              └─► hook     └─► handover
//! ```
//!
//! Invariants:
//! - An address leaves a dead node without the masters: the last view is enough.
//! - An address is on no interface, so no port of the host is open at it.
//! - Every node has the rules of every address, so clients are served until they have learned of a move.

mod arp;
mod candidates;
mod election;
mod frame;
mod freshness;
mod handover;
mod hook;
mod link;
mod ndp;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use client::{EventType, Recorder};
use meta::network::Family;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

pub(crate) use candidates::View;
use election::{Election, Neighbours, Output};
use frame::Frame;
pub(crate) use freshness::Freshness;
use handover::Handover;
pub(crate) use handover::TABLE;
pub use handover::table as handover_table;
use link::{Link, Socket};

/// The longest time until a change of the host's interfaces is noticed.
const LINK_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two requests that confirm the view, and the time for which a confirmation holds.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
const CONFIRMED_FOR: Duration = Duration::from_secs(5);

/// Serves the addresses of each new view, until dropped.
pub(crate) async fn run(
    family: Family,
    mut views: watch::Receiver<View>,
    hook: Option<&Path>,
    freshness: &Freshness,
    recorder: &Recorder,
) {
    if let Some(program) = hook {
        return hook::run(program, views, freshness, recorder).await;
    }
    while views.wait_for(|view| !view.addresses.is_empty()).await.is_ok() {
        match Socket::open(family) {
            Ok(socket) => {
                let mut speaker = Speaker {
                    socket,
                    recorder,
                    freshness,
                    confirmations: JoinSet::new(),
                    next_confirmation: Instant::now(),
                    view: views.borrow().clone(),
                    current_until: Instant::now(),
                    neighbours: Neighbours::new(),
                    elections: BTreeMap::new(),
                };
                speaker.run(&mut views).await;
            }
            Err(error) => {
                return tracing::error!(%error, "cannot answer for load balancer addresses: kube-proxy needs CAP_NET_RAW");
            }
        }
    }
}

/// This node's part in the elections.
struct Speaker<'a> {
    socket: Socket,
    recorder: &'a Recorder,
    freshness: &'a Freshness,
    confirmations: JoinSet<bool>,
    next_confirmation: Instant,
    view: View,
    /// The time until which the view counts as current.
    current_until: Instant,
    neighbours: Neighbours,
    /// The addresses that are in a subnet of this node.
    elections: BTreeMap<IpAddr, (Link, Election)>,
}

impl Speaker<'_> {
    /// Runs until there are no addresses.
    async fn run(&mut self, views: &mut watch::Receiver<View>) {
        let (mut handover, mut next_poll) = (Handover::default(), Instant::now());
        while !self.view.addresses.is_empty() {
            let due = self.elections.values().map(|(_, election)| election.due).fold(next_poll, Instant::min);
            let outputs = tokio::select! {
                (index, frame) = self.socket.receive() => self.receive(index, &frame),
                () = sleep_until(due), if due < next_poll => self.tick(),
                Some(outcome) = self.confirmations.join_next() => {
                    if matches!(outcome, Ok(true)) {
                        self.current_until = Instant::now() + CONFIRMED_FOR;
                    }
                    Vec::new()
                }
                _ = tokio::time::timeout_at(next_poll, views.changed()) => {
                    self.view = views.borrow_and_update().clone();
                    next_poll = Instant::now() + LINK_POLL_INTERVAL;
                    self.follow_view();
                    // A new view follows each restoration of the rules for Services.
                    handover.forget_if_lost();
                    Vec::new()
                }
            };
            // The rules for a handover must be there before the first announcement.
            handover.set(self.socket.family, self.predecessors()).await;
            outputs.into_iter().for_each(|(address, output)| self.perform(address, output));
        }
    }

    fn follow_view(&mut self) {
        let (links, mut known) = (link::links(), std::mem::take(&mut self.elections));
        self.neighbours.retain(|node, _| self.view.nodes.contains_key(node));
        for &address in self.view.addresses.keys() {
            let Some(link) = links.iter().find(|link| link.subnet.contains(&address)) else { continue };
            let election = known.remove(&address).filter(|(before, _)| before == link);
            let election =
                election.map_or_else(|| Election::new(address, link.mac), |(_, election)| election);
            self.elections.insert(address, (link.clone(), election));
        }
        self.socket.listen_for(self.elections.iter().map(|(address, (link, _))| (*address, link.index())));
    }

    fn receive(&mut self, index: usize, frame: &Frame) -> Vec<(IpAddr, Output)> {
        let mut here = self.elections.values().filter(|(link, _)| link.index() == index);
        if here.next().is_none_or(|(link, _)| link.mac == frame.sender_mac) {
            return Vec::new();
        }
        if self.view.nodes.contains_key(&frame.sender) {
            self.neighbours.insert(frame.sender, frame.sender_mac);
        }
        let address = if self.elections.contains_key(&frame.sender) { frame.sender } else { frame.target };
        let Some((_, election)) = self.elections.get_mut(&address).filter(|(link, _)| link.index() == index)
        else {
            return Vec::new();
        };
        let now = Instant::now();
        let outputs = election.receive(frame, &self.view, now < self.current_until, &self.neighbours, now);
        outputs.into_iter().map(|output| (address, output)).collect()
    }

    fn tick(&mut self) -> Vec<(IpAddr, Output)> {
        let (now, mut outputs) = (Instant::now(), Vec::new());
        for (&address, (_, election)) in self.elections.iter_mut().filter(|(_, (_, one))| one.due <= now) {
            outputs.extend(election.tick(&self.view, now).into_iter().map(|output| (address, output)));
        }
        outputs
    }

    /// For each address of this node, the live node that had it before.
    fn predecessors(&self) -> BTreeMap<IpAddr, IpAddr> {
        let all =
            self.elections.iter().filter_map(|(address, (_, one))| Some((*address, one.predecessor()?)));
        all.filter(|(_, node)| self.view.nodes.contains_key(node) && !self.view.silent.contains(node))
            .collect()
    }

    fn perform(&mut self, address: IpAddr, output: Output) {
        match output {
            Output::Send(frame) => {
                let link = self.elections.get(&address).map(|(link, _)| link);
                if let Some(Err(error)) = link.map(|link| self.socket.send(link, &frame)) {
                    tracing::debug!(%address, %error, "cannot send a frame");
                }
            }
            Output::ConfirmView => {
                if self.next_confirmation <= Instant::now() {
                    self.next_confirmation = Instant::now() + CONFIRM_INTERVAL;
                    self.confirmations.spawn(self.freshness.clone().confirm(CONFIRMED_FOR));
                }
            }
            Output::Acquired => report_acquired(&self.view, address, self.recorder),
            Output::Released => tracing::info!(%address, "no longer answering for a load balancer address"),
            Output::Foreign(mac) => {
                let message = format!(
                    "{address} is not served, because the machine {mac} answers for it, and is no node of this cluster. \
                     Take the address from that machine, or from load-balancer-addresses"
                );
                tracing::warn!("{message}");
                report(&self.view, address, self.recorder, (EventType::Warning, "AddressInUse"), &message);
            }
        }
    }
}

fn report_acquired(view: &View, address: IpAddr, recorder: &Recorder) {
    tracing::info!(%address, "answering for a load balancer address");
    let message = format!("Node {} answers for {address}", view.own_name());
    report(view, address, recorder, (EventType::Normal, "NodeAssigned"), &message);
}

/// Records an event for each Service of an address.
fn report(
    view: &View,
    address: IpAddr,
    recorder: &Recorder,
    (kind, reason): (EventType, &str),
    message: &str,
) {
    for service in view.addresses.get(&address).iter().flat_map(|candidates| &candidates.services) {
        recorder.event(service, kind, reason, message);
    }
}

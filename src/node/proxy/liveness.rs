//! Finds the nodes that are dead or cut off from this one, by ICMP echo requests: to each node's own address, and through
//! the tunnel if its pods are behind one. A node's kernel answers, so the result does not depend on the masters.
//!
//! Invariants:
//! - An address that has never answered is not called silent, because a firewall may be in the way.
//! - Neither is one that still answers by TCP, because a firewall may drop only pings.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use meta::network::Family;
use meta::rules::hosts::KUBELET;
use ping::Echo;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// The time between two requests to one node.
const ROUND: Duration = Duration::from_millis(300);
/// The number of nodes that get their requests at once. Their replies must fit into the socket's buffer.
const BATCH: usize = 10;
/// The shortest time between two batches. With more than 60 nodes, a round takes longer.
const MIN_PAUSE: Duration = Duration::from_millis(50);
/// The number of unanswered requests in a row after which a node is silent.
const MAX_MISSES: u8 = 4;
/// The time for which a node that answers again still counts as silent: after a reboot, its kubelet must first report
/// that the pods are not ready.
pub(crate) const HOLD_DOWN: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The addresses of the silent nodes.
pub(crate) type Silent = BTreeSet<IpAddr>;

/// The addresses at which a node is probed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Target {
    /// The address that stands for the node in [`Findings`].
    pub(crate) node: IpAddr,
    /// The node's end of the tunnel, if this node sends the packets of pods through one.
    pub(crate) tunnel: Option<IpAddr>,
}

impl Target {
    /// Behind NAT, both addresses are the same.
    fn addresses(&self) -> BTreeSet<IpAddr> {
        self.tunnel.into_iter().chain([self.node]).collect()
    }
}

/// The nodes that do not answer.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Findings {
    /// The nodes that do not answer on the way to their pods.
    pub(crate) silent: Silent,
    /// The nodes that answer on no way. Only they lose a load balancer's address, because both ends of a broken tunnel
    /// find each other silent.
    pub(crate) lost: Silent,
}

/// The answers from one address.
#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    /// The number of requests since its last answer; `None` if it has never answered.
    requests: Option<u8>,
    /// The end of its hold-down.
    trusted_at: Option<Instant>,
}

impl Peer {
    fn record_request(&mut self) {
        self.requests = self.requests.map(|count| count.saturating_add(1));
    }

    fn record_answer(&mut self, now: Instant) {
        if self.has_missed() {
            self.trusted_at = Some(now + HOLD_DOWN);
        }
        self.requests = Some(0);
    }

    /// The latest request is not a miss yet.
    fn has_missed(&self) -> bool {
        self.requests.is_some_and(|count| count > MAX_MISSES)
    }

    fn is_silent(&self, now: Instant) -> bool {
        self.has_missed() || self.trusted_at.is_some_and(|at| now < at)
    }
}

/// Probes the nodes that `targets` returns, and keeps `findings` current. Returns only if it cannot open its socket.
pub(crate) async fn run(
    family: Family,
    targets: impl Fn() -> Vec<Target>,
    findings: &watch::Sender<Findings>,
) -> io::Error {
    let echo = match Echo::open(family.unspecified()) {
        Ok(echo) => echo,
        Err(error) => return error,
    };
    let mut peers: BTreeMap<IpAddr, Peer> = BTreeMap::new();
    let mut connections = JoinSet::new();
    loop {
        let targets: BTreeMap<IpAddr, Target> = targets().into_iter().map(|one| (one.node, one)).collect();
        let known = |address| (address, peers.get(&address).copied().unwrap_or_default());
        peers = targets.values().flat_map(Target::addresses).map(known).collect();
        findings.send_if_modified(|all| {
            all.lost.retain(|node| targets.contains_key(node));
            all.silent.extract_if(.., |node| !targets.contains_key(node)).count() > 0
        });
        let pause =
            MIN_PAUSE.max(ROUND / u32::try_from(targets.len().div_ceil(BATCH).max(1)).unwrap_or(u32::MAX));
        if targets.is_empty() {
            tokio::time::sleep(ROUND).await;
        }
        for (number, target) in (1..).zip(targets.values()) {
            for address in target.addresses() {
                let peer = peers.entry(address).or_default();
                if peer.requests > Some(0) {
                    connections.spawn(connect(address, target.tunnel == Some(address)));
                }
                if echo.send(address, ping::SMALL) {
                    peer.record_request();
                }
            }
            publish(findings, target.node, &silences(target, &peers, Instant::now()));
            if number % BATCH != 0 && number < targets.len() {
                continue;
            }
            tokio::time::sleep(pause).await;
            while let Some((from, _)) = echo.try_receive() {
                peers.entry(from).and_modify(|peer| peer.record_answer(Instant::now()));
            }
            for from in std::iter::from_fn(|| connections.try_join_next()).flatten().flatten() {
                peers.entry(from).and_modify(|peer| peer.record_answer(Instant::now()));
            }
        }
    }
}

/// Returns the address if its kubelet's port answers. Outside a tunnel, a refusal may come from a firewall in between.
async fn connect(address: IpAddr, is_tunnel: bool) -> Option<IpAddr> {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect((address, KUBELET.number))).await.ok()? {
        Ok(_) => Some(address),
        Err(error) => (is_tunnel && error.kind() == io::ErrorKind::ConnectionRefused).then_some(address),
    }
}

/// Whether each way to a node that has ever answered is silent now. The way of the pods comes first.
fn silences(target: &Target, peers: &BTreeMap<IpAddr, Peer>, now: Instant) -> Vec<bool> {
    let ways = target.tunnel.iter().chain([&target.node]).filter_map(|address| peers.get(address));
    ways.filter(|peer| peer.requests.is_some()).map(|peer| peer.is_silent(now)).collect()
}

fn publish(findings: &watch::Sender<Findings>, node: IpAddr, silences: &[bool]) {
    let is_silent = silences.first() == Some(&true);
    let is_lost = is_silent && !silences.contains(&false);
    let set = |all: &mut Silent, is_in: bool| if is_in { all.insert(node) } else { all.remove(&node) };
    if !findings.send_if_modified(|all| set(&mut all.silent, is_silent) | set(&mut all.lost, is_lost)) {
        return;
    }
    if is_lost {
        tracing::warn!(%node, "a node no longer answers pings, so its pods get no new connections");
    } else if is_silent {
        tracing::warn!(%node, "a node answers pings only outside the tunnel, so its pods get no new connections; if this lasts, run trireme doctor");
    } else {
        tracing::info!(%node, "a node answers pings again");
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// A node's address, the end of its tunnel, and the packets for them that a firewall begins to drop or reject.
    const NODES: [(u8, Option<u8>, &str); 8] = [
        (10, None, "127.0.0.10 icmp type echo-request drop"),
        (20, Some(21), "{ 127.0.0.20, 127.0.0.21 } icmp type echo-request drop"),
        (30, Some(31), "127.0.0.30 drop"),
        (40, Some(41), "127.0.0.41 drop"),
        (50, Some(51), "{ 127.0.0.50, 127.0.0.51 } drop"),
        (60, None, "127.0.0.60 reject"),
        (70, Some(70), "127.0.0.70 drop"),
        (80, Some(NEVER_ANSWERS), "127.0.0.80 drop"),
    ];
    const NEVER_ANSWERS: u8 = 81;

    fn address(last: u8) -> IpAddr {
        [127, 0, 0, last].into()
    }

    fn shell(command: &str) {
        assert!(Command::new("sh").args(["-ec", command]).status().unwrap().success(), "{command}");
    }

    /// The nodes are loopback addresses in a new network namespace. Needs root.
    #[test]
    #[ignore = "needs root"]
    fn the_way_of_the_pods_decides_and_a_block_of_pings_does_not() {
        let test = async {
            unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
            shell(
                "ip link set lo up; nft 'add table ip t; add chain ip t c { type filter hook input priority 0; }'",
            );
            let block = |rule: &str| shell(&format!("nft 'add rule ip t c ip daddr {rule}'"));
            block(&format!("{} drop", address(NEVER_ANSWERS)));
            let _kubelet = std::net::TcpListener::bind((address(10), KUBELET.number)).unwrap();
            let findings = watch::Sender::default();
            let (begun, mut rounds) = watch::channel(0);
            let targets = || {
                begun.send_modify(|count| *count += 1);
                NODES
                    .map(|(node, tunnel, _)| Target { node: address(node), tunnel: tunnel.map(address) })
                    .to_vec()
            };
            let story = async {
                rounds.wait_for(|count| *count >= 3).await.unwrap();
                NODES.iter().for_each(|(_, _, rule)| block(rule));
                rounds.wait_for(|count| *count >= 3 + 2 * MAX_MISSES).await.unwrap();
            };
            tokio::select! {
                error = run(Family::V4, targets, &findings) => panic!("{error}"),
                () = story => {}
            }
            let silent = [40, 50, 60, 70, 80].map(address).into();
            assert_eq!(*findings.borrow(), Findings { silent, lost: [50, 60, 70, 80].map(address).into() });
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        std::thread::spawn(move || runtime.block_on(test)).join().unwrap();
    }

    #[test]
    fn a_node_is_silent_from_its_fourth_miss_until_it_has_answered_for_a_while() {
        let (mut peer, now) = (Peer::default(), Instant::now());
        let ask = |peer: &mut Peer, times: u16| {
            (0..times).for_each(|_| peer.record_request());
            peer.is_silent(now)
        };
        assert!(!ask(&mut peer, 300), "it has never answered");
        peer.record_answer(now);
        assert!(!ask(&mut peer, 4));
        peer.record_answer(now);
        assert!(ask(&mut peer, 5) && ask(&mut peer, 300));
        peer.record_answer(now);
        assert_eq!([now, now + HOLD_DOWN].map(|time| peer.is_silent(time)), [true, false]);
    }
}

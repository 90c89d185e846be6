//! The network between hosts, and its faults. `tcp` models connections, and `socket` offers them to programs.
//!
//! A fault is an interceptor: a function that decides the fate of each packet, also within a host.

pub(crate) mod socket;
pub(crate) mod tcp;

use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, SocketAddr},
    ops::Range,
    task::Waker,
    time::Duration,
};

use rand::RngExt;

use crate::{
    Host,
    world::{self, World},
};

/// The latency within a host.
const LOOPBACK_LATENCY: Duration = Duration::from_micros(20);
/// The latency between hosts, unless [`set_latency`] changes it.
const DEFAULT_LATENCY: Range<Duration> = Duration::from_micros(100)..Duration::from_micros(400);

/// A packet that is about to leave its host.
#[derive(Clone, Copy, Debug)]
pub struct Packet<'a> {
    /// The sending host.
    pub from: Host,
    /// The receiving host.
    pub to: Host,
    /// The packet's content.
    pub kind: PacketKind,
    /// The size of its data.
    pub bytes: usize,
    /// Whether it goes from the client to the server.
    pub is_request: bool,
    /// The packet's connection.
    pub flow: &'a Flow,
}

impl Packet<'_> {
    /// Whether it leaves or enters a host.
    pub fn touches(&self, host: Host) -> bool {
        (self.from == host) != (self.to == host)
    }
}

/// The content of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketKind {
    /// The bytes of one write.
    Data,
    /// A packet that opens, probes, closes or resets a connection.
    Control,
    /// An acknowledgement.
    Ack,
}

/// The facts about a connection that an interceptor can use.
#[derive(Clone, Debug)]
pub struct Flow {
    /// Unique among all connections.
    pub id: u64,
    /// The host that opened the connection.
    pub client: Host,
    /// The name of the thread that opened it.
    pub thread: String,
    /// The host that accepted it.
    pub server: Host,
    /// The server's port.
    pub port: u16,
    /// The number of the client's writes so far.
    pub requests: u64,
    /// The time of the client's last write, as [`crate::elapsed`] counts it.
    pub last_request: Duration,
}

/// The fate of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It arrives.
    Pass,
    /// It arrives this much later, and so do the later packets of its connection.
    Delay(Duration),
    /// It is lost. TCP sends it again.
    Drop,
    /// It is lost, and both ends of its connection are reset.
    Reset,
    /// It arrives, but is the last act of its process, which is killed.
    KillSender,
}

type Interceptor = Box<dyn FnMut(&Packet<'_>) -> Verdict>;

/// Removes an interceptor when it is dropped.
#[must_use]
pub struct Interception(u64);

impl Drop for Interception {
    fn drop(&mut self) {
        world::try_with(|world| world.network.interceptors.remove(&self.0));
    }
}

/// Lets `decide` judge every packet. It may call no function of this crate but [`crate::elapsed`].
pub fn intercept(decide: impl FnMut(&Packet<'_>) -> Verdict + 'static) -> Interception {
    world::with(|world| {
        let id = world.network.new_id();
        world.network.interceptors.insert(id, Box::new(decide));
        Interception(id)
    })
}

/// Drops the packets that `matches` selects.
pub fn drop_packets(matches: impl Fn(&Packet<'_>) -> bool + 'static) -> Interception {
    intercept(move |packet| if matches(packet) { Verdict::Drop } else { Verdict::Pass })
}

/// Sets the time that a packet takes between any two hosts.
pub fn set_latency(latency: Range<Duration>) {
    world::with(|world| world.network.latency = Some(latency));
}

/// Splits larger writes into packets of this size, so that their parts arrive one by one.
pub fn set_packet_bytes(bytes: usize) {
    world::with(|world| world.network.packet_bytes = Some(bytes));
}

/// The bytes that wait in the hosts' kernels, also those of closed sockets.
pub fn unsent_bytes() -> u64 {
    world::with(|world| {
        let ends = world.network.connections.values().flat_map(|connection| &connection.ends).flatten();
        ends.map(|end| end.unsent_bytes() as u64).sum()
    })
}

#[derive(Default)]
pub(crate) struct Network {
    listeners: BTreeMap<(Host, SocketAddr), Backlog>,
    connections: BTreeMap<u64, tcp::Connection>,
    interceptors: BTreeMap<u64, Interceptor>,
    latency: Option<Range<Duration>>,
    packet_bytes: Option<usize>,
    last_id: u64,
}

/// The connections that a listener has not accepted yet.
struct Backlog {
    /// Tells this listener from a later one at the same address.
    id: u64,
    waiting: VecDeque<u64>,
    waker: Option<Waker>,
}

impl Network {
    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Forgets the listeners and connections of a host that has lost power. Its peers are not notified.
    pub(crate) fn forget(&mut self, host: Host) {
        self.listeners.retain(|(owner, _), _| *owner != host);
        self.connections.retain(|_, connection| connection.forget(host));
    }
}

impl World {
    /// Finds the host and address of a name or an IP address, as the running host sees them.
    fn resolve(&self, name: &str) -> Option<(Host, IpAddr)> {
        let address =
            if name == "localhost" { Some([127, 0, 0, 1].into()) } else { name.parse::<IpAddr>().ok() };
        if let Some(local) = address.filter(|address| address.is_loopback() || address.is_unspecified()) {
            return Some((self.host_of(self.current_thread().process), local));
        }
        let index =
            self.hosts.iter().position(|host| host.name == name || Some(host.address.into()) == address)?;
        Some((Host(index), self.hosts[index].address.into()))
    }

    /// Decides the fate of a packet. For one that arrives, also returns the time that it takes.
    fn route(
        &mut self,
        flow: &Flow,
        is_request: bool,
        kind: PacketKind,
        bytes: usize,
    ) -> (Verdict, Duration) {
        let (from, to) = if is_request { (flow.client, flow.server) } else { (flow.server, flow.client) };
        if !self.hosts[from.0].is_on || !self.hosts[to.0].is_on {
            return (Verdict::Drop, Duration::ZERO);
        }
        let packet = Packet { from, to, kind, bytes, is_request, flow };
        let mut latency = self.random.random_range(self.network.latency.clone().unwrap_or(DEFAULT_LATENCY));
        if from == to {
            latency = LOOPBACK_LATENCY;
        }
        let mut fate = Verdict::Pass;
        for decide in self.network.interceptors.values_mut() {
            match decide(&packet) {
                Verdict::Pass => {}
                Verdict::Delay(more) => latency += more,
                Verdict::KillSender => fate = Verdict::KillSender,
                lost @ (Verdict::Drop | Verdict::Reset) => return (lost, latency),
            }
        }
        (fate, latency)
    }

    /// The time that a control packet or an acknowledgement takes; `None` if it is lost.
    fn transit(&mut self, flow: &Flow, is_request: bool, kind: PacketKind) -> Option<Duration> {
        let (fate, latency) = self.route(flow, is_request, kind, 0);
        (!matches!(fate, Verdict::Drop | Verdict::Reset)).then_some(latency)
    }
}

//! Faults of the simulated network, and the faults of controllers that it can aim at single connections.
//!
//! As on a sandbox, the run's clients still reach a partitioned API server.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use host_config::components::API_PORT;
use rand::{RngExt, SeedableRng};
use simulation::network::{Interception, Packet, PacketKind, Verdict, intercept};
use tokio::time::sleep;

use super::Injection;
use crate::Result;
use crate::script::counted;

/// The threads whose connections the faults of controllers hit.
const CONTROLLERS: [&str; 2] = ["controller-manager", "scheduler"];
/// The client's writes in a TLS handshake.
const HANDSHAKE_WRITES: u64 = 2;
/// Data that follows a request by more than this is an event of a watch, and not an answer.
const ANSWER_TIME: Duration = Duration::from_millis(300);
/// The largest packet that passes a path with a wrong MTU.
const MTU: usize = 1400;

/// An interceptor of the packets between the cluster's hosts, with the number of packets that it has not let pass.
struct Filter {
    _interception: Interception,
    hits: Rc<Cell<u64>>,
}

impl Filter {
    fn new(mut decide: impl FnMut(&Packet<'_>) -> Option<Verdict> + 'static) -> Self {
        let (clients, hits) = (simulation::Host::current(), Rc::new(Cell::new(0)));
        let counter = hits.clone();
        let interception = intercept(move |packet| {
            let verdict = if packet.flow.client == clients { None } else { decide(packet) };
            counter.update(|count| count + u64::from(verdict.is_some()));
            verdict.unwrap_or(Verdict::Pass)
        });
        Self { _interception: interception, hits }
    }

    fn dropping(mut matches: impl FnMut(&Packet<'_>) -> bool + 'static) -> Self {
        Self::new(move |packet| matches(packet).then_some(Verdict::Drop))
    }

    /// Keeps the filter for some time, and returns its hits.
    async fn hold(self, length: Duration) -> u64 {
        sleep(length).await;
        self.hits.get()
    }
}

/// Whether a packet carries data of a controller's established connection to the API.
fn is_controller_data(packet: &Packet<'_>) -> bool {
    let flow = packet.flow;
    packet.kind == PacketKind::Data
        && flow.port == API_PORT
        && flow.requests > HANDSHAKE_WRITES
        && CONTROLLERS.contains(&flow.thread.as_str())
}

fn is_answer(packet: &Packet<'_>) -> bool {
    !packet.is_request && simulation::elapsed() - packet.flow.last_request < ANSWER_TIME
}

async fn drop_packets(
    it: &Injection<'_>,
    matches: impl FnMut(&Packet<'_>) -> bool + 'static,
) -> Result<String> {
    counted(Filter::dropping(matches).hold(it.hold).await, "packets were dropped")
}

pub(super) async fn partition(it: &Injection<'_>) -> Result<String> {
    let victim = it.machine();
    drop_packets(it, move |packet| packet.touches(victim)).await
}

pub(super) async fn one_way(it: &mut Injection<'_>) -> Result<String> {
    let (victim, is_mute) = (it.machine(), it.random.random::<bool>());
    drop_packets(it, move |packet| packet.touches(victim) && (packet.from == victim) == is_mute).await
}

pub(super) async fn cut_between(it: &Injection<'_>) -> Result<String> {
    let (one, other) = (it.machine(), it.cluster.machine(&it.victims[1]));
    drop_packets(it, move |packet| packet.touches(one) && packet.touches(other)).await
}

pub(super) async fn flap(it: &mut Injection<'_>) -> Result<String> {
    let (victim, mut dropped) = (it.machine(), 0);
    let partition =
        async |length| dropped += Filter::dropping(move |packet| packet.touches(victim)).hold(length).await;
    let pulses = it.pulses(Duration::from_millis(1500), partition).await;
    counted(dropped, &format!("packets were dropped in {pulses} partitions"))
}

pub(super) async fn cut_store(it: &Injection<'_>) -> Result<String> {
    let victim = it.machine();
    drop_packets(it, move |packet| packet.flow.client == victim && packet.flow.port == 2379).await
}

/// Acknowledgements are spared, because a later one makes up for a lost one.
pub(super) async fn loss(it: &mut Injection<'_>) -> Result<String> {
    let (victim, share, mut random) = (it.machine(), it.random.random_range(0.1..0.3), it.random.fork());
    drop_packets(it, move |packet| {
        packet.touches(victim) && packet.kind != PacketKind::Ack && random.random_bool(share)
    })
    .await
}

/// Whether a peer sends the packet to the store member on `victim`, and it is too large for a wrong MTU.
pub(crate) fn is_large_peer_packet(packet: &Packet<'_>, victim: simulation::Host) -> bool {
    packet.is_request && packet.to == victim && packet.flow.port == 2380 && packet.bytes > MTU
}

pub(super) async fn lose_large_packets(it: &Injection<'_>) -> Result<String> {
    let victim = it.machine();
    drop_packets(it, move |packet| is_large_peer_packet(packet, victim)).await
}

pub(super) async fn delay(it: &mut Injection<'_>) -> Result<String> {
    let (victim, delay) = (it.machine(), Duration::from_millis(it.random.random_range(25..=100)));
    let filter = Filter::new(move |packet| packet.touches(victim).then_some(Verdict::Delay(delay)));
    counted(filter.hold(it.hold).await, &format!("packets were delayed by {delay:?}"))
}

pub(super) async fn distance(it: &Injection<'_>) -> Result<String> {
    let masters: Vec<_> = it.victims.iter().map(|master| it.cluster.machine(master)).collect();
    let filter = Filter::new(move |packet| {
        let ends = masters.iter().filter(|master| packet.touches(**master)).count();
        (ends == 2).then_some(Verdict::Delay(Duration::from_millis(50)))
    });
    counted(filter.hold(it.hold).await, "packets were delayed")
}

/// Kills a component right after one of its requests. The request is one that follows an answer closely, as the
/// second write of a controller does, so that the probes' single writes are rarely chosen.
pub(super) async fn crash_at_request(it: &mut Injection<'_>, component: &'static str) -> Result<String> {
    let (victim, mut left) = (it.machine(), it.random.random_range(1..=12));
    let mut last_request = Duration::ZERO;
    let filter = Filter::new(move |packet| {
        let is_own = packet.from == victim && packet.flow.thread == component;
        if !(is_own && packet.is_request && is_controller_data(packet)) {
            return None;
        }
        let now = simulation::elapsed();
        let is_in_burst = now - std::mem::replace(&mut last_request, now) < Duration::from_millis(20);
        left -= i32::from(is_in_burst);
        (is_in_burst && left == 0).then_some(Verdict::KillSender)
    });
    counted(filter.hold(it.hold).await, "process was killed")
}

/// Holds back the events of a third of the watches until the fault ends. Each watch has a connection of its own.
pub(super) async fn lag_informers(it: &mut Injection<'_>) -> Result<String> {
    let (end, chosen) = (simulation::elapsed() + it.hold, it.random.random_range(0..3));
    let filter = Filter::new(move |packet| {
        let is_event = is_controller_data(packet) && !packet.is_request && !is_answer(packet);
        (is_event && packet.flow.id % 3 == chosen)
            .then(|| Verdict::Delay(end.saturating_sub(simulation::elapsed())))
    });
    counted(filter.hold(it.hold).await, "events were held back")
}

pub(super) async fn lose_answers(it: &mut Injection<'_>) -> Result<String> {
    let (share, mut random) = (it.random.random_range(0.1..0.5), it.random.fork());
    let filter = Filter::new(move |packet| {
        (is_controller_data(packet) && is_answer(packet) && random.random_bool(share))
            .then_some(Verdict::Reset)
    });
    counted(filter.hold(it.hold).await, "answers were lost")
}

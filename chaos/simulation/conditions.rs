//! The lasting conditions of a run, drawn from its seed: distance, sync time, bandwidth and the size of values.

use std::{collections::BTreeMap, fmt, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::{
    Host, elapsed,
    network::{self, Interception, Packet, Verdict, intercept},
};

/// One megabit per second, in bytes.
pub const MEGABIT: u64 = 125_000;

/// The size of a packet on a narrow link. Larger than a real one, which saves time.
pub const PACKET_BYTES: usize = 8 << 10;
/// The shortest round trip and sync time that count as slow, in milliseconds.
const MIN_MILLIS: u64 = 20;
/// The fastest link that counts as narrow.
const MAX_MEGABITS: u64 = 100;

/// The worst conditions that are drawn.
#[derive(Clone, Copy, Debug)]
pub struct Extremes {
    /// The longest round trip.
    pub round_trip_millis: u64,
    /// The longest sync.
    pub sync_millis: u64,
    /// The narrowest link.
    pub megabits: u64,
}

/// The default is a fast network with fast disks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// The round trip between any two members, beyond that of a fast network.
    pub round_trip: Duration,
    /// The time of a sync, beyond that of a fast disk.
    pub sync: Duration,
    /// Bytes per second on each connection.
    pub bandwidth: Option<u64>,
    /// The size of the values that clients write.
    pub value_bytes: usize,
}

/// A number from `low` to `high`, in which each factor of ten is as likely. One in four is `high`.
fn spread(random: &mut SmallRng, low: u64, high: u64) -> u64 {
    let share = random.random_range(0.0..4.0 / 3.0_f64).min(1.0);
    (low as f64 * (high as f64 / low as f64).powf(share)).round() as u64
}

impl Conditions {
    /// Each dimension is slow in a third of the draws.
    pub fn draw(seed: u64, extremes: Extremes) -> Self {
        let random = &mut SmallRng::seed_from_u64(seed);
        let mut sometimes = |low, high| random.random_ratio(1, 3).then(|| spread(random, low, high));
        let round_trip =
            Duration::from_millis(sometimes(MIN_MILLIS, extremes.round_trip_millis).unwrap_or(0));
        let sync = Duration::from_millis(sometimes(MIN_MILLIS, extremes.sync_millis).unwrap_or(0));
        let bandwidth =
            sometimes(1, MAX_MEGABITS / extremes.megabits).map(|slowness| MAX_MEGABITS * MEGABIT / slowness);
        // The clients' writes must leave most of a link free.
        let largest = bandwidth.map_or(16 << 10, |bandwidth| (bandwidth / 2000).min(16 << 10));
        Self { round_trip, sync, bandwidth, value_bytes: spread(random, 16, largest) as usize }
    }

    /// A limit that is `base` under fast conditions.
    pub fn allow(&self, base: Duration) -> Duration {
        base + 24 * (self.round_trip + self.sync)
    }

    /// Slows the machines' disks, and the links between them until the result is dropped.
    pub fn impose(&self, machines: &[Host]) -> Interception {
        machines.iter().for_each(|machine| machine.disk().set_latency(self.sync));
        if self.bandwidth.is_some() {
            network::set_packet_bytes(PACKET_BYTES);
        }
        let machines = machines.to_vec();
        slow_links(self.round_trip, self.bandwidth, move |packet| {
            machines.iter().filter(|machine| packet.touches(**machine)).count() == 2
        })
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { round_trip, sync, bandwidth, value_bytes } = self;
        write!(out, "round trip {round_trip:?}, sync {sync:?}, values of {value_bytes} B")?;
        bandwidth.map_or(Ok(()), |bytes| write!(out, ", {} kbit/s", bytes * 1000 / MEGABIT))
    }
}

/// Slows the packets that `matches` selects. Each connection has its own queue, as TCP keeps a shared one short.
pub fn slow_links(
    round_trip: Duration,
    bandwidth: Option<u64>,
    matches: impl Fn(&Packet<'_>) -> bool + 'static,
) -> Interception {
    let mut free_at = BTreeMap::<(u64, bool), Duration>::new();
    intercept(move |packet| {
        if !matches(packet) {
            return Verdict::Pass;
        }
        let mut queued = Duration::ZERO;
        if let Some(bandwidth) = bandwidth.filter(|_| packet.bytes > 0) {
            let free_at = free_at.entry((packet.flow.id, packet.is_request)).or_default();
            *free_at =
                elapsed().max(*free_at) + Duration::from_secs_f64(packet.bytes as f64 / bandwidth as f64);
            queued = *free_at - elapsed();
        }
        Verdict::Delay(round_trip / 2 + queued)
    })
}

//! The lasting conditions of a run, drawn from its seed: distance, sync time, bandwidth and the size of values.

use rand::{Rng, rngs::SmallRng};
use simulation::{
    Host, disk, elapsed,
    network::{Interception, Packet, Verdict, intercept},
};
use std::{collections::BTreeMap, time::Duration};

/// One megabit per second, in bytes.
pub(super) const MEGABIT: u64 = 125_000;

/// The largest values that are drawn.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extremes {
    pub(super) round_trip_millis: u64,
    pub(super) sync_millis: u64,
}

/// The default is a fast network with fast disks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Conditions {
    /// The round trip between any two members, beyond that of a fast network.
    pub(super) round_trip: Duration,
    pub(super) sync: Duration,
    /// Bytes per second on each connection.
    pub(super) bandwidth: Option<u64>,
    pub(super) value_bytes: usize,
}

/// A number from `low` to `high`, in which each factor of ten is as likely. One in four is `high`.
fn spread(random: &mut SmallRng, low: u64, high: u64) -> u64 {
    let share = random.random_range(0.0..4.0 / 3.0_f64).min(1.0);
    (low as f64 * (high as f64 / low as f64).powf(share)).round() as u64
}

impl Conditions {
    /// Each dimension is slow in a third of the draws.
    pub(super) fn draw(random: &mut SmallRng, extremes: Extremes) -> Self {
        let mut sometimes = |low, high| random.random_ratio(1, 3).then(|| spread(random, low, high));
        let round_trip = Duration::from_millis(sometimes(20, extremes.round_trip_millis).unwrap_or(0));
        let sync = Duration::from_millis(sometimes(20, extremes.sync_millis).unwrap_or(0));
        let bandwidth = sometimes(1, 100).map(|slowness| 100 * MEGABIT / slowness);
        // The clients' writes must leave most of a link free.
        let largest = bandwidth.map_or(16 << 10, |bandwidth| (bandwidth / 2000).min(16 << 10));
        Self { round_trip, sync, bandwidth, value_bytes: spread(random, 16, largest) as usize }
    }

    /// A limit that is `base` under fast conditions.
    pub(super) fn allow(&self, base: Duration) -> Duration {
        base + 24 * (self.round_trip + self.sync)
    }

    /// The faults of a healthy disk.
    pub(super) fn disk(&self) -> disk::Faults {
        disk::Faults { latency: self.sync, ..disk::Faults::default() }
    }

    /// Slows the disks, and the network until the result is dropped.
    pub(super) fn impose(&self, machines: &[Host]) -> Interception {
        machines.iter().for_each(|machine| machine.disk().set(self.disk()));
        slow_links(self.round_trip, self.bandwidth, |_| true)
    }
}

/// Slows the packets that `matches` selects. Each connection has its own queue, as TCP keeps a shared one short.
pub(super) fn slow_links(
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

/// Drops the packets that `matches` selects.
pub(super) fn drop_packets(matches: impl Fn(&Packet<'_>) -> bool + 'static) -> Interception {
    intercept(move |packet| if matches(packet) { Verdict::Drop } else { Verdict::Pass })
}

/// Whether a packet leaves or enters a host.
pub(super) fn touches(packet: &Packet<'_>, host: Host) -> bool {
    packet.from == host || packet.to == host
}

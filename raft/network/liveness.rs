//! The record of each peer's signs of life: its round trip, its last answer and its last signal.
//!
//! The connections write it. All timeouts towards a peer grow with its round trip.

use crate::{network::messages::Signal, work::mutant};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The round trip that a first contact allows for. It only sets how long a silent peer is awaited.
pub(crate) const MAX_ROUND_TRIP: Duration = Duration::from_secs(3);
/// How long a connection to a nearby, live peer may make no progress. TCP retransmits four times within it.
pub(super) const STUCK_TIMEOUT: Duration = Duration::from_millis(3200);

/// A timeout that is `base` for a nearby peer.
pub(super) fn patience(base: Duration, round_trip: Duration) -> Duration {
    if mutant!(FixedTimers) { base } else { base + 4 * round_trip }
}

/// The signs of life of one peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Life {
    /// The newest measurements.
    round_trips: Option<[Duration; 3]>,
    /// The last proof that the peer receives this member's messages and takes part in Raft.
    pub(super) answered: Option<Instant>,
    /// When a request last failed to arrive although the peer answered others, as behind a wrong MTU.
    pub(super) stuck: Option<Instant>,
    pub(super) signal: Option<(Instant, Signal)>,
}

fn is_within(time: Option<Instant>, limit: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < limit)
}

impl Life {
    /// The median of the measurements, which ignores a single late answer. Zero if there is none.
    pub(crate) fn round_trip(&self) -> Duration {
        let mut sorted = self.round_trips.unwrap_or_default();
        sorted.sort_unstable();
        sorted[1]
    }

    /// The round trip that a new connection must allow for.
    pub(super) fn round_trip_or_max(&self) -> Duration {
        if self.round_trips.is_some() { self.round_trip() } else { MAX_ROUND_TRIP }
    }

    /// Adds a measurement. The first on a connection replaces the earlier ones, because the path may be another.
    pub(super) fn measure(&mut self, round_trip: Duration, is_first: bool) {
        let [newest, older, _] = self.round_trips.filter(|_| !is_first).unwrap_or([round_trip; 3]);
        self.round_trips = Some([round_trip, newest, older]);
    }

    /// Records a failed attempt to connect. A peer that has answered since the failure shortly `before` is alive, and
    /// only its old connections work.
    pub(super) fn record_failed_dial(&mut self, before: Option<Instant>) {
        if is_within(before, 2 * patience(STUCK_TIMEOUT, self.round_trip())) && self.answered > before {
            self.stuck = Some(Instant::now());
        }
    }

    /// Whether the peer has answered within a time.
    pub(crate) fn has_answered(&self, within: Duration) -> bool {
        is_within(self.answered, within)
    }

    /// Whether requests fail to arrive. Each retry renews that.
    pub(crate) fn is_stuck(&self) -> bool {
        is_within(self.stuck, 2 * patience(STUCK_TIMEOUT, self.round_trip()))
    }

    /// The peer's last signal, unless it is outdated.
    pub(crate) fn signal(&self) -> Option<Signal> {
        let (at, signal) = self.signal?;
        is_within(Some(at), patience(STUCK_TIMEOUT, self.round_trip())).then_some(signal)
    }
}

/// The signs of life of all peers, by member ID.
#[derive(Default)]
pub(crate) struct Liveness(Mutex<BTreeMap<u64, Life>>);

impl Liveness {
    pub(crate) fn get(&self, member: u64) -> Life {
        self.0.lock().get(&member).copied().unwrap_or_default()
    }

    pub(super) fn update(&self, member: u64, change: impl FnOnce(&mut Life)) {
        change(self.0.lock().entry(member).or_default());
    }

    pub(super) fn record_answer(&self, member: u64) {
        self.update(member, |life| life.answered = Some(Instant::now()));
    }

    pub(crate) fn record_signal(&self, member: u64, signal: Signal) {
        self.update(member, |life| life.signal = Some((Instant::now(), signal)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_round_trip_follows_two_measurements_or_a_new_connection() {
        let mut life = Life::default();
        let table = [(5, true, 5), (900, false, 5), (6, false, 6), (800, false, 800), (2, true, 2)];
        for (measured, is_first, expect) in table {
            life.measure(Duration::from_millis(measured), is_first);
            assert_eq!(life.round_trip(), Duration::from_millis(expect), "after {measured}");
        }
    }
}

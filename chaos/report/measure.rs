//! Durations, percentiles, and the gaps between successes.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use serde::{Serialize, Serializer};

use crate::history::{ANCHOR, BALANCER, Call, History, ProbeTarget, SECOND, Time, seconds};

pub(super) const MILLISECOND: Time = SECOND / 1000;

/// A duration. It is serialized in milliseconds, and displayed in a unit that suits its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Elapsed(pub(super) Time);

impl Elapsed {
    fn milliseconds(self) -> f64 {
        self.0 as f64 / MILLISECOND as f64
    }
}

impl Serialize for Elapsed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_f64(self.milliseconds())
    }
}

impl fmt::Display for Elapsed {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.milliseconds() {
            milliseconds @ ..9.95 => write!(out, "{milliseconds:.1} ms"),
            milliseconds @ ..999.5 => write!(out, "{milliseconds:.0} ms"),
            _ => write!(out, "{:.1} s", seconds(self.0)),
        }
    }
}

/// A duration, or a dash if it was not measured.
pub(super) fn or_dash(duration: Option<Elapsed>) -> String {
    duration.map_or_else(|| "–".into(), |duration| duration.to_string())
}

/// A count with its noun, such as "1 fault" or "12 faults".
pub(super) fn counted(count: usize, noun: &str) -> String {
    format!("{} {noun}{}", grouped(count), if count == 1 { "" } else { "s" })
}

/// A count with commas between the thousands.
pub(super) fn grouped(count: usize) -> String {
    if count < 1000 { count.to_string() } else { format!("{},{:03}", grouped(count / 1000), count % 1000) }
}

/// The nearest-rank percentiles of some durations. They are `None` if `count` is 0.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Distribution {
    pub(super) count: usize,
    pub(super) p50: Option<Elapsed>,
    pub(super) p99: Option<Elapsed>,
    pub(super) max: Option<Elapsed>,
}

impl FromIterator<Elapsed> for Distribution {
    fn from_iter<I: IntoIterator<Item = Elapsed>>(durations: I) -> Self {
        let mut sorted = Vec::from_iter(durations);
        sorted.sort_unstable();
        let count = sorted.len();
        let percentile = |percent: usize| (count * percent).div_ceil(100).checked_sub(1).map(|at| sorted[at]);
        Self { count, p50: percentile(50), p99: percentile(99), max: percentile(100) }
    }
}

/// The latency of the calls that did not fail.
pub(super) fn latency<'a>(calls: impl IntoIterator<Item = &'a Call>) -> Distribution {
    let answered = calls.into_iter().filter(|call| call.failure().is_none());
    answered.map(|call| Elapsed(call.end.saturating_sub(call.start))).collect()
}

/// An activity whose interruptions are measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Gap {
    /// Acknowledged writes at any server.
    Write,
    /// The answers to each client of the load balancer. The longest gap of any counts.
    Client,
    Scheduler,
    Controllers,
    /// Requests to a load balancer address. Only a sandbox with Trireme has one.
    Address,
}

impl Gap {
    pub(super) const ALL: [Self; 5] =
        [Self::Write, Self::Client, Self::Scheduler, Self::Controllers, Self::Address];

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Write => "Write gap",
            Self::Client => "Client gap",
            Self::Scheduler => "Scheduler gap",
            Self::Controllers => "Controller gap",
            Self::Address => "Address gap",
        }
    }

    pub(super) fn successes(self, history: &History) -> Successes {
        let writes = history.calls.iter().filter(|call| call.is_write());
        let attempt = |call: &Call| (call.end, call.is_acknowledged_write());
        let probes = |subject| {
            let probes = history.probes.iter().filter(|probe| probe.subject == subject);
            Successes::new(probes.map(|probe| (probe.at, probe.failure.is_none())))
        };
        match self {
            Self::Write => Successes::new(writes.map(attempt)),
            Self::Client => Successes::of_clients(history),
            Self::Scheduler => probes(ProbeTarget::Scheduler),
            Self::Controllers => probes(ProbeTarget::Controllers),
            Self::Address => probes(ProbeTarget::Address),
        }
    }
}

/// For each client of an activity, the times at which it succeeded, in order.
///
/// The first and the last attempt are always included, so that an outage that never ends is measured too.
pub(super) struct Successes(Vec<Vec<Time>>);

impl Successes {
    fn of_clients(history: &History) -> Self {
        let balanced = || history.calls.iter().filter(|call| call.server == BALANCER);
        // The client that creates the anchor makes requests only before and after the run.
        let writes = balanced().filter(|call| call.is_write() && call.request.key() != Some(ANCHOR));
        let of_client = |client| {
            let calls = balanced().filter(|call| call.client == client);
            Self::new(calls.map(|call| (call.end, call.failure().is_none()))).0
        };
        Self(BTreeSet::from_iter(writes.map(|call| call.client)).into_iter().flat_map(of_client).collect())
    }

    /// Takes the time of each attempt and whether it succeeded, in any order.
    fn new(attempts: impl Iterator<Item = (Time, bool)>) -> Self {
        let mut attempts: Vec<_> = attempts.collect();
        attempts.sort_unstable();
        let bounds = |index| index == 0 || index + 1 == attempts.len();
        let kept = attempts.iter().enumerate().filter(|&(index, &(_, succeeded))| succeeded || bounds(index));
        Self(vec![kept.map(|(_, &(at, _))| at).collect()])
    }

    /// Among the gaps between consecutive successes that overlap `window`, returns the longest. The gap is
    /// not clipped to `window`.
    pub(super) fn longest_gap(&self, window: &Range<Time>) -> Option<Elapsed> {
        let overlapping = self.0.iter().flat_map(|times| {
            let first = times.partition_point(|&at| at <= window.start).saturating_sub(1);
            times[first..].windows(2).take_while(|pair| pair[0] < window.end)
        });
        overlapping.map(|pair| Elapsed(pair[1] - pair[0])).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_counts_in_full_if_it_overlaps_the_window() {
        let successes = Successes::new([100, 0, 10, 105].into_iter().map(|at| (at, true)));
        let gaps = [0..10, 5..11, 40..50, 99..200, 100..200, 105..200].map(|at| successes.longest_gap(&at));
        assert_eq!(gaps, [Some(10), Some(90), Some(90), Some(90), Some(5), None].map(|gap| gap.map(Elapsed)));
    }

    #[test]
    fn a_lucky_client_does_not_hide_the_gap_of_another() {
        assert_eq!(
            Successes(vec![vec![0, 10, 20, 30], vec![1, 29]]).longest_gap(&(5..25)),
            Some(Elapsed(28))
        );
    }

    #[test]
    fn an_outage_that_never_ends_lasts_until_the_last_attempt() {
        let successes = Successes::new([(0, true), (10, true), (20, false), (70, false)].into_iter());
        assert_eq!(successes.longest_gap(&(15..30)), Some(Elapsed(60)));
        assert_eq!(Successes::new([].into_iter()).longest_gap(&(15..30)), None);
    }

    #[test]
    fn percentiles_are_values_that_occurred() {
        let percentiles = |count| {
            let Distribution { p50, p99, max, .. } = (1..=count).rev().map(Elapsed).collect();
            [p50, p99, max].map(|value| value.map(|value| value.0))
        };
        assert_eq!(percentiles(200), [Some(100), Some(198), Some(200)]);
        assert_eq!(percentiles(1), [Some(1); 3]);
        assert_eq!(percentiles(0), [None; 3]);
    }

    #[test]
    fn numbers_are_formatted_for_reading() {
        let durations = [420, 9_960, 312_400, 999_600, 15_240_000].map(|time| Elapsed(time).to_string());
        assert_eq!(durations, ["0.4 ms", "10 ms", "312 ms", "1.0 s", "15.2 s"]);
        assert_eq!([1, 1_002_030].map(|count| counted(count, "call")), ["1 call", "1,002,030 calls"]);
    }
}

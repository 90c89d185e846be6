//! Tracks eviction thresholds over time: the pressure conditions, and the threshold that requires an eviction. Pure.
//!
//! Invariants:
//! - A condition stays True for the transition period after its last threshold was met.
//! - A soft threshold requires an eviction only after its grace period.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::config::thresholds::{Pressure, Signal, Threshold};

/// Available and total amount of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Observation {
    pub(super) free: u64,
    pub(super) total: u64,
}

/// Levels by signal; signals that could not be measured are missing.
pub(super) type Observations = BTreeMap<Signal, Observation>;

/// Result of a check.
#[derive(Debug, PartialEq)]
pub(super) struct Evaluation {
    /// Pressure conditions that are True.
    pub(super) pressures: BTreeSet<Pressure>,
    /// The threshold that requires an eviction now.
    pub(super) due: Option<Threshold>,
}

/// State between checks.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    /// Thresholds that were met at the last check, by index, with the time at which they were first met.
    met: BTreeMap<usize, Duration>,
    /// Time at which each pressure was last observed.
    last: BTreeMap<Pressure, Duration>,
}

impl Tracker {
    /// Evaluates the levels at a time of the monotonic clock.
    pub(super) fn check(
        &mut self,
        thresholds: &[Threshold],
        levels: &Observations,
        transition: Duration,
        now: Duration,
    ) -> Evaluation {
        let before = std::mem::take(&mut self.met);
        for (place, one) in thresholds.iter().enumerate() {
            let known = before.get(&place).copied();
            let is_met = |level: &Observation| one.is_met(level.free, level.total, known.is_some());
            if levels.get(&one.signal).is_some_and(is_met) {
                self.met.insert(place, known.unwrap_or(now));
                self.last.insert(one.signal.pressure(), now);
            }
        }
        self.last.retain(|_, last| *last == now || now.saturating_sub(*last) < transition);
        let due = self.met.iter().filter_map(|(place, since)| {
            let one = thresholds.get(*place)?;
            (now.saturating_sub(*since) >= one.grace.unwrap_or_default()).then_some(*one)
        });
        Evaluation {
            pressures: self.last.keys().copied().collect(),
            due: due.min_by_key(|one| (one.signal.pressure(), one.grace.is_some())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::thresholds::{Settings, Thresholds};

    #[test]
    fn pressure_is_set_at_once_and_cleared_after_the_transition_period() {
        let settings = Settings {
            hard: [("memory.available", "100"), ("nodefs.available", "10%")].into(),
            soft: [("memory.available", "200")].into(),
            graces: [("memory.available", "30s")].into(),
            reclaim: [("nodefs.available", "5%")].into(),
            merge: false,
        };
        let thresholds = Thresholds::new(&settings).unwrap().list(false);
        let mut tracker = Tracker::default();
        let (memory, disk) = (Pressure::Memory, Pressure::Disk);
        // Time in seconds, available memory and disk; then the expected conditions and the threshold that is due.
        for (second, free_memory, free_disk, pressures, due) in [
            (0, 300, 50, &[][..], None),
            (10, 150, 50, &[memory], None),
            (30, 150, 50, &[memory], None),
            (40, 150, 50, &[memory], Some((Signal::Memory, false))),
            (50, 90, 5, &[memory, disk], Some((Signal::Memory, true))),
            (60, 300, 12, &[memory, disk], Some((Signal::Nodefs, true))),
            (70, 300, 15, &[memory, disk], None),
            // The grace period starts again.
            (80, 150, 15, &[memory, disk], None),
            (90, 300, 15, &[memory, disk], None),
            (119, 300, 12, &[memory, disk], None),
            (120, 300, 12, &[memory], None),
            (140, 300, 12, &[], None),
        ] {
            let level = |free, total| Observation { free, total };
            let levels =
                [(Signal::Memory, level(free_memory, 1000)), (Signal::Nodefs, level(free_disk, 100))];
            let now = Duration::from_secs(second);
            let found = tracker.check(&thresholds, &levels.into(), Duration::from_secs(60), now);
            let acted = found.due.map(|one| (one.signal, one.grace.is_none()));
            assert_eq!((found.pressures, acted), (pressures.iter().copied().collect(), due), "at {second} s");
        }
        let found =
            tracker.check(&thresholds, &Observations::new(), Duration::ZERO, Duration::from_secs(141));
        assert_eq!(found, Evaluation { pressures: BTreeSet::new(), due: None }, "nothing measured");
    }
}

//! Computes the replica count that brings a metric to its target.
//!
//! Invariants:
//! - Pods without metrics never enlarge a change or reverse its direction.
//! - Arithmetic uses integers, so a rounding error never adds a replica.

use std::collections::{BTreeMap, BTreeSet};

/// How far the ratio of a value to its target may deviate from 1 without causing scaling.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerance {
    pub(super) down: f64,
    pub(super) up: f64,
}

/// A target's pods, grouped by the state of their metrics.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct PodGroups {
    /// Values in milli-units, by pod.
    pub(super) measured: BTreeMap<String, i64>,
    /// Pods that have not yet been ready.
    pub(super) unready: BTreeSet<String>,
    /// Pods without a value.
    pub(super) missing: BTreeSet<String>,
}

/// The target for the average over all pods.
#[derive(Clone, Debug)]
pub(super) enum Goal {
    /// A percentage of the requests, and each pod's request in milli-units.
    Utilization(i64, BTreeMap<String, i64>),
    /// An average value in milli-units.
    Average(i64),
}

/// The ratio of a value to its target.
#[derive(Clone, Copy, Debug)]
struct Ratio {
    value: i64,
    target: i64,
}

impl Ratio {
    fn new(value: i64, target: i64) -> Self {
        Self { value, target: target.max(1) }
    }

    fn is_tolerated(self, tolerance: Tolerance) -> bool {
        let ratio = self.value as f64 / self.target as f64;
        (1.0 - tolerance.down..=1.0 + tolerance.up).contains(&ratio)
    }

    /// The ratio times `count`, rounded up.
    fn of(self, count: usize) -> i32 {
        let (target, count) = (i128::from(self.target), i128::try_from(count).unwrap_or(i128::MAX));
        let product = i128::from(self.value).saturating_mul(count);
        i32::try_from(product.saturating_add(target - 1).div_euclid(target).max(i32::MIN.into()))
            .unwrap_or(i32::MAX)
    }
}

impl Goal {
    fn target(&self) -> i64 {
        match self {
            Self::Utilization(target, _) | Self::Average(target) => *target,
        }
    }

    /// Computes the pods' utilization or average value, in the same unit as the target. Returns `None` if
    /// that would divide by zero.
    pub(super) fn level(&self, measured: &BTreeMap<String, i64>) -> Option<i64> {
        let sum = |values: &mut dyn Iterator<Item = i64>| values.map(i128::from).sum::<i128>();
        let used = sum(&mut measured.values().copied());
        let level = match self {
            Self::Utilization(_, requests) => {
                let requested = sum(&mut measured.keys().filter_map(|pod| requests.get(pod).copied()));
                (used * 100).checked_div(requested)
            }
            Self::Average(_) => used.checked_div(i128::try_from(measured.len()).ok()?),
        };
        level.map(|level| i64::try_from(level).unwrap_or(i64::MAX))
    }

    /// The usage assumed for a pod without metrics during a scale-down.
    fn assumed(&self, pod: &str) -> i64 {
        match self {
            Self::Utilization(target, requests) => {
                let request = requests.get(pod).copied().unwrap_or_default();
                request.saturating_mul((*target).max(100)) / 100
            }
            Self::Average(target) => *target,
        }
    }
}

/// The replica count for a per-pod metric; `None` if the average is unknown.
pub(super) fn for_pods(current: i32, groups: &PodGroups, goal: &Goal, tolerance: Tolerance) -> Option<i32> {
    let ratio = Ratio::new(goal.level(&groups.measured)?, goal.target());
    let (grows, shrinks) = (ratio.value > ratio.target, ratio.value < ratio.target);
    if groups.missing.is_empty() && (groups.unready.is_empty() || !grows) {
        return Some(if ratio.is_tolerated(tolerance) { current } else { ratio.of(groups.measured.len()) });
    }
    let mut all = groups.measured.clone();
    if grows {
        all.extend(groups.missing.iter().chain(&groups.unready).map(|pod| (pod.clone(), 0)));
    } else if shrinks {
        all.extend(groups.missing.iter().map(|pod| (pod.clone(), goal.assumed(pod))));
    }
    let damped = Ratio::new(goal.level(&all)?, goal.target());
    let turned = (grows && damped.value < damped.target) || (shrinks && damped.value > damped.target);
    if turned || damped.is_tolerated(tolerance) {
        return Some(current);
    }
    let replicas = damped.of(all.len());
    Some(if grows { replicas.max(current) } else { replicas.min(current) })
}

/// The replica count for a metric with a `Value` target.
pub(super) fn for_value(current: i32, ready: usize, value: i64, target: i64, tolerance: Tolerance) -> i32 {
    let ratio = Ratio::new(value, target);
    match current {
        0 => ratio.of(1),
        // Without ready pods, the value does not show how many pods are needed.
        _ if ready == 0 || ratio.is_tolerated(tolerance) => current,
        _ => ratio.of(ready),
    }
}

/// The replica count for a metric with an `AverageValue` target, which divides one value among all pods.
pub(super) fn for_average_value(observed: i32, value: i64, target: i64, tolerance: Tolerance) -> i32 {
    let whole = Ratio::new(value, target.saturating_mul(observed.into()));
    if observed > 0 && whole.is_tolerated(tolerance) { observed } else { Ratio::new(value, target).of(1) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const USUAL: Tolerance = Tolerance { down: 0.1, up: 0.1 };

    /// Values of the measured pods, and the numbers of unready and missing pods. Each pod requests 1000.
    fn groups(measured: &[i64], unready: usize, missing: usize) -> (PodGroups, BTreeMap<String, i64>) {
        let names = |kind: &str, count: usize| (0..count).map(|n| format!("{kind}{n}")).collect();
        let measured = measured.iter().enumerate().map(|(n, value)| (format!("m{n}"), *value)).collect();
        let groups = PodGroups { measured, unready: names("u", unready), missing: names("x", missing) };
        let all = groups.measured.keys().chain(&groups.unready).chain(&groups.missing);
        let requests = all.map(|pod| (pod.clone(), 1000)).collect();
        (groups, requests)
    }

    #[test]
    fn utilization() {
        let check = |target: i64, measured: &[i64], (unready, missing): (usize, usize), expect: i32| {
            let (groups, requests) = groups(measured, unready, missing);
            let current = i32::try_from(requests.len()).unwrap();
            let goal = Goal::Utilization(target, requests);
            let got = for_pods(current, &groups, &goal, USUAL);
            assert_eq!(got, Some(expect), "{target}% of {measured:?}, {unready} unready, {missing} missing");
        };
        check(50, &[1000, 1000], (0, 0), 4);
        check(50, &[250, 250], (0, 0), 1);
        check(30, &[300, 500, 700], (0, 0), 5);
        check(100, &[100, 100, 100, 100, 100], (0, 0), 1);
        // Utilization is truncated to a whole percent before the tolerance applies.
        check(50, &[559, 559], (0, 0), 2);
        check(50, &[560, 560], (0, 0), 3);
        check(50, &[450, 450], (0, 0), 2);
        check(50, &[449, 449], (0, 0), 2);
        check(50, &[249, 449], (0, 0), 2);
        // In a scale-up, unready pods and pods without metrics count as using nothing.
        check(50, &[1000, 1000], (1, 0), 4);
        check(30, &[300, 500, 700], (1, 0), 5);
        check(50, &[1000], (1, 0), 2);
        check(50, &[800], (2, 0), 3);
        check(50, &[1000, 1000], (0, 1), 4);
        check(50, &[1000], (1, 1), 3);
        // In a scale-down, pods without metrics count as using their full request, and unready pods are
        // ignored.
        check(50, &[100, 100, 100], (0, 1), 3);
        check(50, &[100, 100], (0, 2), 4);
        check(50, &[100, 100, 100], (1, 0), 1);
        check(150, &[100, 100, 100, 100], (0, 1), 2);
        check(50, &[500], (0, 5), 6);
    }

    #[test]
    fn averages() {
        let check =
            |target: i64, measured: &[i64], (unready, missing): (usize, usize), expect: Option<i32>| {
                let (groups, requests) = groups(measured, unready, missing);
                let current = i32::try_from(requests.len()).unwrap();
                assert_eq!(
                    for_pods(current, &groups, &Goal::Average(target), USUAL),
                    expect,
                    "{target}: {measured:?}"
                );
            };
        check(15_000, &[20_000, 10_000, 30_000], (0, 0), Some(4));
        check(15_000, &[1_000, 1_000], (0, 0), Some(1));
        check(15_000, &[0, 0], (0, 0), Some(0));
        check(15_000, &[1_000, 1_000], (0, 1), Some(2));
        check(15_000, &[i64::MAX, i64::MAX], (0, 0), Some(i32::MAX));
        check(15_000, &[], (1, 1), None);
    }

    #[test]
    fn one_value() {
        let check = |current, ready, value, target, expect| {
            assert_eq!(for_value(current, ready, value, target, USUAL), expect, "{value} of {target}");
        };
        check(3, 3, 40_000, 20_000, 6);
        check(3, 2, 40_000, 20_000, 4);
        check(3, 0, 40_000, 20_000, 3);
        check(3, 3, 21_000, 20_000, 3);
        check(3, 3, 0, 20_000, 0);
        check(0, 0, 50_000, 20_000, 3);
        check(3, 3, i64::MAX, 1, i32::MAX);
        // In floating-point numbers this is a little more than seven.
        check(100, 100, 7, 100, 7);
        let check = |observed, value, target, expect| {
            assert_eq!(for_average_value(observed, value, target, USUAL), expect, "{value}, {target} each");
        };
        check(3, 86_000, 20_000, 5);
        check(3, 62_000, 20_000, 3);
        check(3, 10_000, 20_000, 1);
        check(0, 50_000, 20_000, 3);
    }

    #[test]
    fn tolerances_have_two_sides() {
        let check = |value, down, up, expect| {
            assert_eq!(for_value(10, 10, value, 100, Tolerance { down, up }), expect, "{value}");
        };
        check(104, 0.1, 0.05, 10);
        check(106, 0.1, 0.05, 11);
        check(91, 0.1, 0.05, 10);
        check(101, 0.0, 0.0, 11);
    }

    proptest! {
        /// Pods without metrics only ever move the result toward the current replica count.
        #[test]
        fn unready_and_missing_pods_never_reverse_the_scaling_direction(
            measured in prop::collection::vec(0_i64..5000, 1..8),
            (unready, missing, target) in (0_usize..4, 0_usize..4, 1_i64..200),
        ) {
            let (known, requests) = groups(&measured, unready, missing);
            let current = i32::try_from(requests.len()).unwrap();
            let goal = Goal::Utilization(target, requests);
            let level = goal.level(&known.measured).unwrap();
            let replicas = for_pods(current, &known, &goal, USUAL).unwrap();
            if level > target && unready + missing > 0 {
                prop_assert!(replicas >= current);
            }
            if level < target {
                prop_assert!(replicas <= current);
            }
        }
    }
}

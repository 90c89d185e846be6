//! Scaling behavior: limits how far and how fast a recommendation is applied.
//!
//! Invariants:
//! - The result is within `minReplicas` and `maxReplicas`.
//! - A scale-down never goes below the highest recommendation in the stabilization window.
//! - The change that a policy allows per period is never exceeded.

use std::{cmp::Ordering, collections::VecDeque, time::Duration};

use k8s_openapi::api::autoscaling::v2::{HPAScalingPolicy, HPAScalingRules};

/// History older than this is dropped; no stabilization window or policy period is longer.
const HISTORY_RETENTION: Duration = Duration::from_secs(3600);
/// After this long without a recommendation, stabilization restarts from the current replica count.
const MAX_RECOMMENDATION_GAP: Duration = Duration::from_secs(5 * 60);

/// Reason and message of a condition.
pub(super) type ConditionReason = (&'static str, &'static str);

const READY: ConditionReason = ("ReadyForNewScale", "recommended size matches current size");
const SCALE_DOWN_STABILIZED: ConditionReason = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);
const SCALE_UP_STABILIZED: ConditionReason = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const WITHIN_RANGE: ConditionReason =
    ("DesiredWithinRange", "the desired count is within the acceptable range");
const TOO_MANY_REPLICAS: ConditionReason =
    ("TooManyReplicas", "the desired replica count is more than the maximum replica count");
const TOO_FEW_REPLICAS: ConditionReason =
    ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const SCALE_UP_LIMIT: ConditionReason =
    ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const SCALE_DOWN_LIMIT: ConditionReason =
    ("ScaleDownLimit", "the desired replica count is decreasing faster than the maximum scale rate");

/// An autoscaler's replica limits and `spec.behavior`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules<'a> {
    pub(super) min: i32,
    pub(super) max: i32,
    pub(super) up: Option<&'a HPAScalingRules>,
    pub(super) down: Option<&'a HPAScalingRules>,
    /// The default stabilization window for scaling down.
    pub(super) window: Duration,
}

/// The replica count after stabilization and limits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Verdict {
    pub(super) replicas: i32,
    /// The AbleToScale condition: whether stabilization changed the result.
    pub(super) able: ConditionReason,
    /// The ScalingLimited condition: whether a limit applied, and which.
    pub(super) limited: (bool, ConditionReason),
}

impl Rules<'_> {
    /// If `current` is outside `min..=max`, returns the nearest limit and the reason for scaling to it. No
    /// metrics are needed in that case.
    pub(super) fn clamp_to_range(&self, current: i32) -> Option<(i32, &'static str)> {
        if current > self.max {
            Some((self.max, "Current number of replicas above Spec.MaxReplicas"))
        } else if current < self.min {
            Some((self.min, "Current number of replicas below Spec.MinReplicas"))
        } else {
            None
        }
    }

    fn windows(&self) -> (Duration, Duration) {
        let of = |rules: Option<&HPAScalingRules>| {
            let seconds = rules.and_then(|r| r.stabilization_window_seconds)?;
            Some(meta::time::seconds(seconds))
        };
        (of(self.up).unwrap_or_default(), of(self.down).unwrap_or(self.window))
    }
}

/// An autoscaler's recommendations and scale events, with the uptime of each.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    recommendations: VecDeque<(Duration, i32)>,
    /// Replicas added, or removed where negative.
    changes: VecDeque<(Duration, i32)>,
}

impl History {
    /// Records a recommendation, and applies stabilization and limits to it.
    pub(super) fn recommend(
        &mut self,
        rules: &Rules<'_>,
        current: i32,
        wanted: i32,
        now: Duration,
    ) -> Verdict {
        for past in [&mut self.recommendations, &mut self.changes] {
            past.retain(|(at, _)| now.saturating_sub(*at) < HISTORY_RETENTION);
        }
        if self.recommendations.back().is_none_or(|(at, _)| now.saturating_sub(*at) >= MAX_RECOMMENDATION_GAP)
        {
            // Earlier recommendations are unknown after a leader change or a long gap, so start from the
            // current count.
            self.recommendations.push_back((now, current));
        }
        self.recommendations.push_back((now, wanted));
        self.verdict(rules, current, wanted, now)
    }

    /// Remembers that replicas were added or removed.
    pub(super) fn scaled(&mut self, change: i32, now: Duration) {
        self.changes.push_back((now, change));
    }

    /// Removes the last change, because the scale request failed.
    pub(super) fn undo_last_scale(&mut self) {
        self.changes.pop_back();
    }

    fn verdict(&self, rules: &Rules<'_>, current: i32, wanted: i32, now: Duration) -> Verdict {
        let (up, down) = rules.windows();
        let recent =
            |window| self.recommendations.iter().filter(move |r| is_within(r, window, now)).map(|r| r.1);
        let lowest = recent(up).fold(wanted, i32::min);
        let highest = recent(down).fold(wanted, i32::max);
        let stable = current.max(lowest).min(highest);
        let able = if stable == wanted {
            READY
        } else if wanted >= current {
            SCALE_UP_STABILIZED
        } else {
            SCALE_DOWN_STABILIZED
        };
        let (limit, why) = self.limit(rules, current, stable, now);
        let limited = if limit == stable { (false, WITHIN_RANGE) } else { (true, why) };
        Verdict { replicas: limit, able, limited }
    }

    /// Returns the replica count nearest to `stable` that the scaling limits allow, and the reason to report
    /// if a limit applies.
    fn limit(&self, rules: &Rules<'_>, current: i32, stable: i32, now: Duration) -> (i32, ConditionReason) {
        match stable.cmp(&current) {
            Ordering::Equal => (current, WITHIN_RANGE),
            Ordering::Greater => {
                let most = match rules.up {
                    // A percentage of zero replicas would allow none.
                    Some(up) if up.select_policy.as_deref() != Some("Disabled") => {
                        self.policy_limit(up, 1, current, now).max(1)
                    }
                    Some(_) => current,
                    // Upstream's scale-up limit for autoscalers without `spec.behavior`.
                    None => current.saturating_mul(2).max(4),
                };
                let most = most.max(current);
                let (most, why) =
                    if rules.max > most { (most, SCALE_UP_LIMIT) } else { (rules.max, TOO_MANY_REPLICAS) };
                (stable.min(most), why)
            }
            Ordering::Less => {
                let least = rules.down.map_or(i32::MIN, |down| self.policy_limit(down, -1, current, now));
                let least = least.min(current);
                let (least, why) =
                    if rules.min < least { (least, SCALE_DOWN_LIMIT) } else { (rules.min, TOO_FEW_REPLICAS) };
                (stable.max(least), why)
            }
        }
    }

    /// Returns the highest (`direction` 1) or lowest (`direction` -1) replica count that the policies allow.
    fn policy_limit(&self, rules: &HPAScalingRules, direction: i64, current: i32, now: Duration) -> i32 {
        let select = rules.select_policy.as_deref().unwrap_or("Max");
        if select == "Disabled" {
            return current;
        }
        let each = rules.policies.iter().flatten().map(|policy| {
            let start = i64::from(current) - self.changed(policy, now);
            // Kubernetes rounds the step up, in both directions.
            let step = match policy.type_.as_str() {
                "Percent" => (start * i64::from(policy.value) + 99).div_euclid(100),
                _ => i64::from(policy.value),
            };
            direction * start + step
        });
        let far = if select == "Min" { each.min() } else { each.max() };
        let farthest = if direction > 0 { i32::MAX } else { i32::MIN };
        far.map_or(farthest, |far| i32::try_from(direction * far).unwrap_or(farthest))
    }

    /// By how much the replicas changed in a policy's period.
    fn changed(&self, policy: &HPAScalingPolicy, now: Duration) -> i64 {
        let period = meta::time::seconds(policy.period_seconds);
        self.changes.iter().filter(|c| is_within(c, period, now)).map(|c| i64::from(c.1)).sum()
    }
}

fn is_within((at, _): &(Duration, i32), window: Duration, now: Duration) -> bool {
    now.saturating_sub(*at) < window
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn rules(value: Value) -> HPAScalingRules {
        serde_json::from_value(value).unwrap()
    }

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    /// Runs through `(time, wanted, expected replicas, reason)`, from `current` replicas between 1 and 100.
    fn check(up: Value, down: Value, mut current: i32, steps: &[(u64, i32, i32, &str)]) {
        let mut history = History::default();
        let (up, down) = ((!up.is_null()).then(|| rules(up)), (!down.is_null()).then(|| rules(down)));
        let rules = Rules { min: 1, max: 100, up: up.as_ref(), down: down.as_ref(), window: seconds(300) };
        for (at, wanted, expect, why) in steps {
            let now = seconds(1000 + at);
            let verdict = history.recommend(&rules, current, *wanted, now);
            let reason = if verdict.limited.0 { verdict.limited.1.0 } else { verdict.able.0 };
            assert_eq!((verdict.replicas, reason), (*expect, *why), "at {at}, wanted {wanted} of {current}");
            if verdict.replicas != current {
                history.scaled(verdict.replicas - current, now);
                current = verdict.replicas;
            }
        }
    }

    #[test]
    fn without_behavior() {
        let (ready, limit) = ("ReadyForNewScale", "ScaleUpLimit");
        // Scale-up is immediate, at most to double or to 4. Scale-down waits for five minutes without a
        // higher recommendation.
        check(
            json!(null),
            json!(null),
            1,
            &[
                (0, 50, 4, limit),
                (15, 50, 8, limit),
                (30, 10, 10, ready),
                (45, 2, 10, "ScaleDownStabilized"),
                (314, 2, 10, "ScaleDownStabilized"),
                (330, 2, 2, ready),
                (345, 0, 2, "ScaleDownStabilized"),
                (600, 0, 2, "ScaleDownStabilized"),
                (645, 0, 1, "TooFewReplicas"),
            ],
        );
        check(json!(null), json!(null), 60, &[(0, 500, 100, "TooManyReplicas")]);
        // A new leader has no history, so it does not scale down at first.
        let held = "ScaleDownStabilized";
        check(json!(null), json!(null), 9, &[(0, 1, 9, held), (200, 1, 9, held), (300, 1, 1, ready)]);
    }

    #[test]
    fn stabilization_restarts_after_a_gap_in_recommendations() {
        check(
            json!(null),
            json!(null),
            9,
            &[(0, 9, 9, "ReadyForNewScale"), (900, 1, 9, "ScaleDownStabilized")],
        );
    }

    /// The examples of Kubernetes' documentation.
    #[test]
    fn policies_for_removing() {
        let policies = |select: &str| {
            json!({"stabilizationWindowSeconds": 0, "selectPolicy": select, "policies": [
                {"type": "Pods", "value": 4, "periodSeconds": 60}, {"type": "Percent", "value": 10, "periodSeconds": 60}]})
        };
        let limit = "ScaleDownLimit";
        let steps = [(0, 10, 72, limit), (15, 10, 72, limit), (60, 10, 64, limit), (120, 10, 57, limit)];
        check(json!(null), policies("Max"), 80, &steps);
        check(json!(null), policies("Max"), 20, &[(0, 1, 16, limit), (60, 1, 12, limit)]);
        check(json!(null), policies("Min"), 80, &[(0, 10, 76, limit), (60, 10, 72, limit)]);
        check(json!(null), policies("Disabled"), 80, &[(0, 10, 80, limit), (900, 10, 80, limit)]);
    }

    #[test]
    fn policies_for_adding() {
        let usual = json!({"stabilizationWindowSeconds": 0, "selectPolicy": "Max", "policies": [
            {"type": "Pods", "value": 4, "periodSeconds": 15}, {"type": "Percent", "value": 100, "periodSeconds": 15}]});
        let limit = "ScaleUpLimit";
        check(
            usual,
            json!(null),
            1,
            &[(0, 99, 5, limit), (5, 99, 5, limit), (15, 99, 10, limit), (30, 99, 20, limit)],
        );
        let slow = json!({"stabilizationWindowSeconds": 60, "policies": [{"type": "Pods", "value": 1, "periodSeconds": 60}]});
        let steps = [
            (0, 5, 1, "ScaleUpStabilized"),
            (30, 9, 1, "ScaleUpStabilized"),
            (60, 9, 2, limit),
            (75, 9, 2, limit),
            (120, 9, 3, limit),
        ];
        check(slow, json!(null), 1, &steps);
    }

    #[test]
    fn outside_of_the_range() {
        let rules = Rules { min: 2, max: 5, up: None, down: None, window: Duration::ZERO };
        let check =
            |current, expect: Option<i32>| assert_eq!(rules.clamp_to_range(current).map(|o| o.0), expect);
        check(1, Some(2));
        check(9, Some(5));
        check(2, None);
        check(5, None);
    }

    fn any_rules() -> impl Strategy<Value = Option<HPAScalingRules>> {
        let policy = (any::<bool>(), 1..=i32::MAX, 1..=1800).prop_map(|(percent, value, period)| {
            let type_ = if percent { "Percent" } else { "Pods" };
            HPAScalingPolicy {
                type_: type_.into(),
                value: if value % 2 == 0 { value } else { value % 9 + 1 },
                period_seconds: period,
            }
        });
        let select = prop::option::of(prop::sample::select(vec!["Max", "Min", "Disabled"]));
        let window = prop::option::of(0..=3600);
        let rules = (prop::collection::vec(policy, 0..3), select, window);
        prop::option::of(rules.prop_map(|(policies, select, window)| HPAScalingRules {
            policies: Some(policies),
            select_policy: select.map(Into::into),
            stabilization_window_seconds: window,
            tolerance: None,
        }))
    }

    proptest! {
        #[test]
        fn recommendations_stay_within_limits(
            (min, max) in (1..50, 0..50).prop_map(|(min, more)| (min, min + more)),
            (up, down) in (any_rules(), any_rules()),
            start in 0..100,
            steps in prop::collection::vec((1_u64..400, prop_oneof![0..120, Just(i32::MAX)]), 1..60),
        ) {
            let rules = Rules { min, max, up: up.as_ref(), down: down.as_ref(), window: seconds(300) };
            let (mut history, mut current, mut now) = (History::default(), min + start % (max - min + 1), seconds(0));
            let mut wishes: Vec<(Duration, i32)> = Vec::new();
            for (later, wanted) in steps {
                now += seconds(later);
                wishes.push((now, wanted));
                let next = history.recommend(&rules, current, wanted, now).replicas;
                prop_assert!((min..=max).contains(&next), "{next} is not within {min} and {max}");
                if next < current {
                    let window = rules.windows().1;
                    let highest = wishes.iter().filter(|w| is_within(w, window, now)).map(|w| w.1).max();
                    prop_assert!(highest.is_none_or(|highest| next >= highest.min(max)), "{next} after {wishes:?}");
                }
                history.scaled(next - current, now);
                current = next;
            }
        }
    }
}

//! Order and grace periods of pods at a node shutdown. Pods of lower priority terminate first, and no pod gets longer
//! than its group's period. Pure.

use std::time::Duration;

use meta::rules::placement::CRITICAL_PRIORITY;
use serde::{Deserialize, Serialize};

/// An entry of `shutdownGracePeriodByPodPriority`: for pods from this priority up to the next entry's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Group {
    /// Lowest priority of the group.
    pub priority: i32,
    /// Time for all pods of the group to terminate.
    pub shutdown_grace_period_seconds: u64,
}

/// Groups by ascending priority; empty if graceful shutdown is disabled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Groups(Vec<Group>);

impl Groups {
    /// From `shutdownGracePeriod` and `shutdownGracePeriodCriticalPods`, or from `shutdownGracePeriodByPodPriority`.
    ///
    /// # Errors
    /// When both are set, or a period is invalid.
    pub fn new(all: Duration, critical: Duration, by_priority: &[Group]) -> Result<Self, String> {
        let second = Duration::from_secs(1);
        for (field, value) in [("shutdownGracePeriod", all), ("shutdownGracePeriodCriticalPods", critical)] {
            if !value.is_zero() && value < second {
                return Err(format!("{field}: {value:?} is less than a second"));
            }
        }
        if critical > all {
            return Err(format!(
                "shutdownGracePeriodCriticalPods: {critical:?} is more than shutdownGracePeriod, of which it is a part"
            ));
        }
        if !by_priority.is_empty() && !all.is_zero() {
            return Err("shutdownGracePeriodByPodPriority and shutdownGracePeriod exclude each other".into());
        }
        let mut groups = by_priority.to_vec();
        if !all.is_zero() {
            let group = |priority, period: Duration| Group {
                priority,
                shutdown_grace_period_seconds: period.as_secs(),
            };
            groups = vec![group(0, all - critical), group(CRITICAL_PRIORITY, critical)];
        }
        groups.sort_by_key(|group| group.priority);
        Ok(Self(groups))
    }

    /// Longest duration of a shutdown.
    #[must_use]
    pub fn total(&self) -> Duration {
        Duration::from_secs(self.0.iter().map(|group| group.shutdown_grace_period_seconds).sum())
    }

    /// Groups of pods with their periods, in the order of termination.
    pub(crate) fn group_pods<T>(
        &self,
        pods: Vec<T>,
        priority: impl Fn(&T) -> i32,
    ) -> Vec<(Duration, Vec<T>)> {
        let period = |group: &Group| Duration::from_secs(group.shutdown_grace_period_seconds);
        let mut all: Vec<(Duration, Vec<T>)> =
            self.0.iter().map(|group| (period(group), Vec::new())).collect();
        for pod in pods {
            let above = self.0.partition_point(|group| group.priority <= priority(&pod));
            // Pods below the lowest priority belong to the first group.
            if let Some((_, group)) = all.get_mut(above.saturating_sub(1)) {
                group.push(pod);
            }
        }
        all.retain(|(_, pods)| !pods.is_empty());
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lower_priorities_terminate_first() {
        let seconds = Duration::from_secs;
        let group =
            |priority, shutdown_grace_period_seconds| Group { priority, shutdown_grace_period_seconds };
        let check = |all, critical, by_priority: &[Group], expect: &[(u64, &[i32])]| {
            let groups = Groups::new(seconds(all), seconds(critical), by_priority).unwrap();
            let divided = groups.group_pods(vec![0, -5, 2_000_000_000, 1000, 99], |priority| *priority);
            let divided: Vec<_> =
                divided.iter().map(|(period, pods)| (period.as_secs(), &pods[..])).collect();
            assert_eq!(divided, expect);
        };
        check(30, 10, &[], &[(20, &[0, -5, 1000, 99]), (10, &[2_000_000_000])]);
        check(
            0,
            0,
            &[group(100, 60), group(0, 5), group(1_000_000, 7)],
            &[(5, &[0, -5, 99]), (60, &[1000]), (7, &[2_000_000_000])],
        );
        check(0, 0, &[group(10, 9)], &[(9, &[0, -5, 2_000_000_000, 1000, 99])]);
        check(0, 0, &[], &[]);
        assert_eq!(Groups::new(seconds(30), seconds(10), &[]).unwrap().total(), seconds(30));
    }

    #[test]
    fn contradictions_are_errors() {
        let seconds = Duration::from_secs;
        let group = Group { priority: 0, shutdown_grace_period_seconds: 1 };
        assert!(Groups::new(seconds(10), seconds(11), &[]).unwrap_err().contains("is a part"));
        assert!(Groups::new(seconds(10), seconds(5), &[group]).unwrap_err().contains("exclude each other"));
        assert!(
            Groups::new(Duration::from_millis(10), seconds(0), &[])
                .unwrap_err()
                .contains("less than a second")
        );
    }
}

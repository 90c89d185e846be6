//! Moves leadership to the voter that would commit fastest, such as one in the site with the majority.
//!
//! Invariant: the gain must be large and must last, so leadership never moves back and forth.

use super::node::Node;
use crate::mvcc::command::{Alarm, AlarmKind};
use std::time::Duration;
use tokio::time::sleep_until;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of successive checks in which the same voter must be faster.
const STEADY_CHECKS: u32 = 30;
/// A smaller gain is not worth the pause of a transfer.
const MIN_GAIN: Duration = Duration::from_millis(10);

/// Never returns.
pub(super) async fn watch(node: &Node) {
    let local = &node.local;
    let mut streaks = Vec::new();
    loop {
        sleep_until(local.next_tick(POLL_INTERVAL)).await;
        let Some(own) = local.pace().commit.filter(|_| local.leads()) else {
            streaks.clear();
            continue;
        };
        let commit = |id| Some((id, local.life(id).signal().filter(|signal| !signal.is_reluctant)?.commit?));
        streaks = advance(&streaks, own, local.voters().into_iter().filter_map(commit));
        let Some(&(best, _)) = streaks.iter().find(|(_, checks)| *checks >= STEADY_CHECKS) else { continue };
        streaks.clear();
        let alarm = Alarm { kind: AlarmKind::DiskFull, member: best };
        let has_space = local.machine.with_state(move |state| !state.alarms.contains(&alarm)).await;
        if has_space.unwrap_or(false) {
            node.yield_leadership("another member commits faster", |id| id == best).await;
        }
    }
}

/// The voters that are much faster than `own`, fastest first, each with the number of checks in which it has been so.
fn advance(
    streaks: &[(u64, u32)],
    own: Duration,
    commits: impl Iterator<Item = (u64, Duration)>,
) -> Vec<(u64, u32)> {
    let mut faster = Vec::from_iter(commits.filter(|(_, commit)| *commit * 3 / 2 + MIN_GAIN < own));
    faster.sort_by_key(|(_, commit)| *commit);
    let streak = |id| streaks.iter().find(|(known, _)| *known == id).map_or(0, |(_, checks)| *checks);
    faster.into_iter().map(|(id, _)| (id, streak(id) + 1)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_and_unbroken_gain_counts() {
        let check = |streaks: &[(u64, u32)], own, commits: [u64; 2], expect: &[(u64, u32)]| {
            let commits = (1..).zip(commits.map(Duration::from_millis));
            assert_eq!(advance(streaks, Duration::from_millis(own), commits), expect);
        };
        check(&[], 9, [1, 2], &[]);
        check(&[], 150, [140, 100], &[]);
        check(&[], 150, [5, 3], &[(2, 1), (1, 1)]);
        check(&[(2, 7), (1, 7)], 150, [5, 150], &[(1, 8)]);
    }
}

//! Compacts early when the history approaches the quota, and clears the alarms that members of 1.0.0 have raised.
//!
//! Any member does both, because the leader may be of that release. `services/quota.rs` refuses writes.

use crate::{
    consensus::{node::Node, state_machine::Space},
    flags::{Config, Retention},
    mvcc::command::{Alarm, AlarmKind, Command},
};
use std::time::Duration;
use tokio::time::{sleep, sleep_until};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time that watchers get to read the history that the leader is about to compact.
const LEADER_DELAY: Duration = Duration::from_millis(500);
/// A follower waits longer, so that it proposes nothing if the leader does.
const FOLLOWER_DELAY: Duration = Duration::from_secs(3);

/// The bytes of history to keep, if a compaction is due. History may fill the store to three quarters of the quota.
/// It may always take one quarter, so that lists and watches can finish in a full store too.
fn history_to_keep(space: Space, quota: u64) -> Option<u64> {
    let limit = (quota / 4 * 3).saturating_sub(space.live).max(quota / 4);
    (space.history > limit).then_some(limit / 2)
}

/// Watches the state's size. Never returns.
pub(super) async fn watch(config: &Config, node: &Node) {
    let mut was_full = false;
    loop {
        sleep_until(node.local.next_tick(CHECK_INTERVAL)).await;
        let space = node.local.machine.space();
        let used = space.used(config.retention);
        let is_full = used >= config.quota;
        if is_full && !was_full {
            let why = "the data fill --quota-backend-bytes: writes that add data are refused";
            tracing::error!(
                used,
                quota = config.quota,
                "{why} until keys are deleted or the quota is raised"
            );
        } else if was_full && !is_full {
            tracing::info!(used, quota = config.quota, "the data fit --quota-backend-bytes again");
        }
        was_full = is_full;
        clear_stored_alarms(node).await;
        if config.retention != Retention::Off
            && let Some(keep) = history_to_keep(space, config.quota)
        {
            compact(node, keep).await;
        }
    }
}

/// Compacts all but `keep` bytes of history, unless another compaction comes first.
async fn compact(node: &Node, keep: u64) {
    let machine = &node.local.machine;
    let planned =
        machine.with_state(move |state| (state.compacted, state.index.usage.revision_keeping(keep)));
    let Ok((before, Some(revision))) = planned.await else { return };
    sleep(if node.leader() == Some(node.local.id) { LEADER_DELAY } else { FOLLOWER_DELAY }).await;
    if !machine.with_state(move |state| state.compacted == before).await.unwrap_or(false) {
        return;
    }
    match node.propose(Command::Compact(revision)).await.map(|outcome| outcome.result) {
        Ok(Ok(_)) => tracing::info!(revision, "the history approaches the quota: compacted early"),
        // The next check tries again.
        other => tracing::debug!(?other, revision, "could not compact early"),
    }
}

/// Clears the members' `NoSpace` alarms in the state, which stop all puts. An alarm that a client has raised under
/// an ID of its own stays.
async fn clear_stored_alarms(node: &Node) {
    let machine = &node.local.machine;
    let stored = machine.with_state(|state| {
        let alarms = state.alarms.iter().filter(|alarm| alarm.kind == AlarmKind::NoSpace);
        alarms
            .map(|alarm| (*alarm, state.members.contains_key(&alarm.member)))
            .collect::<Vec<(Alarm, bool)>>()
    });
    for (alarm, is_member) in stored.await.unwrap_or_default() {
        if (is_member || machine.is_removed(alarm.member))
            && node.propose(Command::Alarm { alarm, raise: false }).await.is_ok()
        {
            let member = format!("{:x}", alarm.member);
            tracing::info!(member, "cleared a stored alarm NOSPACE: the data in use decide instead");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_gets_the_space_that_live_data_leave() {
        let check = |live, history, expect| {
            let space = Space { live, history, discarded: 0 };
            assert_eq!(history_to_keep(space, 1000), expect, "{space:?}");
        };
        check(0, 750, None);
        check(0, 751, Some(375));
        check(350, 400, None);
        check(350, 401, Some(200));
        check(1000, 250, None);
        check(5000, 251, Some(125));
    }
}

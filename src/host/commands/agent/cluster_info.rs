//! Wakes the agent when cluster-info changes.

use std::convert::Infallible;

use cluster::info::{self, ClusterInfo};
use host_config::components::Role;
use kube::Client;
use tokio::sync::Notify;

use super::POLL_INTERVAL;

/// Notifies `changed` of each version that needs a sync. `last` outlasts the client, which may miss a change.
pub(super) async fn watch(
    client: &Client,
    role: Role,
    last: &mut Option<ClusterInfo>,
    changed: &Notify,
) -> Infallible {
    loop {
        let take = |info| {
            if needs_sync(role, last, info) {
                changed.notify_one();
            }
        };
        info::watch(client, take).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Compares a version with the one `seen` before, which it replaces.
fn needs_sync(role: Role, seen: &mut Option<ClusterInfo>, info: Option<ClusterInfo>) -> bool {
    let Some(info) = info else {
        // A repair counts the generations from 0.
        if let Some(last) = seen {
            last.generation = 0;
        }
        return false;
    };
    let Some(mut last) = seen.replace(info.clone()) else { return false };
    // Only a worker that waits for its turn looks at the turns, or each would wake all workers.
    if role == Role::Worker {
        last.turns.clone_from(&info.turns);
    }
    // An earlier generation is that of a backup, which the restore is about to replace.
    last != info && info.generation >= last.generation
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_backup_nor_the_turn_of_another_host_wakes_a_worker() {
        let last =
            ClusterInfo { generation: 5, ..ClusterInfo::new("https://api.test", "", &Default::default()) };
        let wakes = |edit: fn(&mut ClusterInfo)| {
            let mut info = last.clone();
            edit(&mut info);
            [Role::Master, Role::Worker]
                .map(|role| needs_sync(role, &mut Some(last.clone()), Some(info.clone())))
        };
        assert_eq!(wakes(|_| {}), [false; 2]);
        assert_eq!(wakes(|info| info.generation = 6), [true; 2]);
        assert_eq!(wakes(|info| info.masters.push([10, 0, 0, 2].into())), [true; 2]);
        assert_eq!(wakes(|info| info.generation = 4), [false; 2]);
        assert_eq!(wakes(|info| info.turns.push("other".into())), [true, false]);
    }

    #[test]
    fn a_repair_is_not_taken_for_a_backup() {
        let info = |endpoint| ClusterInfo::new(endpoint, "", &Default::default());
        let mut seen = Some(ClusterInfo { generation: 5, ..info("https://old.test") });
        assert!(!needs_sync(Role::Worker, &mut seen, None));
        assert!(needs_sync(Role::Worker, &mut seen, Some(info("https://new.test"))));
    }
}

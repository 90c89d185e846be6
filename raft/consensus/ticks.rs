//! Turns openraft's timer off while no election can be due. It fires five times per heartbeat, which would be a third of an
//! idle member's wake-ups. Its only other job is the leader's heartbeat, which is sent from here.
//!
//! Invariant: the timer runs again at most two and a half heartbeats after the last contact with a leader. That is
//! never later than the end of the leader's lease, after which the election timeout only begins.

use super::local::Local;
use openraft::{ServerState, async_runtime::watch::WatchReceiver};
use tokio::time::sleep_until;

/// Never returns.
pub(super) async fn run(local: &Local) {
    loop {
        sleep_until(local.next_tick(local.heartbeat())).await;
        let is_leader = local.raft.metrics().borrow_watched().state == ServerState::Leader;
        local.raft.runtime_config().tick(!is_leader && !local.hears_leader());
        if is_leader {
            // This fails only while the member is stopping.
            let _ = local.raft.trigger().heartbeat().await;
        }
    }
}

//! Keeps a slow member from leading while others are healthy, and avoids elections when all are slow.
//!
//! - A member whose disk has stalled, or whose timers fire late for lack of CPU time, campaigns late.
//! - A leader whose disk stalls yields to a peer that acknowledges entries during the stall. When all disks stall, as
//!   on one machine, it stays. It also stays while it lacks CPU time, because its writes may only seem to stall.
//! - A witness campaigns late too. It must be able to win, because it may be the only survivor with the latest entries.

use super::node::Node;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Watches the disk and the timers. All limits are multiples of `election`, the election timeout. Never returns.
pub(super) async fn watch(node: &Node, election: Duration) {
    let (local, disk) = (&node.local, &node.local.disk_latency);
    disk.set_threshold(election / 2);
    let (mut noted, mut starved_until) = (None, Instant::now());
    loop {
        let due = local.next_tick(POLL_INTERVAL);
        sleep_until(due).await;
        if due.elapsed() > election / 4 {
            starved_until = Instant::now() + election * 10;
        }
        let is_starved = Instant::now() < starved_until;
        let is_slow = is_starved || disk.is_slow() || local.is_witness;
        local.raft.runtime_config().elect(!is_slow || local.since_leader_contact() > election * 3);
        if local.is_witness && node.leader() == Some(local.id) && local.successor(|_| true).is_some() {
            node.yield_leadership("this member is a witness", |_| true).await;
        }
        if is_starved || !(disk.stalls() && node.leader() == Some(local.id)) {
            noted = None;
            continue;
        }
        let Some((_, at)) = local.successor(|_| true) else { continue };
        if at > disk.durable().max(*noted.get_or_insert(at)) {
            node.yield_leadership("the disk stalls", |_| true).await;
        }
    }
}

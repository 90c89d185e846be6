//! Measures the cluster's pace, and keeps a slow member from leading while others are healthy.
//!
//! - A member campaigns late if its disk is much slower than the others', if its timers fire late for lack of CPU
//!   time, or if its large packets are lost.
//! - A leader whose disk stalls yields to a peer that acknowledges entries during the stall. When all disks stall, as
//!   on one machine, it stays. It also stays while it lacks CPU time, because its writes may only seem to stall.
//! - A witness campaigns late too. It must be able to win, because it may be the only survivor with the latest entries.

use super::{
    local::Local,
    node::Node,
    pace::{Pace, PeerSpeed},
};
use crate::network::liveness::Life;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Watches the peers, the disk and the timers. Never returns.
pub(super) async fn measure(local: &Local) {
    let disk = &local.disk_latency;
    let mut starved_until = Instant::now();
    loop {
        let voters = local.voters();
        let lives = Vec::from_iter(voters.iter().filter(|id| **id != local.id).map(|id| local.life(*id)));
        let speeds = Vec::from_iter(lives.iter().filter_map(speed));
        let leader_commit = local.followed().and_then(|leader| local.life(leader).signal()?.commit);
        let pace = Pace { leader_commit, ..local.pace().measured(voters.len(), disk.sync_time(), &speeds) };
        disk.set_threshold(pace.slow_sync());
        local.update(|status| {
            status.pace = pace;
            status.is_starved = Instant::now() < starved_until;
            status.is_stuck = lives.iter().filter(|life| life.is_stuck()).count() * 2 >= voters.len().max(1);
        });
        let due = local.next_tick(POLL_INTERVAL);
        sleep_until(due).await;
        if due.elapsed() > pace.election / 4 {
            starved_until = Instant::now() + pace.election * 10;
        }
    }
}

/// A peer that gets no entries syncs nothing, and would seem to be the fastest.
fn speed(life: &Life) -> Option<PeerSpeed> {
    let signal = life.signal().filter(|_| !life.is_stuck())?;
    Some(PeerSpeed { round_trip: life.round_trip(), sync: signal.sync })
}

/// Transfers leadership while this member is a witness or its disk stalls. Never returns.
pub(super) async fn yield_while_slow(node: &Node) {
    let (local, disk) = (&node.local, &node.local.disk_latency);
    let mut noted = None;
    loop {
        sleep_until(local.next_tick(POLL_INTERVAL)).await;
        let leads = node.leader() == Some(local.id);
        if local.is_witness && leads && local.successor(|_| true).is_some() {
            node.yield_leadership("this member is a witness", |_| true).await;
        }
        if local.status().is_starved || !(disk.stalls() && leads) {
            noted = None;
            continue;
        }
        let Some((_, at)) = local.successor(|_| true) else { continue };
        if at > disk.durable().max(*noted.get_or_insert(at)) {
            node.yield_leadership("the disk stalls", |_| true).await;
        }
    }
}

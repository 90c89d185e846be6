//! The leader's check of its own authority, and its Raft heartbeats.
//!
//! Invariants:
//! - A leader that cannot commit stops claiming to lead, so that its remaining followers can elect another.
//! - Signals keep the followers from campaigning. Heartbeats are sent only while they have something to tell.

use super::{
    acks::is_quorum,
    local::{Authority, Local},
    pace::Pace,
};
use crate::{
    network::liveness::Life,
    types::{LogId, Vote},
    work::mutant,
};
use openraft::{
    ReadPolicy,
    errors::{LinearizableReadError, RaftError},
    raft::VoteRequest,
};
use std::{pin::pin, time::Duration};
use tokio::time::{Instant, sleep_until};

/// The longest time between two heartbeats. They renew openraft's lease, without which it accepts no write.
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The ID of no member.
const NOBODY: u64 = 0;

/// Never returns.
pub(super) async fn run(local: &Local) {
    let mut last_heartbeat = Instant::now();
    let mut transfer_begun = Instant::now();
    loop {
        sleep_until(local.next_tick(local.heartbeat())).await;
        if !local.is_leader() {
            local.set_authority(Authority::Full);
            transfer_begun = Instant::now();
            continue;
        }
        let authority = check(local).await;
        local.set_authority(authority);
        let pace = local.pace();
        if authority != Authority::Transferring {
            transfer_begun = Instant::now();
        } else if transfer_begun.elapsed() > 2 * (pace.leader_timeout() + pace.round())
            && !mutant!(TransfersForEver)
        {
            step_down(local).await;
        }
        if authority == Authority::Full
            && (last_heartbeat.elapsed() > MAX_HEARTBEAT_INTERVAL || has_news(local))
        {
            last_heartbeat = Instant::now();
            // This fails only while the member is stopping.
            let _ = local.raft.trigger().heartbeat().await;
        }
    }
}

/// Ends a transfer that nobody has taken up. With its timers off, openraft does not, and a leader cannot campaign,
/// although it may be the only member that reaches a majority. So it votes for nobody in the next term, with a log that
/// no real one exceeds.
async fn step_down(local: &Local) {
    tracing::warn!("no member has taken the leadership over: stepping down");
    let own = local.vote();
    let vote = Vote::new(own.leader_id.term + 1, NOBODY);
    let last_log_id = Some(LogId::new(vote.leader_id, 0));
    let request = VoteRequest { vote, last_log_id, leadership_transfer_from: Some(own) };
    // This fails only while the member is stopping.
    let _ = local.raft.vote(request).await;
}

async fn check(local: &Local) -> Authority {
    // openraft answers this at once, unless it waits for this member's disk.
    let mut probe = pin!(local.raft.get_read_linearizer(ReadPolicy::LeaseRead));
    let answer = tokio::select! {
        biased;
        answer = &mut probe => answer,
        () = local.wait(|pace| pace.allow(pace.election)) => {
            local.set_authority(Authority::Lost);
            probe.await
        }
    };
    if !has_majority(local) && !mutant!(LeadsWithoutQuorum) {
        Authority::Lost
    } else if matches!(answer, Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)))) {
        Authority::Transferring
    } else {
        Authority::Full
    }
}

fn has_majority(local: &Local) -> bool {
    let (vote, pace) = (local.vote(), local.pace());
    let counts = |id| id == local.id || can_acknowledge(&local.life(id), vote, &pace);
    is_quorum(local.membership().get_joint_config(), counts)
}

/// Whether a peer would acknowledge an entry of the leader with this vote.
fn can_acknowledge(life: &Life, vote: Vote, pace: &Pace) -> bool {
    let objects = life.signal().is_some_and(|signal| signal.vote > vote || signal.stall > pace.hung_sync());
    life.has_answered(pace.leader_timeout()) && !life.is_stuck() && !objects
}

/// Whether a read waits for a confirmation, or a peer may not know the leader or the commit index.
fn has_news(local: &Local) -> bool {
    let own = local.signal();
    let is_informed = |id: u64| id == local.id || knows(&local.life(id), own.vote, own.applied);
    local.peers.acks.is_awaited() || !local.membership().nodes().all(|(id, _)| is_informed(*id))
}

fn knows(life: &Life, vote: Vote, applied: Option<LogId>) -> bool {
    life.signal().is_some_and(|signal| signal.vote == vote && signal.applied >= applied)
}

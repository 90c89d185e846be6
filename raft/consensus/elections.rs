//! When a member campaigns, and for whom it votes. openraft's own timers and leases are fixed, so they are set out
//! of reach (`run/bootstrap.rs`), and these follow the cluster's pace instead.
//!
//! Invariants:
//! - A vote is granted only by openraft, by Raft's rules. This module only refuses more.
//! - No read depends on a lease, so a wrong timer costs an election but no data.

use super::{local::Local, pace::Pace};
use crate::types::TypeConfig;
use openraft::{
    errors::RaftError,
    raft::{TransferLeaderRequest, VoteRequest, VoteResponse},
};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The wait grows with each failed election, up to this number of them.
const MAX_FAILURES: u32 = 3;

type Ballot = Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>>;

/// The times since the events that hold a campaign back.
#[derive(Clone, Copy, Debug)]
struct Timer {
    /// Since this member last heard a leader, or led.
    silence: Duration,
    /// Since it last campaigned or granted a pre-vote or a vote, or its vote changed.
    quiet: Duration,
    /// The elections that it has begun since there was a leader.
    failures: u32,
    /// A random number below 1, which keeps members from campaigning together.
    draw: f64,
    /// Whether it leaves the election to the others at first.
    is_reluctant: bool,
}

impl Timer {
    /// The time until the next campaign. In a fast cluster, the first comes within `--election-timeout`.
    fn remaining(&self, pace: &Pace) -> Duration {
        let wait = pace.election.mul_f64(0.3 + 0.2 * self.draw) + pace.round().mul_f64(self.draw);
        let after_leader =
            if self.is_reluctant { 3 * (pace.leader_timeout() + pace.round()) } else { pace.lease() + wait };
        let after_election = (wait + pace.round()) * (1 + self.failures.min(MAX_FAILURES));
        after_leader.saturating_sub(self.silence).max(after_election.saturating_sub(self.quiet))
    }
}

/// Campaigns whenever there has been no leader for too long. Never returns.
pub(super) async fn run(local: &Local) {
    let (mut led, mut stirred) = (Instant::now(), Instant::now());
    let (mut vote, mut failures, mut draw) = (local.vote(), 0, rand::random());
    loop {
        let current = local.vote();
        if current != vote {
            (vote, stirred, draw) = (current, Instant::now(), rand::random());
            failures += u32::from(vote.leader_id.node_id == local.id);
        }
        if local.is_leader() || !local.has_joined() {
            led = Instant::now();
        }
        if local.is_leader() || local.hears_leader() {
            failures = 0;
            local.update(|status| status.endorsed = None);
        }
        let silence = local.since_leader_contact().min(led.elapsed());
        let status = local.status();
        let quiet =
            status.endorsed.max(status.voted).map_or(stirred, |granted| granted.max(stirred)).elapsed();
        let timer = Timer { silence, quiet, failures, draw, is_reluctant: local.is_reluctant() };
        let remaining = timer.remaining(&local.pace());
        if remaining.is_zero() {
            campaign(local).await;
            local.update(|status| status.endorsed = None);
            (stirred, draw) = (Instant::now(), rand::random());
        } else {
            sleep_until(local.next_tick(local.heartbeat()).min(Instant::now() + remaining)).await;
        }
    }
}

/// Starts a pre-vote, and an election if a majority grants it. Does nothing on a leader or a learner.
pub(crate) async fn campaign(local: &Local) {
    // These calls fail only while this member is stopping.
    if let Some(leader) = local.followed() {
        // A transfer to another member only ends openraft's lease, during which it starts no pre-vote.
        let _ =
            local.raft.handle_transfer_leader(TransferLeaderRequest::new(local.vote(), leader, None)).await;
    }
    let _ = local.raft.trigger().elect(true).await;
}

/// Whether an election in which this member has voted may still be under way.
pub(crate) fn awaits_result(local: &Local) -> bool {
    local.status().voted.is_some_and(|voted| voted.elapsed() < local.pace().round())
}

/// Answers a pre-vote. If it is granted, this member leaves the candidate the time for its election. It does so only
/// once between its own campaigns, because it may be the only member that can win.
pub(super) async fn pre_vote(local: &Local, request: VoteRequest<TypeConfig>) -> Ballot {
    if local.leads() || local.holds_lease() || local.peers.lacks_committed(&request) {
        return Ok(VoteResponse::new(local.vote(), None, false));
    }
    // openraft's verdict includes its lease, so only the facts of its answer count.
    let own = local.raft.pre_vote(request.clone()).await?;
    let vote_granted = request.last_log_id >= own.last_log_id && request.vote >= own.vote;
    if vote_granted {
        local.update(|status| _ = status.endorsed.get_or_insert_with(Instant::now));
    }
    Ok(VoteResponse { vote_granted, ..own })
}

/// Answers a vote. A live leader is no reason to refuse: the candidate has passed a pre-vote and raised its term, so it
/// deposes that leader anyway, and a refusal would only cost another election.
pub(super) async fn vote(local: &Local, request: VoteRequest<TypeConfig>) -> Ballot {
    if local.peers.lacks_committed(&request) {
        return Ok(VoteResponse::new(local.vote(), None, false));
    }
    // A vote shows only after its sync. A campaign that began meanwhile would depose the member that it has elected.
    let earlier = local.status().voted;
    let arrived = Some(Instant::now());
    local.update(|status| status.voted = arrived);
    let reply = vote_despite_lease(local, &request).await;
    if !reply.as_ref().is_ok_and(|reply| reply.vote_granted) && local.status().voted == arrived {
        local.update(|status| status.voted = earlier);
    }
    #[cfg(test)]
    crate::sim::observer::voted(local.id, &reply);
    reply
}

/// openraft ignores its lease for a request that names its present vote. [`Local::vote`] lacks one that is being synced,
/// which the refusal then shows.
async fn vote_despite_lease(local: &Local, request: &VoteRequest<TypeConfig>) -> Ballot {
    let mut present = local.vote();
    loop {
        let reply =
            local.raft.vote(VoteRequest { leadership_transfer_from: Some(present), ..*request }).await?;
        if reply.vote_granted || reply.vote == present {
            return Ok(reply);
        }
        present = reply.vote;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_follows_the_pace_and_the_failures() {
        let millis = Duration::from_millis;
        let fast = Pace::new(millis(100), millis(1000));
        let far = Pace { round_trip: millis(1000), ..fast };
        let slow = Pace { own_sync: millis(1000), ..fast };
        let heard =
            Timer { silence: millis(0), quiet: Duration::MAX, failures: 0, draw: 0.0, is_reluctant: false };
        let voted = Timer { silence: Duration::MAX, quiet: millis(0), ..heard };
        let table = [
            (heard, fast, 800),
            (Timer { draw: 1.0, ..heard }, fast, 1000),
            (Timer { silence: millis(900), ..heard }, fast, 0),
            (Timer { is_reluctant: true, ..heard }, fast, 3000),
            (heard, far, 2800),
            (voted, fast, 300),
            (voted, far, 2300),
            (voted, slow, 3300),
            (Timer { failures: 1, ..voted }, fast, 600),
            (Timer { failures: 99, ..voted }, fast, 1200),
        ];
        for (timer, pace, expect) in table {
            assert_eq!(timer.remaining(&pace), millis(expect), "{timer:?} {pace:?}");
        }
    }
}

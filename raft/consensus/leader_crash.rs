//! Fast failover: when the leader's process or host dies, an election starts without waiting for the election
//! timeout.
//!
//! Invariants:
//! - An election starts early only on the word of the leader's kernel, which answers also for a slow or paused
//!   process: it refuses connections, or it is silent. A slow or paused leader is left to the election timeout.
//! - Silence needs a majority: a member that alone is cut off from the leader loses its pre-vote.
//! - The usual voting rules apply, so a false alarm costs an election but no data.

use crate::{
    consensus::{applier::Raft, elections, local::Local, pace::Pace},
    network::{peers::Peers, transport::Transport},
    types::Vote,
};
use openraft::{async_runtime::watch::WatchReceiver, raft::TransferLeaderRequest};
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How many times the leader's port is probed. A dying process closes its connections before its listener,
/// which may still accept for a while on a busy machine. The pause between probes doubles, up to half a
/// second in total.
const MAX_PROBES: u32 = 7;
const INITIAL_BACKOFF: Duration = Duration::from_millis(4);
/// Delay between the surviving members' campaigns, to avoid a split vote.
const CAMPAIGN_STAGGER: Duration = Duration::from_millis(60);
/// If there is still no leader, a member campaigns once more, at least this many [`CAMPAIGN_STAGGER`]s later.
const RETRY_STAGGERS: u32 = 3;
/// The time for the other members to notice the same silence.
const SILENCE_SKEW: Duration = Duration::from_millis(10);

/// Called when an inbound connection from `peer` closes. Starts an election if `peer` led and has died.
pub(crate) async fn connection_ended(local: Arc<Local>, transport: Arc<Transport>, peer: u64) {
    let Some(vote) = leader_vote(&local.raft, peer) else { return };
    let Some(url) = local.url(peer) else { return };
    if !is_dead(&transport, &url, local.life(peer).round_trip()).await {
        return;
    }
    doubt(&local, vote);
    let turn = campaign_rank(&local, peer);
    sleep(CAMPAIGN_STAGGER * turn).await;
    // Another member, or the handler of another closed connection, may have started an election by now.
    if leader_vote(&local.raft, peer).as_ref() != Some(&vote) || !stands(&local) {
        return;
    }
    tracing::info!(leader = format!("{peer:x}"), "the leader's process has died: starting an election");
    let inherit = TransferLeaderRequest::new(vote, local.id, None);
    // This fails only while the member is stopping.
    let _ = local.raft.handle_transfer_leader(inherit).await;
    // On a busy machine two members may campaign at once and reject each other: one has already voted, the
    // other has the longer log.
    local.wait(|pace| CAMPAIGN_STAGGER * (RETRY_STAGGERS + turn) + pace.round()).await;
    if local.is_leaderless() && stands(&local) {
        elections::campaign(&local).await;
    }
}

/// Watches each leader that this member follows for the silence of its host. Never returns.
pub(crate) async fn watch_host(local: &Local, peers: &Peers) {
    loop {
        sleep_until(local.next_tick(local.heartbeat())).await;
        let leader = local.raft.metrics().borrow_watched().current_leader.filter(|id| *id != local.id);
        let Some((leader, url)) = leader.and_then(|id| Some((id, local.url(id)?))) else { continue };
        if let Some(vote) = wait_for_silence(local, &peers.transport, leader, &url).await {
            tracing::info!(
                leader = format!("{leader:x}"),
                "the leader's host is silent: asking for an election"
            );
            if campaign_with_others(local, leader, vote).await {
                // The requests that were forwarded to it would wait for the connection's own timeout.
                peers.get(leader, &url).forward.close();
            }
        }
    }
}

/// Returns the leader's vote once a heartbeat is overdue and its host has ignored a connection. Returns `None` if
/// there is another leader first.
async fn wait_for_silence(local: &Local, transport: &Transport, leader: u64, url: &str) -> Option<Vote> {
    let (vote, start) = (leader_vote(&local.raft, leader)?, Instant::now());
    // A host that has never answered is not judged, and a distant one gets more time.
    let round_trip = || local.life(leader).round_trip();
    transport.probe(url, round_trip()).await.ok()?;
    let patience = local.heartbeat() + 2 * start.elapsed();
    while leader_vote(&local.raft, leader) == Some(vote) {
        if local.hears_leader() {
            sleep(local.heartbeat_overdue().saturating_sub(local.since_leader_contact())).await;
        } else if timeout(patience.max(2 * round_trip()), transport.probe(url, round_trip())).await.is_ok() {
            sleep(local.heartbeat()).await;
        } else if !local.hears_leader() {
            return leader_vote(&local.raft, leader).filter(|current| *current == vote);
        }
    }
    None
}

/// Gives up the leader's lease, and campaigns with a pre-vote, which only members that have done the same grant.
/// Returns whether another leader was elected.
async fn campaign_with_others(local: &Local, leader: u64, vote: Vote) -> bool {
    doubt(local, vote);
    let mut changes = local.raft.server_metrics();
    let mut replaced = pin!(async {
        while changes.borrow_watched().current_leader.is_none_or(|current| current == leader) {
            changes.changed().await.ok()?;
        }
        Some(())
    });
    let turn = campaign_rank(local, leader);
    for attempt in 0..RETRY_STAGGERS {
        let pause = |pace: &Pace| match attempt {
            0 => (CAMPAIGN_STAGGER + pace.round()) * turn + SILENCE_SKEW,
            _ => CAMPAIGN_STAGGER * RETRY_STAGGERS + pace.round(),
        };
        tokio::select! {
            _ = &mut replaced => return true,
            () = local.wait(pause) => {}
        }
        if !local.hears_leader() && stands(local) {
            elections::campaign(local).await;
        }
    }
    false
}

/// Ends the lease of the leader with this vote, until it is heard again.
fn doubt(local: &Local, vote: Vote) {
    local
        .update(|status| status.contact.is_in_doubt |= status.contact.vote.is_none_or(|heard| heard <= vote));
}

fn stands(local: &Local) -> bool {
    local.voters().contains(&local.id) && !local.disk_latency.is_slow()
}

/// The current vote, if this member regards `peer` as the leader.
fn leader_vote(raft: &Raft, peer: u64) -> Option<Vote> {
    let metrics = raft.metrics().borrow_watched().clone();
    (metrics.current_leader == Some(peer)).then_some(metrics.vote)
}

/// Whether the peer's port refuses connections. A timeout proves nothing.
async fn is_dead(transport: &Transport, url: &str, round_trip: Duration) -> bool {
    for pause in (0..MAX_PROBES).map(|tried| INITIAL_BACKOFF * 2_u32.pow(tried)) {
        match transport.probe(url, round_trip).await {
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => return true,
            Err(_) => return false,
            Ok(()) => sleep(pause).await,
        }
    }
    false
}

/// The number of surviving voters that campaign before this member. A witness waits until all have tried.
fn campaign_rank(local: &Local, dead: u64) -> u32 {
    let is_before = |id: &u64| *id != dead && (*id < local.id || local.is_witness);
    let before = u32::try_from(local.voters().into_iter().filter(is_before).count()).unwrap_or(u32::MAX);
    if local.is_witness { before.saturating_add(RETRY_STAGGERS) } else { before }
}

//! Requests that this member executes itself, for its clients and its peers, mostly as the leader.
//!
//! Invariants: a refusal says whether anything was proposed; a lease is renewed only after a quorum has
//! confirmed this member's leadership. `node.rs` finds the leader and forwards requests to it.

use crate::{
    consensus::{applier::Raft, contact::Contact, elections, pace::Pace, state_machine::StateMachine},
    identity::Identity,
    mvcc::{
        command::{Batch, Commands, Fault},
        lease::{Deadlines, Grant},
        sums,
    },
    network::{
        liveness::Life,
        messages::{Refusal, Reply, Request},
        peers::Peers,
    },
    storage::disk_latency::DiskLatency,
    types::{TypeConfig, Vote},
    work::{self, mutant},
};
use openraft::{
    ServerState,
    async_runtime::watch::WatchReceiver,
    errors::{ClientWriteError, RaftError},
};
use platform::threads;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// How long a request for a hash waits for its entry.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// How far a member leads while openraft regards it as the leader.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Authority {
    Full,
    /// It has asked another member to take over, and accepts no more writes.
    Transferring,
    /// It cannot commit, for lack of a majority or because it waits for its disk.
    Lost,
}

/// The findings of a member's periodic checks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Status {
    pub(super) pace: Pace,
    pub(super) authority: Authority,
    pub(super) contact: Contact,
    /// When the member first granted a pre-vote, since it has heard a leader or campaigned.
    pub(super) endorsed: Option<Instant>,
    /// When the request arrived for the last vote that the member has granted, or is still writing to its disk.
    pub(super) voted: Option<Instant>,
    /// The member's timers have fired late, for lack of CPU time.
    pub(super) is_starved: bool,
    /// The member's requests do not reach a majority, although its signals do.
    pub(super) is_stuck: bool,
}

pub(crate) struct Local {
    /// The member ID.
    pub(crate) id: u64,
    /// The cluster ID.
    pub(crate) cluster: u64,
    /// Hash of the cluster token.
    pub(crate) token: u64,
    pub(crate) raft: Raft,
    pub(crate) machine: Arc<StateMachine>,
    pub(super) peers: Peers,
    pub(crate) disk_latency: Arc<DiskLatency>,
    /// `--witness`.
    pub(crate) is_witness: bool,
    /// Cancelled when a leader's log contradicts this member's committed entries.
    pub(crate) forked: CancellationToken,
    deadlines: Mutex<Deadlines>,
    started: Instant,
    status: Mutex<Status>,
    joined: AtomicBool,
}

impl Local {
    pub(crate) fn new(
        identity: &Identity,
        raft: Raft,
        machine: Arc<StateMachine>,
        peers: &Peers,
        disk_latency: Arc<DiskLatency>,
        pace: Pace,
    ) -> Self {
        let status = Status {
            pace,
            authority: Authority::Full,
            contact: Contact::now(None),
            endorsed: None,
            voted: None,
            is_starved: false,
            is_stuck: false,
        };
        Self {
            id: identity.id,
            cluster: identity.cluster,
            token: identity.token,
            raft,
            machine,
            peers: peers.clone(),
            disk_latency,
            is_witness: false,
            forked: CancellationToken::new(),
            deadlines: Mutex::default(),
            started: Instant::now(),
            status: Mutex::new(status),
            joined: AtomicBool::new(false),
        }
    }

    pub(crate) fn with_witness(self, is_witness: bool) -> Self {
        Self { is_witness, ..self }
    }

    /// Whether the startup check with the peers has passed. Until then this member refuses their requests,
    /// because it may have lost votes or entries that it acknowledged.
    pub(crate) fn has_joined(&self) -> bool {
        self.joined.load(Ordering::Acquire)
    }

    /// Records that the startup check has passed.
    pub(crate) fn join(&self) {
        self.joined.store(true, Ordering::Release);
    }

    pub(super) fn status(&self) -> Status {
        *self.status.lock()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.status.lock());
    }

    pub(crate) fn pace(&self) -> Pace {
        self.status().pace
    }

    /// Waits for a time that depends on the pace, and longer if the pace slows meanwhile.
    pub(crate) async fn wait(&self, length: impl Fn(&Pace) -> Duration) {
        let begun = Instant::now();
        while let Some(remaining) =
            length(&self.pace()).checked_sub(begun.elapsed()).filter(|time| !time.is_zero())
        {
            sleep(remaining.min(self.heartbeat())).await;
        }
    }

    /// A peer's signs of life.
    pub(crate) fn life(&self, member: u64) -> Life {
        self.peers.transport.liveness.get(member)
    }

    /// The vote on this member's disk.
    pub(super) fn vote(&self) -> Vote {
        self.raft.metrics().borrow_watched().vote
    }

    /// Whether openraft regards this member as the leader.
    pub(super) fn is_leader(&self) -> bool {
        self.raft.metrics().borrow_watched().state == ServerState::Leader
    }

    /// Whether this member is the leader and can commit.
    pub(super) fn leads(&self) -> bool {
        self.is_leader() && self.status().authority == Authority::Full
    }

    pub(super) fn set_authority(&self, authority: Authority) {
        self.update(|status| status.authority = authority);
    }

    /// The other member that openraft regards as the leader.
    pub(super) fn followed(&self) -> Option<u64> {
        self.raft.metrics().borrow_watched().current_leader.filter(|leader| *leader != self.id)
    }

    /// Whether another member would probably be a better leader.
    pub(super) fn is_reluctant(&self) -> bool {
        let status = self.status();
        self.is_witness || status.is_starved || status.is_stuck || self.disk_latency.is_slow()
    }

    /// Whether this member has heard a leader so recently that it refuses pre-votes.
    pub(super) fn holds_lease(&self) -> bool {
        let status = self.status();
        !self.is_leader() && status.contact.holds_lease(self.vote(), status.pace.lease())
    }

    /// Whether openraft knows of no leader.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.raft.metrics().borrow_watched().current_leader.is_none()
    }

    /// Time since the last contact with the leader, or since startup if there was none.
    pub(crate) fn since_leader_contact(&self) -> Duration {
        self.status().contact.at.elapsed()
    }

    /// The next multiple of `period` since the start. Timers that use this fire together, and wake their thread once.
    pub(crate) fn next_tick(&self, period: Duration) -> Instant {
        let ticks = self.started.elapsed().as_millis() / period.as_millis().max(1) + 1;
        self.started + period.mul_f64(ticks as f64)
    }

    /// `--heartbeat-interval`.
    pub(crate) fn heartbeat(&self) -> Duration {
        self.pace().heartbeat
    }

    /// The time without contact after which the leader's signal is overdue.
    pub(crate) fn heartbeat_overdue(&self) -> Duration {
        self.heartbeat() * 3 / 2
    }

    /// Whether a leader's last signal has arrived.
    pub(crate) fn hears_leader(&self) -> bool {
        self.status().contact.vote.is_some() && self.since_leader_contact() < self.heartbeat_overdue()
    }

    /// Records a sign of life from the leader with this vote, unless it was deposed or signals that it cannot commit.
    /// Such a leader still sends the entries or the snapshot that this member lacks.
    pub(super) fn record_leader_contact(&self, vote: Vote) {
        let signal = self.life(vote.leader_id.node_id).signal();
        let has_resigned = signal.is_some_and(|signal| signal.vote == vote && !signal.leads);
        if vote >= self.vote() && (!has_resigned || mutant!(FollowsSender)) {
            self.update(|status| status.contact = Contact::now(Some(vote)));
        }
    }

    /// Records that a part of an append or a snapshot has arrived from a member.
    pub(crate) fn record_bytes_from(&self, member: u64) {
        if self.followed() == Some(member) {
            self.record_leader_contact(self.vote());
        }
    }

    /// The lease expiry times, which only the leader tracks.
    pub(crate) fn deadlines(&self) -> MutexGuard<'_, Deadlines> {
        self.deadlines.lock()
    }

    /// Handles a request of another member.
    pub(crate) async fn answer(&self, request: Request) -> Reply {
        match request {
            Request::Append(append) => {
                let named =
                    append.prev_log_id.into_iter().chain(append.entries.iter().map(|entry| entry.log_id));
                if let Some(refusal) = self.refuse_fork(append.vote, named, append.leader_commit) {
                    return refusal;
                }
                self.record_leader_contact(append.vote);
                self.peers.record_committed(append.leader_commit);
                self.raft
                    .append_entries(append)
                    .await
                    .map_or_else(|e| failed(&e), |result| Reply::Append(result.into()))
            }
            Request::Vote(vote) => elections::vote(self, vote).await.map_or_else(|e| failed(&e), Reply::Vote),
            Request::PreVote(vote) => {
                elections::pre_vote(self, vote).await.map_or_else(|e| failed(&e), Reply::Vote)
            }
            Request::Ping if self.disk_latency.is_slow() => stalls(),
            Request::Ping if self.is_witness => {
                Reply::Refused(Refusal::Failed("this member is a witness".into()))
            }
            Request::Ping => Reply::Done,
            Request::Transfer(transfer)
                if *transfer.to_node_id() == self.id && self.disk_latency.is_slow() =>
            {
                stalls()
            }
            Request::Transfer(transfer) => {
                self.raft.handle_transfer_leader(transfer).await.map_or_else(|e| failed(&e), Reply::Transfer)
            }
            // Reject undecodable proposals before they reach the log.
            Request::Propose(commands) if commands.open().is_err() => {
                Reply::Refused(Refusal::Failed("this member cannot decode the commands".into()))
            }
            Request::Propose(commands) => self.propose(commands).await,
            Request::ReadIndex => self.read_index().await.map_or_else(Reply::Refused, Reply::ReadIndex),
            Request::KeepAlive(id) => self.keep_alive(id).await,
            Request::TimeToLive(id) => self.time_to_live(id).await,
            Request::Change(change) => self.change(change).await,
            // An unconfirmed copy has no vote, or the sender of its snapshot would have two.
            Request::Sums if self.machine.copy_mark.is_set() => {
                Reply::Sums { format: sums::FORMAT, sums: Vec::new() }
            }
            Request::Sums => {
                let sums = self.machine.with_state(|state| state.sums.kept()).await;
                sums.map_or_else(|error| failed(&error), |sums| Reply::Sums { format: sums::FORMAT, sums })
            }
            Request::Hash { index, revision } => self.hash(index, revision).await,
            _ => Reply::Refused(Refusal::Failed("unexpected request".into())),
        }
    }

    async fn hash(&self, index: u64, revision: i64) -> Reply {
        if timeout(self.pace().allow(APPLY_TIMEOUT), self.machine.wait_applied(index)).await.is_err() {
            return failed(&"this member has not applied that entry yet");
        }
        let machine = self.machine.clone();
        let answer = move || match (machine.hash(revision), machine.copy_mark.is_set()) {
            (Ok(Ok((hash, ..))), is_copy) => Reply::Hash { hash: Some(hash), is_copy },
            (Ok(Err(Fault::FutureRevision)), is_copy) => Reply::Hash { hash: None, is_copy },
            (Ok(Err(_)), _) => failed(&"that revision is compacted"),
            (Err(error), _) => failed(&error),
        };
        threads::blocking(answer).await.unwrap_or_else(|error| failed(&error))
    }

    /// Looks up a lease after confirming leadership: only the leader may decide on leases.
    async fn grant(&self, lease: i64) -> Result<Grant, Refusal> {
        self.confirm().await?;
        let grant =
            self.machine.with_state(move |state| state.leases.get(&lease).map(|lease| lease.grant)).await;
        grant.map_err(|error| Refusal::Failed(error.to_string()))?.ok_or(Refusal::LeaseNotFound)
    }

    /// Proposes commands here, as one entry of the log, if this member leads.
    pub(crate) async fn propose(&self, commands: Commands) -> Reply {
        if self.status().authority == Authority::Lost {
            return Reply::Refused(Refusal::NotLeader);
        }
        match self.raft.client_write(Batch { time: work::now(), commands }).await {
            Ok(written) => Reply::Proposed { index: written.log_id.index, outcomes: written.data },
            Err(error) => Reply::Refused(write_refusal(&error)),
        }
    }

    /// As [`Local::linearizable`], and also requires that this member has started to track lease expiry.
    pub(crate) async fn confirm(&self) -> Result<(), Refusal> {
        self.linearizable().await?;
        if self.deadlines().leading() { Ok(()) } else { Err(Refusal::NotLeader) }
    }

    /// Renews a lease, if this member leads and the lease has not expired.
    pub(crate) async fn keep_alive(&self, id: i64) -> Reply {
        let grant = match self.grant(id).await {
            Ok(grant) => grant,
            Err(refusal) => return Reply::Refused(refusal),
        };
        if !self.deadlines().renew(id, grant, Instant::now()) {
            return Reply::Refused(Refusal::LeaseNotFound);
        }
        Reply::Lease { remaining: grant.ttl, granted: grant.ttl }
    }

    /// How long a lease has left, if this member leads.
    pub(crate) async fn time_to_live(&self, id: i64) -> Reply {
        let grant = match self.grant(id).await {
            Ok(grant) => grant,
            Err(refusal) => return Reply::Refused(refusal),
        };
        let remaining = self.deadlines().remaining(id, grant, Instant::now());
        Reply::Lease { remaining, granted: grant.ttl }
    }
}

fn write_refusal(error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Refusal {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => Refusal::NotLeader,
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => Refusal::Unknown,
        RaftError::APIError(other) => Refusal::Failed(other.to_string()),
        // Raft stopped: the proposal may still be in the log.
        RaftError::Fatal(_) => Refusal::Unknown,
    }
}

/// The reply of a member whose disk is too slow for it to lead.
fn stalls() -> Reply {
    Reply::Refused(Refusal::Failed("this member's disk stalls".into()))
}

fn failed(error: &dyn std::fmt::Display) -> Reply {
    Reply::Refused(Refusal::Failed(error.to_string()))
}

//! Requests that this member executes itself, for its clients and its peers, mostly as the leader.
//!
//! Invariants: a refusal says whether anything was proposed; a lease is renewed only after a quorum has
//! confirmed this member's leadership. `node.rs` finds the leader and forwards requests to it.

use crate::{
    consensus::{applier::Raft, state_machine::StateMachine},
    identity::Identity,
    mvcc::{
        command::{Batch, Commands, Fault},
        lease::{Deadlines, Grant},
        sums,
    },
    network::{
        messages::{Refusal, Reply, Request},
        peers::Peers,
    },
    storage::disk_latency::DiskLatency,
    types::TypeConfig,
    work::{self, mutant},
};
use openraft::{
    ReadPolicy,
    async_runtime::watch::WatchReceiver,
    errors::{ClientWriteError, RaftError},
    raft::{AppendEntriesResponse, VoteResponse},
};
use platform::threads;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};

/// How long a majority may take to confirm that this member leads.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a request for a hash waits for its entry.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Local {
    /// The member ID.
    pub(crate) id: u64,
    /// The cluster ID.
    pub(crate) cluster: u64,
    /// Hash of the cluster token.
    pub(crate) token: u64,
    pub(crate) raft: Raft,
    pub(crate) machine: Arc<StateMachine>,
    peers: Peers,
    pub(crate) disk_latency: Arc<DiskLatency>,
    /// `--witness`.
    pub(crate) is_witness: bool,
    deadlines: Mutex<Deadlines>,
    started: Instant,
    /// Time of the last contact with the leader, in milliseconds since `started`.
    contact: AtomicU64,
    joined: AtomicBool,
}

impl Local {
    pub(crate) fn new(
        identity: &Identity,
        raft: Raft,
        machine: Arc<StateMachine>,
        peers: &Peers,
        disk_latency: Arc<DiskLatency>,
    ) -> Self {
        Self {
            id: identity.id,
            cluster: identity.cluster,
            token: identity.token,
            raft,
            machine,
            peers: peers.clone(),
            disk_latency,
            is_witness: false,
            deadlines: Mutex::default(),
            started: Instant::now(),
            contact: AtomicU64::new(0),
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

    /// Whether openraft knows of no leader.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.raft.metrics().borrow_watched().current_leader.is_none()
    }

    /// Time since the last contact with the leader, or since startup if there was none.
    pub(crate) fn since_leader_contact(&self) -> Duration {
        let heard = Duration::from_millis(self.contact.load(Ordering::Relaxed));
        self.started.elapsed().saturating_sub(heard)
    }

    /// The next multiple of `period` since the start. Timers that use this fire together, and wake their thread once.
    pub(crate) fn next_tick(&self, period: Duration) -> Instant {
        let ticks = self.started.elapsed().as_millis() / period.as_millis().max(1) + 1;
        self.started + period.mul_f64(ticks as f64)
    }

    /// `--heartbeat-interval`.
    pub(crate) fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.raft.config().heartbeat_interval)
    }

    /// The time without contact after which a heartbeat is overdue.
    pub(crate) fn heartbeat_overdue(&self) -> Duration {
        self.heartbeat() * 3 / 2
    }

    /// Whether a leader's last heartbeat has arrived.
    pub(crate) fn hears_leader(&self) -> bool {
        self.contact.load(Ordering::Relaxed) > 0 && self.since_leader_contact() < self.heartbeat_overdue()
    }

    fn record_leader_contact(&self) {
        let now = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.contact.store(now, Ordering::Relaxed);
    }

    /// The lease expiry times, which only the leader tracks.
    pub(crate) fn deadlines(&self) -> MutexGuard<'_, Deadlines> {
        self.deadlines.lock()
    }

    /// Handles a request of another member.
    pub(crate) async fn answer(&self, request: Request) -> Reply {
        match request {
            Request::Append(append) => match self.raft.append_entries(append).await {
                Ok(reply) => {
                    if !matches!(reply, AppendEntriesResponse::HigherVote(_)) {
                        self.record_leader_contact();
                    }
                    Reply::Append(reply)
                }
                Err(error) => failed(&error),
            },
            Request::Vote(vote) => {
                let reply = self.raft.vote(vote).await;
                #[cfg(test)]
                crate::sim::observer::voted(self.id, &reply);
                reply.map_or_else(|e| failed(&e), Reply::Vote)
            }
            // openraft never renews a lease that `leader_crash.rs` has given up in a false alarm.
            Request::PreVote(_) if self.hears_leader() => {
                Reply::Vote(VoteResponse::new(self.raft.metrics().borrow_watched().vote, None, false))
            }
            Request::PreVote(vote) => self.raft.pre_vote(vote).await.map_or_else(|e| failed(&e), Reply::Vote),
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
        if timeout(APPLY_TIMEOUT, self.machine.wait_applied(index)).await.is_err() {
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
        match self.raft.client_write(Batch { time: work::now(), commands }).await {
            Ok(written) => Reply::Proposed { index: written.log_id.index, outcomes: written.data },
            Err(error) => Reply::Refused(write_refusal(&error)),
        }
    }

    /// Returns the log index that a linearizable read must wait for, after a quorum has confirmed that this
    /// member leads.
    pub(crate) async fn read_index(&self) -> Result<u64, Refusal> {
        if mutant!(ReadsWithoutQuorum) {
            return Ok(self.machine.applied());
        }
        let before = self.peers.acks.sent();
        let id = match self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(linearizer) => *linearizer.read_log_id().log_id(),
            Err(RaftError::APIError(_)) => return Err(Refusal::NotLeader),
            Err(RaftError::Fatal(fatal)) => return Err(Refusal::Failed(fatal.to_string())),
        };
        // Usually returns at once: openraft has just collected these acknowledgements.
        let membership = self.membership();
        let confirmed =
            self.peers.acks.confirmed(self.id, before, id.leader_id.term, membership.get_joint_config());
        timeout(CONFIRM_TIMEOUT, confirmed).await.map_err(|_| Refusal::NotLeader)?;
        Ok(id.index)
    }

    /// Confirms leadership and waits until the read index is applied.
    pub(crate) async fn linearizable(&self) -> Result<(), Refusal> {
        let index = self.read_index().await?;
        self.machine.wait_applied(index).await;
        Ok(())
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

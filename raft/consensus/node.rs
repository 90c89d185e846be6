//! The cluster's operations as any member offers them: propose, read, renew leases. Forwards to the leader.
//!
//! Invariants:
//! - A command is sent again only if it is certain that nothing was proposed.
//! - Every call ends within the request timeout, which grows with the cluster's round trips and syncs.
//! - A linearizable read sees everything acknowledged before it began.
//! - A client that wrote through this member can read its write here.

use crate::{
    consensus::{
        local::{Authority, Local},
        members,
        proposals::{self, Cork, Proposal, Queue},
        silence::Silence,
    },
    mvcc::{
        command::{Command, Commands, Fault, Outcome, Range, RangeResult},
        query,
    },
    network::{
        connection::CallError,
        messages::{Change, MemberFault, Refusal, Reply, Request},
        peers::Peers,
    },
    work::mutant,
};
use openraft::ServerState;
use platform::threads;
use prometheus_client::metrics::counter::Counter;
use std::{io, num::NonZeroU64, sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, Timeout, sleep, sleep_until, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

/// Pause before retrying after a refusal that had no effect.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The interval of leadership checks while there is no leader. It doubles while there is one.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for one exchange with a majority, in a fast cluster.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for pinging the target of a leadership transfer.
const PING_TIMEOUT: Duration = Duration::from_millis(500);
/// How often the leader checks for expired leases.
const LEASE_EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of expired leases revoked in one log entry. Each revocation may delete many keys, and the
/// limit lets client commands run in between.
const MAX_REVOKES_PER_ENTRY: usize = 8;
/// Maximum number of values read on the async threads: one page of a Kubernetes list. That takes under a
/// millisecond from memory, and a few from disk.
const MAX_INLINE_VALUES: usize = 500;

/// Why a request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum NodeError {
    /// No reply in time. The outcome is unknown.
    #[error("timed out")]
    Timeout,
    /// The connection to the leader broke. The outcome is unknown.
    #[error("timed out, possibly due to connection lost")]
    Lost,
    #[error("lease not found")]
    LeaseNotFound,
    /// The membership change is invalid.
    #[error("the membership change was refused: {0:?}")]
    Member(MemberFault),
    #[error("the state cannot be read")]
    Disk(#[source] Arc<io::Error>),
    /// An internal error.
    #[error("{0}")]
    Failed(String),
}

impl From<io::Error> for NodeError {
    fn from(error: io::Error) -> Self {
        Self::Disk(Arc::new(error))
    }
}

/// Access to the cluster through this member.
pub(crate) struct Node {
    pub(crate) local: Arc<Local>,
    pub(crate) peers: Peers,
    leader: watch::Sender<Option<u64>>,
    /// How often this member has learned of a new leader.
    pub(crate) leader_changes: Counter,
    reads: mpsc::UnboundedSender<oneshot::Sender<()>>,
    proposals: mpsc::UnboundedSender<Proposal>,
    pub(super) cork: Cork,
    timeout: Duration,
    /// Cancelled after the first comparison of this member's keys with the others'. Reads wait for that.
    pub(crate) compared: CancellationToken,
    /// Cancelled when this member's data are found to differ from the majority's.
    pub(crate) differs: CancellationToken,
    pub(super) silence: Silence,
}

/// The readers that wait for a read index.
pub(super) type Readers = mpsc::UnboundedReceiver<oneshot::Sender<()>>;

/// The receiving ends of the client queues, for [`Node::run`].
pub(crate) struct Queues {
    pub(super) reads: Readers,
    pub(super) proposals: Queue,
}

impl Node {
    /// The caller must run [`Node::run`] with the returned queues.
    pub(crate) fn new(local: Arc<Local>, timeout: Duration) -> (Arc<Self>, Queues) {
        let (reads, readers) = mpsc::unbounded_channel();
        let (proposals, proposal_queue) = mpsc::unbounded_channel();
        let leader = watch::Sender::new(None);
        let cork = Cork::default();
        let node = Self {
            peers: local.peers.clone(),
            local,
            leader,
            leader_changes: Counter::default(),
            reads,
            proposals,
            cork,
            timeout,
            compared: CancellationToken::new(),
            differs: CancellationToken::new(),
            silence: Silence::default(),
        };
        (Arc::new(node), Queues { reads: readers, proposals: proposal_queue })
    }

    /// Subscribes to this member's view of the leader's ID.
    pub(crate) fn leadership(&self) -> watch::Receiver<Option<u64>> {
        self.leader.subscribe()
    }

    /// The leader's ID, as far as this member knows.
    pub(crate) fn leader(&self) -> Option<u64> {
        *self.leader.borrow()
    }

    /// Waits for a leader, at most for the request timeout.
    pub(crate) async fn wait_for_leader(&self) {
        let _ = self.within(self.timeout, leader_elected(&mut self.leadership())).await;
    }

    /// Runs `work` with a timeout that is `base` in a fast cluster.
    pub(crate) fn within<F: Future>(&self, base: Duration, work: F) -> Timeout<F> {
        timeout(self.local.pace().allow(base), work)
    }

    pub(crate) fn term(&self) -> u64 {
        use openraft::async_runtime::watch::WatchReceiver;
        self.local.raft.metrics().borrow_watched().current_term
    }

    pub(super) async fn track_leadership(&self) -> String {
        use openraft::async_runtime::watch::WatchReceiver;
        let mut roles = super::roles::Roles::watch(&self.local.raft);
        let mut is_closed = false;
        loop {
            let metrics = self.local.raft.metrics().borrow_watched().clone();
            let fatal = metrics.running_state.as_ref().err().map(ToString::to_string);
            let fatal = fatal.or_else(|| self.local.machine.failure.get().map(|error| error.to_string()));
            // After a panic openraft records no error; it only closes the metrics channel.
            let fatal = fatal.or_else(|| is_closed.then(|| "its Raft task panicked; see the log".into()));
            if let Some(fatal) = fatal {
                self.leader.send_replace(None);
                return fatal;
            }
            if self.local.machine.is_removed(self.local.id) {
                self.peers.removed().cancel();
            }
            self.peers.update_urls(&metrics.membership_config);
            let leader = match metrics.state {
                ServerState::Leader if self.local.status().authority == Authority::Lost => None,
                ServerState::Leader => Some(self.local.id),
                _ if self.local.since_leader_contact() < self.local.pace().leader_timeout() => {
                    self.local.followed()
                }
                _ => None,
            };
            self.leader.send_if_modified(|current| {
                let changed = *current != leader;
                if changed {
                    tracing::info!(?leader, term = metrics.current_term, "leadership changed");
                    self.leader_changes.inc_by(leader.is_some().into());
                }
                *current = leader;
                changed
            });
            // Check again after a change or the timeout.
            let due = self.local.next_tick(LEADER_POLL_INTERVAL * if leader.is_some() { 2 } else { 1 });
            is_closed = matches!(timeout_at(due, roles.changed()).await, Ok(None));
        }
    }

    /// The read index from the leader, wherever that is.
    pub(super) async fn read_index(&self) -> Option<u64> {
        let leader = self.leader()?;
        let asked = async {
            if leader == self.local.id {
                return self.local.read_index().await.ok();
            }
            match self.forward(leader, Request::ReadIndex).await {
                Ok(Reply::ReadIndex(index)) => Some(index),
                _ => None,
            }
        };
        self.within(STEP_TIMEOUT, asked).await.ok().flatten()
    }

    pub(super) async fn expire_leases(&self) {
        loop {
            sleep_until(self.local.next_tick(LEASE_EXPIRY_INTERVAL)).await;
            let leading = self.leader() == Some(self.local.id);
            let ready = leading && (self.local.deadlines().leading() || self.confirmed().await);
            let leases = if ready { self.local.machine.leases().await } else { Ok(Vec::new()) };
            let Ok(leases) = leases else { continue };
            let expired = {
                let mut deadlines = self.local.deadlines();
                deadlines.lead(ready);
                deadlines.expired(leases.into_iter(), Instant::now())
            };
            for ended in expired.chunks(MAX_REVOKES_PER_ENTRY) {
                tracing::debug!(leases = ?ended, "leases expired");
                let ends = ended.iter().copied().map(Command::Revoke).collect();
                // On failure the next round tries again.
                let _ = self.within(STEP_TIMEOUT, self.local.propose(ends)).await;
            }
        }
    }

    /// Promotes joining members that have caught up, and completes interrupted membership changes.
    pub(super) async fn promote(&self) {
        let mut half = None;
        loop {
            sleep_until(self.local.next_tick(members::CATCH_UP_POLL_INTERVAL)).await;
            if self.leader() == Some(self.local.id) {
                // A leader change or another membership change may interfere; the next round tries again.
                let _ = self.within(5 * STEP_TIMEOUT, self.local.leave_joint_config(&mut half)).await;
                let _ = self.within(5 * STEP_TIMEOUT, self.local.promote_ready()).await;
            }
        }
    }

    /// Requests a membership change from the leader.
    pub(crate) async fn change(&self, change: Change) -> Result<(), NodeError> {
        let (reply, _) = self
            .send_to_leader(|| Request::Change(change.clone()), || self.local.change(change.clone()))
            .await?;
        match reply {
            Reply::Done => Ok(()),
            other => Err(NodeError::Failed(format!("the leader answered {other:?}"))),
        }
    }

    /// Whether this member leads and has applied all entries that earlier leaders committed.
    async fn confirmed(&self) -> bool {
        self.within(STEP_TIMEOUT, self.local.linearizable()).await.is_ok_and(|confirmed| confirmed.is_ok())
    }

    /// Sends a request to a member. `None` if it is unreachable.
    pub(crate) async fn send_to_member(&self, id: u64, request: &Request) -> Option<Reply> {
        self.peers.get(id, &self.local.url(id)?).forward.call(request).await.ok()
    }

    async fn forward(&self, leader: u64, request: Request) -> Result<Reply, CallError> {
        let Some(url) = self.local.url(leader) else {
            return Err(CallError::NotSent(format!("member {leader:x} has no URL")));
        };
        let mut leaders = self.leadership();
        let replaced = async move {
            while *leaders.borrow_and_update() == Some(leader) {
                changed(&mut leaders).await;
            }
        };
        self.peers.get(leader, &url).forward.call_unless(&request, replaced).await
    }

    /// Runs a request on the leader, locally or remotely, retrying while it is certain that nothing was done.
    /// The flag in the result is `true` if it ran locally.
    async fn send_to_leader<L>(
        &self,
        remote: impl Fn() -> Request,
        local: impl Fn() -> L,
    ) -> Result<(Reply, bool), NodeError>
    where
        L: Future<Output = Reply>,
    {
        let deadline = Instant::now() + self.local.pace().allow(self.timeout);
        let mut leaders = self.leadership();
        loop {
            let known = timeout_at(deadline, leader_elected(&mut leaders)).await;
            let leader = known.map_err(|_| NodeError::Timeout)?;
            let here = leader == self.local.id;
            let asked = async { if here { Ok(local().await) } else { self.forward(leader, remote()).await } };
            match timeout_at(deadline, asked).await.map_err(|_| NodeError::Timeout)? {
                Ok(Reply::Refused(Refusal::NotLeader)) | Err(CallError::NotSent(_)) => {
                    sleep(RETRY_INTERVAL).await
                }
                Ok(Reply::Refused(Refusal::Unknown)) => return Err(NodeError::Timeout),
                Ok(Reply::Refused(Refusal::LeaseNotFound)) => return Err(NodeError::LeaseNotFound),
                Ok(Reply::Refused(Refusal::Member(fault))) => return Err(NodeError::Member(fault)),
                Ok(Reply::Refused(Refusal::Failed(text))) => return Err(NodeError::Failed(text)),
                Err(CallError::Lost(_)) if mutant!(ProposesAgain) => sleep(RETRY_INTERVAL).await,
                Err(CallError::Lost(_)) => return Err(NodeError::Lost),
                Ok(reply) => return Ok((reply, here)),
            }
        }
    }

    /// Proposes a command and waits for its outcome.
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, NodeError> {
        proposals::propose(&self.proposals, command).await
    }

    /// Runs `work`. All commands that it proposes during its first poll are sent to the leader together.
    pub(crate) async fn batched<T>(&self, work: impl Future<Output = T>) -> T {
        self.cork.during_first_poll(work).await
    }

    /// Proposes commands as one log entry.
    pub(crate) async fn propose_all(&self, commands: Commands) -> Result<Vec<Outcome>, NodeError> {
        let here = || self.local.propose(commands.clone());
        let asked = self.send_to_leader(|| Request::Propose(commands.clone()), here);
        match asked.await? {
            (Reply::Proposed { index, outcomes }, here) => {
                if !here {
                    // As in etcd, a write that cannot be read here in time has an unknown outcome.
                    let applied = self.within(self.timeout, self.local.machine.wait_applied(index));
                    applied.await.map_err(|_| NodeError::Timeout)?;
                }
                Ok(outcomes)
            }
            (other, _) => Err(NodeError::Failed(format!("the leader answered {other:?}"))),
        }
    }

    /// Renews a lease and returns its TTL in seconds.
    pub(crate) async fn keep_alive(&self, id: i64) -> Result<i64, NodeError> {
        let (reply, _) = self.send_to_leader(|| Request::KeepAlive(id), || self.local.keep_alive(id)).await?;
        lease(reply).map(|(remaining, _)| remaining)
    }

    /// A lease's remaining and granted TTL, in seconds.
    pub(crate) async fn time_to_live(&self, id: i64) -> Result<(i64, i64), NodeError> {
        let (reply, _) =
            self.send_to_leader(|| Request::TimeToLive(id), || self.local.time_to_live(id)).await?;
        lease(reply)
    }

    /// Returns when everything acknowledged before the call can be read here.
    pub(crate) async fn linearize(&self) -> Result<(), NodeError> {
        if !self.compared.is_cancelled() {
            self.within(self.timeout, self.compared.cancelled()).await.map_err(|_| NodeError::Timeout)?;
        }
        if self.differs.is_cancelled() {
            return Err(NodeError::Failed("this member's data differ".into()));
        }
        self.catch_up().await
    }

    /// Returns when everything acknowledged before the call is applied here.
    pub(crate) async fn catch_up(&self) -> Result<(), NodeError> {
        let (ready, waiter) = oneshot::channel();
        self.reads.send(ready).map_err(|_| NodeError::Failed("this member is stopping".into()))?;
        match self.within(self.timeout, waiter).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(NodeError::Timeout),
        }
    }

    /// Reads the local state.
    pub(crate) async fn range(
        &self,
        query: Range,
        max_bytes: Option<NonZeroU64>,
    ) -> Result<(i64, Result<RangeResult, Fault>), NodeError> {
        let machine = &self.local.machine;
        // Small reads run inline. Reads that may be slow or wait for a lock go to a blocking thread.
        if query::max_values(&query).is_some_and(|most| most <= MAX_INLINE_VALUES) && machine.is_idle() {
            return Ok(machine.range(&query, max_bytes)?);
        }
        let machine = machine.clone();
        Ok(threads::blocking(move || machine.range(&query, max_bytes)).await.flatten()?)
    }

    /// Transfers leadership to a member for whose ID `is_eligible` returns `true`, if one is able to lead.
    pub(crate) async fn yield_leadership(&self, why: &str, is_eligible: impl Fn(u64) -> bool) {
        let mut unfit = Vec::new();
        while let Some((next, _)) = self.local.successor(|id| is_eligible(id) && !unfit.contains(&id)) {
            let to = format!("{next:x}");
            match self.transfer_leadership(next).await {
                Ok(()) => return tracing::warn!(to, "{why}: transferred leadership"),
                Err(error) => tracing::warn!(to, %error, "{why}, and leadership could not be transferred"),
            }
            unfit.push(next);
        }
        // Callers retry without a pause of their own.
        sleep(2 * PING_TIMEOUT).await;
    }

    /// Whether a member answers, but declines to lead because its disk has stalled or it is a witness.
    pub(crate) async fn declines_leadership(&self, id: u64) -> bool {
        let answer = self.within(PING_TIMEOUT, self.send_to_member(id, &Request::Ping)).await;
        matches!(answer, Ok(Some(Reply::Refused(_))))
    }

    /// Transfers leadership. Pings the target first, because once the transfer starts this member accepts no
    /// more writes, even if the target does not take over.
    pub(crate) async fn transfer_leadership(&self, to: u64) -> Result<(), NodeError> {
        let answer = self.within(PING_TIMEOUT, self.send_to_member(to, &Request::Ping)).await;
        if let Ok(Some(Reply::Refused(Refusal::Failed(why)))) = &answer {
            return Err(NodeError::Failed(format!("member {to:x} declines to lead: {why}")));
        }
        if !matches!(answer, Ok(Some(Reply::Done))) {
            tracing::debug!(
                to = format!("{to:x}"),
                ?answer,
                "the target of a leadership transfer is not ready"
            );
            return Err(NodeError::Timeout);
        }
        let failed = |error: &dyn std::fmt::Display| NodeError::Failed(error.to_string());
        self.local.raft.trigger().transfer_leader(to).await.map_err(|error| failed(&error))?;
        let mut leaders = self.leadership();
        let moved = async {
            while leader_elected(&mut leaders).await != to {
                changed(&mut leaders).await;
            }
        };
        self.within(STEP_TIMEOUT, moved).await.map_err(|_| NodeError::Timeout)
    }
}

/// Waits for a leader.
pub(crate) async fn leader_elected(leaders: &mut watch::Receiver<Option<u64>>) -> u64 {
    loop {
        let leader = *leaders.borrow_and_update();
        match leader {
            Some(leader) => return leader,
            None => changed(leaders).await,
        }
    }
}

/// Waits until there is no leader.
pub(crate) async fn leader_lost(leaders: &mut watch::Receiver<Option<u64>>) {
    while leaders.borrow_and_update().is_some() {
        changed(leaders).await;
    }
}

async fn changed(leaders: &mut watch::Receiver<Option<u64>>) {
    if leaders.changed().await.is_err() {
        // The member has stopped, and the caller is about to be dropped.
        std::future::pending::<()>().await;
    }
}

fn lease(reply: Reply) -> Result<(i64, i64), NodeError> {
    match reply {
        Reply::Lease { remaining, granted } => Ok((remaining, granted)),
        other => Err(NodeError::Failed(format!("the leader answered {other:?}"))),
    }
}

//! Linearizable reads by ReadIndex: the queue of a member's readers, and the leader's confirmation.
//!
//! Invariants:
//! - A read is confirmed only by requests that were sent after it arrived (`acks.rs`), never by a lease.
//! - Readers that arrive together share a confirmation. At a distance several overlap, so that none waits for another's
//!   round trips.

use super::{
    local::{Authority, Local},
    node::{Node, RETRY_INTERVAL, Readers},
    pace::Pace,
};
use crate::{
    network::messages::Refusal,
    types::{LogId, Vote},
    work::mutant,
};
use futures::{StreamExt, stream::FuturesUnordered};
use openraft::{LinearizerOption, ReadPolicy, errors::RaftError};
use std::time::Duration;
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

/// How long a nearby majority may take to confirm that this member leads.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of batches of readers in flight.
const MAX_BATCHES: usize = 8;

/// How long a confirmation waits for the one before it.
fn overlap_delay(pace: &Pace) -> Duration {
    (pace.round_trip / 4).max(Duration::from_millis(10))
}

/// Serves the readers in batches, until the queue closes.
pub(super) async fn run_queue(node: &Node, mut queue: Readers) {
    let mut batches = FuturesUnordered::new();
    loop {
        if batches.len() >= MAX_BATCHES {
            batches.next().await;
        } else if !batches.is_empty() {
            let _ = timeout(overlap_delay(&node.local.pace()), batches.next()).await;
        }
        let mut readers = Vec::new();
        while readers.is_empty() {
            tokio::select! {
                Some(()) = batches.next() => {}
                count = queue.recv_many(&mut readers, usize::MAX) => if count == 0 { return },
            }
        }
        batches.push(serve(node, readers));
    }
}

async fn serve(node: &Node, mut readers: Vec<oneshot::Sender<()>>) {
    while !readers.is_empty() {
        if let Some(index) = node.read_index().await {
            node.local.machine.wait_applied(if mutant!(ReadsUnapplied) { 0 } else { index }).await;
            // A reader may have given up.
            return readers.into_iter().for_each(|reader| _ = reader.send(()));
        }
        sleep(RETRY_INTERVAL).await;
        readers.retain(|reader| !reader.is_closed());
    }
}

impl Local {
    /// Confirms leadership and waits until the read index is applied.
    pub(crate) async fn linearizable(&self) -> Result<(), Refusal> {
        // Boxed because the future is large.
        let index = Box::pin(self.read_index()).await?;
        self.machine.wait_applied(index).await;
        Ok(())
    }

    /// Returns the log index that a linearizable read must wait for, after a quorum has confirmed that this
    /// member leads.
    pub(crate) async fn read_index(&self) -> Result<u64, Refusal> {
        if mutant!(ReadsWithoutQuorum) {
            return Ok(self.machine.applied());
        }
        let status = self.status();
        // The heartbeats of a read would keep the remaining followers from electing another leader.
        if status.authority == Authority::Lost {
            return Err(Refusal::NotLeader);
        }
        let _waiting = self.peers.acks.await_them();
        let before = self.peers.acks.sent();
        let limit = status.pace.allow(CONFIRM_TIMEOUT);
        let by_heartbeat = async {
            let id = self
                .read_log_id(LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(limit))
                .await?;
            // Usually returns at once: openraft has just collected these acknowledgements.
            timeout(limit, self.confirmed(before, id)).await.map_err(|_| Refusal::NotLeader)
        };
        let by_extra_heartbeat = async {
            sleep(overlap_delay(&status.pace)).await;
            // This only fetches the index. The acknowledgements below confirm it.
            let id = self.read_log_id(ReadPolicy::LeaseRead.into()).await.ok()?;
            let vote = Vote::new_committed(id.leader_id.term, self.id);
            for (member, node) in self.membership().nodes().filter(|(member, _)| **member != self.id) {
                self.peers.send_extra_heartbeat(*member, node, vote);
            }
            Some(self.confirmed(before, id).await)
        };
        tokio::select! {
            biased;
            index = by_heartbeat => index,
            Some(index) = by_extra_heartbeat => Ok(index),
        }
    }

    /// The entry that a read must wait for. It is one of this leader's.
    async fn read_log_id(&self, option: LinearizerOption) -> Result<LogId, Refusal> {
        match self.raft.get_read_linearizer(option).await {
            Ok(linearizer) => Ok(*linearizer.read_log_id().log_id()),
            Err(RaftError::APIError(_)) => Err(Refusal::NotLeader),
            Err(RaftError::Fatal(fatal)) => Err(Refusal::Failed(fatal.to_string())),
        }
    }

    /// Returns the index of `id` once a majority has acknowledged a request numbered above `before`.
    async fn confirmed(&self, before: u64, id: LogId) -> u64 {
        let membership = self.membership();
        self.peers.acks.confirmed(self.id, before, id.leader_id.term, membership.get_joint_config()).await;
        id.index
    }
}

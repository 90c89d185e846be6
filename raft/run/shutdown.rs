//! The graceful shutdown of a member.

use crate::{archive::Archiver, consensus::node::Node, error::Error};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

/// How long requests in flight may take at shutdown, in a fast cluster.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);
/// The longest wait for a successor. A voter declines to lead for five seconds after its disk has stalled.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(6);
const SUCCESSOR_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Tasks that are stopped together.
pub(super) struct Tasks {
    pub(super) stop: CancellationToken,
    pub(super) tracker: TaskTracker,
}

impl Tasks {
    fn new(stop: CancellationToken) -> Self {
        Self { stop, tracker: TaskTracker::new() }
    }

    /// Cancels the tasks and waits up to [`SHUTDOWN_GRACE`] for them.
    async fn end(&self, node: &Node) {
        self.stop.cancel();
        self.tracker.close();
        // Remaining tasks are dropped with their runtime.
        let _ = node.within(SHUTDOWN_GRACE, self.tracker.wait()).await;
    }
}

/// A member's tasks, in the order in which they are stopped. All are cancelled when this is dropped.
pub(super) struct MemberTasks {
    /// The connections of clients.
    pub(super) connections: Tasks,
    pub(super) peer_servers: Tasks,
    pub(super) internal: Tasks,
    _stopping: DropGuard,
}

impl MemberTasks {
    pub(super) fn new() -> Self {
        let stop = CancellationToken::new();
        Self {
            connections: Tasks::new(stop.child_token()),
            peer_servers: Tasks::new(stop.child_token()),
            internal: Tasks::new(stop.clone()),
            _stopping: stop.drop_guard(),
        }
    }
}

/// Chooses the voter to transfer leadership to. While the voters decline, this member keeps leading, because the writes
/// in flight fail if it stops without a transfer.
async fn choose_successor(node: &Node) -> Option<u64> {
    let deadline = Instant::now() + SUCCESSOR_TIMEOUT;
    let mut next = node.local.most_up_to_date()?;
    while Instant::now() < deadline && node.declines_leadership(next).await {
        sleep(SUCCESSOR_POLL_INTERVAL).await;
        let other = node.local.successor(|id| id != next).map(|(id, _)| id);
        next = other.or_else(|| node.local.most_up_to_date())?;
    }
    Some(next)
}

/// Transfers leadership, and waits for the outcome of the writes that this member proposed. Returns `false` if no
/// voter is reachable.
async fn hand_over(node: &Node) -> bool {
    let Some(next) = choose_successor(node).await else {
        tracing::info!("no reachable voter to transfer leadership to");
        return false;
    };
    match node.transfer_leadership(next).await {
        Ok(()) => tracing::info!(to = format!("{next:x}"), "transferred leadership"),
        Err(error) => tracing::warn!(%error, "could not transfer leadership before shutdown"),
    }
    // The successor commits the last entries, and this member answers a write only when it has applied it.
    let _ = node.within(SHUTDOWN_GRACE, node.catch_up()).await;
    true
}

/// Graceful shutdown: transfers leadership, drains the requests of clients and peers, stops Raft, flushes the archive.
pub(super) async fn shut_down(
    node: &Node,
    tasks: &MemberTasks,
    archive: Option<Archiver>,
) -> Result<(), Error> {
    let MemberTasks { connections, peer_servers, internal, .. } = tasks;
    let has_handed_over = node.leader() == Some(node.local.id) && hand_over(node).await;
    connections.end(node).await;
    // Peers forward their clients' requests only to the leader.
    if has_handed_over {
        peer_servers.end(node).await;
    }
    internal.stop.cancel();
    let stopped = node.local.raft.shutdown().await;
    tokio::join!(peer_servers.end(node), internal.end(node));
    Archiver::finish(archive).await;
    stopped.map_err(|error| Error::Stopped(error.to_string()))
}

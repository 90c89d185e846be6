//! Notices changes of the vote, the leader and the membership. openraft's channel also changes with every append.

use super::applier::Raft;
use crate::types::{LogId, TypeConfig, Vote};
use openraft::{
    ServerState, async_runtime::watch::WatchReceiver, metrics::RaftServerMetrics,
    type_config::alias::WatchReceiverOf,
};

type Changes = WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>;
type Seen = (Vote, ServerState, Option<u64>, Option<LogId>);

pub(super) struct Roles {
    changes: Changes,
    seen: Seen,
}

impl Roles {
    pub(super) fn watch(raft: &Raft) -> Self {
        let changes = raft.server_metrics();
        Self { seen: read(&changes), changes }
    }

    /// Waits for the next change. `None` if openraft has stopped.
    pub(super) async fn changed(&mut self) -> Option<()> {
        while read(&self.changes) == self.seen {
            self.changes.changed().await.ok()?;
        }
        self.seen = read(&self.changes);
        Some(())
    }

    pub(super) fn current(&self) -> RaftServerMetrics<TypeConfig> {
        self.changes.borrow_watched().clone()
    }
}

fn read(changes: &Changes) -> Seen {
    let now = changes.borrow_watched();
    (now.vote, now.state, now.current_leader, *now.membership_config.log_id())
}

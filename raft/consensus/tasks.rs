//! The tasks that run beside openraft for as long as a member does.

use super::{
    elections, leader_crash, leadership,
    node::{Node, Queues},
    placement, proposals, reads, signals, slowness,
};
use std::sync::Arc;

impl Node {
    /// Tracks leadership, serves the client queues and expires leases. Returns the reason when Raft stops.
    pub(crate) async fn run(self: Arc<Self>, queues: Queues) -> String {
        tokio::select! {
            why = self.track_leadership() => why,
            () = proposals::run_queue(&self, queues.proposals) => "the proposal queue closed".into(),
            () = reads::run_queue(&self, queues.reads) => "the read queue closed".into(),
            () = signals::run(&self.local) => "the exchange of signals ended".into(),
            () = elections::run(&self.local) => "the election timer ended".into(),
            () = leadership::run(&self.local) => "the heartbeat task ended".into(),
            () = placement::watch(&self) => "the placement of the leader ended".into(),
            () = self.expire_leases() => "the lease expiry task ended".into(),
            () = self.promote() => "the learner promotion task ended".into(),
            () = leader_crash::watch_host(&self.local, &self.peers) => "the watch of the leader ended".into(),
            () = self.silence.watch(&self.local, &self.peers.transport.traffic) => "the watch of peers ended".into(),
            () = slowness::measure(&self.local) => "the latency monitor ended".into(),
            () = slowness::yield_while_slow(&self) => "the watch of the disk ended".into(),
        }
    }
}

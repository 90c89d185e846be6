//! The content and the rate of this member's liveness signals, and what it learns from those of its peers.
//!
//! The leader signals at each heartbeat interval, and so does a member without a leader. Followers reply to each
//! signal, and send their own only to measure the round trips.

use super::{local::Local, roles::Roles};
use crate::network::{
    messages::Signal,
    signals::{self, Source},
};
use futures::{StreamExt, stream::FuturesUnordered};
use openraft::async_runtime::watch::WatchReceiver;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A follower signals at the first tick after this time.
const FOLLOWER_INTERVAL: Duration = Duration::from_millis(950);

/// Exchanges signals with every other member. Never returns.
pub(super) async fn run(local: &Local) {
    let mut roles = Roles::watch(&local.raft);
    let mut exchanges = FuturesUnordered::new();
    let mut stops = BTreeMap::new();
    loop {
        let membership = roles.current().membership_config;
        stops.retain(|id, _| membership.nodes().any(|(known, _)| known == id));
        for (id, node) in membership.nodes().filter(|(id, _)| **id != local.id) {
            let Some(url) = node.urls.first() else { continue };
            stops.entry(*id).or_insert_with(|| {
                let stop = CancellationToken::new();
                let exchange = Box::pin(signals::run(local.peers.dialer(*id, url), local));
                exchanges.push(stop.clone().run_until_cancelled_owned(exchange));
                stop.drop_guard()
            });
        }
        tokio::select! {
            Some(_) = exchanges.next() => {}
            Some(()) = roles.changed() => {}
            // Raft has stopped, which `node.rs` reports.
            else => std::future::pending().await,
        }
    }
}

impl Local {
    /// This member's current signal.
    pub(crate) fn signal(&self) -> Signal {
        let applied = self.raft.metrics().borrow_watched().last_applied;
        Signal {
            vote: self.vote(),
            leads: self.leads(),
            applied,
            sync: self.disk_latency.sync_time(),
            stall: self.disk_latency.stall(),
            commit: self.pace().commit,
            is_reluctant: self.is_reluctant(),
        }
    }
}

impl Source for Local {
    fn next_check(&self) -> Instant {
        self.next_tick(self.heartbeat())
    }

    fn due(&self, since_last: Duration) -> Option<Signal> {
        let is_due = since_last > FOLLOWER_INTERVAL || self.is_leader() || !self.hears_leader();
        (is_due && self.has_joined()).then(|| self.signal())
    }

    fn receive(&self, from: u64, signal: Signal) {
        self.peers.transport.liveness.record_signal(from, signal);
        self.peers.record_committed(signal.applied);
        if signal.leads {
            self.record_leader_contact(signal.vote);
        }
    }
}

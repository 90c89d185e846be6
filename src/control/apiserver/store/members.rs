//! Selects the store member that receives requests, and holds the connections. `client.rs` handles failures.
//!
//! Invariants:
//! - The first member, which should be the nearest, is used as long as it responds.
//! - Requests switch back to the first member when it keeps up with the others again.
//! - A member that failed recently is skipped.

use super::{
    batch::Batches,
    dial::{Dialer, EtcdConfig, SetupError, endpoint},
    failure::Failure,
    link::{Link, Remote, RpcResult},
    patience::{MAX_ATTEMPT, Patience, wins_race},
};
use etcd::pb;
use futures::{StreamExt, stream::FuturesUnordered};
use prost::Message;
use std::{sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::watch, time::Instant};
use tonic::Status;

/// How long an unreachable member is skipped.
const FAILURE_BACKOFF: Duration = Duration::from_secs(5);
/// Interval between attempts to switch back to the first member.
const FAILBACK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a read has failed in a race.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum size of a batched transaction in bytes. A full batch then fits into the 512 KiB that a member
/// accepts beyond its `--max-request-bytes`.
const MAX_BATCHED_TXN_BYTES: usize = (480 << 10) / pb::batch::MAX_TXNS;

/// The store's members and the connections to them.
pub(super) struct Members {
    config: EtcdConfig,
    all: Vec<Member>,
    /// Index of the member in use.
    current: watch::Sender<usize>,
}

struct Member {
    dialer: Dialer,
    channel: tokio::sync::Mutex<Option<Remote>>,
    txns: Batches<Arc<pb::TxnRequest>, RpcResult<pb::TxnResponse>>,
    failed: Mutex<Option<Instant>>,
    patience: Patience,
}

impl Members {
    /// Checks the endpoints. Does not connect.
    pub(super) fn new(config: EtcdConfig) -> Result<Self, SetupError> {
        if config.endpoints.is_empty() {
            return Err(SetupError::NoEndpoint);
        }
        for url in &config.endpoints {
            endpoint(&config, url)?;
        }
        let all = config
            .endpoints
            .iter()
            .map(|_| Member {
                dialer: Dialer::default(),
                channel: Default::default(),
                txns: Batches::default(),
                failed: Mutex::default(),
                patience: Patience::default(),
            })
            .collect();
        Ok(Members { config, all, current: watch::Sender::new(0) })
    }

    /// Whether there is another member to fail over to.
    pub(super) fn has_several(&self) -> bool {
        self.all.len() > 1
    }

    /// The addresses that the member in this process reports as silent.
    pub(super) fn silent(&self) -> Option<Vec<std::net::IpAddr>> {
        self.config.in_process.member()?.silent_peers()
    }

    /// Index of the member in use.
    pub(super) fn current(&self) -> usize {
        *self.current.borrow()
    }

    /// Returns once `member` is not the one in use.
    pub(super) fn until_left(&self, member: usize) -> impl Future<Output = ()> + use<> {
        let mut current = self.current.subscribe();
        async move {
            if current.wait_for(|current| *current != member).await.is_err() {
                // The client was dropped, so no switch can follow.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns when a request that is sent to `member` now is to be given up.
    pub(super) async fn until_stuck(&self, member: usize, link: Link) {
        self.all[member].patience.until_exhausted(|| self.keeps_up(member, link.clone())).await;
    }

    /// Whether a member serves a linearizable read, and no other member is much faster. A member that is up but
    /// partitioned from the others, or gets no entries, does not.
    async fn keeps_up(&self, member: usize, link: Link) -> bool {
        let other = async {
            let others = (0..self.all.len()).filter(|other| *other != member);
            let mut reads: FuturesUnordered<_> = others.map(|other| self.time_read(other)).collect();
            match reads.next().await {
                Some(took) => took,
                None => std::future::pending().await,
            }
        };
        wins_race(async { link.revision("/").await.is_ok() }, other).await
    }

    /// Tries a linearizable read on a member until one succeeds, and returns the time that it took.
    async fn time_read(&self, member: usize) -> Duration {
        loop {
            if let Some(link) = self.probe_link(member).await {
                let begun = Instant::now();
                if link.revision("/").await.is_ok() {
                    return begun.elapsed();
                }
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// A transport to a member that need not be in use. A new connection is not kept.
    async fn probe_link(&self, member: usize) -> Option<Link> {
        let in_process = &self.config.in_process;
        if in_process.has_url(&self.config.endpoints[member]) {
            return in_process.member().map(Link::InProcess);
        }
        let open = self.all[member].channel.try_lock().ok().and_then(|slot| slot.clone());
        match open {
            Some(channel) => Some(Link::Remote(channel)),
            None => self.connect(member).await.ok().map(Link::Remote),
        }
    }

    /// Returns the transport to a member, and connects if necessary.
    pub(super) async fn link(&self, member: usize) -> Result<Link, Failure> {
        let in_process = &self.config.in_process;
        if !in_process.has_url(&self.config.endpoints[member]) {
            return self.channel(member).await.map(Link::Remote);
        }
        let absent = || {
            if in_process.is_disk_full() {
                let why =
                    "this master's disk has no space left, so its store member has stopped: free some space";
                Failure::NotSent(why.into())
            } else if in_process.has_served() {
                Failure::NotSent("the in-process store member is not serving".into())
            } else {
                // The member starts together with its clients, so they wait for it a while before they fail over.
                Failure::Refused("the in-process store member is not serving yet".into())
            }
        };
        in_process.member().map(Link::InProcess).ok_or_else(absent)
    }

    /// Sends a transaction to a member, batched with concurrent transactions.
    pub(super) async fn txn(
        &self,
        member: usize,
        link: Link,
        txn: Arc<pb::TxnRequest>,
    ) -> RpcResult<pb::TxnResponse> {
        if !link.takes_batches() || txn.encoded_len() > MAX_BATCHED_TXN_BYTES {
            return Box::pin(link.txn(txn)).await;
        }
        let answer = self.all[member].txns.ask(txn, |txns| link.txns(txns)).await;
        answer.unwrap_or_else(|| Err(Status::unavailable("the transaction was not answered")))
    }

    async fn channel(&self, member: usize) -> Result<Remote, Failure> {
        let mut slot = self.all[member].channel.lock().await;
        if let Some(channel) = &*slot {
            return Ok(channel.clone());
        }
        if self.current() != member {
            // The previous holder of the lock failed to connect. Fail fast, so that queued requests do not
            // each retry.
            return Err(Failure::NotSent(format!("{} cannot be reached", self.config.endpoints[member])));
        }
        let connected = Box::pin(self.connect(member)).await;
        if connected.is_err() {
            self.fail_over(member);
        }
        let channel = connected.map_err(Failure::NotSent)?;
        *slot = Some(channel.clone());
        Ok(channel)
    }

    async fn connect(&self, member: usize) -> Result<Remote, String> {
        self.all[member].dialer.connect(&self.config, &self.config.endpoints[member]).await.map(Remote::from)
    }

    /// Closes the connection to a member.
    pub(super) async fn close(&self, member: usize) {
        if let Some(wire) = self.all[member].channel.lock().await.take() {
            wire.close();
        }
    }

    /// Marks a member as failed and switches to another.
    pub(super) fn fail_over(&self, member: usize) {
        let now = Instant::now();
        *self.all[member].failed() = Some(now);
        let failed: Vec<_> = self.all.iter().map(|member| *member.failed()).collect();
        let next = next_member(&failed, member, now);
        // Another request may have switched already.
        self.current
            .send_if_modified(|current| *current == member && std::mem::replace(current, next) != next);
    }

    /// Probes the first member and switches back to it. Returns once it is in use again.
    pub(super) async fn fail_back(&self) {
        while self.current() != 0 {
            tokio::time::sleep(FAILBACK_INTERVAL).await;
            if self.probe_first().await {
                self.current.send_replace(0);
            }
        }
        // An idle connection would go on pinging. It ends with its last request.
        for member in &self.all[1..] {
            member.channel.lock().await.take();
        }
    }

    /// Whether the first member keeps up. If so, its connection is kept.
    async fn probe_first(&self) -> bool {
        let Some(link) = self.probe_link(0).await else { return false };
        let back = tokio::time::timeout(MAX_ATTEMPT, self.keeps_up(0, link.clone())).await == Ok(true);
        if let (true, Link::Remote(channel)) = (back, link) {
            *self.all[0].channel.lock().await = Some(channel);
        }
        back
    }
}

impl Member {
    fn failed(&self) -> MutexGuard<'_, Option<Instant>> {
        self.failed.lock()
    }
}

/// The next member after `left` that has not failed recently, or else the one whose failure is oldest.
fn next_member(failed: &[Option<Instant>], left: usize, now: Instant) -> usize {
    let mut others = (1..=failed.len()).map(|step| (left + step) % failed.len());
    let oldest = others.clone().min_by_key(|member| failed[*member]).unwrap_or(left);
    others.find(|member| failed[*member].is_none_or(|at| now - at > FAILURE_BACKOFF)).unwrap_or(oldest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recently_failed_member_is_skipped() {
        let now = Instant::now() + Duration::from_secs(60);
        let check = |seconds: [Option<u64>; 3], left: usize, expect: usize| {
            let failed = seconds.map(|s| s.map(|s| now - Duration::from_secs(s)));
            assert_eq!(next_member(&failed, left, now), expect, "{seconds:?}");
        };
        check([Some(0), None, None], 0, 1);
        check([Some(0), Some(1), None], 0, 2);
        check([None, Some(0), Some(9)], 1, 2);
        check([Some(3), Some(4), Some(0)], 2, 1);
        assert_eq!(next_member(&[Some(now)], 0, now), 0);
    }
}

//! A store client for etcd's v3 gRPC API: for our own store, or etcd 3.4 or later. `members.rs` selects the
//! member, and `link.rs` is the transport.
//!
//! Invariants:
//! - A write that may have reached a member is never resent; it fails with [`KvError::Unknown`].
//! - Reads, and writes that were certainly not sent, are retried on the next member.
//! - Keep-alives detect a dead member nearby within half a second, and one request detects it for all others.
//! - A watch ends when its member has no leader, and when requests have moved to another member.

use super::{
    Done, Kv, KvError, KvResult, Page, Range, Txn, WatchStream,
    dial::{EtcdConfig, SetupError},
    failure::{Failure, classify},
    link::{Link, WatchResponses},
    members::Members,
    wire,
};
use etcd::pb;
use futures::{StreamExt, stream};
use platform::{
    planted::Bug,
    tasks::{preemption_point, vital},
};
use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::mpsc, time::Instant};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// How long to retry a member that reports no leader. An election takes less; a partitioned member stays
/// without one.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The age of a request after which no further attempt begins.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a watch stays on a member that requests have left. A member whose data differ fails requests first, and
/// then ends its watches as compacted, which must arrive.
const WATCH_GRACE: Duration = Duration::from_millis(500);
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// A store reached by gRPC.
pub struct Etcd {
    members: Arc<Members>,
    /// The request channels of the open watches.
    watches: Mutex<Vec<mpsc::Sender<pb::WatchRequest>>>,
    /// The task that switches back to the first member once that member responds again.
    failback: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Etcd {
    /// Checks the endpoints and reads the TLS files once. Does not connect.
    ///
    /// # Errors
    /// When an endpoint or a file cannot be used.
    pub fn new(config: EtcdConfig) -> Result<Self, SetupError> {
        let members = Arc::new(Members::new(config)?);
        Ok(Etcd { members, watches: Mutex::default(), failback: Mutex::default() })
    }

    /// Fails over from `member`. A failover from the first member lasts only until that member responds
    /// again.
    fn fail_over(&self, member: usize) {
        self.members.fail_over(member);
        if member == 0 && self.members.has_several() {
            let members = self.members.clone();
            let task = AbortOnDropHandle::new(tokio::spawn(vital(async move { members.fail_back().await })));
            *self.failback.lock() = Some(task);
        }
    }

    /// Runs `attempt` with retries and failover. `is_idempotent` says that the request is safe to run twice.
    async fn call<T, F>(&self, is_idempotent: bool, mut attempt: impl FnMut(usize, Link) -> F) -> KvResult<T>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let start = Instant::now();
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let member = self.members.current();
            let failure = match self.members.link(member).await {
                Err(failure) => failure,
                Ok(link) => tokio::select! {
                    biased;
                    answer = attempt(member, link.clone()) => match answer {
                        Ok(answer) => return Ok(answer),
                        Err(status) => classify(&status, serve::error::chain(&status)),
                    },
                    () = self.members.until_stuck(member, link) => Failure::Unknown("no answer in time".into()),
                },
            };
            let why = match failure {
                Failure::Final(error) => return Err(error),
                Failure::LeaderLost(why) if !is_idempotent => return Err(KvError::Unknown(why)),
                // The member responded, so its connection is fine. Failing over at once would not help,
                // because all members depend on the same leader.
                Failure::Refused(why) | Failure::LeaderLost(why) => {
                    if start.elapsed() > ELECTION_TIMEOUT {
                        self.fail_over(member);
                    }
                    why
                }
                Failure::NotSent(why) => {
                    // Fail over before the next await, at which the request may be cancelled. `fail_over` must
                    // run because it starts the task that later switches back to the first member.
                    self.fail_over(member);
                    self.members.close(member).await;
                    why
                }
                Failure::Unknown(why) => {
                    self.fail_over(member);
                    self.members.close(member).await;
                    if !is_idempotent {
                        return Err(KvError::Unknown(why));
                    }
                    why
                }
            };
            if start.elapsed() >= REQUEST_TIMEOUT {
                return Err(KvError::Unavailable(why));
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }
}

#[async_trait::async_trait]
impl Kv for Etcd {
    async fn range(&self, range: Range) -> KvResult<Page> {
        let request = wire::range(range);
        let answer = self.call(true, |_, link| link.range(request.clone())).await?;
        wire::page(&answer)
    }

    async fn revision(&self, key: &str) -> KvResult<u64> {
        self.call(true, |_, link| link.revision(key)).await
    }

    async fn txn(&self, txn: Txn) -> KvResult<Done> {
        preemption_point().await;
        let reads = |op: &super::Op| matches!(op, super::Op::Get { .. });
        let is_idempotent = txn.then.iter().chain(&txn.otherwise).all(reads);
        let request = Arc::new(wire::txn(txn));
        let answer =
            self.call(is_idempotent, |member, link| self.members.txn(member, link, request.clone())).await?;
        wire::done(answer)
    }

    async fn watch(&self, prefix: &str, from: u64) -> KvResult<WatchStream> {
        let create = wire::watch(prefix, from);
        let (answers, sender, member) = self
            .call(true, |member, link| {
                let create = create.clone();
                async move {
                    let (sender, receiver) = mpsc::channel(16);
                    let _ = sender.send(create).await;
                    Ok((link.watch(receiver).await?, sender, member))
                }
            })
            .await?;
        let mut watches = self.watches.lock();
        watches.retain(|sender| !sender.is_closed());
        watches.push(sender.clone());
        let left = self.members.until_left(member);
        let end = async move {
            left.await;
            tokio::time::sleep(WATCH_GRACE).await;
            if member == 0 && Bug::FrozenCache.is_planted() {
                std::future::pending::<()>().await;
            }
        };
        Ok(stream::unfold(Some((answers, sender)), next_message).take_until(end).boxed())
    }

    fn silent_members(&self) -> Option<Vec<std::net::IpAddr>> {
        self.members.silent()
    }

    async fn request_progress(&self) {
        let watches = self.watches.lock().clone();
        for sender in watches {
            // If the queue is full, it already holds a progress request.
            let _ = sender.try_send(wire::progress());
        }
    }

    async fn lease_grant(&self, ttl: i64) -> KvResult<i64> {
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        // Safe to retry: a duplicate lease is unused and expires.
        Ok(self.call(true, |_, link| link.lease_grant(request)).await?.id)
    }

    async fn lease_keep_alive(&self, id: i64) -> KvResult<i64> {
        let ttl = self.call(true, |_, link| link.keep_alive(id)).await?;
        if ttl > 0 { Ok(ttl) } else { Err(KvError::Refused("etcdserver: requested lease not found".into())) }
    }

    async fn lease_revoke(&self, id: i64) -> KvResult<()> {
        let request = pb::LeaseRevokeRequest { id };
        self.call(true, |_, link| link.lease_revoke(request)).await.map(drop)
    }

    async fn compact(&self, revision: u64) -> KvResult<()> {
        let request = pb::CompactionRequest { revision: revision as i64, physical: false };
        self.call(true, |_, link| link.compact(request)).await.map(drop)
    }
}

type WatchState = Option<(WatchResponses, mpsc::Sender<pb::WatchRequest>)>;

async fn next_message(state: WatchState) -> Option<(KvResult<super::Watched>, WatchState)> {
    let (mut answers, sender) = state?;
    loop {
        let message = match answers.next().await {
            Some(Ok(answer)) => wire::watched(answer),
            None => Err(KvError::Unavailable("the store ended the watch".into())),
            Some(Err(status)) => match classify(&status, serve::error::chain(&status)) {
                Failure::Final(error) => Err(error),
                Failure::Refused(why)
                | Failure::NotSent(why)
                | Failure::Unknown(why)
                | Failure::LeaderLost(why) => Err(KvError::Unavailable(why)),
            },
        };
        match message {
            Ok(None) => {}
            Ok(Some(message)) => return Some((Ok(message), Some((answers, sender)))),
            Err(error) => return Some((Err(error), None)),
        }
    }
}

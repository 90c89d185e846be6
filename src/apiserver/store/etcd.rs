//! The store over etcd's v3 gRPC API: our own store, or a real etcd (3.4 or later).
//!
//! Keeps true: a write that may have reached a member is never sent again, its failure is
//! [`KvError::Unknown`]; reads and writes that certainly were not sent go to the next member; a dead member is
//! noticed by keep-alives within half a second, by one request for all; watches ask to be ended when their member
//! has no leader. Which member is asked is left to `members.rs`, how to `link.rs`.

use super::{
    Done, Kv, KvError, KvResult, Page, Range, Txn, WatchStream,
    failure::{Failure, classify, describe},
    link::{Answers, Link},
    members::{ATTEMPT, EtcdConfig, Members, SetupError},
    wire,
};
use futures::{StreamExt, stream};
use raft::etcd::pb;
use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::mpsc, time::Instant};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// How long a member is asked again that says it has no leader: an election is shorter, a member cut off stays so.
const ELECTION: Duration = Duration::from_secs(2);
/// How long all attempts together may take.
const PATIENCE: Duration = Duration::from_secs(6);
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// A store reached by gRPC.
pub struct Etcd {
    members: Arc<Members>,
    /// Where running watches take requests.
    watches: Mutex<Vec<mpsc::Sender<pb::WatchRequest>>>,
    /// Goes back to the first member when that answers again.
    returning: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Etcd {
    /// Reads the files once, connects to nothing.
    ///
    /// # Errors
    /// When an endpoint or a file cannot be used.
    pub fn new(config: EtcdConfig) -> Result<Self, SetupError> {
        let members = Arc::new(Members::new(config)?);
        Ok(Etcd { members, watches: Mutex::default(), returning: Mutex::default() })
    }

    /// Goes on to another member, and from the first one only for as long as that is not there.
    fn leave(&self, member: usize) {
        self.members.leave(member);
        if member == 0 && self.members.are_several() {
            let members = self.members.clone();
            let task = AbortOnDropHandle::new(tokio::spawn(async move { members.go_back().await }));
            *self.returning.lock() = Some(task);
        }
    }

    /// Does one thing on some member. `again`: it may be done twice.
    async fn call<T, F>(&self, again: bool, mut attempt: impl FnMut(usize, Link) -> F) -> KvResult<T>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let start = Instant::now();
        let mut pause = FIRST_PAUSE;
        loop {
            let member = self.members.current();
            let failure = match self.members.link(member).await {
                Err(failure) => failure,
                Ok(link) => match tokio::time::timeout(ATTEMPT, attempt(member, link)).await {
                    Ok(Ok(answer)) => return Ok(answer),
                    Ok(Err(status)) => classify(&status, describe(&status)),
                    Err(_) => Failure::Perhaps("no answer in time".into()),
                },
            };
            let why = match failure {
                Failure::Final(error) => return Err(error),
                // The member answered: its connection is fine, and the others have no other leader.
                Failure::Refused(why) => {
                    if start.elapsed() > ELECTION {
                        self.leave(member);
                    }
                    why
                }
                Failure::NotDone(why) => {
                    // The task that returns to the first member starts before any await, where the request may be dropped.
                    self.leave(member);
                    self.members.hang_up(member).await;
                    why
                }
                Failure::Perhaps(why) => {
                    self.leave(member);
                    self.members.hang_up(member).await;
                    if !again {
                        return Err(KvError::Unknown(why));
                    }
                    why
                }
            };
            if start.elapsed() >= PATIENCE {
                return Err(KvError::Unavailable(why));
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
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
        let reads = |op: &super::Op| matches!(op, super::Op::Get { .. });
        let again = txn.then.iter().chain(&txn.otherwise).all(reads);
        let request = Arc::new(wire::txn(txn));
        let answer = self.call(again, |member, link| self.members.txn(member, link, request.clone())).await?;
        wire::done(answer)
    }

    async fn watch(&self, prefix: &str, from: u64) -> KvResult<WatchStream> {
        let create = wire::watch(prefix, from);
        // Before the member is chosen: a return in between counts.
        let home = self.members.home().clone().cancelled_owned();
        let (answers, sender) = self
            .call(true, |_, link| {
                let create = create.clone();
                async move {
                    let (sender, receiver) = mpsc::channel(16);
                    let _ = sender.send(create).await;
                    Ok((link.watch(receiver).await?, sender))
                }
            })
            .await?;
        let mut watches = self.watches.lock();
        watches.retain(|sender| !sender.is_closed());
        watches.push(sender.clone());
        Ok(stream::unfold(Some((answers, sender)), next_message).take_until(home).boxed())
    }

    async fn request_progress(&self) {
        let watches = self.watches.lock().clone();
        for sender in watches {
            // A full queue holds such a request already.
            let _ = sender.try_send(wire::progress());
        }
    }

    async fn lease_grant(&self, ttl: i64) -> KvResult<i64> {
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        // A second lease that nobody uses ends by itself.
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

type WatchState = Option<(Answers, mpsc::Sender<pb::WatchRequest>)>;

async fn next_message(state: WatchState) -> Option<(KvResult<super::Watched>, WatchState)> {
    let (mut answers, sender) = state?;
    loop {
        let said = match answers.next().await {
            Some(Ok(answer)) => wire::watched(answer),
            None => Err(KvError::Unavailable("the store ended the watch".into())),
            Some(Err(status)) => match classify(&status, describe(&status)) {
                Failure::Final(error) => Err(error),
                Failure::Refused(why) | Failure::NotDone(why) | Failure::Perhaps(why) => {
                    Err(KvError::Unavailable(why))
                }
            },
        };
        match said {
            Ok(None) => {}
            Ok(Some(said)) => return Some((Ok(said), Some((answers, sender)))),
            Err(error) => return Some((Err(error), None)),
        }
    }
}

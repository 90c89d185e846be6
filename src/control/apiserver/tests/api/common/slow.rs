//! A store whose full lists and watch events can be paused. Single reads and writes still work, and two writes can be
//! made to meet.

use apiserver::store::{Done, Kv, KvResult, Op, Page, Range, Txn, WatchStream, memory::Memory};
use futures::StreamExt;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{Barrier, watch};

pub struct Slow {
    store: Arc<Memory>,
    held: watch::Sender<bool>,
    /// For each write that is to wait: the beginning of its key, and the barrier.
    meeting: Mutex<Vec<(&'static str, Arc<Barrier>)>>,
}

impl Slow {
    pub fn new(store: Arc<Memory>) -> Arc<Self> {
        Arc::new(Self { store, held: watch::Sender::new(false), meeting: Mutex::default() })
    }

    /// Makes the next two writes below `prefix` wait for each other.
    pub fn pair_writes(&self, prefix: &'static str) {
        let barrier = Arc::new(Barrier::new(2));
        *self.meeting.lock() = vec![(prefix, barrier); 2];
    }

    pub fn hold(&self, held: bool) {
        self.held.send_replace(held);
    }
}

async fn released(mut held: watch::Receiver<bool>) {
    let _ = held.wait_for(|held| !held).await;
}

#[async_trait::async_trait]
impl Kv for Slow {
    async fn range(&self, range: Range) -> KvResult<Page> {
        if range.key == "/registry/" {
            released(self.held.subscribe()).await;
        }
        self.store.range(range).await
    }

    async fn txn(&self, txn: Txn) -> KvResult<Done> {
        let writes = |prefix: &str| {
            txn.then.iter().any(|op| matches!(op, Op::Put { key, .. } if key.starts_with(prefix)))
        };
        let place = self.meeting.lock().pop_if(|(prefix, _)| writes(prefix));
        if let Some((_, barrier)) = place {
            barrier.wait().await;
        }
        self.store.txn(txn).await
    }

    async fn watch(&self, prefix: &str, from: u64) -> KvResult<WatchStream> {
        let held = self.held.subscribe();
        let delay = move |item| {
            let held = held.clone();
            async move {
                released(held).await;
                item
            }
        };
        Ok(self.store.watch(prefix, from).await?.then(delay).boxed())
    }

    async fn request_progress(&self) {
        self.store.request_progress().await;
    }

    async fn lease_grant(&self, ttl: i64) -> KvResult<i64> {
        self.store.lease_grant(ttl).await
    }

    async fn lease_keep_alive(&self, id: i64) -> KvResult<i64> {
        self.store.lease_keep_alive(id).await
    }

    async fn lease_revoke(&self, id: i64) -> KvResult<()> {
        self.store.lease_revoke(id).await
    }

    async fn compact(&self, revision: u64) -> KvResult<()> {
        self.store.compact(revision).await
    }
}

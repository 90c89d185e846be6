//! Refuses clients that have seen a newer history of the cluster, as masters must that a recovery has given up.
//!
//! A recovery or a restore makes the store's revision jump. The first server to notice records the time in the store, and
//! all name it in their responses. Hosts send the latest such time back (`client/history.rs`).
//!
//! Invariant: a store without such a jump gets no request from here, unless a client names a history.

use crate::{
    protocol::respond,
    server::Server,
    store::{self, Compare, Kv, KvResult, Op, Txn, reserve},
};
use api::meta::status::Status;
use axum::response::Response;
use http::{HeaderMap, HeaderName, HeaderValue, Version, header::CONNECTION};
use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};
use tokio::time::{Instant, timeout};

const HEADER: HeaderName = HeaderName::from_static("trireme-history");
/// The store's key of the history's start, in milliseconds. No user of the API can change it.
const KEY: &str = "/trireme/history-start";
/// The least that a recovery or a restore adds to the revision.
const JUMP: u64 = 1_000_000_000;
/// The shortest time between two reads, because anyone can name a history.
const READ_INTERVAL: Duration = Duration::from_secs(1);
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// The record in the store, as this server has last read it.
#[derive(Default)]
struct Known {
    start: AtomicU64,
    /// The revision of its last write.
    written: AtomicU64,
    last_read: tokio::sync::Mutex<Option<Instant>>,
}

impl Known {
    /// Whether a client that has seen the history `claimed` may be served from a cache at this revision.
    async fn admits(&self, kv: &dyn Kv, revision: u64, claimed: u64) -> bool {
        let is_due = || claimed > self.start.load(Relaxed) || self.has_jumped(revision);
        if is_due() {
            let mut last_read = self.last_read.lock().await;
            if is_due() && last_read.is_none_or(|last| last.elapsed() >= READ_INTERVAL) {
                if let Ok(Err(error)) = timeout(STORE_TIMEOUT, Box::pin(self.settle(kv))).await {
                    tracing::warn!(%error, "cannot read or record the start of the cluster's history");
                }
                *last_read = Some(Instant::now());
            }
        }
        claimed <= self.start.load(Relaxed)
    }

    fn has_jumped(&self, revision: u64) -> bool {
        revision.saturating_sub(self.written.load(Relaxed)) >= JUMP
    }

    /// Reads the record, after renewing it if another history has begun.
    async fn settle(&self, kv: &dyn Kv) -> KvResult<()> {
        loop {
            let (found, revision) = store::get(kv, KEY).await?;
            let found = found.unwrap_or_default();
            let start: u64 =
                str::from_utf8(&found.value).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
            self.start.store(start, Relaxed);
            self.written.store(found.mod_revision, Relaxed);
            if !self.has_jumped(revision) {
                return Ok(());
            }
            let next = jiff::Timestamp::now().as_millisecond().unsigned_abs().max(start.saturating_add(1));
            let compare = vec![Compare::ModRevision { key: KEY.into(), revision: found.mod_revision }];
            let then = vec![Op::Put { key: KEY.into(), value: next.to_string().into(), lease: 0 }];
            reserve::txn(kv, Txn { compare, then, otherwise: Vec::new() }).await?;
        }
    }
}

/// The answer to a client that has seen a newer history; `None` for any other.
pub(super) async fn refusal(server: &Server, request: &HeaderMap, version: Version) -> Option<Response> {
    let known = server.extension::<Known>();
    let claimed = request.get(HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
    if known.admits(server.kv(), server.cache().applied(), claimed.unwrap_or(0)).await {
        return None;
    }
    let mut response = respond::error(&Status::service_unavailable(
        "this master has an older history than the client has seen: the cluster was recovered or restored without it",
    ));
    response.headers_mut().insert(HEADER, known.start.load(Relaxed).into());
    if version < Version::HTTP_2 {
        // The next connection may lead to another master.
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Some(response)
}

/// Names the history in a response, and replaces one that a pod, a node or an extension API has named.
pub(super) fn announce(server: &Server, response: &mut HeaderMap) {
    let start = server.extension::<Known>().start.load(Relaxed);
    if start > 0 || response.contains_key(HEADER) {
        response.insert(HEADER, start.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::memory::Memory;

    /// The history that a server finds at its start.
    async fn start(kv: &Memory) -> u64 {
        let known = Known::default();
        assert!(known.admits(kv, kv.revision(), 0).await);
        known.start.into_inner()
    }

    #[tokio::test]
    async fn each_jump_begins_a_later_history_that_former_masters_refuse() {
        let kv = Memory::new();
        assert_eq!((start(&kv).await, kv.revision()), (0, 1));
        kv.skip(JUMP);
        let first = start(&kv).await;
        assert!(first > 0 && start(&kv).await == first);
        kv.skip(JUMP);
        let second = start(&kv).await;
        assert!(second > first);
        assert!(Known::default().admits(&kv, kv.revision(), first).await);
        assert!(!Known::default().admits(&Memory::new(), 1, second).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_learns_that_its_history_was_resumed() {
        let kv = Memory::new();
        let known = Known::default();
        assert!(!known.admits(&kv, 1, 7).await);
        let then = vec![Op::Put { key: "/trireme/history-start".into(), value: "8".into(), lease: 0 }];
        kv.txn(Txn { then, ..Txn::default() }).await.unwrap();
        assert!(!known.admits(&kv, 1, 7).await, "the store is not read for each request");
        tokio::time::advance(READ_INTERVAL).await;
        assert!(known.admits(&kv, 1, 7).await);
    }
}

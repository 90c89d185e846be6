//! Refuses clients that have seen a newer history of the cluster, as masters must that a recovery has given up.
//!
//! A recovery or a restore makes the store's revision jump. The first server to notice records the time in the store, and
//! all name it in their responses. Hosts send the latest such time back (`client/history.rs`).
//!
//! Invariants:
//! - A store without such a jump gets no request from here, unless a client names a history.
//! - A history begins only where writes may have been lost since the last one, because volumes then wait for a check.
//! - No client changes the start. A node's refused history is only noted, for an operator (`backup/newest.rs`).

use crate::{
    authn::Authenticator,
    protocol::respond,
    server::Server,
    store::{self, Compare, Kv, KvResult, Op, Range, Txn, reserve},
};
use api::meta::{
    history::{REFUSED_KEY, START_KEY},
    status::Status,
};
use axum::response::Response;
use http::{HeaderMap, HeaderName, HeaderValue, Version, header::CONNECTION};
use serde_json::{Value, json};
use serve::Peer;
use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};
use tokio::time::{Instant, timeout};

const HEADER: HeaderName = HeaderName::from_static("trireme-history");
/// The lifetime of the note in [`REFUSED_KEY`], and the interval at which it is renewed.
const NOTE_SECONDS: i64 = 60;
const NOTE_INTERVAL: Duration = Duration::from_secs(10);
/// The most milliseconds by which a noted history is newer, about 10,000 years. So no node can use up the numbers.
const MAX_LEAD: u64 = 1 << 48;
/// The least that a recovery or a restore adds to the revision.
const JUMP: u64 = 1_000_000_000;
/// The shortest time between two reads, because anyone can name a history.
const READ_INTERVAL: Duration = Duration::from_secs(1);
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
const NODE_LEASES: &str = "kube-node-lease";

/// The record in the store, as this server has last read it.
#[derive(Default)]
struct Known {
    start: AtomicU64,
    /// The revision of its last write.
    written: AtomicU64,
    last_read: tokio::sync::Mutex<Option<Instant>>,
    /// The history of the last attempt to write a note, and its time.
    last_note: parking_lot::Mutex<Option<(u64, Instant)>>,
}

impl Known {
    /// Whether a client that has seen the history `claimed` may be served from a cache at this revision. `prefix` is
    /// that of the objects' keys.
    async fn admits(&self, kv: &dyn Kv, prefix: &str, revision: u64, claimed: u64) -> bool {
        let is_due = || claimed > self.start.load(Relaxed) || self.has_jumped(revision);
        if is_due() {
            let mut last_read = self.last_read.lock().await;
            if is_due() && last_read.is_none_or(|last| last.elapsed() >= READ_INTERVAL) {
                if let Ok(Err(error)) = timeout(STORE_TIMEOUT, Box::pin(self.settle(kv, prefix))).await {
                    tracing::warn!(%error, "cannot read or record the start of the cluster's history");
                }
                *last_read = Some(Instant::now());
            }
        }
        claimed <= self.start.load(Relaxed)
    }

    /// Notes that a node which has seen the history `claimed` was refused.
    async fn note(&self, kv: &dyn Kv, node: &str, claimed: u64) {
        if self.takes_turn(claimed)
            && let Ok(Err(error)) = timeout(STORE_TIMEOUT, Box::pin(write_note(kv, node, claimed))).await
        {
            tracing::warn!(node, %error, "cannot note that a node has seen a newer history");
        }
    }

    fn takes_turn(&self, claimed: u64) -> bool {
        let mut last = self.last_note.lock();
        let interval = |noted| if claimed > noted { READ_INTERVAL } else { NOTE_INTERVAL };
        let is_due = claimed.saturating_sub(self.start.load(Relaxed)) <= MAX_LEAD
            && last.is_none_or(|(noted, time)| time.elapsed() >= interval(noted));
        if is_due {
            *last = Some((claimed, Instant::now()));
        }
        is_due
    }

    fn has_jumped(&self, revision: u64) -> bool {
        revision.saturating_sub(self.written.load(Relaxed)) >= JUMP
    }

    /// Whether a request in a namespace must wait until a jump is recorded, because a renewed Lease would hide it.
    fn holds_back(&self, namespace: &str, revision: u64) -> bool {
        namespace == NODE_LEASES && self.has_jumped(revision)
    }

    /// Reads the record, after renewing it if another history has begun.
    async fn settle(&self, kv: &dyn Kv, prefix: &str) -> KvResult<()> {
        loop {
            let (found, revision) = store::get(kv, START_KEY).await?;
            let found = found.unwrap_or_default();
            let start: u64 =
                str::from_utf8(&found.value).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
            self.start.store(start, Relaxed);
            self.written.store(found.mod_revision, Relaxed);
            if !self.has_jumped(revision) {
                return Ok(());
            }
            let next = if is_in_use(kv, prefix).await? {
                start
            } else {
                jiff::Timestamp::now().as_millisecond().unsigned_abs().max(start.saturating_add(1))
            };
            let compare = vec![Compare::ModRevision { key: START_KEY.into(), revision: found.mod_revision }];
            let then = vec![Op::Put { key: START_KEY.into(), value: next.to_string().into(), lease: 0 }];
            reserve::txn(kv, Txn { compare, then, otherwise: Vec::new() }).await?;
        }
    }
}

/// Whether a node has renewed its Lease since the last jump. The distance to the record then is no news: it is the sum
/// of ordinary writes, or a jump that a release without histories has already served.
async fn is_in_use(kv: &dyn Kv, prefix: &str) -> KvResult<bool> {
    let key = format!("{prefix}/leases/{NODE_LEASES}/");
    let end = Some(store::prefix_end(&key));
    let leases = kv.range(Range { key, end, keys_only: true, ..Range::default() }).await?;
    Ok(leases.kvs.iter().any(|lease| leases.revision.saturating_sub(lease.mod_revision) < JUMP))
}

/// Writes or renews the note, unless it names a newer history.
async fn write_note(kv: &dyn Kv, node: &str, claimed: u64) -> KvResult<()> {
    let found = store::get(kv, REFUSED_KEY).await?.0.unwrap_or_default();
    let noted = serde_json::from_slice::<Value>(&found.value).ok().and_then(|note| note["start"].as_u64());
    if noted > Some(claimed) {
        return Ok(());
    }
    let lease = kv.lease_grant(NOTE_SECONDS).await?;
    let value = json!({"start": claimed, "host": node}).to_string().into();
    let compare = vec![Compare::ModRevision { key: REFUSED_KEY.into(), revision: found.mod_revision }];
    let then = vec![Op::Put { key: REFUSED_KEY.into(), value, lease }];
    reserve::txn(kv, Txn { compare, then, otherwise: Vec::new() }).await.map(drop)
}

/// The answer to a client that has seen a newer history, or whose request must wait; `None` for any other.
pub(super) async fn refusal(
    server: &Server,
    peer: &Peer,
    namespace: &str,
    request: &HeaderMap,
    version: Version,
) -> Option<Response> {
    let known = server.extension::<Known>();
    let claimed = request.get(HEADER).and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0);
    let revision = server.cache().applied();
    if known.admits(server.kv(), &server.config().prefix, revision, claimed).await {
        let why = "the store has not yet recorded that it was restored or recovered: try again";
        return known
            .holds_back(namespace, revision)
            .then(|| respond::error(&Status::service_unavailable(why)));
    }
    let user = Authenticator::of(server).and_then(|authenticator| authenticator.by_certificate(peer));
    if let Some(node) = user.as_ref().and_then(|user| user.node()) {
        Box::pin(known.note(server.kv(), node, claimed)).await;
    }
    let mut response = respond::error(&Status::service_unavailable(
        "this master has an older history than the client has seen: the cluster was recovered or restored without \
         it. Run trireme doctor on this master",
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

    const PREFIX: &str = "/registry";

    /// The history that a server finds at its start.
    async fn start(kv: &Memory) -> u64 {
        let known = Known::default();
        assert!(known.admits(kv, PREFIX, kv.revision(), 0).await);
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
        assert!(Known::default().admits(&kv, PREFIX, kv.revision(), first).await);
        assert!(!Known::default().admits(&Memory::new(), PREFIX, 1, second).await);
    }

    #[tokio::test(start_paused = true)]
    async fn no_node_renews_its_lease_before_a_jump_is_recorded() {
        let kv = Memory::new();
        let after_failure = Some(Instant::now());
        let known = Known { last_read: after_failure.into(), ..Known::default() };
        assert!(!known.holds_back(NODE_LEASES, kv.revision()));
        kv.skip(JUMP);
        assert!(known.admits(&kv, PREFIX, kv.revision(), 0).await);
        assert!(known.holds_back(NODE_LEASES, kv.revision()));
        assert!(!known.holds_back("default", kv.revision()));
        tokio::time::advance(READ_INTERVAL).await;
        assert!(known.admits(&kv, PREFIX, kv.revision(), 0).await);
        assert!(!known.holds_back(NODE_LEASES, kv.revision()));
        assert!(known.start.into_inner() > 0);
    }

    #[tokio::test]
    async fn a_jump_that_nodes_have_outlived_begins_no_history_and_hides_no_later_one() {
        let kv = Memory::new();
        let renew = async |lease: &str| {
            let then =
                vec![Op::Put { key: format!("/registry/leases/{lease}"), value: "{}".into(), lease: 0 }];
            kv.txn(Txn { then, ..Txn::default() }).await.unwrap();
        };
        renew("kube-node-lease/silent").await;
        kv.skip(JUMP);
        renew("kube-node-lease/w1").await;
        assert_eq!(start(&kv).await, 0);
        kv.skip(JUMP);
        renew("kube-system/apiserver").await;
        let first = start(&kv).await;
        assert!(first > 0);
        kv.skip(JUMP);
        renew("kube-node-lease/w1").await;
        assert_eq!(start(&kv).await, first);
    }

    #[tokio::test(start_paused = true)]
    async fn the_newest_refused_history_is_noted_while_a_node_names_it() {
        let kv = Memory::new();
        let known = Known::default();
        let note = async || Some(store::get(&kv, "/trireme/history-refused").await.unwrap().0?.value);
        let check = async |seconds: u64, node: &str, claimed: u64, expect: Value| {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            known.note(&kv, node, claimed).await;
            assert_eq!(note().await, Some(expect.to_string().into()));
        };
        check(0, "w1", 7, json!({"start": 7, "host": "w1"})).await;
        check(0, "w2", 9, json!({"start": 7, "host": "w1"})).await;
        check(1, "w2", 9, json!({"start": 9, "host": "w2"})).await;
        check(10, "w1", 7, json!({"start": 9, "host": "w2"})).await;
        check(10, "w3", u64::MAX, json!({"start": 9, "host": "w2"})).await;
        check(60, "w1", 7, json!({"start": 7, "host": "w1"})).await;
        assert!(!known.admits(&kv, PREFIX, kv.revision(), 7).await, "a note changes no history");
        tokio::time::advance(Duration::from_secs(61)).await;
        assert_eq!(note().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_learns_that_its_history_was_resumed() {
        let kv = Memory::new();
        let known = Known::default();
        assert!(!known.admits(&kv, PREFIX, 1, 7).await);
        let then = vec![Op::Put { key: START_KEY.into(), value: "8".into(), lease: 0 }];
        kv.txn(Txn { then, ..Txn::default() }).await.unwrap();
        assert!(!known.admits(&kv, PREFIX, 1, 7).await, "the store is not read for each request");
        tokio::time::advance(READ_INTERVAL).await;
        assert!(known.admits(&kv, PREFIX, 1, 7).await);
    }
}

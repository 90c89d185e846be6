//! Concurrent transactions are sent to the store in batches, with the same results as without batching.

use super::wait::eventually;
use apiserver::store::{self, Compare, Etcd, Kv, KvError, Op, OpResult, Txn};
use std::collections::HashSet;

/// Sends a hundred concurrent creates, two for each key, and checks that each gets its own result. Ten of
/// them name a lease that does not exist, and one is too large for a batch.
pub async fn each_has_its_own_answer(kv: &Etcd, prefix: &str) {
    eventually(async || {
        store::get(kv, prefix).await.map_err(|error| format!("the store does not serve: {error}"))
    })
    .await;
    let key = |writer: usize| format!("{prefix}/{}", writer / 2);
    let value = |writer: usize| writer.to_string().repeat(if writer == 51 { 400_000 } else { 1 });
    let is_wrong = |writer: usize| writer % 20 < 2;
    let write = |writer| {
        let put = Op::Put { key: key(writer), value: value(writer).into(), lease: is_wrong(writer).into() };
        let compare = vec![Compare::ModRevision { key: key(writer), revision: 0 }];
        kv.txn(Txn { compare, then: vec![put], otherwise: vec![Op::Get { key: key(writer) }] })
    };
    let answers = futures::future::join_all((0..100).map(write)).await;
    let mut revisions = HashSet::new();
    for (writer, answer) in answers.into_iter().enumerate() {
        let (stored, _) = store::get(kv, &key(writer)).await.unwrap();
        match (answer, stored) {
            (Err(KvError::Refused(why)), None) if is_wrong(writer) => {
                assert_eq!(why, "etcdserver: requested lease not found");
            }
            (Ok(done), Some(stored)) if done.succeeded => {
                assert!(stored.value == value(writer) && stored.mod_revision == done.revision, "{writer}");
                revisions.insert(done.revision);
            }
            (Ok(done), Some(stored)) => assert!(done.results == [OpResult::Get(Some(stored))], "{writer}"),
            (answer, _) => panic!("writer {writer}: {answer:?}"),
        }
    }
    assert_eq!(revisions.len(), 45, "one for each key");
    assert_eq!(kv.revision(prefix).await.ok(), revisions.into_iter().max());
}

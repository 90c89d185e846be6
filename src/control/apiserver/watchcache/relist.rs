//! Lists the whole store into the cache. The cache changes only when the list is complete.
//!
//! The built-in objects of a page are turned into entries while the next page is read. Their stored values, which
//! take several times the memory of the entries, are therefore never all in memory.

use super::{Shard, Topology, WatchCache, shard::Listed};
use crate::{
    blocking,
    store::{KeyValue, KvError, KvResult, Range},
};
use platform::hash::HashMap;
use tokio_util::task::AbortOnDropHandle;

/// The listed objects in key order, by the prefix of their resource.
type Lists = HashMap<String, Vec<Listed>>;

impl WatchCache {
    /// Lists the store, and returns the revision of the list.
    pub(super) async fn relist(&self) -> KvResult<u64> {
        let range = Range::page(&self.root);
        let mut page = self.kv.range(range.clone()).await?;
        let (revision, mut lists, mut rest) = (page.revision, Lists::default(), Vec::new());
        loop {
            let next = page.kvs.last().filter(|_| page.more).map(|last| {
                let (kv, range) =
                    (self.kv.clone(), Range { key: format!("{}\0", last.key), revision, ..range.clone() });
                AbortOnDropHandle::new(tokio::spawn(async move { kv.range(range).await }))
            });
            // A CRD can change until the list is complete, so custom resources wait.
            let is_due = |shard: &Shard| !shard.is_custom();
            rest.extend(blocking::run(true, || {
                self.sort(&self.shards.read(), &page.kvs, is_due, &mut lists)
            }));
            let Some(next) = next else { break };
            page = next.await.map_err(|error| KvError::Unavailable(error.to_string()))??;
        }
        blocking::run(true, || self.replace(lists, rest, revision));
        Ok(revision)
    }

    /// Adds the values of the resources that are due to `lists`, and returns the other values.
    fn sort(
        &self,
        topology: &Topology,
        kvs: &[KeyValue],
        is_due: fn(&Shard) -> bool,
        lists: &mut Lists,
    ) -> Vec<KeyValue> {
        let (mut parts, mut rest) = (HashMap::<&str, Vec<_>>::default(), Vec::new());
        for kv in kvs {
            let Some(key) = kv.key.strip_prefix(&self.root) else { continue };
            match topology.find(key).filter(|(shard, _)| is_due(shard)) {
                Some((_, suffix)) => {
                    parts.entry(&key[..key.len() - suffix.len() - 1]).or_default().push((suffix, kv))
                }
                None => rest.push(kv.clone()),
            }
        }
        for (prefix, part) in parts {
            lists.entry(prefix.to_owned()).or_default().extend(topology.shards[prefix].prepare(&part));
        }
        rest
    }

    fn replace(&self, mut lists: Lists, rest: Vec<KeyValue>, revision: u64) {
        let mut topology = self.shards.write();
        let raw = self.sort(&topology, &rest, |_| true, &mut lists);
        topology.raw = raw.into_iter().map(|kv| (kv.key[self.root.len()..].to_owned(), kv)).collect();
        topology.raw_revision = revision;
        for (prefix, shard) in &topology.shards {
            shard.reset(lists.remove(prefix).unwrap_or_default(), revision);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Kv, Op, Txn, memory::Memory};
    use api::Catalog;
    use std::sync::Arc;

    #[tokio::test]
    async fn all_pages_are_loaded_in_canonical_form() {
        let kv = Arc::new(Memory::new());
        let change = async |op| kv.txn(Txn { then: vec![op], ..Txn::default() }).await.unwrap();
        let key = |number: u64| format!("/registry/configmaps/a/{number:04}");
        // A stored object may have empty maps.
        let old = r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"name":"n"},"data":{}}"#;
        for key in (0..=2 * Range::PAGE_KEYS).map(key).chain(["/registry/other/x".to_owned()]) {
            change(Op::Put { key, value: old.into(), lease: 0 }).await;
        }
        let catalog = Catalog::builtin();
        let maps = catalog.stored("", "configmaps").unwrap();
        let cache = WatchCache::new(kv.clone(), "/registry", &catalog);
        let first = cache.relist().await.unwrap();
        let (listed, _) = cache.list(maps, "a");
        assert_eq!((listed.len() as u64, cache.others("other/").len()), (2 * Range::PAGE_KEYS + 1, 1));
        assert!(listed.iter().all(|entry| entry.parse().get("data").is_none()));

        let mut watch = cache.shard(maps).unwrap().since(first).unwrap();
        change(Op::Put { key: key(2 * Range::PAGE_KEYS), value: old.into(), lease: 0 }).await;
        change(Op::Delete { key: key(Range::PAGE_KEYS) }).await;
        let second = cache.relist().await.unwrap();
        assert!(watch.read(9).is_err());
        let revision = |name| cache.get(maps, "a", name).map(|entry| entry.revision);
        assert_eq!((revision("2000"), revision("1000")), (Some(second - 1), None));
    }
}

//! The watch cache: one store watch feeds every list, get and watch of this server.
//!
//! Guarantees, checked by the tests in `tests.rs`:
//! 1. The cached state of a resource is the store's state at some revision. It never moves backwards, even
//!    after a lost connection or a compaction.
//! 2. A list reports its revision, and a watch from that revision delivers every later change of the resource
//!    exactly once, in revision order. If a compaction overtakes this server, it lists the store again, and
//!    all watches end as too old.
//! 3. A bookmark's revision is never ahead of the events that its watcher has received.
//! 4. [`WatchCache::wait_until_fresh`] returns only when every write acknowledged before the call is visible in the
//!    cache.
//! 5. A stalled watcher affects no other: its position drops out of the history, and its watch is ended.
//! 6. Changes leave the history after five minutes. A watch may start at a resource's last change or any
//!    later revision, however old that change is.
//! 7. No watch starts before the first list or continues across it. When the store is restored to an earlier
//!    state, the cache loads that state and ends all watches.
//! 8. When a value becomes decryptable, no watch of its resource continues or resumes without a new list.
//! 9. A cache that stays behind the store says so, and replaces a watch that delivers nothing (`currency.rs`).
//!
//! An object's JSON is kept as stored, in one copy for the cache and all watchers. Parts that several objects
//! have in common are kept once. The verbs handle authorization and presentation.

mod converted;
mod currency;
mod derived;
mod document;
mod entry;
mod feed;
mod fresh;
mod message;
mod pairs;
mod pool;
mod relist;
mod shard;
#[cfg(test)]
mod tests;

pub(crate) use converted::{Call, Converted, shared};
pub(crate) use derived::Derived;
pub(crate) use document::versioned;
pub(crate) use entry::{Entry, Event, EventType, line};
pub(crate) use shard::{Cursor, Head, INDEXED_FIELDS, Lookup, Shard, TooOld};

use crate::store::{KeyValue, Kv, KvError};
use api::catalog::{Catalog, Resource};
use bytes::Bytes;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::{Mutex, RwLock};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

/// How long a read waits for the cache to catch up before it falls back to the store.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a read waits before it requests a progress notification from the store.
const PROGRESS_REQUEST_DELAY: Duration = Duration::from_millis(50);

/// The cached objects and recent changes of all resources, in one shard per resource.
pub(crate) struct WatchCache {
    kv: Arc<dyn Kv>,
    /// The store prefix with a slash at its end.
    root: String,
    shards: RwLock<Topology>,
    /// All changes up to this revision are in the shards. 0 until the first list is loaded.
    applied: watch::Sender<u64>,
    /// Notified when a key that belongs to no resource changes.
    others_changed: watch::Sender<()>,
    fresh: fresh::Fresh,
    currency: Mutex<currency::Currency>,
    /// Notified to replace the watch on the store.
    watch_stalled: Notify,
}

#[derive(Default)]
struct Topology {
    shards: platform::hash::HashMap<String, Arc<Shard>>,
    /// Keys that belong to no known resource. A CRD that appears later takes its keys from here.
    raw: BTreeMap<String, KeyValue>,
    /// Revision of the last change of `raw`, which may be ahead of `applied` for a moment.
    raw_revision: u64,
}

impl Topology {
    /// Removes the shards of these resources.
    fn forget(&mut self, removed: &[Arc<Resource>]) {
        for prefix in removed.iter().map(|r| r.prefix.trim_matches('/')) {
            let left = self.shards.remove(prefix).map(|shard| shard.close()).unwrap_or_default();
            self.raw.extend(left.into_iter().map(|(suffix, kv)| (format!("{prefix}/{suffix}"), kv)));
        }
    }

    /// The shard for a key relative to the root, and the part of the key after the resource prefix.
    fn find<'k>(&self, key: &'k str) -> Option<(&Arc<Shard>, &'k str)> {
        let first = key.find('/')?;
        let second = key[first + 1..].find('/').map(|at| first + 1 + at);
        second.into_iter().chain([first]).find_map(|at| Some((self.shards.get(&key[..at])?, &key[at + 1..])))
    }
}

impl WatchCache {
    /// An empty cache for a catalog's resources; `feed` fills it.
    pub(crate) fn new(kv: Arc<dyn Kv>, prefix: &str, catalog: &Catalog) -> Arc<Self> {
        let cache = WatchCache {
            fresh: fresh::Fresh::new(kv.clone(), format!("{prefix}/trireme/none")),
            kv,
            root: format!("{prefix}/"),
            shards: RwLock::default(),
            applied: watch::Sender::new(0),
            others_changed: watch::Sender::new(()),
            currency: Mutex::new(currency::Currency::new(Instant::now())),
            watch_stalled: Notify::new(),
        };
        cache.register(&[], &crate::store::keys::stored(catalog));
        Arc::new(cache)
    }

    /// Updates the shards for resources that were removed, added or changed. New resources take their keys from `raw`; resources whose CRD
    /// was deleted return their keys to `raw`.
    pub(crate) fn register(&self, removed: &[Arc<Resource>], new: &[Arc<Resource>]) {
        let stored: Vec<_> = new.iter().filter(|r| r.is_stored()).cloned().collect();
        // Built before the lock is taken, and dropped after it is released.
        let mut adapted: Vec<_> =
            stored.iter().map(|r| self.shard(r).map(|shard| shard.adapt(r)).unwrap_or_default()).collect();
        let mut guard = self.shards.write();
        let topology = &mut *guard;
        // A new shard has no history: watches can begin at its first state or later.
        let start = self.applied().max(topology.raw_revision);
        topology.forget(removed);
        for (resource, adapted) in stored.into_iter().zip(&mut adapted) {
            let prefix = resource.prefix.trim_matches('/').to_string();
            if let Some(shard) = topology.shards.get(&prefix) {
                shard.set_resource(resource, adapted);
                continue;
            }
            let shard = Arc::new(Shard::new(resource, start));
            let first = format!("{prefix}/");
            let mine: Vec<String> = topology
                .raw
                .range(first.clone()..)
                .take_while(|(k, _)| k.starts_with(&first))
                .map(|(k, _)| k.clone())
                .collect();
            for key in mine {
                if let Some(kv) = topology.raw.remove(&key) {
                    shard.seed(&key[first.len()..], &kv);
                }
            }
            topology.shards.insert(prefix, shard);
        }
    }

    /// The values of the keys with this prefix that belong to no resource, each with the rest of its key.
    pub(crate) fn others(&self, prefix: &str) -> Vec<(String, Bytes)> {
        let topology = self.shards.read();
        let below = topology.raw.range(prefix.to_string()..).take_while(|(key, _)| key.starts_with(prefix));
        below.map(|(key, kv)| (key[prefix.len()..].to_string(), kv.value.clone())).collect()
    }

    /// Subscribes to the watch events that may change [`WatchCache::others`].
    pub(crate) fn follow_others(&self) -> watch::Receiver<()> {
        self.others_changed.subscribe()
    }

    /// The store that the cache follows.
    pub(crate) fn kv(&self) -> &dyn Kv {
        &*self.kv
    }

    /// The shard of a resource.
    pub(crate) fn shard(&self, r: &Resource) -> Option<Arc<Shard>> {
        let topology = self.shards.read();
        topology.shards.get(r.prefix.trim_matches('/')).cloned()
    }

    /// Returns one cached object.
    pub(crate) fn get(&self, r: &Resource, namespace: &str, name: &str) -> Option<Arc<Entry>> {
        let topology = self.shards.read();
        topology.shards.get(r.prefix.trim_matches('/'))?.get(&crate::store::keys::suffix(r, namespace, name))
    }

    /// Returns the cached objects of a namespace (empty: all namespaces) in key order, and the revision of
    /// the list.
    pub(crate) fn list(&self, r: &Resource, namespace: &str) -> (Vec<Arc<Entry>>, u64) {
        self.list_on_node(r, namespace, None)
    }

    /// Like [`WatchCache::list`], optionally only with the objects on a node.
    pub(crate) fn list_on_node(
        &self,
        r: &Resource,
        namespace: &str,
        node: Option<&str>,
    ) -> (Vec<Arc<Entry>>, u64) {
        let head = self.head(r, namespace, node.map(Lookup::Field), usize::MAX);
        (head.entries, head.revision)
    }

    /// Like [`WatchCache::list_on_node`], but may stop after `count` objects.
    pub(crate) fn head(
        &self,
        r: &Resource,
        namespace: &str,
        lookup: Option<Lookup<'_>>,
        count: usize,
    ) -> Head {
        // Read `applied` first: the shard then certainly contains everything up to that revision.
        let applied = *self.applied.borrow();
        let prefix = crate::store::keys::namespace_prefix(r, namespace);
        let head = self.shard(r).map(|shard| shard.head(&prefix, lookup, count)).unwrap_or_default();
        Head { revision: applied.max(head.revision), ..head }
    }

    /// Returns the damaged entries that [`WatchCache::list`] leaves out.
    pub(crate) fn damaged(&self, r: &Resource, namespace: &str) -> Vec<Arc<Entry>> {
        let Some(shard) = self.shard(r) else { return Vec::new() };
        let prefix = crate::store::keys::namespace_prefix(r, namespace);
        shard
            .damaged()
            .iter()
            .filter(|key| key.starts_with(&prefix))
            .filter_map(|key| shard.get(key))
            .collect()
    }

    /// Revision of the last change of a resource.
    pub(crate) fn version(&self, r: &Resource) -> u64 {
        self.shard(r).map_or(0, |shard| shard.version())
    }

    /// The revision up to which the cache is complete.
    pub(crate) fn applied(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Subscribes to changes of [`WatchCache::applied`].
    pub(crate) fn follow(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Waits until the cache contains every write acknowledged before the call. Fails if the store is
    /// unreachable or the cache does not catch up in time; the caller should then read from the store.
    pub(crate) async fn wait_until_fresh(&self) -> Result<u64, KvError> {
        if platform::planted::Bug::StaleCache.is_planted() {
            return Ok(self.applied());
        }
        let asked = Instant::now();
        let revision = self.probe(asked).await?;
        if self.wait_for_revision(revision).await {
            self.currency.lock().confirm(asked, Instant::now());
            Ok(revision)
        } else {
            Err(KvError::Unavailable(format!("the watch cache has not reached revision {revision} in time")))
        }
    }

    /// Waits until the cache is filled and has reached a revision. Returns `false` on timeout.
    pub(crate) async fn wait_for_revision(&self, revision: u64) -> bool {
        let revision =
            if platform::planted::Bug::EmptyStart.is_planted() { revision } else { revision.max(1) };
        if self.applied() >= revision {
            return true;
        }
        let mut applied = self.applied.subscribe();
        let end = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            let wait = async { applied.wait_for(|at| *at >= revision).await.is_ok() };
            match tokio::time::timeout(PROGRESS_REQUEST_DELAY, wait).await {
                Ok(reached) => return reached,
                Err(_) if Instant::now() >= end => return false,
                Err(_) => self.kv.request_progress().await,
            }
        }
    }
}

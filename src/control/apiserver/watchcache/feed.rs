//! Fills the cache: lists once, then follows the store's watch. After a lost connection it resumes after the
//! last revision, and relists only if that revision has been compacted.

use super::{Shard, Topology, WatchCache, shard::QUIET_BYTES};
use crate::store::{self, KeyValue, KvError, KvResult, Op, Txn, Watched};
use futures::StreamExt;
use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

/// Interval between attempts to reread unreadable objects.
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);
/// A repair of a resource ends after this many values, unless one of them has become readable.
const REPAIR_BATCH: usize = 100;
/// Interval between sweeps that free unused memory.
const SWEEP_INTERVAL: Duration = Duration::from_secs(20);
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The changes of one resource, each with its key relative to the resource prefix.
type Group<'a> = (&'a Arc<Shard>, Vec<(&'a str, &'a store::Event)>);

impl WatchCache {
    /// Keeps the cache up to date until `stop` is cancelled.
    pub(crate) async fn feed(self: Arc<Self>, stop: CancellationToken) {
        let follow = async {
            let mut pause = INITIAL_BACKOFF;
            let mut listed = false;
            loop {
                let before = self.applied();
                let error = match self.follow_store(&mut listed).await {
                    Ok(()) => KvError::Unavailable("the watch ended".into()),
                    Err(error) => error,
                };
                tracing::info!(%error, revision = self.applied(), "lost the watch on the store, resuming");
                if matches!(error, KvError::Compacted(_) | KvError::Future) {
                    tracing::info!("the watch cannot be resumed: listing the store again");
                    listed = false;
                }
                pause = if self.applied() > before { INITIAL_BACKOFF } else { (pause * 2).min(MAX_BACKOFF) };
                tokio::time::sleep(pause.mul_f64(0.5 + rand::random::<f64>() / 2.0)).await;
            }
        };
        let all = async { tokio::join!(follow, self.keep_confirming(), self.repair(), self.keep_sweeping()) };
        stop.run_until_cancelled(all).await;
    }

    async fn keep_sweeping(&self) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            self.sweep(Instant::now(), QUIET_BYTES);
        }
    }

    /// Frees old changes and unused data, also in resources that are no longer written.
    pub(super) fn sweep(&self, now: Instant, kept: usize) {
        self.all_shards().iter().for_each(|(_, shard)| shard.sweep(now, kept));
    }

    /// The shards with their prefixes.
    fn all_shards(&self) -> Vec<(String, Arc<Shard>)> {
        let topology = self.shards.read();
        topology.shards.iter().map(|(prefix, shard)| (prefix.clone(), shard.clone())).collect()
    }

    /// Periodically rereads values that could not be decrypted: the key or the KMS plugin may be available by
    /// now.
    async fn repair(&self) {
        let mut needs_revision = false;
        loop {
            tokio::time::sleep(REPAIR_INTERVAL).await;
            for (prefix, shard) in self.all_shards() {
                let found = self.read_damaged(&prefix, &shard).await;
                needs_revision |= !found.is_empty() && shard.repair(&found, || self.applied());
            }
            needs_revision = needs_revision && self.raise_revision().await.is_err();
        }
    }

    /// Gives the store a new revision. A repair has none of its own, and only a higher resourceVersion tells the
    /// clients that have listed since from those that missed the repaired objects.
    async fn raise_revision(&self) -> KvResult<()> {
        let key = format!("{}trireme/repaired", self.root);
        for op in [Op::Put { key: key.clone(), value: "1".into(), lease: 0 }, Op::Delete { key }] {
            self.kv.txn(Txn { then: vec![op], ..Txn::default() }).await?;
        }
        Ok(())
    }

    async fn read_damaged(&self, prefix: &str, shard: &Shard) -> Vec<(String, KeyValue)> {
        let mut damaged = shard.damaged();
        // Start at a random position, so that permanently unreadable objects do not starve the others.
        let first = rand::random::<u32>() as usize % damaged.len().max(1);
        damaged.rotate_left(first);
        let mut found = Vec::new();
        for batch in damaged.chunks(REPAIR_BATCH) {
            let before = found.len();
            for suffix in batch {
                let read = store::get(&*self.kv, &format!("{}{prefix}/{suffix}", self.root)).await;
                let readable = read.ok().and_then(|(kv, _)| kv).filter(|kv| kv.object().is_ok());
                found.extend(readable.map(|kv| (suffix.clone(), kv)));
            }
            if found.len() == before {
                break;
            }
        }
        found
    }

    async fn follow_store(&self, listed: &mut bool) -> KvResult<()> {
        if !*listed {
            self.advance(self.relist().await?);
            *listed = true;
        }
        let watch = self.kv.watch(&self.root, self.applied() + 1).await?;
        let mut watch = pin!(watch.take_until(self.watch_stalled.notified()));
        while let Some(said) = watch.next().await {
            match said? {
                Watched::Events(events) => self.apply(&events),
                Watched::Progress(revision) => self.advance(revision),
            }
            self.currency.lock().hear(tokio::time::Instant::now());
        }
        Ok(())
    }

    fn advance(&self, revision: u64) {
        self.applied.send_if_modified(|at| {
            let newer = revision > *at;
            *at = revision.max(*at);
            newer
        });
    }

    fn apply(&self, events: &[store::Event]) {
        let guard = self.shards.read();
        let mut strangers = Vec::new();
        let mut groups: Vec<Group<'_>> = Vec::new();
        for event in events {
            let Some(key) = event.key.strip_prefix(&self.root) else { continue };
            match guard.find(key) {
                None => strangers.push((key.to_string(), event)),
                Some((shard, suffix)) => match groups.iter_mut().find(|(s, _)| Arc::ptr_eq(s, shard)) {
                    Some((_, list)) => list.push((suffix, event)),
                    None => groups.push((shard, vec![(suffix, event)])),
                },
            }
        }
        for (shard, changes) in groups {
            shard.apply(&changes);
        }
        drop(guard);
        self.apply_unsharded(strangers);
        if let Some(last) = events.last() {
            self.advance(last.revision);
        }
    }

    fn apply_unsharded(&self, strangers: Vec<(String, &store::Event)>) {
        if strangers.is_empty() {
            return;
        }
        let mut topology = self.shards.write();
        for (key, event) in strangers {
            topology.route(key, event);
        }
        self.others_changed.send_replace(());
    }
}

impl Topology {
    /// Applies a change to a key whose resource had no shard when the key was first looked up. Looks again,
    /// because a shard may have been registered since.
    fn route(&mut self, key: String, event: &store::Event) {
        if let Some((shard, suffix)) = self.find(&key) {
            shard.apply(&[(suffix, event)]);
            return;
        }
        self.raw_revision = event.revision;
        match &event.value {
            Some(kv) => drop(self.raw.insert(key, kv.clone())),
            None => drop(self.raw.remove(&key)),
        }
    }
}

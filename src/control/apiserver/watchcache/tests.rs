//! A model of the cache's guarantees: whatever happens to the store and to the connection, a client that lists
//! and watches ends with the store's state, having seen every change in order.

mod served;

use super::{
    EventType, WatchCache,
    shard::{MAX_EVENT_AGE, QUIET_BYTES},
};
use crate::store::{KeyValue, Kv, Op, Txn, memory::Memory};
use api::catalog::{Catalog, Resource};
use bytes::Bytes;
use proptest::prelude::*;
use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

fn resource(plural: &str) -> Arc<Resource> {
    Catalog::builtin().preferred("", plural).unwrap().clone()
}

#[derive(Clone, Debug)]
enum Step {
    Put(u8, u8),
    Delete(u8),
    Break,
    /// Compacts everything but the last changes: a cache that is behind must list again.
    Compact,
    /// The client reads the pending events.
    Read,
    /// The client reconnects with its last revision.
    Resume,
    /// The client reads the pending events, and then they expire from the history.
    Age,
    /// The server restarts, and the client reconnects before the new cache has read the store.
    Start,
    /// Saves the current state for `Restore`.
    Backup,
    Restore,
    /// The cache catches up with the store.
    CatchUp,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (0..4u8, any::<u8>()).prop_map(|(key, value)| Step::Put(key, value)),
        3 => (0..4u8).prop_map(Step::Delete),
        1 => Just(Step::Break),
        1 => Just(Step::Compact),
        3 => Just(Step::Read),
        2 => Just(Step::Resume),
        1 => Just(Step::Age),
        1 => Just(Step::Start),
        1 => Just(Step::Backup),
        1 => Just(Step::Restore),
        4 => Just(Step::CatchUp),
    ];
    proptest::collection::vec(step, 1..40)
}

/// A client that works like an informer: it lists, then watches.
struct Client {
    state: BTreeMap<String, u64>,
    revision: u64,
    cursor: super::Cursor,
}

impl Client {
    fn list(cache: &WatchCache, r: &Resource) -> Self {
        let shard = cache.shard(r).unwrap();
        let (entries, revision, cursor) = shard.snapshot("", None);
        let state = entries.iter().map(|e| (e.key.to_string(), e.revision)).collect();
        Client { state, revision, cursor }
    }

    /// Watches from the last revision, or lists if that is refused.
    fn resume(&mut self, cache: &WatchCache, r: &Resource) {
        match cache.shard(r).unwrap().since(self.revision) {
            Ok(cursor) => self.cursor = cursor,
            Err(super::TooOld(start)) => {
                assert!(start > self.revision);
                *self = Client::list(cache, r);
            }
        }
    }

    fn read(&mut self, cache: &WatchCache, r: &Resource) {
        let events = self.cursor.read(1000).unwrap_or_else(|_| {
            self.resume(cache, r);
            self.cursor.read(1000).expect("the window is larger than the test")
        });
        for event in events {
            assert!(event.revision >= self.revision, "changes go back");
            self.revision = event.revision;
            let kind = match (&event.old, &event.new) {
                (None, Some(_)) => EventType::Added,
                (Some(_), Some(_)) => EventType::Modified,
                _ => EventType::Deleted,
            };
            let key = event.new.as_ref().or(event.old.as_ref()).unwrap().key.to_string();
            match kind {
                EventType::Added => {
                    let known = self.state.insert(key, event.revision);
                    assert!(known.is_none(), "an object was added twice");
                }
                EventType::Modified => {
                    let known = self.state.insert(key, event.revision).expect("the object was added before");
                    assert!(known < event.revision, "a change came twice");
                }
                EventType::Deleted => {
                    assert!(self.state.remove(&key).is_some(), "an unknown object was deleted")
                }
            }
        }
    }
}

fn key(key: u8) -> String {
    format!("/registry/configmaps/a/{key}")
}

/// Starts a cache. It reads the store when the test next awaits.
fn start(kv: &Arc<Memory>) -> (Arc<WatchCache>, AbortOnDropHandle<()>) {
    let cache = WatchCache::new(kv.clone(), "/registry", &Catalog::builtin());
    (cache.clone(), AbortOnDropHandle::new(tokio::spawn(cache.feed(CancellationToken::new()))))
}

async fn play(steps: Vec<Step>) {
    let kv = Arc::new(Memory::new());
    let (mut cache, mut feed) = start(&kv);
    cache.wait_until_fresh().await.unwrap();
    let r = resource("configmaps");
    let mut client = Client::list(&cache, &r);
    let mut model = BTreeMap::new();
    let mut backup = None;
    for step in steps {
        match step {
            Step::Put(k, value) => {
                let value = Bytes::from(format!(
                    "{{\"metadata\":{{\"name\":\"{k}\"}},\"data\":{{\"v\":\"{value}\"}}}}"
                ));
                let then = vec![Op::Put { key: key(k), value, lease: 0 }];
                let done = kv.txn(Txn { then, ..Txn::default() }).await.unwrap();
                model.insert(format!("a/{k}"), done.revision);
            }
            Step::Delete(k) => {
                let then = vec![Op::Delete { key: key(k) }];
                kv.txn(Txn { then, ..Txn::default() }).await.unwrap();
                model.remove(&format!("a/{k}"));
            }
            Step::Break => kv.break_watches(),
            Step::Compact => {
                backup = None;
                kv.compact(kv.revision()).await.unwrap();
            }
            Step::Read => client.read(&cache, &r),
            Step::Age => {
                client.read(&cache, &r);
                cache.sweep(Instant::now() + MAX_EVENT_AGE, 0);
            }
            Step::Resume => client.resume(&cache, &r),
            Step::Start => {
                (cache, feed) = start(&kv);
                client.resume(&cache, &r);
            }
            Step::Backup => backup = Some((kv.revision(), model.clone())),
            Step::Restore => {
                if let Some((revision, saved)) = backup.clone() {
                    kv.restore(revision);
                    model = saved;
                }
            }
            Step::CatchUp => assert_eq!(cache.wait_until_fresh().await.unwrap(), kv.revision()),
        }
    }
    let revision = cache.wait_until_fresh().await.unwrap();
    assert!(revision >= kv.revision());
    let listed: BTreeMap<String, u64> =
        cache.list(&r, "").0.iter().map(|e| (e.key.to_string(), e.revision)).collect();
    assert_eq!(listed, model, "a fresh list is the store's state");
    client.read(&cache, &r);
    assert_eq!(client.state, model, "a watcher ends with the store's state");
    drop(feed);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]
    #[test]
    fn every_client_ends_with_the_stores_state(steps in steps()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(play(steps));
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_watch_is_replaced_and_a_cache_that_stays_behind_says_so() {
    let kv = Arc::new(Memory::new());
    let (cache, _feed) = start(&kv);
    let put = async |key: &str| {
        let then = vec![Op::Put { key: key.into(), value: map(0).value, lease: 0 }];
        kv.txn(Txn { then, ..Txn::default() }).await.unwrap()
    };
    put("/outside").await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((cache.applied(), cache.excessive_lag()), (kv.revision(), None), "an idle cache is current");

    let _muted = kv.mute_watches();
    put(&key(1)).await;
    tokio::time::sleep(Duration::from_secs(9)).await;
    assert_eq!((cache.applied(), cache.excessive_lag()), (kv.revision(), None), "a new watch has the change");

    let mut muted = Vec::new();
    for _ in 0..12_000 {
        muted.push(kv.mute_watches());
        put("/outside").await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(cache.excessive_lag().is_some() && cache.excessive_silence().is_none());
    drop(muted);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(cache.excessive_lag(), None);
}

#[tokio::test]
async fn a_new_custom_resource_loads_objects_stored_before_it_was_registered() {
    let kv = Arc::new(Memory::new());
    let value = Bytes::from_static(b"{\"metadata\":{\"name\":\"w\",\"namespace\":\"a\"}}");
    let then = vec![Op::Put { key: "/registry/example.com/widgets/a/w".into(), value, lease: 0 }];
    kv.txn(Txn { then, ..Txn::default() }).await.unwrap();
    let cache = WatchCache::new(kv.clone(), "/registry", &Catalog::builtin());
    let stop = CancellationToken::new();
    let feed = tokio::spawn(cache.clone().feed(stop.clone()));
    cache.wait_until_fresh().await.unwrap();
    let mut widget = (*resource("configmaps")).clone();
    (widget.group, widget.plural, widget.kind) = ("example.com".into(), "widgets".into(), "Widget".into());
    (widget.prefix, widget.custom) = ("example.com/widgets".into(), true);
    widget.storage = widget.gvk();
    let widget = Arc::new(widget);
    cache.register(&[], std::slice::from_ref(&widget));
    assert_eq!(cache.list(&widget, "a").0.len(), 1);
    assert!(cache.get(&widget, "a", "w").is_some());
    stop.cancel();
    feed.await.unwrap();
}

#[test]
fn a_repaired_object_is_served_again_and_forces_a_relist() {
    let shard = Arc::new(super::Shard::new(resource("secrets"), 0));
    let kv = |text: &'static str| KeyValue { value: text.into(), mod_revision: 5, ..KeyValue::default() };
    let secret = r#"{"kind":"Secret","apiVersion":"v1","metadata":{"name":"b","namespace":"a"}}"#;
    shard.seed("a/b", &kv("k8s:enc:kms:v2:x:"));
    let mut watch = shard.since(5).unwrap();
    for (text, damaged) in [("k8s:enc:kms:v2:x:", 1), (secret, 0)] {
        assert!(watch.read(1).unwrap().is_empty());
        assert_eq!(shard.repair(&[("a/b".to_owned(), kv(text))], || 8), damaged == 0);
        assert_eq!(shard.damaged().len(), damaged, "{text}");
    }
    assert_eq!(shard.get("a/b").unwrap().object().name(), "b");
    assert!(watch.read(1).is_err(), "clients list again");
    assert_eq!(shard.since(8).err(), Some(super::TooOld(9)), "also those with a bookmark");
}

fn map(revision: u64) -> KeyValue {
    let value = r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"name":"b","namespace":"a"}}"#.into();
    KeyValue { value, mod_revision: revision, ..KeyValue::default() }
}

fn put(shard: &super::Shard, revision: u64) {
    shard
        .apply(&[("a/b", &crate::store::Event { value: Some(map(revision)), key: String::new(), revision })]);
}

#[test]
fn changes_leave_the_window_when_they_are_old() {
    let shard = Arc::new(super::Shard::new(resource("configmaps"), 0));
    let (mut reader, mut sleeper) = (shard.since(0).unwrap(), shard.since(0).unwrap());
    let before = Instant::now();
    put(&shard, 5);
    let past = Arc::downgrade(&shard.get("a/b").unwrap());
    put(&shard, 7);
    assert_eq!(reader.read(9).unwrap().len(), 2);
    shard.sweep(before + MAX_EVENT_AGE - Duration::from_millis(1), 0);
    shard.sweep(Instant::now() + MAX_EVENT_AGE, QUIET_BYTES);
    assert_eq!(shard.since(0).unwrap().read(9).unwrap().len(), 2);
    shard.sweep(Instant::now() + MAX_EVENT_AGE, 0);
    assert!(past.upgrade().is_none(), "a past state is freed");
    assert_eq!(shard.since(6).err(), Some(super::TooOld(7)));
    assert!(sleeper.read(9).is_err());
    let mut readers = [reader, shard.since(7).unwrap(), shard.since(8).unwrap()];
    assert!(readers.iter_mut().all(|reader| reader.read(9).unwrap().is_empty()));
    put(&shard, 9);
    assert!(readers.iter_mut().all(|reader| reader.read(9).unwrap().len() == 1));
}

#[test]
fn a_watch_from_before_a_relist_is_too_old() {
    let shard = Arc::new(super::Shard::new(resource("configmaps"), 0));
    shard.reset(shard.prepare(&[("a/b", &map(5))]), 9);
    shard.sweep(Instant::now() + MAX_EVENT_AGE, 0);
    assert_eq!(shard.since(8).err(), Some(super::TooOld(9)));
    // An object may have been created and deleted since, so even an equal list ends the watches.
    let mut watcher = shard.since(9).unwrap();
    shard.reset(shard.prepare(&[("a/b", &map(5))]), 20);
    assert!(watcher.read(9).is_err());
    assert_eq!(shard.since(9).err(), Some(super::TooOld(20)));
}

#[test]
fn a_parsed_form_is_kept_while_it_is_in_use() {
    let shard = super::Shard::new(resource("configmaps"), 0);
    put(&shard, 5);
    let entry = shard.get("a/b").unwrap();
    let sweep = |times| (0..times).for_each(|_| shard.sweep(Instant::now(), 0));
    let parsed = Arc::downgrade(&entry.object());
    sweep(1);
    let held = parsed.upgrade().expect("the parsed form was in use");
    sweep(2);
    assert!(Arc::ptr_eq(&held, &entry.object()));
    drop(held);
    sweep(2);
    assert!(parsed.upgrade().is_none());
    assert_eq!(entry.object().name(), "b");
}

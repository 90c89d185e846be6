//! Informers: local caches of a collection, kept current by list and watch.
//!
//! Invariants:
//! - After [`Informer::synced`], the cache has seen every decodable object that existed at the start.
//! - Every [`Change`], including one found by a relist, is reported exactly once, after the cache is updated.
//! - An object that becomes undecodable keeps its last decodable state.
//! - A panic over one object does not keep the others from being reported.

mod task;

pub use task::SyncState;

use crate::{Decode, Decoded, NamespacedName, RawObject, Store, Undecodable, raw_api, watch::map_event};
use kube::{
    Api, Resource,
    runtime::watcher::{self, Event},
};
use platform::tasks::contain;
use std::{collections::HashMap, hash::Hash, sync::Arc};
use tokio::task::JoinSet;

/// A change to one object: added (`old` is `None`), updated (both set), or deleted (`new` is `None`).
#[derive(Clone, Debug)]
pub struct Change<K> {
    /// The object before the change.
    pub old: Option<Arc<K>>,
    /// The object after the change.
    pub new: Option<Arc<K>>,
}

impl<K> Change<K> {
    /// The latest known state, even if the object was deleted.
    #[must_use]
    pub fn latest(&self) -> &Arc<K> {
        self.new.as_ref().or(self.old.as_ref()).expect("a change has an old or a new side")
    }

    /// The name of the object.
    #[must_use]
    pub fn key(&self) -> NamespacedName
    where
        K: Resource,
    {
        NamespacedName::of(&**self.latest())
    }

    /// The old and new states, skipping a missing one.
    pub fn both(&self) -> impl Iterator<Item = &Arc<K>> {
        self.old.iter().chain(self.new.iter())
    }

    /// Whether a part of the object changed, or the object was created or deleted.
    pub fn differs<'a, T: PartialEq>(&'a self, part: impl Fn(&'a K) -> T) -> bool {
        self.old.as_deref().map(&part) != self.new.as_deref().map(&part)
    }
}

/// A shared local cache of a collection; cheap to clone.
pub struct Informer<K> {
    objects: Store<K>,
    synced: SyncState,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self { objects: self.objects.clone(), synced: self.synced.clone() }
    }
}

impl<K> Informer<K>
where
    K: Resource + Clone + Decode + Send + Sync + 'static,
    K::DynamicType: Default,
{
    /// Starts watching `api` with the selectors of `config`. The informer's task calls `on_change` for each
    /// change, in order, so `on_change` must not block. The task ends when `tasks` is dropped.
    pub fn start(
        api: Api<K>,
        config: watcher::Config,
        tasks: &mut JoinSet<()>,
        on_change: impl Fn(Change<K>) + Send + 'static,
    ) -> Self {
        let objects: Store<K> = Store::default();
        let synced = inform(objects.clone(), api, config, tasks, on_change);
        Self { objects, synced }
    }
}

impl<K> Informer<K> {
    /// An informer with fixed contents and no watch, for tests and pure functions.
    pub fn fixed(objects: impl IntoIterator<Item = K>) -> Self
    where
        K: Resource,
    {
        let store: Store<K> = Store::default();
        for object in objects {
            store.put(Arc::new(object));
        }
        Self { objects: store, synced: SyncState::fixed() }
    }

    /// Waits until the first complete list has arrived.
    pub async fn synced(&self) {
        self.synced.wait().await;
    }

    /// Whether the first complete list has arrived.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        self.synced.is_synced()
    }

    /// Whether the last error since the last complete list was a missing permission, and not an outage.
    #[must_use]
    pub fn is_forbidden(&self) -> bool {
        self.synced.is_forbidden()
    }

    /// The object of this name; `namespace` is empty for cluster-scoped kinds.
    #[must_use]
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.find(&NamespacedName::new(namespace, name))
    }

    /// The object of this name.
    #[must_use]
    pub fn find(&self, name: &NamespacedName) -> Option<Arc<K>> {
        self.objects.get(name)
    }

    /// All objects. For repeated lookups, maintain an index in `on_change` instead.
    #[must_use]
    pub fn list(&self) -> Vec<Arc<K>> {
        self.objects.all()
    }

    /// How many objects there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.objects.count()
    }

    /// Whether the cache is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Like [`Informer::start`], but fills a store that the caller provides.
pub fn inform<K, I>(
    store: Store<K, I>,
    api: Api<K>,
    config: watcher::Config,
    tasks: &mut JoinSet<()>,
    on_change: impl Fn(Change<K>) + Send + 'static,
) -> SyncState
where
    K: Resource + Clone + Decode + Send + Sync + 'static,
    K::DynamicType: Default,
    I: Eq + Hash + Send + Sync + 'static,
{
    let mut reflector = Reflector::new(store, on_change);
    let handle = Box::new(move |event| reflector.handle(map_event(event, |raw: RawObject| raw.decode())));
    let kind = K::kind(&K::DynamicType::default()).into_owned();
    task::spawn(kind, raw_api(api), config, tasks, handle)
}

/// The resourceVersions of undecodable objects, so that each version is logged only once.
#[derive(Default)]
struct UndecodableLog(HashMap<NamespacedName, Option<String>>);

impl UndecodableLog {
    /// Logs an undecodable object by name and field, never by content: it may be a Secret.
    fn report(&mut self, kind: &str, name: &NamespacedName, undecodable: &Undecodable) {
        let version = undecodable.meta.resource_version.clone();
        if self.0.insert(name.clone(), version.clone()) != Some(version) {
            tracing::warn!(kind, %name, field = undecodable.field, "ignoring an object that cannot be decoded");
        }
    }

    fn forget(&mut self, name: &NamespacedName) {
        self.0.remove(name);
    }
}

fn log_lost_change(kind: &str, name: &NamespacedName) {
    tracing::error!(kind, %name, "a change was not handled because of a panic");
}

/// Applies watch events to a store and reports the changes.
struct Reflector<K, I, F> {
    store: Store<K, I>,
    listing: Vec<Arc<K>>,
    undecodable: UndecodableLog,
    on_change: F,
}

impl<K: Resource + Clone, I: Eq + Hash, F: Fn(Change<K>)> Reflector<K, I, F>
where
    K::DynamicType: Default,
{
    fn new(store: Store<K, I>, on_change: F) -> Self {
        Self { store, listing: Vec::new(), undecodable: UndecodableLog::default(), on_change }
    }

    /// Applies one watch event. Returns true if the event completed a list.
    fn handle(&mut self, event: Event<Decoded<K>>) -> bool {
        match event {
            Event::Init => self.listing.clear(),
            Event::InitApply(item) => {
                let object = self.unchanged(&item).or_else(|| self.object_to_cache(item));
                self.listing.extend(object);
            }
            Event::InitDone => {
                self.replace();
                return true;
            }
            Event::Apply(item) => {
                let Some(new) = self.object_to_cache(item) else { return false };
                let old = self.store.put(new.clone());
                if !old.as_ref().is_some_and(|old| Arc::ptr_eq(old, &new)) {
                    self.report(Change { old, new: Some(new) });
                }
            }
            Event::Delete(item) => {
                let name = NamespacedName::of_meta(item.meta());
                self.undecodable.forget(&name);
                let old = self.store.remove_by_meta(item.meta());
                // The event carries the final state, which may be newer than the cached one.
                let last =
                    |old| if let Decoded::Object(object) = item { self.store.compact(object) } else { old };
                if let Some(old) = old.map(last) {
                    self.report(Change { old: Some(old), new: None });
                }
            }
        }
        false
    }

    fn report(&self, change: Change<K>) {
        let object = change.latest().clone();
        if contain(|| (self.on_change)(change)).is_none() {
            log_lost_change(&K::kind(&K::DynamicType::default()), &NamespacedName::of(&*object));
        }
    }

    /// The cached object, if it has the listed version. Reusing it keeps a relist from doubling memory use.
    fn unchanged(&self, item: &Decoded<K>) -> Option<Arc<K>> {
        let known = self.store.get(&NamespacedName::of_meta(item.meta()))?;
        let (old, new) = (known.meta(), item.meta());
        let same = old.uid == new.uid && old.resource_version == new.resource_version;
        same.then_some(known)
    }

    /// The object to cache for `item`: the decoded object or, if decoding failed, the last cached state.
    fn object_to_cache(&mut self, item: Decoded<K>) -> Option<Arc<K>> {
        let name = NamespacedName::of_meta(item.meta());
        match item {
            Decoded::Object(object) => {
                self.undecodable.forget(&name);
                Some(self.store.compact(object))
            }
            Decoded::Undecodable(undecodable) => {
                self.undecodable.report(&K::kind(&K::DynamicType::default()), &name, &undecodable);
                self.store.get(&name).filter(|known| known.meta().uid == undecodable.meta.uid)
            }
        }
    }

    /// Replaces the cache with the completed list and reports the differences.
    fn replace(&mut self) {
        let listed = std::mem::take(&mut self.listing);
        let before = self.store.replace(&listed);
        for (name, old) in &before {
            // An object that was deleted and recreated under the same name yields two changes.
            if self.store.get(name).is_none_or(|new| new.meta().uid != old.meta().uid) {
                self.report(Change { old: Some(old.clone()), new: None });
            }
        }
        for new in listed {
            let name = NamespacedName::of(&*new);
            let old = before.get(&name).filter(|old| old.meta().uid == new.meta().uid).cloned();
            let same = |old: &Arc<K>| old.meta().resource_version == new.meta().resource_version;
            if !old.as_ref().is_some_and(same) {
                self.report(Change { old, new: Some(new) });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::{api::core::v1::ConfigMap, apimachinery::pkg::apis::meta::v1::ObjectMeta};

    use parking_lot::Mutex;

    fn meta(name: &str, uid: &str, version: &str) -> ObjectMeta {
        let (name, uid) = (Some(name.to_owned()), Some(uid.to_owned()));
        ObjectMeta { name, uid, resource_version: Some(version.into()), ..Default::default() }
    }

    fn map(name: &str, uid: &str, version: &str) -> Decoded<ConfigMap> {
        Decoded::Object(ConfigMap { metadata: meta(name, uid, version), ..Default::default() })
    }

    fn undecodable(name: &str, uid: &str, version: &str) -> Decoded<ConfigMap> {
        Decoded::Undecodable(Box::new(Undecodable { meta: meta(name, uid, version), field: "data.a".into() }))
    }

    fn show(object: Option<&Arc<ConfigMap>>) -> String {
        let version = object.and_then(|o| o.metadata.resource_version.clone());
        version.unwrap_or_else(|| "-".into())
    }

    #[test]
    fn a_second_list_reports_only_differences() {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let sink = seen.clone();
        let on_change = move |c: Change<ConfigMap>| {
            let name = c.latest().metadata.name.clone().unwrap();
            assert_ne!(name, "bad", "planted");
            sink.lock().push(format!("{name} {}>{}", show(c.old.as_ref()), show(c.new.as_ref())));
        };
        let mut reflector = Reflector::new(Store::<ConfigMap>::default(), on_change);
        let mut check = |events: Vec<Event<Decoded<ConfigMap>>>, expect: &[&str]| {
            for event in events {
                reflector.handle(event);
            }
            let mut got = std::mem::take(&mut *seen.lock());
            got.sort();
            assert_eq!(got, expect);
        };
        let list = |objects: Vec<Decoded<ConfigMap>>| {
            let applied = objects.into_iter().map(Event::InitApply);
            std::iter::once(Event::Init).chain(applied).chain([Event::InitDone]).collect::<Vec<_>>()
        };
        check(list(vec![map("a", "1", "1"), map("b", "2", "2")]), &["a ->1", "b ->2"]);
        check(vec![Event::Apply(map("a", "1", "3"))], &["a 1>3"]);
        check(list(vec![map("a", "1", "3"), map("b", "9", "5")]), &["b ->5", "b 2>-"]);
        check(vec![Event::Delete(map("a", "1", "6")), Event::Delete(map("x", "7", "7"))], &["a 6>-"]);
        // An undecodable object keeps its cached state and does not affect the others.
        check(list(vec![undecodable("a", "1", "8"), map("b", "9", "5"), map("c", "3", "8")]), &["c ->8"]);
        check(vec![Event::Apply(undecodable("b", "9", "9")), Event::Apply(undecodable("d", "4", "9"))], &[]);
        check(list(vec![undecodable("b", "9", "9"), map("c", "3", "8")]), &[]);
        check(vec![Event::Apply(map("b", "9", "10"))], &["b 5>10"]);
        check(list(vec![undecodable("b", "other", "11"), map("c", "3", "8")]), &["b 10>-"]);
        check(vec![Event::Delete(undecodable("c", "3", "12"))], &["c 8>-"]);
        // A handler's panic costs only its own change.
        check(list(vec![map("bad", "5", "13"), map("e", "6", "14")]), &["e ->14"]);
    }
}

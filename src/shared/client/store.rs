//! The object store behind an informer (`informer.rs`), with lookup by name and by secondary indexes.
//!
//! Invariants:
//! - An index finds exactly the objects that a scan would find.
//! - `observed` never runs ahead of the store's contents.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    hash::Hash,
    sync::Arc,
};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

/// The name of an object within its kind; the namespace is empty for cluster-scoped kinds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NamespacedName {
    /// The namespace, or empty.
    pub namespace: String,
    /// The name.
    pub name: String,
}

impl NamespacedName {
    /// Creates a name from its parts.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }

    /// The name of `object`.
    pub fn of<K: Resource>(object: &K) -> Self {
        Self::of_meta(object.meta())
    }

    /// The name of the object with this metadata.
    #[must_use]
    pub fn of_meta(meta: &ObjectMeta) -> Self {
        Self::new(meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default())
    }
}

impl fmt::Display for NamespacedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace.is_empty() {
            return f.write_str(&self.name);
        }
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The resourceVersion as a number. Kubernetes allows resourceVersions to be compared since 1.35.
#[must_use]
pub fn version(meta: &ObjectMeta) -> u64 {
    meta.resource_version.as_deref().and_then(|v| v.parse().ok()).unwrap_or(0)
}

/// Returns an object's index entries as pairs of index and value.
pub type Indexer<K, I> = fn(&K) -> Vec<(I, String)>;

type Transform<K> = Arc<dyn Fn(&mut K) + Send + Sync>;
type Objects<K> = BTreeMap<Arc<NamespacedName>, Arc<K>>;
type Names = BTreeSet<Arc<NamespacedName>>;

struct Inner<K, I> {
    objects: Objects<K>,
    indexer: Indexer<K, I>,
    indexes: HashMap<I, HashMap<String, Names>>,
    observed: u64,
}

/// Objects of kind `K`, with indexes named by `I`. Clones share the objects.
pub struct Store<K, I = ()> {
    inner: Arc<RwLock<Inner<K, I>>>,
    transform: Option<Transform<K>>,
}

impl<K, I> Clone for Store<K, I> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), transform: self.transform.clone() }
    }
}

impl<K, I> Default for Store<K, I> {
    fn default() -> Self {
        Self::new(|_| Vec::new())
    }
}

impl<K, I> Store<K, I> {
    /// An empty store.
    #[must_use]
    pub fn new(indexer: Indexer<K, I>) -> Self {
        let inner = Inner { objects: BTreeMap::new(), indexer, indexes: HashMap::new(), observed: 0 };
        Self { inner: Arc::new(RwLock::new(inner)), transform: None }
    }

    /// Sets the function that drops from objects what the store's readers do not need.
    #[must_use]
    pub fn with_transform(self, transform: impl Fn(&mut K) + Send + Sync + 'static) -> Self {
        Self { transform: Some(Arc::new(transform)), ..self }
    }

    /// Prepares an object for caching: applies the transform and drops spare capacity.
    pub fn compact(&self, mut object: K) -> Arc<K>
    where
        K: Clone,
    {
        if let Some(transform) = &self.transform {
            transform(&mut object);
        }
        // Decoded vectors grow by doubling and have large items. A clone allocates exact sizes.
        Arc::new(object.clone())
    }

    fn read(&self) -> RwLockReadGuard<'_, Inner<K, I>> {
        self.inner.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Inner<K, I>> {
        self.inner.write()
    }

    /// The object with this key.
    pub fn get(&self, key: &NamespacedName) -> Option<Arc<K>> {
        self.read().objects.get(key).cloned()
    }

    /// The object with this namespace and name.
    pub fn named(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.get(&NamespacedName::new(namespace, name))
    }

    /// Objects of a namespace.
    pub fn within(&self, namespace: &str) -> Vec<Arc<K>> {
        let inner = self.read();
        let from = inner.objects.range::<NamespacedName, _>(NamespacedName::new(namespace, "")..);
        from.take_while(|(key, _)| key.namespace == namespace).map(|(_, o)| o.clone()).collect()
    }

    /// All keys.
    pub fn keys(&self) -> Vec<NamespacedName> {
        self.read().objects.keys().map(|key| (**key).clone()).collect()
    }

    /// All objects.
    pub fn all(&self) -> Vec<Arc<K>> {
        self.read().objects.values().cloned().collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.read().objects.len()
    }
}

impl<K: Resource, I: Eq + Hash> Store<K, I> {
    /// Inserts an object and returns the previous one.
    pub fn put(&self, object: Arc<K>) -> Option<Arc<K>> {
        self.write().put(object)
    }

    /// Removes an object. `gone` is its final state, with the resourceVersion of the deletion.
    pub fn remove(&self, gone: &K) -> Option<Arc<K>> {
        self.remove_by_meta(gone.meta())
    }

    pub(crate) fn remove_by_meta(&self, gone: &ObjectMeta) -> Option<Arc<K>> {
        let key = NamespacedName::of_meta(gone);
        let mut inner = self.write();
        inner.observed = inner.observed.max(version(gone));
        let old = inner.objects.remove(&key)?;
        let entries = (inner.indexer)(&old);
        for entry in &entries {
            inner.remove_index_entry(entry, &key);
        }
        Some(old)
    }

    /// Replaces all objects atomically and returns the previous ones.
    pub(crate) fn replace(&self, listed: &[Arc<K>]) -> Objects<K> {
        let mut inner = self.write();
        let before = std::mem::take(&mut inner.objects);
        inner.indexes.clear();
        for object in listed {
            platform::tasks::contain(|| inner.put(object.clone()));
        }
        before
    }

    /// The objects that have `value` in `index`, sorted by name.
    pub fn by(&self, index: I, value: &str) -> Vec<Arc<K>> {
        self.read().by(&index, value).cloned().collect()
    }

    /// The number of objects that have `value` in `index`.
    pub fn count_by(&self, index: I, value: &str) -> usize {
        self.read().names(&index, value).map_or(0, BTreeSet::len)
    }

    /// Whether `holds` is true for an object that has `value` in `index`.
    pub fn any_by(&self, index: I, value: &str, holds: impl Fn(&K) -> bool) -> bool {
        self.read().by(&index, value).any(|object| holds(object))
    }

    /// For each value in `index`, the first object by name. The values are in no order.
    pub fn first_of_each(&self, index: I) -> Vec<Arc<K>> {
        let inner = self.read();
        let names = inner.indexes.get(&index).into_iter().flat_map(HashMap::values);
        names.filter_map(|names| inner.objects.get(names.first()?).cloned()).collect()
    }

    /// Whether the store has observed the write with resourceVersion `written`.
    pub fn has_seen(&self, key: &NamespacedName, written: u64) -> bool {
        let inner = self.read();
        inner.observed >= written || inner.objects.get(key).is_some_and(|o| version(o.meta()) >= written)
    }

    /// Whether the object with this uid is deleted, or being deleted.
    pub fn is_leaving(&self, key: &NamespacedName, uid: &str) -> bool {
        self.read().objects.get(key).is_none_or(|o| {
            let meta = o.meta();
            meta.deletion_timestamp.is_some() || meta.uid.as_deref() != Some(uid)
        })
    }
}

impl<K: Resource, I: Eq + Hash> Inner<K, I> {
    fn put(&mut self, object: Arc<K>) -> Option<Arc<K>> {
        let name = NamespacedName::of(&*object);
        // Reuse the existing key, which the indexes share.
        let known = self.objects.get_key_value(&name).map(|(key, _)| key.clone());
        let key = known.unwrap_or_else(|| Arc::new(name));
        self.observed = self.observed.max(version(object.meta()));
        let after = (self.indexer)(&object);
        let old = self.objects.insert(key.clone(), object);
        let before = old.as_deref().map(self.indexer).unwrap_or_default();
        if before == after {
            return old;
        }
        for entry in &before {
            self.remove_index_entry(entry, &key);
        }
        for (index, value) in after {
            self.indexes.entry(index).or_default().entry(value).or_default().insert(key.clone());
        }
        old
    }

    fn remove_index_entry(&mut self, (index, value): &(I, String), key: &NamespacedName) {
        if let Some(by_value) = self.indexes.get_mut(index)
            && by_value.get_mut(value).is_some_and(|keys| keys.remove(key) && keys.is_empty())
        {
            by_value.remove(value);
        }
    }

    fn names(&self, index: &I, value: &str) -> Option<&Names> {
        self.indexes.get(index)?.get(value)
    }

    fn by(&self, index: &I, value: &str) -> impl Iterator<Item = &Arc<K>> {
        self.names(index, value).into_iter().flatten().filter_map(|key| self.objects.get(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::Secret;

    fn secret(name: &str, kind: &str) -> Arc<Secret> {
        let metadata = ObjectMeta { name: Some(name.into()), ..Default::default() };
        Arc::new(Secret { metadata, type_: Some(kind.into()), ..Default::default() })
    }

    fn by_type(secret: &Secret) -> Vec<(&'static str, String)> {
        vec![("type", secret.type_.clone().unwrap())]
    }

    #[test]
    fn indexes_follow_a_new_list() {
        let store: Store<Secret, &'static str> = Store::new(by_type);
        let check = |kind: &str, expect: &[&str]| {
            let found = store.by("type", kind);
            let names: Vec<&str> = found.iter().filter_map(|s| s.metadata.name.as_deref()).collect();
            assert_eq!(names, expect, "{kind}");
        };
        store.replace(&[secret("b", "x"), secret("a", "x")]);
        check("x", &["a", "b"]);
        assert_eq!(store.replace(&[secret("b", "y"), secret("c", "x")]).len(), 2);
        check("x", &["c"]);
        check("y", &["b"]);
    }

    #[test]
    fn compact_objects_have_no_spare_capacity() {
        let secret: Secret = serde_json::from_str(r#"{"metadata": {"finalizers": ["a"]}}"#).unwrap();
        let kept = Store::<Secret>::default().compact(secret);
        assert_eq!(kept.metadata.finalizers.as_ref().map(Vec::capacity), Some(1));
    }
}

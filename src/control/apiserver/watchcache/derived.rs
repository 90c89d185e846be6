//! An index over all objects of several resources, rebuilt when one of the resources has changed.

use std::sync::{Arc, OnceLock};

use api::Object;
use parking_lot::Mutex;

use super::Shard;

/// The index, and the number of changes of each resource when it was built.
pub(crate) struct Derived<T, const N: usize> {
    shards: OnceLock<[Option<Arc<Shard>>; N]>,
    built: Mutex<Option<([u64; N], Arc<T>)>>,
}

impl<T, const N: usize> Default for Derived<T, N> {
    fn default() -> Self {
        Self { shards: OnceLock::new(), built: Mutex::new(None) }
    }
}

impl<T, const N: usize> Derived<T, N> {
    /// Returns the index for the current cache contents. `build` gets the objects of each resource and the
    /// previous index.
    pub(crate) fn get(
        &self,
        shards: impl FnOnce() -> [Option<Arc<Shard>>; N],
        build: impl FnOnce([Vec<Arc<Object>>; N], Option<&T>) -> T,
    ) -> Arc<T> {
        let shards = self.shards.get_or_init(shards).each_ref().map(Option::as_ref);
        let versions = shards.map(|shard| shard.map_or(0, |shard| shard.changes()));
        let mut built = self.built.lock();
        if let Some((of, index)) = &*built
            && *of == versions
        {
            return index.clone();
        }
        let objects =
            |shard: &Arc<Shard>| shard.list("", None).0.iter().map(|entry| entry.object()).collect();
        let lists = shards.map(|shard| shard.map(objects).unwrap_or_default());
        let index = Arc::new(build(lists, built.as_ref().map(|(_, index)| &**index)));
        *built = Some((versions, index.clone()));
        index
    }
}

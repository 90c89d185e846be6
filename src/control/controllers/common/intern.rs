//! Interning: equal values of many objects share one immutable allocation, which is freed with its last reference.

use std::{
    any::{Any, TypeId},
    collections::HashMap,
    hash::BuildHasher,
    ops::Deref,
    sync::{Arc, LazyLock, Weak},
};

use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// One table for the process, because deserializers carry no context.
static INTERNER: LazyLock<Mutex<Interner>> = LazyLock::new(Mutex::default);

/// An interned `T`, serialized and deserialized like a plain `T`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Shared<T>(Arc<T>);

/// A value that can be interned. Its JSON form is hashed, because Kubernetes' types do not implement `Hash`.
pub(crate) trait Sharable: Any + Clone + PartialEq + Serialize + Send + Sync {}

impl<T: Any + Clone + PartialEq + Serialize + Send + Sync> Sharable for T {}

impl<T: Sharable> Shared<T> {
    pub(crate) fn new(value: &T) -> Self {
        Self(INTERNER.lock().intern(value))
    }
}

/// Weak references to the interned values, by hash.
#[derive(Default)]
struct Interner {
    values: HashMap<u64, Weak<dyn Any + Send + Sync>>,
    /// Number of live values at the last sweep.
    held: usize,
}

impl Interner {
    fn intern<T: Sharable>(&mut self, value: &T) -> Arc<T> {
        let hash = self.values.hasher().hash_one((TypeId::of::<T>(), serde_json::to_vec(value).ok()));
        let known = self.values.get(&hash).and_then(Weak::upgrade).and_then(|any| any.downcast::<T>().ok());
        if let Some(known) = known.filter(|known| **known == *value) {
            return known;
        }
        if self.values.len() > 2 * self.held {
            self.values.retain(|_, value| value.strong_count() > 0);
            self.held = self.values.len();
        }
        // A clone has no spare capacity.
        let new = Arc::new(value.clone());
        let weak: Weak<T> = Arc::downgrade(&new);
        self.values.insert(hash, weak);
        new
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<'a, T> IntoIterator for &'a Shared<Vec<T>> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl<'de, T: Sharable + Deserialize<'de>> Deserialize<'de> for Shared<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(deserializer).map(|value| Self::new(&value))
    }
}

impl<T: Serialize> Serialize for Shared<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        T::serialize(&self.0, serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_are_held_once_and_only_while_they_are_needed() {
        let mut known = Interner::default();
        let first = known.intern(&7_u32);
        for passing in 100..1000_u32 {
            assert_eq!(*known.intern(&passing), passing);
        }
        assert!(known.values.len() <= 3, "{} are known", known.values.len());
        assert_eq!(*known.intern(&7_u8), 7);
        assert!(Arc::ptr_eq(&first, &known.intern(&7_u32)));
    }
}

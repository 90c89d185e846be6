//! Object counts and usage for quotas, which can limit kinds that have no informer and fields that no store caches.

use api::{
    Object,
    rules::{
        quota::{covers, usage},
        resources::{self, Amounts},
    },
};
use jiff::Timestamp;
use serde_json::Value;

/// A collection to count or measure.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Query {
    /// URL path of the collection.
    pub(crate) path: String,
    /// Minimum resourceVersion of the list (NotOlderThan).
    pub(crate) since: String,
    /// How the objects are measured, if their number is not enough.
    pub(crate) meter: Option<Meter>,
}

/// Measures objects as they come, so that they are never held all at once.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Meter {
    /// Their resource, as quotas name it.
    pub(crate) resource: String,
    /// The quota whose scopes say which of them count.
    pub(crate) quota: Value,
}

impl Meter {
    /// Adds the usage of some objects to `sum`.
    pub(crate) fn add(&self, sum: &mut Amounts, objects: impl IntoIterator<Item = Object>, now: Timestamp) {
        let quota = Object::try_from(self.quota.clone()).unwrap_or_default();
        for object in objects.into_iter().filter(|object| covers(&quota, &self.resource, object)) {
            resources::add(sum, usage(&self.resource, &object, now));
        }
    }
}

/// Result of a [`Query`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Inventory {
    /// Number of objects.
    Count(i64),
    /// Their usage together.
    Used(Amounts),
}

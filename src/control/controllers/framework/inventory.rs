//! Object counts and usage for quotas, which can limit kinds that have no informer and fields that no store caches.

use jiff::Timestamp;
use meta::{
    Object,
    rules::{
        quota::{matches_scopes, usage},
        resources::{self, Amounts},
    },
};
use serde_json::Value;

/// A collection to count or measure.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Query {
    /// URL path of the collection.
    pub(crate) path: String,
    /// Minimum resourceVersion of the list (NotOlderThan).
    pub(crate) since: String,
    /// Sums the objects' usage; `None` only counts them.
    pub(crate) meter: Option<Meter>,
}

/// Sums usage page by page, so that the objects are never all in memory at once.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Meter {
    /// The objects' resource, by its name in quotas.
    pub(crate) resource: String,
    /// The ResourceQuota whose scopes select the objects that count.
    pub(crate) quota: Value,
}

impl Meter {
    /// Adds the usage of some objects to `sum`.
    pub(crate) fn add(&self, sum: &mut Amounts, objects: impl IntoIterator<Item = Object>, now: Timestamp) {
        let quota = Object::try_from(self.quota.clone()).unwrap_or_default();
        for object in objects.into_iter().filter(|object| matches_scopes(&quota, &self.resource, object)) {
            resources::add(sum, usage(&self.resource, &object, now));
        }
    }
}

/// Result of a [`Query`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Inventory {
    /// Number of objects.
    Count(i64),
    /// Total usage of the objects.
    Used(Amounts),
}

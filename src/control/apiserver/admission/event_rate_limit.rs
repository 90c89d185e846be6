//! EventRateLimit: token buckets for the writes of Events, for the whole server or for each namespace, user or source.

use std::{collections::HashMap, num::NonZeroU32, sync::OnceLock};

use api::meta::status::{Reason, Status};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;

use super::review::{Plugin, Review};

pub(crate) struct EventRateLimit;

const DEFAULT_CACHE_SIZE: usize = 4096;
/// The fields of an Event that tell its source and its object.
const SOURCE_AND_OBJECT: [&str; 7] = [
    "source.component",
    "source.host",
    "involvedObject.apiVersion",
    "involvedObject.kind",
    "involvedObject.namespace",
    "involvedObject.name",
    "involvedObject.uid",
];

/// The plugin's configuration, and the state of its buckets.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Limits {
    limits: Vec<Limit>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
enum Scope {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Limit {
    #[serde(rename = "type")]
    scope: Scope,
    qps: NonZeroU32,
    burst: NonZeroU32,
    /// The most buckets; 0 for the default.
    #[serde(default)]
    cache_size: usize,
    /// The tokens of each bucket at its last use.
    #[serde(skip)]
    buckets: Mutex<HashMap<String, (f64, Instant)>>,
}

impl Limit {
    /// Takes a token, if the bucket has one. A new bucket is full, and may displace the one that was used longest ago.
    fn take(&self, key: String, now: Instant) -> bool {
        let (mut buckets, burst) = (self.buckets.lock(), f64::from(self.burst.get()));
        let most = if self.cache_size == 0 { DEFAULT_CACHE_SIZE } else { self.cache_size };
        if buckets.len() >= most && !buckets.contains_key(&key) {
            let oldest = buckets.iter().min_by_key(|(_, (_, used))| *used).map(|(key, _)| key.clone());
            buckets.remove(&oldest.unwrap_or_default());
        }
        let (tokens, used) = buckets.entry(key).or_insert((burst, now));
        *tokens = burst.min(*tokens + now.duration_since(*used).as_secs_f64() * f64::from(self.qps.get()));
        *used = now;
        let has_one = *tokens >= 1.0;
        *tokens -= f64::from(has_one);
        has_one
    }
}

impl Plugin for EventRateLimit {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let event = review.object.as_deref().filter(|_| review.is("", "events") && !review.scope.dry_run);
        let Some((event, all)) = event.zip(review.scope.server.extension::<OnceLock<Limits>>().get()) else {
            return Ok(());
        };
        let mut result = Ok(());
        // A refused event also counts against the other limits.
        for limit in &all.limits {
            let key = match limit.scope {
                Scope::Server => String::new(),
                Scope::Namespace => review.scope.namespace.to_owned(),
                Scope::User => review.user.name.clone(),
                Scope::SourceAndObject => SOURCE_AND_OBJECT.map(|field| event.str_at(field)).join("/"),
            };
            if !limit.take(key.clone(), Instant::now()) {
                let why = format!("limit reached on type {:?} for key {key}", limit.scope);
                result = Err(Status::new(Reason::TooManyRequests, why));
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    #[test]
    fn each_key_has_a_bucket_that_refills() {
        let limit: Limit =
            serde_json::from_value(json!({"type": "User", "qps": 2, "burst": 3, "cacheSize": 2})).unwrap();
        let start = Instant::now();
        let taken = |key: &str, millis| {
            (0..9).filter(|_| limit.take(key.into(), start + Duration::from_millis(millis))).count()
        };
        assert_eq!(
            [taken("a", 0), taken("a", 400), taken("a", 1100), taken("b", 1200), taken("a", 9000)],
            [3, 0, 2, 3, 3]
        );
        assert_eq!([taken("c", 9001), taken("a", 9002), limit.buckets.lock().len()], [3, 0, 2]);
    }
}

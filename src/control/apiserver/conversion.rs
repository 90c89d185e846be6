//! Converts custom resources between versions: by changing apiVersion (strategy None) or by calling the CRD's
//! webhook (strategy Webhook). No other module calls conversion webhooks.
//!
//! Invariants:
//! - Only objects in another version are sent, and no lock is held during a call.
//! - A failed call fails only its own request.
//! - A cached revision of an object is converted to each version only once.

mod review;
pub(crate) mod version;

use crate::{
    blocking,
    server::Server,
    tunnel,
    watchcache::{Call, Converted, Entry, shared},
    webhook::Endpoint,
};
use api::meta::phrase::Phrase;
use api::{
    Object,
    catalog::Resource,
    meta::status::{Reason, Status},
    patch::managed::type_of,
};
use bytes::Bytes;
use futures::future::join_all;
use serde_json::Value;
use std::{
    collections::{HashMap, HashSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;

/// Timeout of a call.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum bytes of objects in one call. A longer list is split into several calls.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The supported versions of `ConversionReview`.
const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];

/// The conversion webhooks of all CRDs.
#[derive(Debug, Default)]
pub(crate) struct Conversions {
    /// By the resource's key prefix.
    hooks: Mutex<HashMap<String, Arc<Hook>>>,
    /// Held while objects are assigned to calls, but not during the calls.
    claims: Mutex<()>,
}

#[derive(Debug)]
struct Hook {
    config: Value,
    /// The endpoint, or the error in `clientConfig`.
    endpoint: Result<Endpoint, String>,
    review: &'static str,
}

impl Hook {
    fn new(config: &Value) -> Self {
        let accepted = config["conversionReviewVersions"].as_array().into_iter().flatten();
        let review =
            accepted.filter_map(|version| REVIEW_VERSIONS.into_iter().find(|known| version == known)).next();
        Self {
            config: config.clone(),
            endpoint: Endpoint::new(&config["clientConfig"]),
            review: review.unwrap_or(REVIEW_VERSIONS[0]),
        }
    }
}

impl Conversions {
    fn hook(&self, r: &Resource) -> Option<Arc<Hook>> {
        let config = r.webhook()?;
        let mut hooks = self.hooks.lock();
        if let Some(hook) = hooks.get(&r.prefix).filter(|hook| hook.config == *config) {
            return Some(hook.clone());
        }
        let hook = Arc::new(Hook::new(config));
        hooks.insert(r.prefix.clone(), hook.clone());
        Some(hook)
    }

    /// Drops the webhook of a deleted CRD.
    pub(crate) fn forget(&self, r: &Resource) {
        self.hooks.lock().remove(&r.prefix);
    }
}

/// Converts a custom resource to `version`.
pub(crate) async fn object(
    server: &Server,
    r: &Resource,
    version: &str,
    mut object: Object,
) -> api::Result<Object> {
    if is_in_version(&object, r, version) {
        return Ok(object);
    }
    if r.webhook().is_none() {
        r.convert(&mut object, version);
        return Ok(object);
    }
    // Boxed, to keep the future small in the common case without a webhook.
    let mut converted = Box::pin(objects(server, r, version, vec![object])).await?;
    converted.pop().ok_or_else(|| Status::internal("a conversion lost its object"))
}

fn is_in_version(object: &Object, r: &Resource, version: &str) -> bool {
    object.api_version().strip_prefix(&r.group).and_then(|rest| rest.strip_prefix('/')) == Some(version)
}

/// Converts custom resources to `version` by webhook. Objects already in that version are not sent.
pub(crate) async fn objects(
    server: &Server,
    r: &Resource,
    version: &str,
    mut objects: Vec<Object>,
) -> api::Result<Vec<Object>> {
    let Some(hook) = server.extension::<Conversions>().hook(r) else { return Ok(objects) };
    let others = objects.iter().enumerate().filter(|(_, object)| !is_in_version(object, r, version));
    let others: Vec<(usize, Bytes)> = others.map(|(place, object)| (place, object.to_bytes())).collect();
    for batch in batches(&others, MAX_BATCH_BYTES, |(_, text)| text.len()) {
        let sent: Vec<&Object> = batch.iter().map(|(place, _)| &objects[*place]).collect();
        let texts: Vec<Bytes> = batch.iter().map(|(_, text)| text.clone()).collect();
        let converted = call(server, &hook, &format!("{}/{version}", r.group), &sent, &texts).await;
        let failed = |why| {
            let kind = sent.first().map(|object| type_of(object)).unwrap_or_default();
            Status::new(Reason::Unknown, format!("{} {kind} {why}", Phrase::ConversionFailed))
        };
        let converted = converted.map_err(failed)?;
        for ((place, _), mut object) in batch.iter().zip(converted) {
            r.prune(&mut object, version);
            objects[*place] = object;
        }
    }
    Ok(objects)
}

/// Splits objects into batches of at most `most` bytes. A larger object is a batch of its own.
fn batches<T>(mut rest: &[T], most: usize, bytes: fn(&T) -> usize) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let mut size = 0;
        let fits = |object: &&T| {
            size += bytes(object);
            size <= most
        };
        let count = rest.iter().take_while(fits).count().max(1);
        let (batch, others) = rest.split_at_checked(count)?;
        rest = others;
        Some(batch)
    })
}

async fn call(
    server: &Server,
    hook: &Hook,
    wanted: &str,
    sent: &[&Object],
    texts: &[Bytes],
) -> Result<Vec<Object>, String> {
    let failed = |why: String| format!("failed: {why}");
    let endpoint = hook.endpoint.as_ref().map_err(|why| failed(why.clone()))?;
    let uid = uuid::Uuid::new_v4().to_string();
    let body = review::body(hook.review, &uid, wanted, texts);
    let answer = endpoint.post(tunnel::to_webhook(server, endpoint), body, TIMEOUT).await.map_err(failed)?;
    review::read(hook.review, &uid, wanted, sent, &answer)
}

/// A cached object in the version of `r`, or `None` if that needs a webhook call.
pub(crate) fn cached_conversion(r: &Resource, entry: &Arc<Entry>) -> Option<Object> {
    if r.webhook().is_some() {
        return match entry.conversion(&r.group_version()) {
            Converted::Ready(converted) => Some(converted.parse()),
            _ => None,
        };
    }
    let mut object = entry.parse();
    if r.custom && !is_in_version(&object, r, &r.version) {
        r.convert(&mut object, &r.version);
    }
    Some(object)
}

/// A cached object in the version of `r`, calling the webhook if necessary.
pub(crate) async fn convert_entry(server: &Server, r: &Resource, entry: &Arc<Entry>) -> api::Result<Object> {
    match cached_conversion(r, entry) {
        Some(object) => Ok(object),
        None => object(server, r, &r.version, entry.parse()).await,
    }
}

/// Converts cache entries to the version of `r` if the resource has a webhook; otherwise returns them
/// unchanged.
pub(crate) async fn entries(
    server: &Arc<Server>,
    r: &Arc<Resource>,
    entries: Vec<Arc<Entry>>,
) -> api::Result<Vec<Arc<Entry>>> {
    if r.webhook().is_none() {
        return Ok(entries);
    }
    Box::pin(convert_entries(server, r, entries)).await
}

async fn convert_entries(
    server: &Arc<Server>,
    r: &Arc<Resource>,
    entries: Vec<Arc<Entry>>,
) -> api::Result<Vec<Arc<Entry>>> {
    let version = r.group_version();
    let cached = |entry: &Arc<Entry>| match entry.conversion(&version) {
        Converted::Ready(converted) => Some(converted),
        _ => None,
    };
    let all_cached = || entries.iter().map(cached).collect::<Option<Vec<_>>>();
    // The first round waits for webhook calls that other requests have in flight. Such a call may fail
    // because of another request's objects, so the second round makes its own call.
    for joins in [true, false] {
        if let Some(converted) = all_cached() {
            return Ok(converted);
        }
        let (others, own) = claim(server, r, &entries, joins);
        if let Some(call) = own {
            call.await?;
        }
        join_all(others).await;
    }
    // Conversions are still missing if the CRD had no webhook when these objects were cached.
    all_cached().ok_or_else(|| Status::server_timeout(&r.group_resource(), "list", 1))
}

/// Returns the in-flight calls that convert some of these entries, and a new call for the rest.
fn claim(
    server: &Arc<Server>,
    r: &Arc<Resource>,
    entries: &[Arc<Entry>],
    joins: bool,
) -> (Vec<Call>, Option<Call>) {
    let version = r.group_version();
    let (mut others, mut rest, mut seen) = (Vec::<Call>::new(), Vec::new(), HashSet::new());
    let _claims = server.extension::<Conversions>().claims.lock();
    for entry in entries {
        match entry.conversion(&version) {
            Converted::Ready(_) => {}
            Converted::Pending(call) if joins => others.push(call),
            _ if seen.insert(Arc::as_ptr(entry)) => rest.push(entry.clone()),
            _ => {}
        }
    }
    others.dedup_by(|one, other| one.ptr_eq(other));
    if rest.is_empty() {
        return (others, None);
    }
    let call = shared(convert(server.clone(), r.clone(), rest.clone()));
    rest.iter().for_each(|entry| entry.expect_conversion(&version, &call));
    (others, Some(call))
}

async fn convert(server: Arc<Server>, r: Arc<Resource>, entries: Vec<Arc<Entry>>) -> api::Result<()> {
    for batch in Vec::from_iter(batches(&entries, MAX_BATCH_BYTES, |entry| entry.len())) {
        let one_call = async {
            let states = batch.iter().map(|entry| entry.parse()).collect();
            let converted = objects(&server, &r, &r.version, states).await?;
            batch.iter().zip(converted).for_each(|(entry, object)| entry.cache_conversion(&r, object));
            Ok::<_, Status>(())
        };
        blocking::poll(blocking::is_long(batch.iter().map(|entry| entry.len())), pin!(one_call)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_are_sent_in_parts() {
        let check = |sizes: &[usize], expect: &[usize]| {
            assert_eq!(
                batches(sizes, 10, |size| *size).map(<[_]>::len).collect::<Vec<_>>(),
                expect,
                "{sizes:?}"
            );
        };
        check(&[], &[]);
        check(&[4, 6], &[2]);
        check(&[4, 7, 3, 1], &[1, 2, 1]);
        check(&[11, 1, 30], &[1, 1, 1]);
    }

    #[test]
    fn the_first_supported_conversion_review_version_is_used() {
        let check = |accepted: Value, expect: &str| {
            let config = serde_json::json!({"conversionReviewVersions": accepted, "clientConfig": {}});
            assert_eq!(Hook::new(&config).review, expect, "{accepted}");
        };
        check(serde_json::json!(["v2", "v1beta1", "v1"]), "v1beta1");
        check(serde_json::json!(["v1", "v1beta1"]), "v1");
    }
}

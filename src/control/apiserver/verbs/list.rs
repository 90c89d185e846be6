//! The `list` verb. Lists are served from the cache; later pages and exact revisions are read from the store.
//!
//! A list's resourceVersion is the revision of its contents. Damaged objects are left out with a warning.

use super::{context::Context, list_body, options::ListOptions, select::Selection};
use crate::{
    blocking,
    budget::{Budget, Copies},
    computed, conversion,
    protocol::respond::Shape,
    registry,
    store::{KeyValue, KvError, Range, keys},
    watchcache::{Entry, Head},
};
use api::meta::status::Status;
use axum::response::Response;
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{pin::pin, sync::Arc};

/// The factor by which the search for a first page grows while the selectors match too few objects.
const SEARCH_GROWTH: usize = 8;
/// A page of metadata ends once its objects have this many bytes. Annotations can make it large, and its readers, such as
/// the garbage collector, parse it whole.
const METADATA_PAGE_BYTES: usize = 16 << 20;
/// Any page ends once it has this many bytes of objects that the cache does not share, because they have changed.
const COPIED_PAGE_BYTES: usize = 4 << 20;

/// The result of a list, before it is encoded.
pub(super) struct List {
    pub(super) entries: Vec<Arc<Entry>>,
    pub(super) revision: u64,
    next: Option<NextPage>,
}

struct NextPage {
    token: String,
    remaining: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct ContinueToken {
    v: String,
    rv: i64,
    start: String,
}

/// The revision at which a list is read.
#[derive(Debug, PartialEq, Eq)]
enum ReadAt {
    /// The latest revision, which includes every acknowledged write.
    Fresh,
    /// At least this revision. 0 accepts any cached state.
    NotOlder(u64),
    /// Exactly this revision.
    Exact(u64),
    /// The next page: the revision and start key from a continue token.
    Continue(u64, String),
}

pub(super) async fn list(ctx: &Context) -> api::Result<Response> {
    let selection = Selection::read(ctx)?;
    if computed::is_fetched(&ctx.stored) {
        ListOptions::read(&ctx.info.query, false)?;
        let is_selected = |entry: &Entry| selection.matches(entry);
        let objects = computed::fetch_all(&ctx.server, &ctx.stored, &ctx.namespace, is_selected).await;
        return list_body::objects(ctx, objects, json!({}));
    }
    let list = select(ctx, &selection).await?;
    respond(ctx, list)
}

/// Returns the objects that a list request selects.
pub(super) async fn select(ctx: &Context, selection: &Selection) -> api::Result<List> {
    let options = ListOptions::read(&ctx.info.query, false)?;
    let limit = options.limit;
    if let Some(mut entries) = computed::local_entries(&ctx.server, &ctx.stored) {
        entries.retain(|entry| selection.matches(entry));
        return Ok(List { entries, revision: ctx.server.cache().applied(), next: None });
    }
    match read_at(&options)? {
        ReadAt::Fresh => match ctx.cache().wait_until_fresh().await {
            Ok(_) => cached(ctx, selection, limit).await,
            Err(_) => from_store(ctx, selection, limit, 0, String::new()).await,
        },
        ReadAt::NotOlder(revision) => {
            if !ctx.cache().wait_for_revision(revision).await {
                return Err(too_large(revision, ctx.cache().applied()));
            }
            cached(ctx, selection, if revision == 0 { 0 } else { limit }).await
        }
        ReadAt::Exact(revision) => from_store(ctx, selection, limit, revision, String::new()).await,
        ReadAt::Continue(revision, start) => from_store(ctx, selection, limit, revision, start).await,
    }
}

fn read_at(options: &ListOptions<'_>) -> api::Result<ReadAt> {
    let ListOptions { limit, version, matching, token, .. } = *options;
    if let Some(token) = token {
        let at = decode_token(token)?;
        if version.is_some_and(|v| v != "0") {
            return Err(Status::bad_request(
                "specifying resource version is not allowed when using continue",
            ));
        }
        return Ok(at);
    }
    Ok(match version.map(revision).transpose()? {
        None => ReadAt::Fresh,
        Some(revision) if matching == Some("Exact") => ReadAt::Exact(revision),
        // A paginated list with a resourceVersion reads exactly that revision, as before resourceVersionMatch
        // existed.
        Some(revision) if matching.is_none() && limit > 0 && revision > 0 => ReadAt::Exact(revision),
        Some(revision) => ReadAt::NotOlder(revision),
    })
}

/// Parses a resourceVersion.
pub(super) fn revision(text: &str) -> api::Result<u64> {
    text.parse().map_err(|_| {
        Status::bad_request(format!(
            "invalid resource version: resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing \
             {text:?}: invalid syntax"
        ))
    })
}

/// The error for a revision that the cache did not reach in time.
pub(super) fn too_large(wanted: u64, current: u64) -> Status {
    Status::timeout(format!("Too large resource version: {wanted}, current: {current}"), 1).with_cause(
        "ResourceVersionTooLarge",
        "Too large resource version",
        "",
    )
}

fn decode_token(token: &str) -> api::Result<ReadAt> {
    let invalid =
        |why: &str| Status::bad_request(format!("invalid continue token: continue key is not valid: {why}"));
    let bytes =
        BASE64_URL_SAFE_NO_PAD.decode(token.trim_end_matches('=')).map_err(|e| invalid(&e.to_string()))?;
    let token: ContinueToken = serde_json::from_slice(&bytes).map_err(|e| invalid(&e.to_string()))?;
    if token.v != "meta.k8s.io/v1" {
        return Err(invalid(&format!("server does not recognize this encoded version {}", token.v)));
    }
    if token.start.is_empty() {
        return Err(invalid("encoded start key empty (version meta.k8s.io/v1)"));
    }
    if token.start.split('/').any(|part| part == "..") || token.start.starts_with('/') {
        return Err(invalid(&token.start));
    }
    match token.rv {
        0 => Err(invalid("incorrect encoded start resourceVersion (version meta.k8s.io/v1)")),
        // -1: an inconsistent continuation, from the latest state.
        rv => Ok(ReadAt::Continue(rv.max(0) as u64, token.start)),
    }
}

fn encode_token(revision: i64, start: &str) -> String {
    let token = ContinueToken { v: "meta.k8s.io/v1".into(), rv: revision, start: start.into() };
    BASE64_URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token).unwrap_or_default())
}

/// Whether a page with this number and these bytes of objects is full.
fn is_full(ctx: &Context, limit: usize, count: usize, bytes: usize) -> bool {
    limit > 0
        && (count >= limit || (bytes >= METADATA_PAGE_BYTES && matches!(ctx.accept.shape, Shape::Partial(_))))
}

async fn cached(ctx: &Context, selection: &Selection, limit: usize) -> api::Result<List> {
    let all = selection.is_everything();
    // One object beyond the limit shows that there is a next page.
    let mut count = if limit == 0 { usize::MAX } else { limit.saturating_add(1) };
    let Head { mut entries, revision, left } = loop {
        // Each round starts at the first object, so that the page has one revision.
        let mut head = ctx.cache().head(&ctx.stored, &ctx.namespace, selection.lookup(ctx), count);
        if check_damaged(ctx) > 0 {
            return from_store(ctx, selection, limit, 0, String::new()).await;
        }
        if !all {
            head.entries = selection.filter(ctx, head.entries).await?;
        }
        if head.left == 0 || head.entries.len() > limit {
            break head;
        }
        count = count.saturating_mul(SEARCH_GROWTH);
    };
    let mut next = None;
    let mut bytes = 0;
    let end = entries.iter().enumerate().position(|(count, entry)| {
        let is_beyond = is_full(ctx, limit, count, bytes);
        bytes += entry.len();
        is_beyond
    });
    if let Some(end) = end {
        let remaining = all.then_some((entries.len() + left - end) as u64);
        entries.truncate(end);
        let prefix = keys::namespace_prefix(&ctx.stored, &ctx.namespace).len();
        let start = entries.last().map(|entry| format!("{}\0", &entry.key[prefix..])).unwrap_or_default();
        next = Some(NextPage { token: encode_token(revision as i64, &start), remaining });
    }
    if all {
        entries = selection.filter(ctx, entries).await?;
    }
    Ok(List { entries, revision, next })
}

async fn from_store(
    ctx: &Context,
    selection: &Selection,
    limit: usize,
    revision: u64,
    start: String,
) -> api::Result<List> {
    let first = keys::root(ctx.server.config(), &ctx.stored);
    let prefix = first.clone() + &keys::namespace_prefix(&ctx.stored, &ctx.namespace);
    let continued = !start.is_empty();
    let mut range = Range { key: format!("{prefix}{start}"), revision, ..Range::page(&prefix) };
    if limit > 0 {
        range.limit = range.limit.min(limit as u64);
    }
    let copies = ctx.server.extension::<Budget>().copies(&ctx.user);
    let mut entries = Vec::new();
    let mut bytes = 0;
    loop {
        let page = ctx.server.kv_of(&ctx.stored).range_as_stored(range.clone()).await;
        let page = page.map_err(|e| read_error(ctx, e, &range, continued.then_some(&*start)))?;
        if range.revision == 0 {
            range.revision = page.revision;
        }
        let seen = page.kvs.len();
        let after = page.kvs.last().map(|last| format!("{}\0", last.key));
        let made = readable(ctx, &first, page.kvs, &copies).await?;
        let mut left = made.len();
        for entry in conversion::entries(&ctx.server, &ctx.resource, made).await? {
            left -= 1;
            range.key = format!("{first}{}\0", entry.key);
            if selection.matches(&entry) {
                bytes += entry.len();
                entries.push(entry);
            }
            if is_full(ctx, limit, entries.len(), bytes) {
                break;
            }
        }
        let full =
            is_full(ctx, limit, entries.len(), bytes) || (limit > 0 && copies.bytes() >= COPIED_PAGE_BYTES);
        if full && (page.more || left > 0) {
            let start = range.key[prefix.len()..].to_string();
            let remaining =
                selection.is_everything().then(|| page.count.saturating_sub((seen - left) as u64));
            let next = Some(NextPage { token: encode_token(range.revision as i64, &start), remaining });
            return Ok(List { entries, revision: range.revision, next });
        }
        if !page.more || full {
            return Ok(List { entries, revision: range.revision, next: None });
        }
        range.key = after.unwrap_or(range.key);
        // A selector may skip many keys, and each request costs a count of those that remain.
        range.limit = Range::PAGE_KEYS.min(2 * range.limit);
    }
}

/// The entries for stored values below `root`, without the damaged ones. Only a value that the cache lacks is decrypted
/// and parsed.
async fn readable(
    ctx: &Context,
    root: &str,
    kvs: Vec<KeyValue>,
    copies: &Copies,
) -> api::Result<Vec<Arc<Entry>>> {
    let is_long = blocking::is_long(kvs.iter().map(|kv| kv.value.len()));
    let shard = ctx.cache().shard(&ctx.stored);
    let all = async {
        let mut entries = Vec::new();
        for mut kv in kvs {
            let cached = shard.as_ref().and_then(|shard| shard.get(&kv.key[root.len()..]));
            if let Some(entry) =
                cached.filter(|entry| entry.revision == kv.mod_revision && !entry.is_damaged())
            {
                entries.push(entry);
                continue;
            }
            ctx.server.kv_of(&ctx.stored).decrypt(&mut kv).await;
            kv.value = copies.count(kv.value)?;
            let entry = Entry::new(&ctx.stored, &kv.key[root.len()..], &kv);
            if entry.is_damaged() && !entry.is_encrypted() {
                warn_damaged(ctx, &entry);
                continue;
            }
            registry::check_decrypted(&kv)?;
            entries.push(Arc::new(entry));
        }
        Ok(entries)
    };
    blocking::poll(is_long, pin!(all)).await
}

/// The error for a revision that the store could not read. For an expired continue token, it includes a new
/// token that continues at the latest revision.
fn read_error(ctx: &Context, error: KvError, range: &Range, start: Option<&str>) -> Status {
    match (error, start) {
        (KvError::Compacted(_), Some(start)) => Status::expired(
            "The provided continue parameter is too old to display a consistent list result. You can start a new \
             list without the continue parameter, or use the continue token in this response to retrieve the \
             remainder of the results. Continuing with the provided token results in an inconsistent list - \
             objects that were created, modified, or deleted between the time the first chunk was returned and \
             now may show up in the list.",
        )
        .with_continue(&encode_token(-1, start)),
        (KvError::Compacted(_), None) => {
            Status::expired("The resourceVersion for the provided list is too old.")
        }
        (KvError::Future, _) => too_large(range.revision, ctx.cache().applied()),
        (other, _) => other.into(),
    }
}

/// Responds with a list.
pub(super) fn respond(ctx: &Context, list: List) -> api::Result<Response> {
    let metadata = metadata(ctx, &list);
    list_body::entries(ctx, list.entries, metadata)
}

/// Warns that a damaged object is left out of a list.
fn warn_damaged(ctx: &Context, entry: &Entry) {
    ctx.warn(format!(
        "{} {:?} is left out because its stored value is damaged; delete it, or restore it from a backup",
        ctx.stored.kind, entry.key
    ));
}

/// Warns about the damaged objects that the cache leaves out. Returns how many objects could not be decrypted.
/// They may only be unreadable for now, so a list without them would wrongly tell clients that they are deleted.
pub(super) fn check_damaged(ctx: &Context) -> usize {
    let damaged = ctx.cache().damaged(&ctx.stored, &ctx.namespace);
    let (encrypted, corrupt): (Vec<_>, Vec<_>) = damaged.iter().partition(|entry| entry.is_encrypted());
    corrupt.into_iter().for_each(|entry| warn_damaged(ctx, entry));
    encrypted.len()
}

fn metadata(ctx: &Context, list: &List) -> Value {
    let mut metadata = json!({"resourceVersion": list.revision.to_string()});
    // Lists of custom resources have no Go type that omits an empty `continue`.
    if ctx.resource.custom && ctx.accept.shape == Shape::Plain {
        metadata["continue"] = "".into();
    }
    if let Some(next) = &list.next {
        metadata["continue"] = json!(next.token);
        if let Some(remaining) = next.remaining.filter(|r| *r > 0) {
            metadata["remainingItemCount"] = json!(remaining);
        }
    }
    metadata
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_are_read_as_upstream_reads_them() {
        type Text<'t> = Option<&'t str>;
        fn check(
            limit: usize,
            version: Text<'_>,
            matching: Text<'_>,
            token: Text<'_>,
            expect: Result<ReadAt, &str>,
        ) {
            let options = ListOptions { limit, version, matching, token, ..ListOptions::default() };
            let got = read_at(&options).map_err(|s| s.message().to_string());
            assert_eq!(got, expect.map_err(str::to_string), "{options:?}");
        }
        check(0, None, None, None, Ok(ReadAt::Fresh));
        check(9, Some("0"), None, None, Ok(ReadAt::NotOlder(0)));
        check(0, Some("5"), None, None, Ok(ReadAt::NotOlder(5)));
        check(9, Some("5"), None, None, Ok(ReadAt::Exact(5)));
        check(9, Some("5"), Some("NotOlderThan"), None, Ok(ReadAt::NotOlder(5)));
        check(0, Some("5"), Some("Exact"), None, Ok(ReadAt::Exact(5)));
        let text = "invalid resource version: resourceVersion: Invalid value: \"-1\": strconv.ParseUint: parsing \
                    \"-1\": invalid syntax";
        check(0, Some("-1"), None, None, Err(text));
        let token = encode_token(7, "ns/a\0");
        check(0, None, None, Some(&token), Ok(ReadAt::Continue(7, "ns/a\0".into())));
        check(0, Some("0"), None, Some(&encode_token(-1, "a")), Ok(ReadAt::Continue(0, "a".into())));
        let bad = |token: &str, why: &str| {
            let text = format!("invalid continue token: continue key is not valid: {why}");
            check(0, None, None, Some(token), Err(&text));
        };
        bad("%%%", "Invalid symbol 37, offset 0.");
        bad(&encode_token(0, "a"), "incorrect encoded start resourceVersion (version meta.k8s.io/v1)");
        bad(&encode_token(7, ""), "encoded start key empty (version meta.k8s.io/v1)");
        bad(&encode_token(7, "../secrets/"), "../secrets/");
        bad(&encode_token(7, "/a"), "/a");
        check(
            0,
            Some("5"),
            None,
            Some(&token),
            Err("specifying resource version is not allowed when using continue"),
        );
    }
}

//! The `get` verb: reads one object from the cache, once the cache has caught up with every acknowledged
//! write.

use super::{context::Context, encode, list_body::CHUNK_BYTES};
use crate::{
    blocking, budget::Budget, computed, conversion, named_secrets, protocol::stalled, registry, store::keys,
    watchcache::Entry,
};
use api::meta::status::Status;
use axum::response::Response;
use bytes::Bytes;
use futures::stream;

pub(super) async fn get(ctx: &Context) -> api::Result<Response> {
    let (cache, name) = (ctx.cache(), ctx.info.name.as_str());
    let missing = || Status::not_found(&ctx.resource.group_resource(), name);
    if let Some(entries) = computed::local_entries(&ctx.server, &ctx.stored) {
        return encode::entry(ctx, entries.iter().find(|entry| *entry.key == *name).ok_or_else(missing)?);
    }
    if computed::is_fetched(&ctx.stored) {
        let object = Box::pin(computed::fetch(&ctx.server, &ctx.stored, &ctx.namespace, name)).await?;
        return encode::object(ctx, http::StatusCode::OK, object);
    }
    let fresh = match ctx.info.query.get("resourceVersion") {
        None => cache.wait_until_fresh().await.is_ok(),
        Some(text) => {
            let revision = super::list::revision(text)?;
            if !cache.wait_for_revision(revision).await {
                return Err(super::list::too_large(revision, cache.applied()));
            }
            true
        }
    };
    let visible = named_secrets::visible(&ctx.server, &ctx.user, &ctx.stored);
    if visible.is_some_and(|all| !all.contains(&keys::suffix(&ctx.stored, &ctx.namespace, name))) {
        let why = format!(
            "no Ingress or Gateway names it, and the service account has {}",
            named_secrets::ANNOTATION
        );
        return Err(Status::forbidden(&ctx.resource.group_resource(), name, why));
    }
    let mut entry = cache.get(&ctx.stored, &ctx.namespace, name);
    if !fresh || entry.as_ref().is_some_and(|entry| entry.is_damaged()) {
        let (object, _) =
            Box::pin(registry::read_store(&ctx.server, &ctx.stored, &ctx.namespace, name)).await?;
        return encode::object(ctx, http::StatusCode::OK, object);
    }
    if ctx.resource.webhook().is_some() {
        entry = Box::pin(conversion::entries(&ctx.server, &ctx.resource, entry.into_iter().collect()))
            .await?
            .pop();
    }
    let entry = entry.ok_or_else(missing)?;
    if entry.len() > blocking::MAX_INLINE_BYTES {
        Box::pin(large(ctx, &entry)).await
    } else {
        encode::entry(ctx, &entry)
    }
}

/// Responds with a large object. Its copy counts against the budget until the client has read it, or is given up.
async fn large(ctx: &Context, entry: &Entry) -> api::Result<Response> {
    let patience = ctx.server.config().flags.queue_timeout();
    let held = ctx.server.extension::<Budget>().copy(&ctx.user, entry.len(), patience).await?;
    let (parts, body) = blocking::run(true, || encode::entry(ctx, entry))?.into_parts();
    let whole =
        axum::body::to_bytes(body, usize::MAX).await.map_err(|error| Status::internal(error.to_string()))?;
    let chunks = (0..whole.len()).step_by(CHUNK_BYTES).map(move |start| {
        let _owned = &held;
        // A slice would keep the whole in the connection's buffer.
        Ok(Bytes::copy_from_slice(&whole[start..whole.len().min(start + CHUNK_BYTES)]))
    });
    Ok(Response::from_parts(parts, stalled::bounded(stream::iter(chunks), None)))
}

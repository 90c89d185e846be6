//! The `get` verb: reads one object from the cache, once the cache has caught up with every acknowledged
//! write.

use super::{context::Context, encode};
use crate::{computed, conversion, named_secrets, registry, store::keys};
use api::meta::status::Status;
use axum::response::Response;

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
    encode::entry(ctx, &*entry.ok_or_else(missing)?)
}

//! The `deletecollection` verb: deletes each selected object separately. An object that was deleted or
//! recreated in the meantime is skipped, unless the client set preconditions.

use super::{BLOCKING_THRESHOLD_BYTES, context::Context, delete, list, select::Selection};
use crate::{admission::scope::Scope, blocking, budget, server::Preconditions, watchcache::Entry};
use api::meta::status::Reason;
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use std::{pin::pin, sync::Arc};

pub(super) async fn deletecollection(ctx: &Context, bytes: Bytes) -> api::Result<Response> {
    let options = delete::Options::read(ctx, &bytes)?;
    let found = list::select(ctx, &Selection::read(ctx)?).await?;
    let mut scope = Scope { dry_run: options.dry_run, ..ctx.scope() };
    scope.options.is_collection = true;
    let concurrency = budget::concurrency(found.entries.iter().map(|entry| entry.len()));
    stream::iter(found.entries.clone())
        .map(|entry| delete_one(scope, entry, options.clone()))
        .buffer_unordered(concurrency)
        .try_collect::<Vec<()>>()
        .await?;
    list::respond(ctx, found)
}

async fn delete_one(scope: Scope<'_>, entry: Arc<Entry>, mut options: delete::Options) -> api::Result<()> {
    let (namespace, name) = entry.key.split_once('/').unwrap_or(("", &entry.key));
    let free = options.preconditions == Preconditions::default();
    options.preconditions.uid.get_or_insert_with(|| entry.uid.to_string());
    let scope = Scope { namespace, ..scope };
    let removal = pin!(delete::remove(&scope, name, &options));
    match blocking::poll(entry.len() > BLOCKING_THRESHOLD_BYTES, removal).await {
        Err(status) if status.reason() == Reason::NotFound => Ok(()),
        Err(status) if free && status.reason() == Reason::Conflict => Ok(()),
        other => other.map(drop),
    }
}

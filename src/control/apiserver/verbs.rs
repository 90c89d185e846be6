//! One file per verb, for all kinds. [`Context`] describes a request. `Scope` holds the parameters of a
//! write, by a client or by the server itself.
//!
//! The steps of a write: decoding, defaulting, mutating admission, strategy, validation, validating
//! admission, transaction. All steps between decoding and the response use the storage version.
//!
//! No kind is named here. What differs between kinds is in `strategy` if it is pure, and otherwise in
//! `side_effects` and `computed`.

mod context;
pub(crate) mod create;
pub(crate) mod decode;
pub(crate) mod delete;
mod deletecollection;
pub(crate) mod encode;
mod full_store;
mod get;
mod kept_status;
pub(crate) mod list;
mod list_body;
pub(crate) mod managed_fields;
mod options;
pub(crate) mod own;
mod owners;
pub(crate) mod patch;
mod scope;
mod select;
mod target;
#[cfg(test)]
mod tests;
pub(crate) mod update;
mod watch;

use crate::{
    blocking,
    budget::{self, Budget, Held},
    metrics::requests::exclude_from_sli,
    protocol::{body, request::RequestInfo, respond, upgrade::is_websocket},
    server::Server,
    tunnel::websocket,
    user::UserInfo,
    watchcache::Entry,
};
use api::{catalog::Resource, meta::status::Status};
use axum::{
    body::Body,
    extract::{Request, ws::WebSocketUpgrade},
    response::Response,
};
use bytes::Bytes;
use std::{pin::pin, sync::Arc};

pub(crate) use context::Context;
pub(crate) use target::{Change, Plan};

/// Size in bytes of a body, or of the object to change, above which a request may take several milliseconds.
const BLOCKING_THRESHOLD_BYTES: usize = 32 << 10;

/// Answers a request for a resource.
pub(crate) async fn serve(
    server: Arc<Server>,
    user: Arc<UserInfo>,
    info: Arc<RequestInfo>,
    resource: Arc<Resource>,
    request: Request,
) -> api::Result<Response> {
    let (mut parts, body) = request.into_parts();
    let socket = if info.verb == "watch" && is_websocket(&parts.headers) {
        // The subprotocol means nothing to a watch, but a browser needs one next to its token.
        Some(Box::new(websocket::accept(&mut parts, |_| true).await?))
    } else {
        None
    };
    let ctx = Context::new(server, user, info, resource, parts.headers)?;
    let (bytes, _held) = if ctx.info.read_only() { Default::default() } else { admit(&ctx, body).await? };
    ctx.resource.deprecation.iter().for_each(|text| ctx.warn(text.clone()));
    let is_large = bytes.len().max(changed(&ctx).map_or(0, |entry| entry.len())) > BLOCKING_THRESHOLD_BYTES;
    let response = blocking::poll(is_large, pin!(dispatch(&ctx, bytes, socket))).await;
    // Error responses carry the warnings too.
    let response = response.unwrap_or_else(|status| respond::error(&status));
    Ok(ctx.with_warnings(response))
}

/// Reads the body of a write, and waits until the server has the memory for it.
pub(crate) async fn admit(ctx: &Context, body: Body) -> api::Result<(Bytes, Held)> {
    if budget::is_exempt(&ctx.user) {
        return Ok((body::read(body, |_| Ok(())).await?, Held::default()));
    }
    let budget = ctx.server.extension::<Budget>();
    let mut held = Held::default();
    let bytes = body::read(body, |size| budget.receive(&mut held, &ctx.user, size)).await?;
    // A statement of its own, so that the copy of the stored object is freed before the wait.
    let cost = budget::cost(&bytes, &changed(ctx).map(|entry| entry.to_bytes()).unwrap_or_default());
    if let Some(cost) = cost {
        let patience = ctx.server.config().flags.queue_timeout();
        Box::pin(exclude_from_sli(budget.enter(&mut held, &ctx.user, cost, patience))).await?;
    }
    Ok((bytes, held))
}

/// The cached object that a request changes.
fn changed(ctx: &Context) -> Option<Arc<Entry>> {
    if !matches!(ctx.info.verb, "update" | "patch" | "delete") {
        return None;
    }
    ctx.cache().get(&ctx.stored, &ctx.namespace, &ctx.info.name)
}

async fn dispatch(
    ctx: &Context,
    bytes: Bytes,
    socket: Option<Box<WebSocketUpgrade>>,
) -> api::Result<Response> {
    match ctx.info.verb {
        "get" => get::get(ctx).await,
        // Boxed, or every request would hold and copy a future as large as the largest of these.
        "list" => Box::pin(list::list(ctx)).await,
        "watch" => Box::pin(watch::watch(ctx, socket)).await,
        "create" => Box::pin(create::create(ctx, bytes)).await,
        "update" => Box::pin(update::update(ctx, bytes)).await,
        "patch" => Box::pin(patch::patch(ctx, bytes)).await,
        "delete" => Box::pin(delete::delete(ctx, bytes)).await,
        "deletecollection" => Box::pin(deletecollection::deletecollection(ctx, bytes)).await,
        other => Err(Status::method_not_supported(&ctx.resource.group_resource(), other)),
    }
}

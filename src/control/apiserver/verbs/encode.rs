//! Responses with an object, in the version and format that the request asked for.

use super::{context::Context, target::Outcome};
use crate::{
    protocol::{
        respond::{Format, JSON, Shape, partial, raw, value},
        table,
    },
    watchcache::{self, Entry},
};
use api::{
    Object,
    codec::protobuf::{self, Encoder},
    meta::status::Status,
};
use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use serde_json::json;
use std::sync::Arc;

/// A Status with `status: Success`.
pub(crate) fn success(ctx: &Context, name: &str, uid: &str) -> Response {
    let status = Status::success(&ctx.resource.group_resource(), name, uid);
    value(ctx.accept, StatusCode::OK, &serde_json::to_value(status).unwrap_or_default())
}

/// Responds with an object, converted from the storage version to the requested version and format.
pub(crate) fn object(ctx: &Context, code: StatusCode, object: Object) -> api::Result<Response> {
    let object = ctx.to_requested_version(object)?;
    let shown = match ctx.accept.shape {
        Shape::Plain => object.into_value(),
        Shape::Partial(version) => partial(&object, version),
        Shape::Table(version) => {
            let rv = object.resource_version().to_string();
            table::render(
                &ctx.resource,
                &ctx.info.query,
                &[Arc::new(object)],
                version,
                json!({"resourceVersion": rv}),
            )?
        }
    };
    Ok(value(ctx.accept, code, &shown))
}

/// Like [`object`], for an object that has just been stored as `value`, which is sent as it is if possible.
pub(super) fn stored(
    ctx: &Context,
    code: StatusCode,
    written: Object,
    value: Bytes,
) -> api::Result<Response> {
    let is_as_stored = ctx.can_send_cached_json() && ctx.resource.is_storage() && !ctx.dry_run;
    let revision = written.resource_version().parse().ok().filter(|_| is_as_stored);
    match revision.and_then(|revision| watchcache::versioned(value, revision)) {
        Some(line) => Ok(raw(code, JSON, line)),
        None => object(ctx, code, written),
    }
}

/// Responds with the result of an update.
pub(super) fn updated(ctx: &Context, outcome: Outcome) -> api::Result<Response> {
    match outcome {
        Outcome::Written(written, value) => stored(ctx, StatusCode::OK, written, value),
        other => object(ctx, StatusCode::OK, other.object()),
    }
}

/// Like [`object`], for a cached object, which is parsed only if it needs a conversion.
pub(super) fn entry(ctx: &Context, entry: &Entry) -> api::Result<Response> {
    if ctx.can_send_cached_json() {
        return Ok(raw(StatusCode::OK, JSON, entry.to_bytes()));
    }
    match encoder(ctx) {
        Some(encoder) => {
            Ok(raw(StatusCode::OK, protobuf::TYPE, encoder.object(&message(ctx, &encoder, entry)?).into()))
        }
        None => object(ctx, StatusCode::OK, entry.parse()),
    }
}

/// The protobuf encoder for the objects of a response, if the client accepts protobuf and the kind has a message.
pub(super) fn encoder(ctx: &Context) -> Option<Encoder> {
    match (ctx.accept.format, ctx.accept.shape) {
        (Format::Protobuf, Shape::Plain) => Encoder::new(&ctx.resource.group_version(), &ctx.resource.kind),
        (Format::Protobuf, Shape::Partial(version)) => {
            Encoder::new(&format!("meta.k8s.io/{version}"), "PartialObjectMetadata")
        }
        _ => None,
    }
}

/// The protobuf message of a cached object, in the requested version and shape.
pub(super) fn message(ctx: &Context, encoder: &Encoder, entry: &Entry) -> api::Result<Arc<[u8]>> {
    let message = match (ctx.is_cached_version(), ctx.accept.shape) {
        (true, Shape::Plain) => entry.message(encoder),
        (true, _) => encoder.message(&entry.to_bytes()).map(Arc::from),
        (false, _) => encoder.message(&ctx.to_requested_version(entry.parse())?.to_bytes()).map(Arc::from),
    };
    message.ok_or_else(|| Status::internal(format!("{:?} cannot be encoded as protobuf", entry.key)))
}

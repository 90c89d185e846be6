//! Responses with an object, in the version and format that the request asked for.

use super::context::Context;
use crate::protocol::{
    respond::{JSON, Shape, partial, raw, value},
    table,
};
use api::{Object, meta::status::Status};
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

/// Like [`object`], for encoded JSON, which is sent unchanged if it needs no conversion.
pub(crate) fn bytes(ctx: &Context, bytes: Bytes) -> api::Result<Response> {
    if ctx.plain() {
        return Ok(raw(StatusCode::OK, JSON, bytes));
    }
    object(ctx, StatusCode::OK, Object::from_slice(&bytes)?)
}

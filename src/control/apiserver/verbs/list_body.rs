//! Encodes the response to a list. JSON and protobuf are streamed from the cached objects in chunks, so that a
//! long list needs little memory and takes turns with other requests.

use super::{context::Context, encode};
use crate::{
    blocking,
    protocol::{
        respond::{self, Format, Shape},
        table,
    },
    watchcache::Entry,
};
use api::{Object, codec::protobuf, meta::status::Status};
use axum::{body::Body, response::Response};
use bytes::{BufMut, Bytes, BytesMut};
use futures::stream;
use http::StatusCode;
use serde_json::{Value, json};
use std::sync::Arc;

/// Approximate size in bytes of the chunks in which a list is sent.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of objects to parse or convert on the async runtime. Longer lists use a blocking thread.
pub(super) const MAX_INLINE_OBJECTS: usize = 100;

/// Responds with cached objects.
pub(super) fn entries(ctx: &Context, entries: Vec<Arc<Entry>>, metadata: Value) -> api::Result<Response> {
    let is_long = entries.len() > MAX_INLINE_OBJECTS;
    match (ctx.accept.format, ctx.accept.shape) {
        _ if ctx.is_reduced() => Ok(json(ctx, entries, &metadata, Entry::write_reduced)),
        // Kubernetes omits `kind` and `apiVersion` from the items of built-in kinds.
        _ if ctx.can_send_cached_json() && !ctx.resource.custom => {
            Ok(json(ctx, entries, &metadata, Entry::write_item))
        }
        _ if ctx.can_send_cached_json() => Ok(json(ctx, entries, &metadata, Entry::write)),
        (Format::Json, Shape::Partial(version)) if ctx.is_cached_version() => {
            Ok(json(ctx, entries, &metadata, move |entry, out| entry.write_partial(version, out)))
        }
        _ if let Some(encoder) = encode::encoder(ctx) => {
            blocking::run(is_long, || binary(ctx.detached(), encoder, entries, &metadata))
        }
        _ => blocking::run(is_long, || {
            let converted = entries.iter().map(|entry| ctx.to_requested_version(entry.parse()));
            objects(ctx, converted.collect::<api::Result<_>>()?, metadata)
        }),
    }
}

/// Responds with objects that are in the requested version.
pub(super) fn objects(ctx: &Context, objects: Vec<Object>, metadata: Value) -> api::Result<Response> {
    let shown = match ctx.accept.shape {
        Shape::Table(version) => {
            let objects: Vec<Arc<Object>> = objects.into_iter().map(Arc::new).collect();
            table::render(&ctx.resource, &ctx.info.query, &objects, version, metadata)?
        }
        shape => {
            let items: Vec<Value> = objects
                .into_iter()
                .map(|mut object| match shape {
                    Shape::Partial(version) => respond::partial(&object, version),
                    _ if ctx.resource.custom => object.into_value(),
                    _ => {
                        object.0.retain(|field, _| !matches!(field.as_str(), "kind" | "apiVersion"));
                        object.into_value()
                    }
                })
                .collect();
            let (version, kind) = respond::list_type(shape, &ctx.resource);
            json!({"kind": kind, "apiVersion": version, "metadata": metadata, "items": items})
        }
    };
    Ok(respond::value(ctx.accept, StatusCode::OK, &shown))
}

fn json(
    ctx: &Context,
    entries: Vec<Arc<Entry>>,
    metadata: &Value,
    write: impl Fn(&Entry, &mut BytesMut) + Send + 'static,
) -> Response {
    let (version, kind) = respond::list_type(ctx.accept.shape, &ctx.resource);
    let (version, kind) = (Value::from(version), Value::from(kind));
    let opening = format!(r#"{{"kind":{kind},"apiVersion":{version},"metadata":{metadata},"items":["#);
    let mut separator = "";
    streamed(respond::JSON, opening.into(), entries, b"]}\n", move |entry, out| {
        out.put_slice(std::mem::replace(&mut separator, ",").as_bytes());
        write(entry, out);
        Ok(())
    })
}

fn binary(
    ctx: Context,
    encoder: protobuf::Encoder,
    entries: Vec<Arc<Entry>>,
    metadata: &Value,
) -> api::Result<Response> {
    let lengths = blocking::map(&entries, |entry| encode::message(&ctx, &encoder, entry).map(|m| m.len()));
    let lengths: Vec<usize> = lengths.into_iter().collect::<api::Result<_>>()?;
    let opening = encoder.list_opening(metadata, lengths.into_iter());
    Ok(streamed(protobuf::TYPE, opening, entries, b"", move |entry, out| {
        encode::message(&ctx, &encoder, entry).map(|message| protobuf::item(&message, out))
    }))
}

/// A response with `opening`, the entries as `write` encodes them, and `closing`.
fn streamed(
    content_type: &'static str,
    opening: Vec<u8>,
    entries: Vec<Arc<Entry>>,
    closing: &'static [u8],
    write: impl FnMut(&Entry, &mut BytesMut) -> api::Result<()> + Send + 'static,
) -> Response {
    let start = Some((opening, entries.into_iter().peekable(), write));
    let chunks = stream::try_unfold(start, move |state| async move {
        let Some((opening, mut entries, mut write)) = state else { return Ok::<_, Status>(None) };
        if opening.is_empty() {
            tokio::task::yield_now().await;
        }
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        chunk.put_slice(&opening);
        // Stay within the chunk's capacity: growing it would copy it into a buffer twice as large.
        while let Some(entry) =
            entries.next_if(|next| chunk.is_empty() || chunk.len() + next.len() < CHUNK_BYTES)
        {
            write(&entry, &mut chunk)?;
        }
        let is_last = entries.peek().is_none();
        if is_last {
            chunk.put_slice(closing);
        }
        Ok(Some((chunk.freeze(), (!is_last).then_some((Vec::new(), entries, write)))))
    });
    let mut response = respond::raw(StatusCode::OK, content_type, Bytes::new());
    *response.body_mut() = Body::from_stream(chunks);
    response
}

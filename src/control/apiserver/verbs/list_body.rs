//! Encodes the response to a list. It is streamed from the cached objects in chunks, so that a long list
//! needs little memory and takes turns with other requests.

use super::{context::Context, encode};
use crate::{
    blocking,
    protocol::{
        respond::{self, Format, Shape},
        stalled, table,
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
pub(super) const CHUNK_BYTES: usize = 64 << 10;

/// Responds with cached objects.
pub(super) fn entries(ctx: &Context, entries: Vec<Arc<Entry>>, metadata: Value) -> api::Result<Response> {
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
            blocking::run(is_long(&entries), || binary(ctx.detached(), encoder, entries, &metadata))
        }
        _ => rendered(ctx, entries, metadata),
    }
}

fn is_long(entries: &[Arc<Entry>]) -> bool {
    blocking::is_long(entries.iter().map(|entry| entry.len()))
}

/// Responds with objects that are in the requested version.
pub(super) fn objects(ctx: &Context, objects: Vec<Object>, metadata: Value) -> api::Result<Response> {
    let (mut list, field) = empty(ctx, metadata)?;
    blocking::run(objects.len() > blocking::MAX_INLINE_OBJECTS, || {
        list[field] = objects.into_iter().map(renderer(ctx)?).collect();
        Ok(respond::value(ctx.accept, StatusCode::OK, &list))
    })
}

/// A list or table without objects, and the field for them.
fn empty(ctx: &Context, metadata: Value) -> api::Result<(Value, &'static str)> {
    if let Shape::Table(version) = ctx.accept.shape {
        return Ok((table::render(&ctx.resource, &ctx.info.query, &[], version, metadata)?, "rows"));
    }
    let (version, kind) = respond::list_type(ctx.accept.shape, &ctx.resource);
    Ok((json!({"kind": kind, "apiVersion": version, "metadata": metadata, "items": []}), "items"))
}

/// The function that turns an object into an item or a row.
fn renderer(ctx: &Context) -> api::Result<impl Fn(Object) -> Value + use<>> {
    let shape = ctx.accept.shape;
    let resource = ctx.resource.clone();
    let rows = match shape {
        Shape::Table(version) => Some(table::Rows::new(&ctx.info.query, version)?),
        _ => None,
    };
    Ok(move |mut object: Object| match shape {
        _ if let Some(rows) = &rows => rows.row(&resource, &object),
        Shape::Partial(version) => respond::partial(&object, version),
        _ if resource.custom => object.into_value(),
        _ => {
            object.0.retain(|field, _| !matches!(field.as_str(), "kind" | "apiVersion"));
            object.into_value()
        }
    })
}

/// Responds with entries that must be parsed. Each is parsed, rendered and dropped before the next.
fn rendered(ctx: &Context, entries: Vec<Arc<Entry>>, metadata: Value) -> api::Result<Response> {
    let render = renderer(ctx)?;
    let own = ctx.detached();
    let item = move |entry: &Entry| own.to_requested_version(entry.parse()).map(&render);
    let (mut list, field) = empty(ctx, metadata)?;
    // Protobuf needs its length first. This is only a list of metadata.
    if entries.is_empty() || ctx.accept.format == Format::Protobuf {
        let items = || entries.iter().map(|entry| item(entry)).collect::<api::Result<_>>();
        list[field] = blocking::run(is_long(&entries), items)?;
        return Ok(respond::value(ctx.accept, StatusCode::OK, &list));
    }
    list.as_object_mut().and_then(|fields| fields.remove(field));
    if ctx.accept.format == Format::Yaml {
        let opening = format!("{}{field}:\n", yaml(&list)?);
        return Ok(streamed(respond::YAML, opening.into(), entries, b"", move |entry, out| {
            yaml(&json!([item(entry)?])).map(|text| out.put_slice(text.as_bytes()))
        }));
    }
    let mut opening = list.to_string();
    opening.pop();
    Ok(json_items(format!(r#"{opening},"{field}":["#), entries, move |entry, out| {
        serde_json::to_writer(out.writer(), &item(entry)?)
            .map_err(|error| Status::internal(error.to_string()))
    }))
}

fn yaml(value: &Value) -> api::Result<String> {
    serde_saphyr::to_string(value).map_err(|error| Status::internal(format!("cannot encode YAML: {error}")))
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
    json_items(opening, entries, move |entry, out| {
        write(entry, out);
        Ok(())
    })
}

/// A JSON object whose `opening` ends with the beginning of its last field, the list of the entries.
fn json_items(
    opening: String,
    entries: Vec<Arc<Entry>>,
    write: impl Fn(&Entry, &mut BytesMut) -> api::Result<()> + Send + 'static,
) -> Response {
    let mut separator = "";
    streamed(respond::JSON, opening.into(), entries, b"]}\n", move |entry, out| {
        out.put_slice(std::mem::replace(&mut separator, ",").as_bytes());
        write(entry, out)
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
    let has_chunks = entries.iter().map(|entry| entry.len()).sum::<usize>() > CHUNK_BYTES;
    let start = Some((opening, entries.into_iter().peekable(), write));
    let chunks = stream::try_unfold(start, move |state| async move {
        let Some((opening, mut entries, mut write)) = state else { return Ok::<_, Status>(None) };
        if opening.is_empty() {
            tokio::task::yield_now().await;
        }
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        chunk.put_slice(&opening);
        // Stay within the chunk's capacity: growing it would copy it into a buffer twice as large.
        // The bytes that were read count too, because a table's rows are much shorter than its objects.
        let mut read = 0;
        while let Some(entry) =
            entries.next_if(|next| chunk.is_empty() || chunk.len().max(read) + next.len() < CHUNK_BYTES)
        {
            read += entry.len();
            write(&entry, &mut chunk)?;
        }
        let is_last = entries.peek().is_none();
        if is_last {
            chunk.put_slice(closing);
        }
        Ok(Some((chunk.freeze(), (!is_last).then_some((Vec::new(), entries, write)))))
    });
    let mut response = respond::raw(StatusCode::OK, content_type, Bytes::new());
    *response.body_mut() =
        if has_chunks { stalled::bounded(chunks, None) } else { Body::from_stream(chunks) };
    response
}

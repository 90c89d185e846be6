//! Content negotiation, and encoding of objects, lists and errors as responses.
//!
//! JSON that the watch cache has already encoded is sent as it is. Only tables, metadata-only responses,
//! YAML, protobuf and non-storage versions are encoded per request. Errors are JSON here; `encoding`
//! converts them.

use api::{
    Object,
    catalog::Resource,
    codec::protobuf,
    meta::{object::line, status::Status},
};
use axum::{body::Body, response::Response};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body::Body as _;
use serde_json::{Value, json};

/// The supported response media types.
const MEDIA_TYPES: &[&str] = &["application/json", "application/yaml", protobuf::TYPE];
/// The media type of JSON.
pub(crate) const JSON: &str = "application/json";
pub(crate) const YAML: &str = "application/yaml";

/// The representation of objects in a response: the `as=` parameter of the Accept header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Shape {
    /// The full objects.
    #[default]
    Plain,
    /// As rows of a table, in this version of meta.k8s.io.
    Table(&'static str),
    /// PartialObjectMetadata, in this version of meta.k8s.io.
    Partial(&'static str),
}

/// The encoding of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Format {
    #[default]
    Json,
    Yaml,
    Protobuf,
}

/// The result of content negotiation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Accept {
    pub(crate) shape: Shape,
    pub(crate) format: Format,
}

/// Picks the best supported alternative of the Accept header, or returns 406.
pub(crate) fn negotiate(headers: &HeaderMap, custom: bool) -> api::Result<Accept> {
    let available = if custom { &MEDIA_TYPES[..2] } else { MEDIA_TYPES };
    let values: Vec<&str> = headers.get_all(header::ACCEPT).iter().filter_map(|v| v.to_str().ok()).collect();
    let text = values.join(",");
    if text.trim().is_empty() {
        return Ok(Accept::default());
    }
    best(&text, custom).ok_or_else(|| Status::not_acceptable(available))
}

/// The first supported alternative of the highest rank. Custom resources support protobuf only for
/// metadata-only responses.
pub(super) fn best(header: &str, custom: bool) -> Option<Accept> {
    let unsupported = custom.then_some(Accept { shape: Shape::Plain, format: Format::Protobuf });
    let alternatives = header.split(',').filter_map(alternative_of);
    let supported = alternatives.filter(|(_, accept)| Some(*accept) != unsupported);
    supported.min_by_key(|(rank, _)| std::cmp::Reverse(*rank)).map(|(_, accept)| accept)
}

/// Parses one alternative. Returns it with its rank: the quality, and whether it names its type exactly.
fn alternative_of(text: &str) -> Option<((u32, bool), Accept)> {
    let mut parts = text.split(';').map(str::trim);
    let media = parts.next()?.to_ascii_lowercase();
    let parameters: Vec<(&str, &str)> = parts.filter_map(|p| p.split_once('=')).collect();
    let get = |name: &str| parameters.iter().find(|(n, _)| *n == name).map(|(_, v)| *v);
    let quality = get("q").map_or(1.0, |q| q.parse::<f32>().unwrap_or(0.0));
    if get("g").is_some_and(|group| group != "meta.k8s.io")
        || get("stream").is_some_and(|kind| kind != "watch")
    {
        return None;
    }
    let format = match media.as_str() {
        "application/json" | "*/*" | "application/*" => Format::Json,
        "application/yaml" => Format::Yaml,
        protobuf::TYPE => Format::Protobuf,
        _ => return None,
    };
    let version = match get("v") {
        Some("v1beta1") => "v1beta1",
        Some(other) if other != "v1" && get("as").is_some() => return None,
        _ => "v1",
    };
    let shape = match get("as") {
        None => Shape::Plain,
        Some("Table") if format == Format::Protobuf => return None,
        // This message has other field numbers than all other lists.
        Some("PartialObjectMetadataList") if format == Format::Protobuf && version == "v1beta1" => {
            return None;
        }
        Some("Table") => Shape::Table(version),
        Some("PartialObjectMetadata" | "PartialObjectMetadataList") => Shape::Partial(version),
        Some(_) => return None,
    };
    Some((((quality * 1000.0) as u32, !media.ends_with('*')), Accept { shape, format }))
}

/// An error, as JSON.
pub(crate) fn error(status: &Status) -> Response {
    let code = StatusCode::from_u16(status.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = raw(code, JSON, line(&serde_json::to_value(status).unwrap_or_default()));
    if let Some(seconds) = status.details().map(|d| d.retry_after_seconds).filter(|s| *s > 0) {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// A response with an already encoded body.
pub(crate) fn raw(code: StatusCode, content_type: &'static str, body: Bytes) -> Response {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

/// The response to a HEAD request: sets `Content-Length` and removes the body, which HTTP/2 would otherwise
/// send.
pub(crate) fn head(mut response: Response) -> Response {
    if let Some(length) = std::mem::take(response.body_mut()).size_hint().exact() {
        response.headers_mut().entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
    response
}

/// Any JSON value, in the format the client accepts.
pub(crate) fn value(accept: Accept, code: StatusCode, value: &Value) -> Response {
    match accept.format {
        Format::Yaml if let Ok(text) = serde_saphyr::to_string(value) => {
            raw(code, YAML, text.into_bytes().into())
        }
        Format::Protobuf if let Some(bytes) = protobuf::write(value) => {
            raw(code, protobuf::TYPE, bytes.into())
        }
        _ => raw(code, JSON, line(value)),
    }
}

/// An object's metadata only.
pub(crate) fn partial(object: &Object, version: &str) -> Value {
    json!({
        "kind": "PartialObjectMetadata",
        "apiVersion": format!("meta.k8s.io/{version}"),
        "metadata": object.get("metadata"),
    })
}

/// The apiVersion and kind of a list in the given shape.
pub(crate) fn list_type(shape: Shape, r: &Resource) -> (String, String) {
    match shape {
        Shape::Partial(version) => (format!("meta.k8s.io/{version}"), "PartialObjectMetadataList".into()),
        _ => (r.group_version(), r.list_kind.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_accepted_media_type_is_negotiated() {
        let check = |accept: &str, expect: Option<(Shape, Format)>| {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, accept.parse().unwrap());
            let got = negotiate(&headers, false).ok().map(|a| (a.shape, a.format));
            assert_eq!(got, expect, "{accept}");
        };
        let kubectl = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        check(kubectl, Some((Shape::Table("v1"), Format::Json)));
        check("application/vnd.kubernetes.protobuf,application/json", Some((Shape::Plain, Format::Protobuf)));
        check(
            "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io,application/json",
            Some((Shape::Plain, Format::Json)),
        );
        check(
            "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;v=v1beta1;g=meta.k8s.io",
            None,
        );
        check("*/*,application/yaml", Some((Shape::Plain, Format::Yaml)));
        check("application/json;q=x,application/yaml", Some((Shape::Plain, Format::Yaml)));
        check("application/cbor,application/json;stream=watch", Some((Shape::Plain, Format::Json)));
        check("application/json;stream=x", None);
        check("application/json;as=Table;g=x;v=v1", None);
        check("text/html", None);
        check("*/*", Some((Shape::Plain, Format::Json)));
        check("application/json;q=0.5, application/yaml", Some((Shape::Plain, Format::Yaml)));
        check(
            "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
            Some((Shape::Partial("v1"), Format::Json)),
        );
    }
}

//! Reads and decodes request bodies: size limit, content type (JSON, YAML, protobuf), duplicate fields.
//!
//! Malformed input only ever causes an error response. Sizes are limited before parsing.

mod yaml;

use api::{
    Object,
    codec::{protobuf, strict},
    meta::status::Status,
};
use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, header};
use http_body_util::BodyExt;

/// Maximum size of a request body, in bytes.
pub(crate) const MAX_BODY_BYTES: usize = 3 << 20;
/// How many bytes of an oversized body are drained before giving up.
const MAX_DRAIN_BYTES: usize = 32 << 20;
/// The supported content types for objects.
const TYPES: &[&str] = &["application/json", "application/yaml", protobuf::TYPE];

/// Reads a whole body, for as long as `admit` accepts its size. A refused body is drained up to `MAX_DRAIN_BYTES` bytes,
/// because a client that is still sending would not see the response.
pub(crate) async fn read(
    mut body: Body,
    mut admit: impl FnMut(usize) -> api::Result<()>,
) -> api::Result<Bytes> {
    let mut bytes = Ok(BytesMut::new());
    let mut size = 0;
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|e| Status::bad_request(format!("the request's body could not be read: {e}")))?;
        let Ok(data) = frame.into_data() else { continue };
        size += data.len();
        if size <= MAX_BODY_BYTES {
            bytes = bytes.and_then(|mut bytes| {
                admit(size)?;
                bytes.extend_from_slice(&data);
                Ok(bytes)
            });
        } else if size > MAX_DRAIN_BYTES {
            break;
        }
    }
    if size > MAX_BODY_BYTES {
        Err(Status::too_large(format!("limit is {MAX_BODY_BYTES}")))
    } else {
        bytes.map(BytesMut::freeze)
    }
}

/// The media type of a body, without parameters. Defaults to JSON.
pub(crate) fn content_type(headers: &HeaderMap) -> String {
    let value = headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    let essence = value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    if essence.is_empty() { TYPES[0].to_string() } else { essence }
}

/// Duplicate-field errors of a body, worded like those of the Go library that parses its format.
#[derive(Debug, Default)]
pub(crate) enum Duplicates {
    /// No duplicates were found, or the format does not report them.
    #[default]
    None,
    /// Errors of a JSON object.
    Json(Vec<String>),
    /// Errors of a YAML object.
    Yaml(Vec<String>),
    /// Errors of a patch.
    Patch(Vec<String>),
}

impl Duplicates {
    /// One message per duplicate field.
    pub(crate) fn texts(&self) -> &[String] {
        match self {
            Self::None => &[],
            Self::Json(texts) | Self::Yaml(texts) | Self::Patch(texts) => texts,
        }
    }

    /// The messages with which strict field validation rejects the body.
    pub(crate) fn strict_errors(&self) -> Vec<String> {
        match self {
            Self::Yaml(texts) if !texts.is_empty() => {
                vec![format!("yaml: unmarshal errors:\n  {}", texts.join("\n  "))]
            }
            other => other.texts().to_vec(),
        }
    }
}

pub(crate) fn parse(headers: &HeaderMap, bytes: &Bytes) -> api::Result<(Object, Duplicates)> {
    match content_type(headers).as_str() {
        "application/json" if bytes.trim_ascii() == b"null" => Ok((Object::default(), Duplicates::None)),
        "application/json" => strict::from_json(bytes).map(|(o, texts)| (o, Duplicates::Json(texts))),
        "application/yaml" | "text/yaml" | "application/x-yaml" => yaml::read(bytes, MAX_BODY_BYTES)
            .map(|(o, texts)| (o, Duplicates::Yaml(texts)))
            .map_err(Status::from),
        protobuf::TYPE => protobuf::read(bytes).map(|o| (o, Duplicates::None)),
        _ => Err(Status::unsupported_media_type(TYPES)),
    }
}

/// Decodes the body of a server-side apply: YAML, of which JSON is a subset.
pub(crate) fn apply_configuration(bytes: &Bytes) -> api::Result<(Object, Duplicates)> {
    let read = yaml::read(bytes, MAX_BODY_BYTES).map_err(|error| {
        let why = match &error {
            yaml::ReadError::Malformed(why) => why.as_str(),
            yaml::ReadError::NotAnObject(status) => status.message(),
        };
        Status::bad_request(format!("error decoding YAML: {why}"))
    });
    read.map(|(object, texts)| (object, Duplicates::Yaml(texts)))
}

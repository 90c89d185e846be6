//! The last step of a response: an error in the client's format, indented JSON, and gzip.
//!
//! Handlers and the audit log deal only with compact, uncompressed bodies, and with errors in JSON. Watches
//! and the responses of other servers are never changed here.

mod indent;

use super::{
    request::RequestInfo,
    respond::{self, Accept, Format},
    upgrade::elements,
};
use axum::{BoxError, body::Body, response::Response};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderValue, header};
use http_body::Body as _;
use indent::Indenter;
use serde_json::Value;
use std::io::{self, Write};

/// Size in bytes up to which a body is not compressed, as in Kubernetes.
const MAX_SMALL_BYTES: usize = 128 << 10;
/// Bytes that are indented or compressed before other requests take their turn.
const PIECE_BYTES: usize = 64 << 10;
/// The user agents that get indented JSON unless they ask otherwise, by the start of their name.
const INTERACTIVE_AGENTS: [&str; 3] = ["curl", "Wget", "Mozilla"];

/// An extension of a response that comes from another server.
#[derive(Clone)]
pub(crate) struct Relayed;

/// The encoding that a client has requested for its response.
pub(crate) struct Encoding {
    /// The Accept header, which is parsed here only for an error.
    accept: Option<HeaderValue>,
    is_watch: bool,
    pretty: bool,
    gzip: bool,
}

impl Encoding {
    pub(crate) fn of(info: &RequestInfo, headers: &HeaderMap) -> Self {
        Self {
            accept: headers.get(header::ACCEPT).cloned(),
            is_watch: info.verb == "watch",
            pretty: wants_pretty(info, headers),
            gzip: info.is_resource && elements(headers, header::ACCEPT_ENCODING).any(|name| name == "gzip"),
        }
    }

    /// Encodes a response.
    pub(crate) async fn apply(self, mut response: Response) -> Response {
        let is_error = response.status().as_u16() >= 400;
        if (self.is_watch && !is_error) || response.extensions().get::<Relayed>().is_some() {
            return response;
        }
        if is_error
            && is_json(&response)
            && let Some(accept) = self.other_than_json()
        {
            response = Box::pin(convert_error(response, accept)).await;
        }
        let is_small = response.body().size_hint().upper().is_some_and(|size| size <= MAX_SMALL_BYTES as u64);
        // Objects are in one of the `application` types. A log is text, and must not wait for more lines.
        let gzip = self.gzip && !is_small && content_type(&response).starts_with(b"application/");
        let pretty = self.pretty && is_json(&response);
        if pretty || gzip { Box::pin(recode(response, pretty, gzip)).await } else { response }
    }

    fn other_than_json(&self) -> Option<Accept> {
        let accept = respond::best(self.accept.as_ref()?.to_str().ok()?, false)?;
        (accept.format != Format::Json).then_some(accept)
    }
}

fn wants_pretty(info: &RequestInfo, headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match (info.path.trim_end_matches('/'), info.query.get("pretty")) {
        ("" | "/version", _) => true,
        (path, _) if path.starts_with("/openapi/") => false,
        (_, Some(value)) => value == "1" || value.eq_ignore_ascii_case("true"),
        (_, None) => {
            let agent = text(header::USER_AGENT);
            INTERACTIVE_AGENTS.iter().any(|name| agent.starts_with(name))
                || text(header::ACCEPT).contains("pretty=1")
        }
    }
}

fn content_type(response: &Response) -> &[u8] {
    response.headers().get(header::CONTENT_TYPE).map_or(&[], HeaderValue::as_bytes)
}

fn is_json(response: &Response) -> bool {
    content_type(response) == respond::JSON.as_bytes()
}

/// Converts an error from JSON to the client's format.
async fn convert_error(response: Response, accept: Accept) -> Response {
    let (mut parts, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    let Ok(status) = serde_json::from_slice::<Value>(&bytes) else {
        return Response::from_parts(parts, bytes.into());
    };
    let (converted, body) = respond::value(accept, parts.status, &status).into_parts();
    parts.headers.extend(converted.headers);
    Response::from_parts(parts, body)
}

/// Indents a body, and compresses it if it turns out to be large.
async fn recode(response: Response, pretty: bool, gzip: bool) -> Response {
    let (mut parts, body) = response.into_parts();
    let mut indenter = pretty.then(Indenter::default);
    let (mut rest, mut head, mut size) = (body.into_data_stream().fuse(), Vec::new(), 0);
    while size <= MAX_SMALL_BYTES {
        match rest.next().await {
            Some(Ok(chunk)) => {
                size += chunk.len();
                head.push(chunk);
            }
            Some(Err(error)) => {
                return Response::from_parts(
                    parts,
                    Body::from_stream(stream::iter([Err::<Bytes, _>(error)])),
                );
            }
            None => {
                let whole = head.concat();
                let indented = indenter.as_mut().map(|indenter| indenter.indent(&whole));
                return Response::from_parts(parts, indented.unwrap_or(whole).into());
            }
        }
    }
    if gzip {
        parts.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        parts.headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    let filters = Filters { indenter, gzip: gzip.then(|| GzEncoder::new(Vec::new(), Compression::fast())) };
    Response::from_parts(parts, filters.apply(stream::iter(head).map(Ok).chain(rest)))
}

/// The state of a large body that is being indented or compressed.
struct Filters {
    indenter: Option<Indenter>,
    gzip: Option<GzEncoder<Vec<u8>>>,
}

impl Filters {
    fn apply(self, chunks: impl Stream<Item = Result<Bytes, axum::Error>> + Send + Unpin + 'static) -> Body {
        let output = stream::try_unfold(Some((self, chunks, Bytes::new())), |state| async move {
            let Some((mut filters, mut chunks, mut chunk)) = state else { return Ok::<_, BoxError>(None) };
            if chunk.is_empty() {
                match chunks.try_next().await? {
                    Some(next) => chunk = next,
                    None => {
                        return Ok(filters.gzip.map(GzEncoder::finish).transpose()?.map(|end| (end, None)));
                    }
                }
            } else {
                tokio::task::yield_now().await;
            }
            let piece = filters.write(&chunk.split_to(chunk.len().min(PIECE_BYTES)))?;
            Ok(Some((piece, Some((filters, chunks, chunk)))))
        });
        Body::from_stream(output)
    }

    /// Takes the next piece of the body, and returns the output that is ready.
    fn write(&mut self, piece: &[u8]) -> io::Result<Vec<u8>> {
        let indented = self.indenter.as_mut().map(|indenter| indenter.indent(piece));
        let Some(gzip) = &mut self.gzip else { return Ok(indented.unwrap_or_else(|| piece.to_vec())) };
        gzip.write_all(indented.as_deref().unwrap_or(piece))?;
        Ok(std::mem::take(gzip.get_mut()))
    }
}

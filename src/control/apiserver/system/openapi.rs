//! `/openapi/v2` and `/openapi/v3`, generated once per catalog and cached. For extension API servers they
//! contain what the aggregator last fetched, so no request here waits for such a server.

use crate::{aggregator::apis::AggregatedApis, protocol::respond, server::Server};
use api::{catalog::Catalog, meta::status::Status, openapi::Part};
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};
use tokio::sync::Mutex;

const JSON: &str = "application/json";
/// The media type under which Kubernetes serves the JSON of the v3 index.
const INDEX: &str = "text/plain; charset=utf-8";

/// The cached documents of one catalog. They hold the catalog weakly, so a replaced catalog is freed and its
/// documents become stale.
#[derive(Default)]
pub(crate) struct Documents {
    made: Arc<Mutex<Cached>>,
}

#[derive(Default)]
struct Cached {
    catalog: Weak<Catalog>,
    /// Documents by name, each with the parts from extension API servers that it contains.
    documents: HashMap<String, (Vec<Arc<Part>>, Document)>,
}

#[derive(Clone)]
struct Document {
    body: Bytes,
    etag: String,
}

impl Document {
    fn new(body: Bytes) -> Self {
        let hash: String = Sha256::digest(&body).iter().map(|b| format!("{b:02X}")).collect();
        Self { body, etag: format!("\"{hash}\"") }
    }
}

impl Documents {
    /// Drops all cached documents.
    pub(crate) async fn clear(&self) {
        *self.made.lock().await = Cached::default();
    }

    /// Returns the document with this name. A missing document is generated on a blocking thread, so that it
    /// does not delay the load balancer's health checks.
    async fn get(
        &self,
        catalog: &Arc<Catalog>,
        name: &str,
        parts: Vec<Arc<Part>>,
        make: impl FnOnce(&Catalog) -> Option<Bytes> + Send + 'static,
    ) -> api::Result<Document> {
        let mut made = self.made.clone().lock_owned().await;
        if !std::ptr::eq(made.catalog.as_ptr(), Arc::as_ptr(catalog)) {
            *made = Cached { catalog: Arc::downgrade(catalog), documents: HashMap::new() };
        }
        if let Some((merged, document)) = made.documents.get(name)
            && *merged == parts
        {
            return Ok(document.clone());
        }
        let (catalog, name) = (catalog.clone(), name.to_owned());
        let work = platform::threads::blocking(move || {
            let document = Document::new(make(&catalog)?);
            made.documents.insert(name, (parts, document.clone()));
            Some(document)
        });
        let failed = |error| Status::internal(format!("cannot generate the OpenAPI document: {error}"));
        work.await.map_err(failed)?.ok_or_else(Status::not_found_path)
    }
}

/// Serves the paths under `/openapi`.
pub(crate) async fn answer(server: &Server, rest: &[&str], headers: &HeaderMap) -> api::Result<Response> {
    let catalog = server.catalog();
    let accept = headers.get(header::ACCEPT).and_then(|v| v.to_str().ok()).unwrap_or_default();
    let documents = server.extension::<Documents>();
    let (document, content_type) = match rest {
        // Old clients ask for a protobuf media type that contains `@`. That type is invalid and the same
        // clients cannot parse it in a response, so the response uses the valid one.
        ["v2"] if accept.contains("+protobuf") => {
            (v2(server, "v2.pb", api::openapi::v2_protobuf).await?, api::openapi::PROTOBUF_CONTENT_TYPE)
        }
        ["v2"] => (v2(server, "v2", api::openapi::v2_json).await?, JSON),
        ["v3"] => (v3_index(server).await?, INDEX),
        ["v3", path @ ..] => {
            let (group, version) = match path {
                ["api", version] => ("", *version),
                ["apis", group, version] => (*group, *version),
                _ => return Err(Status::not_found_path()),
            };
            let (group, version) = (group.to_owned(), version.to_owned());
            let make =
                move |catalog: &Catalog| api::openapi::v3_json(catalog, &group, &version).map(Bytes::from);
            (documents.get(&catalog, &path.join("/"), Vec::new(), make).await?, JSON)
        }
        _ => return Err(Status::not_found_path()),
    };
    Ok(conditional(headers, &document, content_type))
}

/// The v3 index with the entries of extension API servers. The catalog's entries are cached, because their
/// hashes cover the schema of every CRD.
async fn v3_index(server: &Server) -> api::Result<Document> {
    let make = |catalog: &Catalog| json_of(&api::openapi::v3_index(catalog));
    let own = server.extension::<Documents>().get(&server.catalog(), "v3", Vec::new(), make).await?;
    let aggregated = server.extension::<AggregatedApis>().list();
    let schemas = aggregated.iter().filter_map(|one| {
        let path = format!("apis/{}/{}", one.group, one.version);
        Some((path, json!({"serverRelativeURL": one.schema.as_ref()?})))
    });
    let schemas: Vec<(String, Value)> = schemas.collect();
    if schemas.is_empty() {
        return Ok(own);
    }
    let mut index: Value = serde_json::from_slice(&own.body).unwrap_or_default();
    schemas.into_iter().for_each(|(path, place)| index["paths"][path] = place);
    json_of(&index).map(Document::new).ok_or_else(Status::not_found_path)
}

/// The v2 document with the parts of all extension API servers, in one encoding.
async fn v2(
    server: &Server,
    name: &str,
    encode: fn(&Catalog, &[Arc<Part>]) -> Vec<u8>,
) -> api::Result<Document> {
    let parts: Vec<Arc<Part>> =
        server.extension::<AggregatedApis>().list().into_iter().filter_map(|one| one.part).collect();
    let merged = parts.clone();
    let make = move |catalog: &Catalog| Some(Bytes::from(encode(catalog, &merged)));
    server.extension::<Documents>().get(&server.catalog(), name, parts, make).await
}

fn json_of(value: &Value) -> Option<Bytes> {
    serde_json::to_vec(value).ok().map(Bytes::from)
}

fn conditional(headers: &HeaderMap, document: &Document, content_type: &'static str) -> Response {
    let known = headers.get(header::IF_NONE_MATCH).and_then(|v| v.to_str().ok());
    let mut response = if known.is_some_and(|tags| tags.contains(&document.etag)) {
        respond::raw(StatusCode::NOT_MODIFIED, content_type, Bytes::new())
    } else {
        respond::raw(StatusCode::OK, content_type, document.body.clone())
    };
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    if let Ok(etag) = HeaderValue::from_str(&document.etag) {
        response.headers_mut().insert(header::ETAG, etag);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{sync::mpsc, time::Duration};

    /// The test runtime has one thread. If `make` blocked that thread, the other future could never send the
    /// text that `make` waits for.
    #[tokio::test]
    async fn building_a_document_does_not_block_other_requests() {
        let (documents, catalog) = (Documents::default(), Arc::new(Catalog::builtin()));
        let (other, text) = mpsc::channel();
        let make = move |_: &Catalog| text.recv_timeout(Duration::from_secs(10)).ok();
        let get = documents.get(&catalog, "v2", Vec::new(), make);
        let (document, sent) = tokio::join!(get, async { other.send(Bytes::from_static(b"{}")) });
        sent.unwrap();
        assert_eq!(document.unwrap().body, "{}");
        let again = documents.get(&catalog, "v2", Vec::new(), |_| None).await;
        assert_eq!(again.unwrap().body, "{}");
        let with_part = documents.get(&catalog, "v2", vec![Arc::default()], |_| json_of(&json!([]))).await;
        assert_eq!(with_part.unwrap().body, "[]");
    }
}

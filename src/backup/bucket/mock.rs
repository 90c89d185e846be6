//! An S3 service for tests, on loopback. It behaves as a bucket with Object Lock and a default retention does: it
//! refuses data without a correct `Content-MD5`.

use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt, sync::Arc};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::{Query, State},
    http::{HeaderMap, Method, Uri},
    response::Response,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use host_config::options::Options;
use jiff::Timestamp;
use md5::{Digest, Md5};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::runtime::Runtime;

const XMLNS: &str = "xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"";
const MIN_PART_BYTES: usize = 5 << 20;
const PAGE: usize = 3;

/// The SHA-256 and the parts of an unfinished upload.
type Upload = (Option<String>, BTreeMap<u16, Vec<u8>>);
type Parameters = BTreeMap<String, String>;

#[derive(Clone, Debug)]
pub(crate) struct Held {
    pub bytes: Vec<u8>,
    sha256: Option<String>,
    pub modified: Timestamp,
}

#[derive(Debug, Default)]
pub(crate) struct Service {
    pub objects: BTreeMap<String, Held>,
    pub uploads: BTreeMap<String, Upload>,
    /// The method and key of each request.
    pub requests: Vec<String>,
    pub(crate) is_locked: bool,
    /// Whether a bit of each upload is flipped on its way.
    pub(crate) is_noisy: bool,
    /// The number of a part, and how often its upload still fails.
    pub(crate) failing_part: (u16, u32),
    pub(crate) fails_to_complete: bool,
}

pub(crate) struct Mock {
    pub service: Arc<Mutex<Service>>,
    /// Options that name the bucket `b`.
    pub options: Options,
    pub dir: TempDir,
    _runtime: Runtime,
}

impl Mock {
    pub(crate) fn start() -> Self {
        let (service, dir) = (Arc::<Mutex<Service>>::default(), tempfile::tempdir().unwrap());
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let (mut options, credentials) = (Options::default(), dir.path().join("credentials"));
        fs::write(&credentials, "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=secret\n").unwrap();
        fs::set_permissions(&credentials, fs::Permissions::from_mode(0o600)).unwrap();
        options.backup.s3_bucket = Some("b".into());
        options.backup.s3_endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
        options.backup.s3_credentials_file = Some(credentials);
        options.backup.s3_part_size = Some(5);
        options.backup.dir = Some(dir.path().join("backups"));
        let router = Router::new().fallback(handle).with_state(service.clone());
        runtime.spawn(async move { axum::serve(listener, router).await });
        Self { service, options, dir, _runtime: runtime }
    }

    /// Returns the requests that have changed or tried to change something since the last call.
    pub(crate) fn changes(&self) -> Vec<String> {
        std::mem::take(&mut self.service.lock().requests)
            .into_iter()
            .filter(|one| !one.starts_with("GET"))
            .collect()
    }
}

async fn handle(
    State(service): State<Arc<Mutex<Service>>>,
    method: Method,
    uri: Uri,
    Query(query): Query<Parameters>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let body = to_bytes(body, usize::MAX).await.unwrap().to_vec();
    let key = uri.path().trim_start_matches("/b").trim_start_matches('/');
    let answer = service.lock().answer(method.as_str(), key, &query, &headers, body);
    answer.unwrap_or_else(|(status, code)| {
        Response::builder().status(status).body(format!("<Error><Code>{code}</Code></Error>").into()).unwrap()
    })
}

fn etag(bytes: &[u8]) -> String {
    hex::encode(Md5::digest(bytes))
}

impl Service {
    /// Stores an object without a checksum, as earlier releases did.
    pub(crate) fn insert(&mut self, key: &str, bytes: Vec<u8>) {
        self.objects.insert(key.into(), Held { bytes, sha256: None, modified: Timestamp::now() });
    }

    fn answer(
        &mut self,
        method: &str,
        key: &str,
        query: &Parameters,
        headers: &HeaderMap,
        mut body: Vec<u8>,
    ) -> Result<Response, (u16, &'static str)> {
        self.requests.push(format!("{method} {key}"));
        let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap().to_owned());
        let is_signed =
            |name: &str| !name.starts_with("x-amz-") || query["X-Amz-SignedHeaders"].contains(name);
        if !headers.keys().all(|name| is_signed(name.as_str())) {
            return Err((403, "AccessDenied"));
        }
        if method == "PUT" {
            body[0] ^= u8::from(self.is_noisy);
            if header("content-md5").ok_or((400, "InvalidRequest"))? != STANDARD.encode(Md5::digest(&body)) {
                return Err((400, "BadDigest"));
            }
        }
        let (sha256, response) = (header("x-amz-meta-sha256"), Response::builder());
        let (response, body): (_, Vec<u8>) = match (method, query.get("uploadId")) {
            ("GET", _) if key.is_empty() => (response, self.list(query).into()),
            ("GET", _) => {
                let held = self.objects.get(key).ok_or((404, "NoSuchKey"))?;
                (
                    held.sha256.iter().fold(response, |all, sum| all.header("x-amz-meta-sha256", sum)),
                    held.bytes.clone(),
                )
            }
            ("PUT", None) => {
                self.objects.insert(key.into(), Held { bytes: body, sha256, modified: Timestamp::now() });
                (response, Vec::new())
            }
            ("PUT", Some(id)) => (response.header("etag", self.part(id, query, body)?), Vec::new()),
            ("POST", None) => {
                let id = self.requests.len().to_string();
                self.uploads.insert(id.clone(), (sha256, BTreeMap::new()));
                let name = "InitiateMultipartUploadResult";
                (
                    response,
                    format!(
                        "<{name} {XMLNS}><Bucket>b</Bucket><Key>{key}</Key><UploadId>{id}</UploadId></{name}>"
                    )
                    .into(),
                )
            }
            ("POST", Some(id)) => (response, self.complete(key, id, &String::from_utf8_lossy(&body))?.into()),
            ("DELETE", Some(id)) => {
                (response, self.uploads.remove(id).map(|_| Vec::new()).ok_or((404, "NoSuchUpload"))?)
            }
            ("DELETE", None) if self.is_locked => return Err((403, "AccessDenied")),
            _ => (response, self.objects.remove(key).map(|_| Vec::new()).unwrap_or_default()),
        };
        Ok(response.body(body.into()).unwrap())
    }

    fn list(&self, query: &Parameters) -> String {
        let [prefix, after] =
            ["prefix", "continuation-token"].map(|name| query.get(name).cloned().unwrap_or_default());
        let page: Vec<_> = self
            .objects
            .iter()
            .filter(|(key, _)| key.starts_with(&prefix) && **key > after)
            .take(PAGE)
            .collect();
        let entry = |(key, held): &(&String, &Held)| {
            let (time, size) = (held.modified, held.bytes.len());
            format!(
                "<Contents><Key>{key}</Key><LastModified>{time}</LastModified><Size>{size}</Size></Contents>"
            )
        };
        let next = page
            .get(PAGE - 1)
            .map(|(key, _)| format!("<NextContinuationToken>{key}</NextContinuationToken>"));
        let entries: String = page.iter().map(entry).chain(next).collect();
        format!("<ListBucketResult {XMLNS}>{entries}</ListBucketResult>")
    }

    fn part(&mut self, id: &str, query: &Parameters, bytes: Vec<u8>) -> Result<String, (u16, &'static str)> {
        let number = query["partNumber"].parse().ok().filter(|number| (1..=10_000).contains(number));
        let (number, tag) = (number.ok_or((400, "InvalidArgument"))?, format!("\"{}\"", etag(&bytes)));
        if self.failing_part.0 == number && self.failing_part.1 > 0 {
            self.failing_part.1 -= 1;
            return Err((503, "SlowDown"));
        }
        self.uploads.get_mut(id).ok_or((404, "NoSuchUpload"))?.1.insert(number, bytes);
        Ok(tag)
    }

    fn complete(&mut self, key: &str, id: &str, xml: &str) -> Result<String, (u16, &'static str)> {
        if self.fails_to_complete {
            return Ok("<Error><Code>InternalError</Code></Error>".into());
        }
        let (sha256, parts) = self.uploads.get(id).cloned().ok_or((404, "NoSuchUpload"))?;
        let named: Vec<&str> = xml.split("<Part>").skip(1).collect();
        let is_named = |((number, bytes), part): ((&u16, &Vec<u8>), &&str)| {
            part.contains(&etag(bytes)) && part.contains(&format!("<PartNumber>{number}<"))
        };
        if named.len() != parts.len() || !parts.iter().zip(&named).all(is_named) {
            return Err((400, "InvalidPart"));
        }
        if parts.values().rev().skip(1).any(|bytes| bytes.len() < MIN_PART_BYTES) {
            return Err((400, "EntityTooSmall"));
        }
        self.uploads.remove(id);
        let bytes = Vec::from_iter(parts.into_values()).concat();
        self.objects.insert(key.into(), Held { bytes, sha256, modified: Timestamp::now() });
        Ok(format!("<CompleteMultipartUploadResult {XMLNS}></CompleteMultipartUploadResult>"))
    }
}

//! An S3 service for tests, on loopback. It behaves as a bucket with Object Lock and a default retention does: it
//! refuses data without a correct `Content-MD5`. It speaks the dialects of several services, and fails from a seed.

#![allow(missing_docs, clippy::unwrap_used, reason = "a helper of tests, which fail by a panic")]

use std::{
    collections::{BTreeMap, VecDeque},
    fs, io,
    os::unix::fs::PermissionsExt,
    sync::Arc,
};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::{Query, State},
    http::{HeaderMap, Method, Uri},
    response::Response,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::{StreamExt, stream};
use host_config::options::Options;
use jiff::Timestamp;
use md5::{Digest, Md5};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tempfile::TempDir;
use tokio::runtime::Runtime;

const MIN_PART_BYTES: usize = 5 << 20;
const PAGE: usize = 3;

/// The SHA-256 and the parts of an unfinished upload.
type Upload = (Option<String>, BTreeMap<u16, Vec<u8>>);
type Refused = (u16, &'static str);
type Parameters = BTreeMap<String, String>;

#[derive(Clone, Debug)]
pub struct Held {
    pub bytes: Vec<u8>,
    sha256: Option<String>,
    pub modified: Timestamp,
    /// Whether it is in cold storage.
    pub is_frozen: bool,
}

/// The ways in which services differ.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Dialect {
    #[default]
    Aws,
    /// Another XML namespace.
    Google,
    /// No XML namespace, no `IsTruncated`, no ranges, and no delimiters.
    Plain,
}

/// What can happen to a request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Mishap {
    Refused(u16, &'static str),
    /// No response comes.
    Stall,
    /// The request is performed, and only the first half of the response's body arrives.
    Cut,
    /// The request is performed, and a gateway answers that it has timed out.
    LostResponse,
}

/// The mishaps that pass, and that take no time.
pub const BRIEF: [Mishap; 6] = [
    Mishap::Refused(500, "InternalError"),
    Mishap::Refused(503, "SlowDown"),
    Mishap::Refused(429, "TooManyRequests"),
    Mishap::Refused(400, "RequestTimeout"),
    Mishap::Cut,
    Mishap::LostResponse,
];

#[derive(Debug, Default)]
pub struct Service {
    pub objects: BTreeMap<String, Held>,
    pub uploads: BTreeMap<String, Upload>,
    /// The method and key of each request.
    pub requests: Vec<String>,
    /// The bytes of each object that were sent.
    pub downloaded: BTreeMap<String, usize>,
    pub dialect: Dialect,
    /// What happens to the next requests.
    pub mishaps: VecDeque<Option<Mishap>>,
    /// Whether a lifecycle rule moves each new object to cold storage.
    pub freezes: bool,
    pub is_locked: bool,
    /// Whether a bit of each upload is flipped on its way.
    pub is_noisy: bool,
    pub fails_to_complete: bool,
}

pub struct Mock {
    pub service: Arc<Mutex<Service>>,
    /// Options that name the bucket `bucket`.
    pub options: Options,
    pub dir: TempDir,
    pub runtime: Runtime,
}

impl Mock {
    pub fn start() -> Self {
        let (service, dir) = (Arc::<Mutex<Service>>::default(), tempfile::tempdir().unwrap());
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let (mut options, credentials) = (Options::default(), dir.path().join("credentials"));
        fs::write(&credentials, "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=secret\n").unwrap();
        fs::set_permissions(&credentials, fs::Permissions::from_mode(0o600)).unwrap();
        options.backup.s3_bucket = Some("bucket".into());
        options.backup.s3_endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
        options.backup.s3_credentials_file = Some(credentials);
        options.backup.s3_part_size = Some(5);
        options.backup.dir = Some(dir.path().join("backups"));
        let router = Router::new().fallback(handle).with_state(service.clone());
        runtime.spawn(async move { axum::serve(listener, router).await });
        Self { service, options, dir, runtime }
    }

    /// Lets every third request fail, on average, but never three in a row.
    pub fn fail(&self, seed: u64, mishaps: &[Mishap]) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut service = self.service.lock();
        service.dialect = *[Dialect::Aws, Dialect::Google, Dialect::Plain].choose(&mut random).unwrap();
        let mut draw =
            |index| mishaps.choose(&mut random).copied().filter(|_| index % 3 != 2 && random.random());
        service.mishaps = (0..10_000).map(&mut draw).collect();
    }

    /// Returns the requests that have changed or tried to change something since the last call.
    pub fn changes(&self) -> Vec<String> {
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
    let key = uri.path().trim_start_matches("/bucket").trim_start_matches('/');
    let mishap = service.lock().mishaps.pop_front().flatten();
    let answer = match mishap {
        Some(Mishap::Refused(status, code)) => Err((status, code)),
        Some(Mishap::Stall) => std::future::pending().await,
        _ => service.lock().answer(method.as_str(), key, &query, &headers, body),
    };
    let answer = if mishap == Some(Mishap::LostResponse) { Err((504, "GatewayTimeout")) } else { answer };
    let answer = answer.unwrap_or_else(|(status, code)| {
        Response::builder().status(status).body(format!("<Error><Code>{code}</Code></Error>").into()).unwrap()
    });
    let (mut head, mut body) = answer.into_parts();
    head.headers.insert("content-length", body.len().into());
    let is_cut = mishap == Some(Mishap::Cut) && !body.is_empty();
    body.truncate(if is_cut { body.len() / 2 } else { body.len() });
    if method == Method::GET && head.status.is_success() && !key.is_empty() {
        *service.lock().downloaded.entry(key.into()).or_default() += body.len();
    }
    let end = stream::iter(is_cut.then_some(())).then(async |()| {
        // The server sends the first half while it waits for the second.
        tokio::task::yield_now().await;
        Err(io::Error::other("cut"))
    });
    Response::from_parts(head, Body::from_stream(stream::iter([Ok(Bytes::from(body))]).chain(end)))
}

/// The data of a body in the encoding `aws-chunked`, which restic uses without TLS.
fn unchunked(mut body: &[u8]) -> Vec<u8> {
    let mut data = Vec::new();
    while let Some(end) = body.iter().position(|byte| *byte == b'\n') {
        let size = String::from_utf8_lossy(&body[..end]);
        let Some(Ok(size @ 1..)) = size.split([';', '\r']).next().map(|size| usize::from_str_radix(size, 16))
        else {
            break;
        };
        data.extend(&body[end + 1..][..size]);
        body = &body[end + 1 + size + 2..];
    }
    data
}

fn etag(bytes: &[u8]) -> String {
    hex::encode(Md5::digest(bytes))
}

impl Service {
    /// Stores an object without a checksum.
    pub fn insert(&mut self, key: &str, bytes: Vec<u8>) {
        self.store(key, bytes, None);
    }

    fn store(&mut self, key: &str, bytes: Vec<u8>, sha256: Option<String>) {
        self.objects
            .insert(key.into(), Held { bytes, sha256, modified: Timestamp::now(), is_frozen: self.freezes });
    }

    fn xmlns(&self) -> &'static str {
        match self.dialect {
            Dialect::Aws => "xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"",
            Dialect::Google => "xmlns='http://doc.s3.amazonaws.com/2006-03-01'",
            Dialect::Plain => "",
        }
    }

    /// The response to GET or HEAD. `range` is `bytes=FIRST-[LAST]`.
    fn object(&self, key: &str, range: Option<String>, is_head: bool) -> Result<Response<Vec<u8>>, Refused> {
        let held = self.objects.get(key).ok_or((404, "NoSuchKey"))?;
        if held.is_frozen && !is_head {
            return Err((403, "InvalidObjectState"));
        }
        let modified = held.modified.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
        let response = Response::builder()
            .header("etag", format!("\"{}\"", held.modified))
            .header("last-modified", modified);
        let response = held.sha256.iter().fold(response, |all, sum| all.header("x-amz-meta-sha256", sum));
        let size = held.bytes.len();
        let Some(range) = range.filter(|_| self.dialect != Dialect::Plain) else {
            return Ok(response.body(held.bytes.clone()).unwrap());
        };
        let (first, last) = range.trim_start_matches("bytes=").split_once('-').unwrap();
        let first: usize = first.parse().ok().filter(|first| *first < size).ok_or((416, "InvalidRange"))?;
        let last = last.parse().unwrap_or(size).min(size - 1);
        let response = response.status(206).header("content-range", format!("bytes {first}-{last}/{size}"));
        Ok(response.body(held.bytes[first..=last].to_vec()).unwrap())
    }

    fn answer(
        &mut self,
        method: &str,
        key: &str,
        query: &Parameters,
        headers: &HeaderMap,
        mut body: Vec<u8>,
    ) -> Result<Response<Vec<u8>>, Refused> {
        self.requests.push(format!("{method} {key}"));
        let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap().to_owned());
        let signed = header("authorization").unwrap_or_else(|| query["X-Amz-SignedHeaders"].clone());
        let is_signed = |name: &str| !name.starts_with("x-amz-") || signed.contains(name);
        if !headers.keys().all(|name| is_signed(name.as_str())) {
            return Err((403, "AccessDenied"));
        }
        if method == "PUT" {
            if header("x-amz-decoded-content-length").is_some() {
                body = unchunked(&body);
            }
            body[0] ^= u8::from(self.is_noisy);
            if header("content-md5").ok_or((400, "InvalidRequest"))? != STANDARD.encode(Md5::digest(&body)) {
                return Err((400, "BadDigest"));
            }
        }
        let (sha256, response) = (header("x-amz-meta-sha256"), Response::builder());
        let (response, body): (_, Vec<u8>) = match (method, query.get("uploadId")) {
            ("GET" | "HEAD", _) if key.is_empty() => (response, self.list(query).into()),
            ("GET" | "HEAD", _) => return self.object(key, header("range"), method == "HEAD"),
            ("PUT", None) => {
                self.store(key, body, sha256);
                (response, Vec::new())
            }
            ("PUT", Some(id)) => (response.header("etag", self.part(id, query, body)?), Vec::new()),
            ("POST", None) => {
                let id = self.requests.len().to_string();
                self.uploads.insert(id.clone(), (sha256, BTreeMap::new()));
                let (name, xmlns) = ("InitiateMultipartUploadResult", self.xmlns());
                (
                    response,
                    format!(
                        "<{name} {xmlns}><Bucket>bucket</Bucket><Key>{key}</Key><UploadId>{id}</UploadId></{name}>"
                    )
                    .into(),
                )
            }
            ("POST", Some(id)) => (response, self.complete(key, id, &String::from_utf8_lossy(&body))?.into()),
            ("DELETE", Some(id)) => {
                (response, self.uploads.remove(id).map(|_| Vec::new()).ok_or((404, "NoSuchUpload"))?)
            }
            ("DELETE", None) if self.is_locked => return Err((403, "AccessDenied")),
            _ => (response.status(204), self.objects.remove(key).map(|_| Vec::new()).unwrap_or_default()),
        };
        Ok(response.body(body).unwrap())
    }

    fn list(&self, query: &Parameters) -> String {
        let [prefix, after] =
            ["prefix", "continuation-token"].map(|name| query.get(name).cloned().unwrap_or_default());
        let delimiter =
            query.get("delimiter").filter(|mark| !mark.is_empty() && self.dialect != Dialect::Plain);
        let name = |key: &str| match delimiter.and_then(|mark| key[prefix.len()..].find(mark.as_str())) {
            Some(end) => key[..=prefix.len() + end].to_owned(),
            None => key.to_owned(),
        };
        let mut page =
            Vec::from_iter(self.objects.keys().filter(|key| key.starts_with(&prefix)).map(|key| name(key)));
        page.dedup();
        page.retain(|key| *key > after);
        page.truncate(PAGE);
        let entry = |key: &String| {
            let Some(held) = self.objects.get(key) else {
                return format!("<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>");
            };
            let (time, size) = (held.modified, held.bytes.len());
            format!(
                "<Contents><Key>{key}</Key><LastModified>{time}</LastModified><Size>{size}</Size></Contents>"
            )
        };
        let next =
            page.get(PAGE - 1).map(|key| format!("<NextContinuationToken>{key}</NextContinuationToken>"));
        let entries: String = page.iter().map(entry).chain(next).collect();
        let truncated = format!("<IsTruncated>{}</IsTruncated>", page.len() == PAGE);
        let truncated = if self.dialect == Dialect::Plain { "" } else { &truncated };
        format!(
            "<?xml version='1.0' encoding='UTF-8'?>\n<ListBucketResult {}>{truncated}{entries}</ListBucketResult>",
            self.xmlns()
        )
    }

    fn part(&mut self, id: &str, query: &Parameters, bytes: Vec<u8>) -> Result<String, Refused> {
        let number = query["partNumber"].parse().ok().filter(|number| (1..=10_000).contains(number));
        let (number, tag) = (number.ok_or((400, "InvalidArgument"))?, format!("\"{}\"", etag(&bytes)));
        self.uploads.get_mut(id).ok_or((404, "NoSuchUpload"))?.1.insert(number, bytes);
        Ok(tag)
    }

    fn complete(&mut self, key: &str, id: &str, xml: &str) -> Result<String, Refused> {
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
        self.store(key, bytes, sha256);
        Ok(format!(
            "  \n<CompleteMultipartUploadResult {}><Key>{key}</Key></CompleteMultipartUploadResult>",
            self.xmlns()
        ))
    }
}

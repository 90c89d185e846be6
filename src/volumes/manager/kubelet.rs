//! Requests to a kubelet about the folder of a local volume, through the API server.
//!
//! Invariant: a folder counts as missing or unmounted only if the kubelet has named that [`Refusal`].

#[cfg(test)]
mod tests;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use host_base::{Error, Result, shorten};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use jiff::Timestamp;
use kube::Client;
use meta::rules::local_volume::{Kind, Location, is_name};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;
use volume_model::{
    disk::{Inventory, Relabel, Usage},
    protocol::{FOLDERS, IN_USE_HEADER, Options, REASON_HEADER, Refusal, route},
    replication::Peers,
};

/// The longest pause within an archive. A node that has lost power does not close its connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// A tar archive ends with at least this many zero bytes.
const END_MARK_BYTES: usize = 1024;
/// The longest wait for the reason of a failed export.
const REASON_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for the list of an image's subvolumes.
const SUBVOLUMES_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_MESSAGE_BYTES: usize = 64 << 10;
const MAX_JSON_BYTES: usize = 64 << 20;

/// A tar archive of a volume's files, or another body.
pub type Archive = BoxStream<'static, io::Result<Bytes>>;

/// The state of a local volume's folder.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Directory {
    Present,
    /// The volume was deleted, and its node still keeps the data.
    Kept,
    Missing,
    /// The volume's disk is not mounted.
    NotMounted,
}

/// A request that was refused, or has got no response.
#[derive(Debug)]
struct Failure {
    status: Option<StatusCode>,
    refusal: Option<Refusal>,
    error: Error,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self { status: None, refusal: None, error }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

type Attempt<T = Response<Archive>> = std::result::Result<T, Failure>;

pub async fn directory(client: &Client, at: &Location) -> Result<Directory> {
    let Err(failure) = call(client, Method::GET, at, "").await else { return Ok(Directory::Present) };
    match failure.refusal {
        Some(Refusal::Trashed) => Ok(Directory::Kept),
        Some(Refusal::Missing) => Ok(Directory::Missing),
        Some(Refusal::NotMounted) => Ok(Directory::NotMounted),
        _ => Err(failure.error),
    }
}

/// Whether a node confirms that it has a folder. False is no proof that the data are lost: the node may be unknown.
pub(crate) async fn exists(client: &Client, at: &Location) -> Result<bool> {
    is_found(call(client, Method::GET, at, "").await)
}

/// As `exists`, but has the node take back the data that it keeps.
pub async fn take_back(client: &Client, at: &Location) -> Result<bool> {
    is_found(call(client, Method::PUT, at, "").await)
}

fn is_found(attempt: Attempt) -> Result<bool> {
    match attempt {
        Ok(_) => Ok(true),
        Err(Failure { status: Some(StatusCode::NOT_FOUND | StatusCode::GONE), .. }) => Ok(false),
        Err(failure) => Err(failure.error),
    }
}

/// Deletes a folder, whose data the node keeps for a while.
pub(crate) async fn delete(client: &Client, at: &Location, keep: Duration) -> Result<()> {
    let options = Options { keep: keep.as_secs(), ..Options::default() };
    Ok(call(client, Method::DELETE, at, &options.to_string()).await.map(drop)?)
}

/// The folders of a node.
pub(crate) async fn inventory(client: &Client, host: &str) -> Result<Inventory> {
    let mut inventory: Inventory =
        decode(host, send(client, Method::GET, host, FOLDERS, Vec::new()).await?).await?;
    // A node has written the names, and they become parts of URLs.
    inventory.folders.retain(|name, _| is_name(name));
    Ok(inventory)
}

/// Changes a folder's label, unless it has another one than expected.
pub(crate) async fn relabel(client: &Client, at: &Location, change: &Relabel) -> Result<()> {
    Ok(send(client, Method::PUT, &at.host, &path(at, route::LABEL), encode(change)).await.map(drop)?)
}

/// Measures a folder. For a directory, the node visits every file.
pub async fn usage(client: &Client, at: &Location) -> Result<Usage> {
    decode(&at.host, call(client, Method::GET, at, route::USAGE).await?).await
}

/// A value that changes whenever one of a folder's files does; `None` if one has just changed.
pub(crate) async fn digest(client: &Client, at: &Location) -> Result<Option<String>> {
    let digest: Option<String> =
        decode(&at.host, call(client, Method::GET, at, route::DIGEST).await?).await?;
    // A node has written it, and it is stored.
    Ok(digest.filter(|text| is_name(text)))
}

/// Describes the files that an archive of a folder lacks, and the remedy.
pub(crate) async fn omitted(client: &Client, at: &Location) -> Result<Option<String>> {
    let (places, remedy) = match Kind::of(&at.folder) {
        Kind::Image => ("Btrfs subvolumes", "replace the subvolumes with plain directories"),
        Kind::Directory => ("mounts", "unmount them on the node"),
        Kind::Snapshot => return Ok(None),
    };
    let answer = timeout(SUBVOLUMES_TIMEOUT, call(client, Method::GET, at, route::SUBVOLUMES)).await;
    let paths: Vec<String> =
        match answer.map_err(Error::api(format!("list the subvolumes on node {}", at.host)))? {
            Err(Failure { refusal: Some(Refusal::Missing), .. }) => Vec::new(),
            answer => decode(&at.host, answer?).await?,
        };
    Ok((!paths.is_empty())
        .then(|| format!("the files in the {places} {}: {remedy}", shorten(&format!("{paths:?}")))))
}

/// Tells a kubelet how to reach the other ends of its standbys.
pub(crate) async fn set_peers(client: &Client, host: &str, peers: &Peers) -> Result<()> {
    Ok(send(client, Method::PUT, host, FOLDERS, encode(peers)).await.map(drop)?)
}

/// Has a folder's node update its standby now, and returns the moment. For the last time, the folder must be closed and unused.
pub(crate) async fn flush(client: &client::Client, at: &Location, is_last: bool) -> Result<Timestamp> {
    let options = Options { last: is_last, ..Options::default() };
    decode(&at.host, post(client, at, route::FLUSH, &options, no_body()).await?).await
}

/// Chooses the data that a standby has when it takes over.
pub(crate) async fn promote(client: &client::Client, at: &Location, moment: Timestamp) -> Result<()> {
    let options = Options { moment: Some(moment), ..Options::default() };
    Ok(post_in_time(client, at, route::PROMOTE, &options, no_body()).await.map(drop)?)
}

/// The files that a folder has. With `live`, it may be a directory that pods use. In that case the flag is true, and the
/// files are not of one moment.
pub(crate) async fn export(client: &client::Client, from: &Location, live: bool) -> Result<(Archive, bool)> {
    let options = Options { live, ..Options::default() };
    let answer = post_in_time(client, from, route::EXPORT, &options, no_body()).await?;
    let is_in_use = answer.headers().get(IN_USE_HEADER).is_some_and(|value| value == "true");
    let client = client.clone();
    let from = from.clone();
    let chunks = answer.into_body().or_else(move |_| export_failure(client.clone(), from.clone()));
    Ok((complete(chunks.boxed()), is_in_use))
}

/// Fails with the reason why an export broke off, which the archive cannot carry.
async fn export_failure(client: client::Client, from: Location) -> io::Result<Bytes> {
    let query = async {
        let answer =
            post(&client, &from, route::EXPORT_FAILURE, &Options::default(), no_body()).await.ok()?;
        Some(message(answer).await)
    };
    let why = match timeout(REASON_TIMEOUT, query).await {
        Ok(Some(why)) if !why.is_empty() => why,
        _ => "the connection was lost, or its kubelet's log has the reason".to_owned(),
    };
    Err(io::Error::other(format!("node {} has ended the copy: {why}", from.host)))
}

/// Creates a folder from an archive, unless it exists. An image has the size `bytes`, or more if the files need it.
pub async fn import(client: &client::Client, to: &Location, bytes: u64, archive: Archive) -> Result<()> {
    if exists(&client.kube(), to).await? {
        return Ok(());
    }
    upload(client, to, route::IMPORT, &Options { bytes, grow: true, ..Options::default() }, complete(archive))
        .await
}

/// Creates a folder from another one, unless it exists. With `grow`, an image can become larger than `bytes`.
pub(crate) async fn copy(
    client: &client::Client,
    from: &Location,
    to: &Location,
    bytes: u64,
    grow: bool,
) -> Result<()> {
    let mut options = Options { bytes, grow, ..Options::default() };
    if from.host == to.host {
        options.from = Some(from.folder.clone());
        return upload(client, to, route::IMPORT, &options, no_body()).await;
    }
    if exists(&client.kube(), to).await? {
        return Ok(());
    }
    let (archive, _) = export(client, from, false).await?;
    upload(client, to, route::IMPORT, &options, archive).await
}

/// Sends what has changed since the last round of a move to its staged target, whose image has at least the size
/// `bytes`. Returns the number of bytes sent, which is 0 only if the target is complete.
pub(crate) async fn send_changes(
    client: &client::Client,
    from: &Location,
    to: &Location,
    bytes: u64,
) -> Result<u64> {
    Ok(relay_round(client, from, to, &Options { bytes, ..Options::default() }).await?)
}

/// Completes the target of a move. The source must be closed, and have no users. On a node that is too full for a
/// snapshot, all its files are copied.
pub(crate) async fn send_rest(
    client: &client::Client,
    from: &Location,
    to: &Location,
    bytes: u64,
) -> Result<()> {
    let options = Options { bytes, last: true, ..Options::default() };
    match relay_round(client, from, to, &options).await {
        Err(Failure { refusal: Some(Refusal::NoHeadroom), .. }) => copy(client, from, to, bytes, true).await,
        sent => Ok(sent.map(drop)?),
    }
}

/// Takes the target's request to the source, and the source's changes to the target. Only kubelets read either.
async fn relay_round(
    client: &client::Client,
    from: &Location,
    to: &Location,
    options: &Options,
) -> Attempt<u64> {
    let request = post_in_time(client, to, route::BEGIN_ROUND, options, no_body()).await?;
    if request.status() == StatusCode::NO_CONTENT {
        return Ok(0);
    }
    let changes = post_in_time(client, from, route::SEND_ROUND, options, relayed(request, to)).await?;
    let sent = Arc::new(AtomicU64::new(0));
    let counter = sent.clone();
    let changes = relayed(changes, from).inspect_ok(move |chunk| {
        counter.fetch_add(chunk.len() as u64, Ordering::Relaxed);
    });
    upload(client, to, route::RECEIVE_ROUND, options, changes.boxed()).await?;
    Ok(sent.load(Ordering::Relaxed))
}

/// One node's answer as the body of a request to another.
fn relayed(answer: Response<Archive>, from: &Location) -> Archive {
    let why = format!("the connection to node {} was lost", from.host);
    answer.into_body().map_err(move |_| io::Error::other(why.clone())).boxed()
}

async fn upload(
    client: &client::Client,
    to: &Location,
    route: &str,
    options: &Options,
    body: Archive,
) -> Result<()> {
    // The HTTP client reports only that the body has failed.
    let reason = Arc::new(Mutex::new(None));
    let noted = reason.clone();
    let body = body.inspect_err(move |error| *noted.lock() = Some(error.to_string()));
    let sent = post(client, to, route, options, body.boxed()).await;
    sent.map(drop).map_err(|failure| reason.lock().take().map_or(failure.error, Error::Refused))
}

fn no_body() -> Archive {
    stream::empty().boxed()
}

fn path(at: &Location, rest: &str) -> String {
    format!("{FOLDERS}/{}{rest}", at.folder)
}

fn build<B>(method: Method, host: &str, path: &str, body: B) -> Result<Request<B>> {
    let request = Request::builder().method(method).uri(format!("/api/v1/nodes/{host}/proxy{path}"));
    request.body(body).map_err(Error::api("build a request"))
}

async fn call(client: &Client, method: Method, at: &Location, rest: &str) -> Attempt {
    send(client, method, &at.host, &path(at, rest), Vec::new()).await
}

/// Sends a short request on the client's shared connections.
async fn send(client: &Client, method: Method, host: &str, path: &str, body: Vec<u8>) -> Attempt {
    let answer = Box::pin(client.send(build(method, host, path, body.into())?)).await;
    let answer = answer.map_err(Error::api(format!("reach node {host}")))?;
    accept(host, answer.map(|body| body.into_data_stream().map_err(io::Error::other).boxed())).await
}

/// As [`post`], for a request whose answer begins soon.
async fn post_in_time(
    client: &client::Client,
    at: &Location,
    route: &str,
    options: &Options,
    body: Archive,
) -> Attempt {
    let answer = timeout(IDLE_TIMEOUT, post(client, at, route, options, body)).await;
    answer.map_err(Error::api(format!("reach node {}", at.host)))?
}

/// Sends a stream on a connection of its own.
async fn post(
    client: &client::Client,
    at: &Location,
    route: &str,
    options: &Options,
    body: Archive,
) -> Attempt {
    let body = StreamBody::new(body.map_ok(Frame::data));
    let request = build(Method::POST, &at.host, &path(at, &format!("{route}{options}")), body)?;
    let answer = client.stream(request).map_err(Error::api("set up a client"))?.await;
    let answer = answer.map_err(|source| Error::Api { action: format!("reach node {}", at.host), source })?;
    accept(&at.host, answer.map(|body| body.into_data_stream().map_err(io::Error::other).boxed())).await
}

async fn accept(host: &str, answer: Response<Archive>) -> Attempt {
    let status = answer.status();
    if status.is_success() {
        return Ok(answer);
    }
    let code = status.as_u16();
    let refusal =
        Refusal::of(code, answer.headers().get(REASON_HEADER).and_then(|value| value.to_str().ok()));
    let why = message(answer).await;
    Err(Failure {
        status: Some(status),
        refusal,
        error: Error::Refused(format!("node {host}: {why} ({code})")),
    })
}

/// A kubelet's text, or the message in the API server's Status.
async fn message(answer: Response<Archive>) -> String {
    let text = read(answer, MAX_MESSAGE_BYTES).await.unwrap_or_default();
    match serde_json::from_slice::<kube::core::Status>(&text) {
        Ok(status) => shorten(&status.message),
        Err(_) => shorten(&String::from_utf8_lossy(&text)),
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::json!(value).to_string().into_bytes()
}

async fn decode<T: DeserializeOwned>(host: &str, answer: Response<Archive>) -> Result<T> {
    let bytes = read(answer, MAX_JSON_BYTES).await.map_err(Error::api(format!("reach node {host}")))?;
    serde_json::from_slice(&bytes).map_err(Error::api(format!("understand node {host}")))
}

/// The beginning of a body, up to the chunk that reaches `limit`.
async fn read(answer: Response<Archive>, limit: usize) -> io::Result<Vec<u8>> {
    let mut body = answer.into_body();
    let mut bytes = Vec::new();
    while bytes.len() < limit
        && let Some(chunk) = body.try_next().await?
    {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// The archive, with an error if it stalls or ends early. tar(1) accepts an archive that ends between two files.
fn complete(archive: Archive) -> Archive {
    let next = async |(mut archive, zeros): (Archive, usize)| {
        let stalled = |_| io::Error::other(format!("no data for {} s", IDLE_TIMEOUT.as_secs()));
        let Some(chunk) = timeout(IDLE_TIMEOUT, archive.try_next()).await.map_err(stalled)?? else {
            let is_complete = zeros >= END_MARK_BYTES;
            return is_complete.then_some(None).ok_or_else(|| io::Error::other("the archive is incomplete"));
        };
        let at_end = chunk.iter().rev().take(END_MARK_BYTES).take_while(|byte| **byte == 0).count();
        let zeros = if at_end == chunk.len() { zeros + at_end } else { at_end };
        Ok(Some((chunk, (archive, zeros))))
    };
    stream::try_unfold((archive, 0), next).boxed()
}

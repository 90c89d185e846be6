//! Requests to a kubelet about the folder of a local volume, through the API server.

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
use host_base::{Error, Result, os::exec::shorten};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use jiff::Timestamp;
use kube::Client;
use meta::rules::local_volume::{Kind, Location, is_name};
use parking_lot::Mutex;
use volume_model::{
    disk::{Inventory, Relabel, Usage},
    replication::Peers,
};

/// The longest pause within an archive. A node that has lost power does not close its connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// A tar archive ends with at least this many zero bytes.
const END_MARK_BYTES: usize = 1024;
/// The header of an export that is `true` if pods can change the files while they are read.
const IN_USE_HEADER: &str = "trireme-in-use";
/// The longest wait for the reason of a failed export.
const REASON_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for the list of an image's subvolumes.
const SUBVOLUMES_TIMEOUT: Duration = Duration::from_secs(30);

/// A tar archive of a volume's files.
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

pub async fn directory(client: &Client, at: &Location) -> Result<Directory> {
    request(client, Method::GET, url(at, "")).await
}

/// As [`directory`], but has the node take back the data that it keeps.
pub async fn take_back(client: &Client, at: &Location) -> Result<Directory> {
    match directory(client, at).await? {
        Directory::Kept => request(client, Method::PUT, url(at, "")).await,
        other => Ok(other),
    }
}

/// Deletes a folder, whose data the node keeps for a while.
pub async fn delete(client: &Client, at: &Location, keep: Duration) -> Result<()> {
    request(client, Method::DELETE, url(at, &format!("?keep={}", keep.as_secs()))).await.map(drop)
}

/// The folders of a node; `None` if its kubelet is of release 0.2, which lacks the route.
pub async fn inventory(client: &Client, host: &str) -> Result<Option<Inventory>> {
    let request = build(Method::GET, format!("/api/v1/nodes/{host}/proxy/local-volumes"), Vec::new())?;
    match client.request::<Inventory>(request).await {
        Ok(mut inventory) => {
            // A node has written the names, and they become parts of URLs.
            inventory.folders.retain(|name, _| is_name(name));
            Ok(Some(inventory))
        }
        // The API server's 404 for an unknown node has this reason.
        Err(kube::Error::Api(status)) if status.code == 404 && status.reason != "NotFound" => Ok(None),
        Err(error) => Err(failure(host, error)),
    }
}

/// Changes a folder's label, unless it has another one than expected.
pub async fn relabel(client: &Client, at: &Location, change: &Relabel) -> Result<()> {
    let body = serde_json::to_vec(change).map_err(Error::api("encode a label"))?;
    let request = build(Method::PUT, url(at, "/label"), body)?;
    client.request_text(request).await.map(drop).map_err(|error| failure(&at.host, error))
}

/// Measures a folder. For a directory, the node visits every file.
pub async fn usage(client: &Client, at: &Location) -> Result<Usage> {
    let request = build(Method::GET, url(at, "/usage"), Vec::new())?;
    client.request::<Usage>(request).await.map_err(|error| failure(&at.host, error))
}

/// A value that changes whenever one of a folder's files does; `None` if one has just changed.
pub async fn digest(client: &Client, at: &Location) -> Result<Option<String>> {
    let request = build(Method::GET, url(at, "/digest"), Vec::new())?;
    let digest = client.request::<Option<String>>(request).await.map_err(|error| failure(&at.host, error))?;
    // A node has written it, and it is stored.
    Ok(digest.filter(|text| is_name(text)))
}

/// Describes the files that an archive of a folder lacks, and the remedy.
pub async fn omitted(client: &Client, at: &Location) -> Result<Option<String>> {
    let (places, remedy) = match Kind::of(&at.folder) {
        Kind::Image => ("Btrfs subvolumes", "replace the subvolumes with plain directories"),
        Kind::Directory => ("mounts", "unmount them on the node"),
        Kind::Snapshot => return Ok(None),
    };
    let request = build(Method::GET, url(at, "/subvolumes"), Vec::new())?;
    let answer =
        tokio::time::timeout(SUBVOLUMES_TIMEOUT, Box::pin(client.request::<Vec<String>>(request))).await;
    let paths = match answer.map_err(Error::api(format!("list the subvolumes on node {}", at.host)))? {
        Err(kube::Error::Api(status)) if status.code == StatusCode::NOT_FOUND => Vec::new(),
        answer => answer.map_err(|error| failure(&at.host, error))?,
    };
    Ok((!paths.is_empty())
        .then(|| format!("the files in the {places} {}: {remedy}", shorten(&format!("{paths:?}")))))
}

/// Tells a kubelet how to reach the other ends of its standbys.
pub async fn set_peers(client: &Client, host: &str, peers: &Peers) -> Result<()> {
    let body = serde_json::to_vec(peers).map_err(Error::api("encode a node's peers"))?;
    let request = build(Method::PUT, format!("/api/v1/nodes/{host}/proxy/local-volumes"), body)?;
    client.request_text(request).await.map(drop).map_err(|error| failure(host, error))
}

/// Has a folder's node update its standby now, and returns the moment. For the last time, the folder must be closed and unused.
pub async fn flush(client: &client::Client, at: &Location, is_last: bool) -> Result<Timestamp> {
    let answer = post(client, at, &format!("/standby/flush?last={is_last}"), no_body()).await?;
    serde_json::from_str(&message(answer.into_body()).await)
        .map_err(Error::api(format!("understand node {}", at.host)))
}

/// Chooses the data that a standby has when it takes over.
pub async fn promote(client: &client::Client, at: &Location, moment: Timestamp) -> Result<()> {
    post_in_time(client, at, &format!("/standby/promote?moment={moment}"), no_body()).await.map(drop)
}

fn build(method: Method, path: String, body: Vec<u8>) -> Result<Request<Vec<u8>>> {
    Request::builder().method(method).uri(path).body(body).map_err(Error::api("build a request"))
}

fn failure(host: &str, error: kube::Error) -> Error {
    match error {
        kube::Error::Api(status) => refusal(host, &status.message, status.code),
        other => Error::api(format!("reach node {host}"))(other),
    }
}

fn refusal(host: &str, why: &str, code: u16) -> Error {
    let message = format!("node {host}: {} ({code})", shorten(why));
    if code == StatusCode::INSUFFICIENT_STORAGE {
        Error::NoHeadroom(message)
    } else {
        Error::Refused(message)
    }
}

fn url(Location { host, folder }: &Location, rest: &str) -> String {
    format!("/api/v1/nodes/{host}/proxy/local-volumes/{folder}{rest}")
}

async fn request(client: &Client, method: Method, path: String) -> Result<Directory> {
    match client.request_text(build(method, path, Vec::new())?).await {
        Ok(_) => Ok(Directory::Present),
        Err(kube::Error::Api(status)) if status.code == 410 => Ok(Directory::Kept),
        // An unknown node and another kubelet answer 404 too.
        Err(kube::Error::Api(status)) if status.code == 404 && status.message.contains("is missing") => {
            Ok(Directory::Missing)
        }
        Err(kube::Error::Api(status)) if status.code == 503 && status.message.contains("not mounted") => {
            Ok(Directory::NotMounted)
        }
        Err(error) => Err(Error::api("ask the kubelet")(error)),
    }
}

/// The files that a folder has now, also if it is a directory that pods use. In that case the flag is true, and the
/// files are not of one moment.
pub async fn export_live(client: &client::Client, from: &Location) -> Result<(Archive, bool)> {
    export(client, from, "/export?live=true").await
}

async fn export(client: &client::Client, from: &Location, rest: &str) -> Result<(Archive, bool)> {
    let answer = post_in_time(client, from, rest, no_body()).await?;
    let is_in_use = answer.headers().get(IN_USE_HEADER).is_some_and(|value| value == "true");
    let client = client.clone();
    let from = from.clone();
    let chunks = answer.into_body().into_data_stream();
    let chunks = chunks.or_else(move |_| export_failure(client.clone(), from.clone()));
    Ok((complete(chunks.boxed()), is_in_use))
}

/// Fails with the reason why an export broke off, which the archive cannot carry.
async fn export_failure(client: client::Client, from: Location) -> io::Result<Bytes> {
    let query = async {
        let answer = post(&client, &from, "/export/failure", no_body()).await.ok()?;
        Some(message(answer.into_body()).await)
    };
    let why = match tokio::time::timeout(REASON_TIMEOUT, query).await {
        Ok(Some(why)) if !why.is_empty() => shorten(&why),
        _ => "the connection was lost, or its kubelet's log has the reason".to_owned(),
    };
    Err(io::Error::other(format!("node {} has ended the copy: {why}", from.host)))
}

/// Creates a folder from an archive, unless it exists. An image has the size `bytes`, or more if the files need it.
pub async fn import(client: &client::Client, to: &Location, bytes: u64, archive: Archive) -> Result<()> {
    if exists(client, to).await? {
        return Ok(());
    }
    upload(client, to, &format!("/import?bytes={bytes}&grow=true"), complete(archive)).await
}

/// Creates a folder from another one, unless it exists. With `may_grow`, an image can become larger than `bytes`.
pub async fn copy(
    client: &client::Client,
    from: &Location,
    to: &Location,
    bytes: u64,
    may_grow: bool,
) -> Result<()> {
    let rest = format!("/import?bytes={bytes}&grow={may_grow}");
    if from.host == to.host {
        return post(client, to, &format!("{rest}&from={}", from.folder), no_body()).await.map(drop);
    }
    if exists(client, to).await? {
        return Ok(());
    }
    let (archive, _) = export(client, from, "/export").await?;
    upload(client, to, &rest, archive).await
}

async fn exists(client: &client::Client, at: &Location) -> Result<bool> {
    Ok(directory(&client.kube(), at).await? == Directory::Present)
}

/// Sends what has changed since the last round of a move to its staged target, whose image has at least the size
/// `bytes`. Returns the number of bytes sent, which is 0 only if the target is complete.
pub async fn send_changes(
    client: &client::Client,
    from: &Location,
    to: &Location,
    bytes: u64,
) -> Result<u64> {
    relay_round(client, from, to, bytes, false).await
}

/// Completes the target of a move. The source must be closed, and have no users.
pub async fn send_rest(client: &client::Client, from: &Location, to: &Location, bytes: u64) -> Result<()> {
    relay_round(client, from, to, bytes, true).await.map(drop)
}

/// Takes the target's request to the source, and the source's changes to the target. Only kubelets read either.
async fn relay_round(
    client: &client::Client,
    from: &Location,
    to: &Location,
    bytes: u64,
    is_last: bool,
) -> Result<u64> {
    let request = post_in_time(client, to, "/transfer/begin", no_body()).await?;
    if request.status() == StatusCode::NO_CONTENT {
        return Ok(0);
    }
    let send = format!("/transfer/send?last={is_last}");
    let changes = post_in_time(client, from, &send, relayed(request, to)).await?;
    let sent = Arc::new(AtomicU64::new(0));
    let counter = sent.clone();
    let changes = relayed(changes, from).inspect_ok(move |chunk| {
        counter.fetch_add(chunk.len() as u64, Ordering::Relaxed);
    });
    upload(client, to, &format!("/transfer/receive?bytes={bytes}"), changes.boxed()).await?;
    Ok(sent.load(Ordering::Relaxed))
}

/// One node's answer as the body of a request to another.
fn relayed(answer: Response<Incoming>, from: &Location) -> Archive {
    let why = format!("the connection to node {} was lost", from.host);
    answer.into_body().into_data_stream().map_err(move |_| io::Error::other(why.clone())).boxed()
}

async fn upload(client: &client::Client, to: &Location, rest: &str, body: Archive) -> Result<()> {
    // The HTTP client reports only that the body has failed.
    let reason = Arc::new(Mutex::new(None));
    let noted = reason.clone();
    let body = body.inspect_err(move |error| *noted.lock() = Some(error.to_string()));
    let sent = post(client, to, rest, body.boxed()).await;
    let reason = reason.lock().take();
    match (sent, reason) {
        (Err(_), Some(reason)) => Err(Error::Refused(reason)),
        (sent, _) => sent.map(drop),
    }
}

fn no_body() -> Archive {
    stream::empty().boxed()
}

/// As [`post`], for a request whose answer begins soon.
async fn post_in_time(
    client: &client::Client,
    at: &Location,
    rest: &str,
    body: Archive,
) -> Result<Response<Incoming>> {
    let answer = tokio::time::timeout(IDLE_TIMEOUT, post(client, at, rest, body)).await;
    answer.map_err(Error::api(format!("reach node {}", at.host)))?
}

async fn post(
    client: &client::Client,
    at: &Location,
    rest: &str,
    body: Archive,
) -> Result<Response<Incoming>> {
    let request = Request::post(url(at, rest)).body(StreamBody::new(body.map_ok(Frame::data)));
    let answer = client
        .stream(request.map_err(Error::api("build a request"))?)
        .map_err(Error::api("set up a client"))?
        .await;
    let answer = answer.map_err(|source| Error::Api { action: format!("reach node {}", at.host), source })?;
    let status = answer.status();
    if status.is_success() {
        return Ok(answer);
    }
    Err(refusal(&at.host, &message(answer.into_body()).await, status.as_u16()))
}

/// A kubelet's text, or the message in the API server's Status.
async fn message(body: Incoming) -> String {
    let text = http_body_util::Limited::new(body, 1 << 16)
        .collect()
        .await
        .map(|all| all.to_bytes())
        .unwrap_or_default();
    match serde_json::from_slice::<kube::core::Status>(&text) {
        Ok(status) => status.message,
        Err(_) => String::from_utf8_lossy(&text).into_owned(),
    }
}

/// The archive, with an error if it stalls or ends early. tar(1) accepts an archive that ends between two files.
fn complete(archive: Archive) -> Archive {
    let next = async |(mut archive, zeros): (Archive, usize)| {
        let stalled = |_| io::Error::other(format!("no data for {} s", IDLE_TIMEOUT.as_secs()));
        let Some(chunk) = tokio::time::timeout(IDLE_TIMEOUT, archive.try_next()).await.map_err(stalled)??
        else {
            let is_complete = zeros >= END_MARK_BYTES;
            return is_complete.then_some(None).ok_or_else(|| io::Error::other("the archive is incomplete"));
        };
        let at_end = chunk.iter().rev().take(END_MARK_BYTES).take_while(|byte| **byte == 0).count();
        let zeros = if at_end == chunk.len() { zeros + at_end } else { at_end };
        Ok(Some((chunk, (archive, zeros))))
    };
    stream::try_unfold((archive, 0), next).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_archive_must_have_its_end() {
        let check = async |chunks: &[(u8, usize)]| {
            let chunks: Vec<_> = chunks.iter().map(|(byte, count)| Ok(vec![*byte; *count].into())).collect();
            complete(stream::iter(chunks).boxed()).try_collect::<Vec<_>>().await.is_ok()
        };
        assert!(check(&[(1, 9), (0, 5000)]).await && check(&[(1, 9), (0, 1000), (0, 0), (0, 24)]).await);
        assert!(
            !check(&[]).await
                && !check(&[(0, 5000), (1, 1)]).await
                && !check(&[(0, 600), (1, 1), (0, 600)]).await
        );
    }
}

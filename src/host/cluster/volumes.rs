//! Requests to a kubelet about the folder of a local volume, through the API server.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use http::{Method, Request};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use kube::Client;
use meta::rules::local_volume::Location;
use parking_lot::Mutex;

use crate::{Error, Result, machine::exec::shorten};

/// The longest pause within an archive. A node that has lost power does not close its connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// A tar archive ends with at least this many zero bytes.
const END_MARK_BYTES: usize = 1024;

/// A tar archive of a volume's files.
pub(crate) type Archive = BoxStream<'static, io::Result<Bytes>>;

/// The state of a local volume's folder.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Directory {
    Present,
    /// The volume was deleted, and its node still keeps the data.
    Kept,
    Missing,
    /// The volume's disk is not mounted.
    NotMounted,
}

pub(crate) async fn directory(client: &Client, at: &Location) -> Result<Directory> {
    request(client, Method::GET, url(at, "")).await
}

/// As [`directory`], but has the node take back the data that it keeps.
pub(crate) async fn take_back(client: &Client, at: &Location) -> Result<Directory> {
    match directory(client, at).await? {
        Directory::Kept => request(client, Method::PUT, url(at, "")).await,
        other => Ok(other),
    }
}

/// Deletes a folder, whose data the node keeps for a while.
pub(crate) async fn delete(client: &Client, at: &Location, keep: Duration) -> Result<()> {
    request(client, Method::DELETE, url(at, &format!("?keep={}", keep.as_secs()))).await.map(drop)
}

fn url(Location { host, folder }: &Location, rest: &str) -> String {
    format!("/api/v1/nodes/{host}/proxy/local-volumes/{folder}{rest}")
}

async fn request(client: &Client, method: Method, path: String) -> Result<Directory> {
    let request = Request::builder().method(method).uri(path).body(Vec::new());
    match client.request_text(request.map_err(Error::api("build a request"))?).await {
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

/// The files that a folder has now.
pub(crate) async fn export(client: &client::Client, from: &Location) -> Result<Archive> {
    let answer =
        tokio::time::timeout(IDLE_TIMEOUT, post(client, from, "/export", stream::empty().boxed())).await;
    let chunks = answer.map_err(Error::api(format!("reach node {}", from.host)))??.into_data_stream();
    let why = format!(
        "node {} has ended the copy, perhaps because the volume is nearly full: its kubelet's log has the reason",
        from.host
    );
    Ok(complete(chunks.map_err(move |_| io::Error::other(why.clone())).boxed()))
}

/// Creates a folder from an archive, unless it exists. `bytes` is the size of an image.
pub(crate) async fn import(
    client: &client::Client,
    to: &Location,
    bytes: u64,
    archive: Archive,
) -> Result<()> {
    // The HTTP client reports only that the body has failed.
    let failure = Arc::new(Mutex::new(None));
    let noted = failure.clone();
    let archive = complete(archive).inspect_err(move |error| *noted.lock() = Some(error.to_string()));
    let sent = post(client, to, &format!("/import?bytes={bytes}"), archive.boxed()).await;
    sent.map(drop).map_err(|error| failure.lock().take().map_or(error, Error::Refused))
}

/// Creates a folder from another one, unless it exists.
pub(crate) async fn copy(client: &client::Client, from: &Location, to: &Location, bytes: u64) -> Result<()> {
    if from.host == to.host {
        let rest = format!("/import?bytes={bytes}&from={}", from.folder);
        return post(client, to, &rest, stream::empty().boxed()).await.map(drop);
    }
    import(client, to, bytes, export(client, from).await?).await
}

async fn post(
    client: &client::Client,
    at: &Location,
    rest: &str,
    body: Archive,
) -> Result<hyper::body::Incoming> {
    let request = Request::post(url(at, rest)).body(StreamBody::new(body.map_ok(Frame::data)));
    let answer = client
        .stream(request.map_err(Error::api("build a request"))?)
        .map_err(Error::api("set up a client"))?
        .await;
    let (head, body) = answer
        .map_err(|source| Error::Api { action: format!("reach node {}", at.host), source })?
        .into_parts();
    if head.status.is_success() {
        return Ok(body);
    }
    let text = http_body_util::Limited::new(body, 1 << 16)
        .collect()
        .await
        .map(|all| all.to_bytes())
        .unwrap_or_default();
    let status = serde_json::from_slice::<kube::core::Status>(&text);
    let why = status.map_or_else(|_| String::from_utf8_lossy(&text).into_owned(), |status| status.message);
    Err(Error::Refused(format!("node {}: {} ({})", at.host, shorten(&why), head.status.as_u16())))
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

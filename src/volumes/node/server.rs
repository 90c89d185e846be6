//! Serves the masters' requests about the node's folders, as `volume_model::protocol` describes them.

mod bodies;
pub(super) mod standbys;

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::Body,
    extract::{Path, Query, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::{get, post, put},
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use meta::rules::local_volume::is_name;
use parking_lot::Mutex;
use tokio::{net::unix::pipe, sync::oneshot};
use tokio_util::io::ReaderStream;
use volume_model::{
    disk::{Inventory, Usage},
    protocol::{FOLDERS, IN_USE_HEADER, Options, REASON_HEADER, Refusal, route},
};

use crate::{
    Error,
    error::Result,
    folders::{
        self,
        copy::{self, Size, Source},
        inventory,
        lifecycle::{self, RemoveError},
        space::Space,
        transfer::{self, source::Round, target},
    },
    os::blocking,
    replication::progress,
};

const BUFFER_BYTES: usize = 64 << 10;
/// The longest pause in an archive, which is longer than the master's own limit.
const IMPORT_IDLE_TIMEOUT: Duration = Duration::from_secs(150);
/// The purpose of all requests that fill a folder.
const FILLING: (&str, Duration) = ("import", Duration::MAX);

struct Volumes {
    space: Space,
    /// The reason why a folder's last export broke off, until it is queried.
    export_failures: Mutex<BTreeMap<String, String>>,
}

impl Volumes {
    fn new(space: Space) -> Arc<Self> {
        Arc::new(Self { space, export_failures: Mutex::default() })
    }
}

type Shared = State<Arc<Volumes>>;

/// The routes for masters. The kubelet authorizes their requests.
pub fn router(space: Space) -> Router {
    let folder = Router::new()
        .route("/", get(check).put(restore).delete(remove).patch(grow))
        .route(route::USAGE, get(usage))
        .route(route::DIGEST, get(digest))
        .route(route::SUBVOLUMES, get(subvolumes))
        .route(route::FLUSH, post(standbys::flush))
        .route(route::PROMOTE, post(standbys::promote))
        .route(route::LABEL, put(relabel))
        .route(route::EXPORT, post(export))
        .route(route::EXPORT_FAILURE, post(export_failure))
        .route(route::IMPORT, post(import))
        .route(route::BEGIN_ROUND, post(begin_round))
        .route(route::SEND_ROUND, post(send_round))
        .route(route::RECEIVE_ROUND, post(receive_round));
    Router::new()
        .route(FOLDERS, get(list).put(standbys::set_peers))
        .nest(&format!("{FOLDERS}/{{name}}"), folder)
        .with_state(Volumes::new(space))
}

/// Runs `work` on a folder, on a thread of its own. Requests with the same `purpose` take turns.
async fn on_folder<T: Send + 'static>(
    volumes: Arc<Volumes>,
    name: String,
    (purpose, limit): (&'static str, Duration),
    work: impl FnOnce(&Space, &str) -> Result<T> + Send + 'static,
) -> Result<T> {
    if !is_name(&name) {
        return Err(invalid_name(&name));
    }
    let space = volumes.space.clone();
    let folder = folders::folder(&space.root, &name);
    blocking::call(&folder, purpose, limit, move |_| work(&space, &name))
        .await
        .map_err(Error::file("reach", &folder))?
}

fn invalid_name(name: &str) -> Error {
    Error::Invalid(format!("{name:?} is not the name of a volume"))
}

fn refuse(refusal: Refusal, text: String) -> Response {
    let status = StatusCode::from_u16(refusal.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    (status, [(REASON_HEADER, refusal.name())], text).into_response()
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        refuse(self.refusal(), self.chain())
    }
}

async fn check(State(volumes): Shared, Path(name): Path<String>) -> Result<Response> {
    let check = |Space { root, .. }: &Space, name: &str| match folders::check(root, name) {
        Err(Error::Missing(_)) if folders::is_in_trash(root, name) => {
            Ok(refuse(Refusal::Trashed, String::new()))
        }
        checked => checked.map(IntoResponse::into_response),
    };
    on_folder(volumes, name, ("check", blocking::TIMEOUT), check).await
}

async fn restore(State(volumes): Shared, Path(name): Path<String>) -> Result<()> {
    let restore = |space: &Space, name: &str| folders::restore(&space.root, name);
    on_folder(volumes, name, ("check", blocking::TIMEOUT), restore).await
}

async fn grow(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
) -> Result<()> {
    let grow = move |space: &Space, name: &str| space.grow(name, options.bytes);
    on_folder(volumes, name, ("grow", blocking::TIMEOUT), grow).await
}

async fn remove(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
) -> Result<Response> {
    let remove = move |space: &Space, name: &str| {
        let why = match lifecycle::remove(&space.root, &space.pods, name, Duration::from_secs(options.keep)) {
            Ok(()) => return Ok(().into_response()),
            Err(RemoveError::InUse(user)) => {
                return Err(Error::Volume(format!("local volume \"{name}\" is used by {user}")));
            }
            Err(RemoveError::Disk(error)) => error.chain(),
            Err(RemoveError::Failed(error)) => error.to_string(),
        };
        let message = format!("cannot remove local volume \"{name}\": {why}");
        tracing::warn!("{message}");
        Ok(refuse(Refusal::NotRemoved, message))
    };
    on_folder(volumes, name, ("remove", Duration::MAX), remove).await
}

async fn list(State(volumes): Shared) -> Result<Json<Inventory>> {
    let all = folders::folder(&volumes.space.root, "");
    let read = blocking::call(&all, "inventory", blocking::TIMEOUT, move |_| {
        let root = &volumes.space.root;
        let mut inventory = inventory::read(&volumes.space)?;
        let mut sending = progress::list(root);
        for (name, folder) in &mut inventory.folders {
            if let Some(progress) = sending.remove(&folders::folder(root, name)) {
                folder.replication.error = progress.error;
            }
        }
        Ok(Json(inventory))
    });
    read.await.map_err(Error::file("reach", &all))?
}

async fn usage(State(volumes): Shared, Path(name): Path<String>) -> Result<Json<Usage>> {
    on_folder(volumes, name, ("usage", blocking::TIMEOUT), inventory::usage).await.map(Json)
}

async fn digest(State(volumes): Shared, Path(name): Path<String>) -> Result<Json<Option<String>>> {
    on_folder(volumes, name, ("digest", Duration::MAX), inventory::digest).await.map(Json)
}

async fn subvolumes(State(volumes): Shared, Path(name): Path<String>) -> Result<Json<Vec<String>>> {
    on_folder(volumes, name, ("subvolumes", blocking::TIMEOUT), inventory::subvolumes).await.map(Json)
}

async fn relabel(State(volumes): Shared, Path(name): Path<String>, body: Bytes) -> Result<()> {
    let relabel = move |space: &Space, name: &str| match serde_json::from_slice(&body) {
        Ok(request) => lifecycle::relabel(&space.root, name, &request),
        Err(error) => Err(Error::Invalid(format!("the request for a label is invalid: {error}"))),
    };
    on_folder(volumes, name, ("label", blocking::TIMEOUT), relabel).await
}

/// A failure after the start of the archive breaks the connection.
async fn export(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
) -> Result<Response> {
    let failed = || Error::file("open a pipe in", &volumes.space.root);
    let (output, archive) = pipe::pipe().map_err(failed())?;
    let output = output.into_blocking_fd().map_err(failed())?;
    let (start, started) = oneshot::channel();
    let shared = volumes.clone();
    let export = move |space: &Space, name: &str| {
        shared.export_failures.lock().remove(name);
        let source = Source::open(space, name, options.live)?;
        let _ = start.send(source.is_in_use);
        source.write(output.into()).inspect_err(|error| {
            log_failure(name, error);
            shared.export_failures.lock().insert(name.to_owned(), error.chain());
        })
    };
    let work = on_folder(volumes, name, ("export", Duration::MAX), export).boxed();
    let (is_in_use, verdict) = bodies::wait_for_start(started, work).await?;
    let failure =
        stream::once(verdict).filter_map(async |ended| Some(Err(io::Error::other(ended.err()?.chain()))));
    let body = Body::from_stream(ReaderStream::with_capacity(archive, BUFFER_BYTES).chain(failure));
    Ok(([(IN_USE_HEADER, is_in_use.to_string())], body).into_response())
}

async fn export_failure(State(volumes): Shared, Path(name): Path<String>) -> String {
    volumes.export_failures.lock().remove(&name).unwrap_or_default()
}

fn log_failure(name: &str, error: &Error) {
    tracing::warn!(volume = name, error = error.chain(), "the copy of a local volume has failed");
}

async fn import(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
    body: Body,
) -> Result<()> {
    let size = Size { bytes: options.bytes, may_grow: options.grow };
    let import = |archive| {
        on_folder(volumes, name, FILLING, move |space, name| match options.from {
            Some(from) if is_name(&from) => copy::duplicate(space, &from, name, size),
            Some(from) => Err(invalid_name(&from)),
            None => copy::import(space, name, size, archive).inspect_err(|error| log_failure(name, error)),
        })
    };
    bodies::read_with(body, IMPORT_IDLE_TIMEOUT, import).await
}

async fn begin_round(State(volumes): Shared, Path(name): Path<String>) -> Result<Response> {
    let request = on_folder(volumes, name, FILLING, |space, name| target::begin(&space.root, name)).await?;
    Ok(request.map_or_else(|| StatusCode::NO_CONTENT.into_response(), IntoResponse::into_response))
}

async fn send_round(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
    body: Body,
) -> Result<Body> {
    let start = |request| start_round(volumes, name, request, options.last);
    bodies::read_with(body, transfer::IDLE_TIMEOUT, start).await
}

/// A failure after the start is part of the stream.
async fn start_round(
    volumes: Arc<Volumes>,
    name: String,
    request: bodies::Input,
    is_last: bool,
) -> Result<Body> {
    let (output, changes) =
        transfer::stream().map_err(Error::file("open a socket in", &volumes.space.root))?;
    let (start, started) = oneshot::channel();
    let send = move |space: &Space, name: &str| {
        let round = Round::open(space, name, request, is_last)?;
        let _ = start.send(());
        round.send(output).inspect_err(|error| log_failure(name, error))
    };
    let work = on_folder(volumes, name, ("send", Duration::MAX), send).boxed();
    // The thread goes on without its future.
    drop(bodies::wait_for_start(started, work).await?);
    Ok(changes)
}

async fn receive_round(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
    body: Body,
) -> Result<()> {
    let receive = |changes| {
        on_folder(volumes, name, FILLING, move |space, name| {
            target::receive(space, name, options.bytes, changes).inspect_err(|error| log_failure(name, error))
        })
    };
    bodies::read_with(body, transfer::IDLE_TIMEOUT, receive).await
}

#[cfg(test)]
mod tests;

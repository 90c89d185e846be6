//! `/local-volumes`: the inventory of the `trireme.io/local` provisioner's folders, and `/local-volumes/NAME`: one of
//! them. N is the size of an image. Data leave only by POST, so that, as for exec, `get nodes/proxy` is not enough.
//!
//! ```text
//! GET                              200 if it exists, 410 if it is in the trash, 404 if it is missing
//! DELETE [?keep=SECONDS]           removes it, or moves it to the trash
//! PUT                              takes it out of the trash
//! PATCH ?bytes=N                   enlarges it
//! GET /usage                       measures it
//! GET /digest                      answers with a value that changes with its files, or null
//! GET /subvolumes                  lists the Btrfs subvolumes and the mounts whose files an archive lacks
//! PUT /label                       changes its label; 409 if it has another one than expected
//! POST /export[?live=true]         answers with a tar archive; `live` is for backups, also of a directory in use
//! POST /export/failure             answers with the reason why the last archive broke off
//! POST /import?bytes=N[&grow=true] creates it from the request's archive, or with `&from=NAME` from another folder
//! POST /transfer/begin             answers with the request for a round of a move; 204 if it is complete
//! POST /transfer/send[?last=true]  answers such a request with its changes; 507 without headroom
//! POST /transfer/receive?bytes=N   applies such changes
//! ```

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
use serde::Deserialize;
use tokio::{net::unix::pipe, sync::oneshot};
use tokio_util::io::ReaderStream;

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
/// The header of an export that is `true` if pods can change the files while they are read.
const IN_USE_HEADER: &str = "trireme-in-use";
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

#[derive(Deserialize, Default)]
#[serde(default)]
struct Options {
    keep: u64,
    bytes: u64,
    from: Option<String>,
    grow: bool,
    live: bool,
    last: bool,
}

/// The routes for masters. The kubelet authorizes their requests.
pub fn router(space: Space) -> Router {
    let folder = Router::new()
        .route("/", get(check).put(restore).delete(remove).patch(grow))
        .route("/usage", get(usage))
        .route("/digest", get(digest))
        .route("/subvolumes", get(subvolumes))
        .route("/standby/flush", post(standbys::flush))
        .route("/standby/promote", post(standbys::promote))
        .route("/label", put(relabel))
        .route("/export", post(export))
        .route("/export/failure", post(export_failure))
        .route("/import", post(import))
        .route("/transfer/begin", post(begin_round))
        .route("/transfer/send", post(send_round))
        .route("/transfer/receive", post(receive_round));
    Router::new()
        .route("/local-volumes", get(list).put(standbys::set_peers))
        .nest("/local-volumes/{name}", folder)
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

fn text(status: StatusCode, message: impl Into<String>) -> Response {
    (status, message.into()).into_response()
}

fn invalid_name(name: &str) -> Error {
    Error::Invalid(format!("{name:?} is not the name of a volume"))
}

fn answer(outcome: Result<StatusCode>) -> Response {
    match outcome {
        Ok(status) => text(status, ""),
        Err(Error::Invalid(why)) => text(StatusCode::BAD_REQUEST, why),
        Err(Error::Volume(why)) if why.contains(" is missing: ") => text(StatusCode::NOT_FOUND, why),
        Err(Error::Volume(why)) => text(StatusCode::CONFLICT, why),
        Err(error @ Error::NoHeadroom(_)) => text(StatusCode::INSUFFICIENT_STORAGE, error.chain()),
        Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, error.chain()),
    }
}

fn done(outcome: Result<()>) -> Response {
    answer(outcome.map(|()| StatusCode::OK))
}

async fn check(State(volumes): Shared, Path(name): Path<String>) -> Response {
    let check = |Space { root, .. }: &Space, name: &str| match folders::check(root, name) {
        Err(Error::Volume(_)) if folders::is_in_trash(root, name) => Ok(StatusCode::GONE),
        checked => checked.map(|()| StatusCode::OK),
    };
    answer(on_folder(volumes, name, ("check", blocking::TIMEOUT), check).await)
}

async fn restore(State(volumes): Shared, Path(name): Path<String>) -> Response {
    done(
        on_folder(volumes, name, ("check", blocking::TIMEOUT), |space, name| {
            folders::restore(&space.root, name)
        })
        .await,
    )
}

async fn grow(State(volumes): Shared, Path(name): Path<String>, Query(options): Query<Options>) -> Response {
    done(
        on_folder(volumes, name, ("grow", blocking::TIMEOUT), move |space, name| {
            space.grow(name, options.bytes)
        })
        .await,
    )
}

async fn remove(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
) -> Response {
    let remove = move |space: &Space, name: &str| {
        let why = match lifecycle::remove(&space.root, &space.pods, name, Duration::from_secs(options.keep)) {
            Ok(()) => return Ok(text(StatusCode::OK, "")),
            Err(RemoveError::InUse(user)) => {
                return Err(Error::Volume(format!("local volume \"{name}\" is used by {user}")));
            }
            Err(RemoveError::Disk(error)) => error.chain(),
            Err(RemoveError::Failed(error)) => error.to_string(),
        };
        let message = format!("cannot remove local volume \"{name}\": {why}");
        tracing::warn!("{message}");
        Ok(text(StatusCode::INTERNAL_SERVER_ERROR, message))
    };
    on_folder(volumes, name, ("remove", Duration::MAX), remove)
        .await
        .unwrap_or_else(|error| answer(Err(error)))
}

fn respond(outcome: Result<impl IntoResponse>) -> Response {
    match outcome {
        Ok(response) => response.into_response(),
        Err(error) => answer(Err(error)),
    }
}

async fn list(State(volumes): Shared) -> Response {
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
        Ok(inventory)
    });
    respond(read.await.map_err(Error::file("reach", &all)).flatten().map(Json))
}

async fn usage(State(volumes): Shared, Path(name): Path<String>) -> Response {
    respond(on_folder(volumes, name, ("usage", blocking::TIMEOUT), inventory::usage).await.map(Json))
}

async fn digest(State(volumes): Shared, Path(name): Path<String>) -> Response {
    respond(on_folder(volumes, name, ("digest", Duration::MAX), inventory::digest).await.map(Json))
}

async fn subvolumes(State(volumes): Shared, Path(name): Path<String>) -> Response {
    respond(
        on_folder(volumes, name, ("subvolumes", blocking::TIMEOUT), inventory::subvolumes).await.map(Json),
    )
}

async fn relabel(State(volumes): Shared, Path(name): Path<String>, body: Bytes) -> Response {
    let relabel = move |space: &Space, name: &str| match serde_json::from_slice(&body) {
        Ok(request) => lifecycle::relabel(&space.root, name, &request),
        Err(error) => Err(Error::Invalid(format!("the request for a label is invalid: {error}"))),
    };
    done(on_folder(volumes, name, ("label", blocking::TIMEOUT), relabel).await)
}

async fn export(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
) -> Response {
    respond(start_export(volumes, name, options.live).await)
}

/// A failure after the start of the archive breaks the connection.
async fn start_export(volumes: Arc<Volumes>, name: String, is_backup: bool) -> Result<Response> {
    let failed = || Error::file("open a pipe in", &volumes.space.root);
    let (output, archive) = pipe::pipe().map_err(failed())?;
    let output = output.into_blocking_fd().map_err(failed())?;
    let (start, started) = oneshot::channel();
    let shared = volumes.clone();
    let export = move |space: &Space, name: &str| {
        shared.export_failures.lock().remove(name);
        let source = Source::open(space, name, is_backup)?;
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

async fn export_failure(State(volumes): Shared, Path(name): Path<String>) -> Response {
    text(StatusCode::OK, volumes.export_failures.lock().remove(&name).unwrap_or_default())
}

fn log_failure(name: &str, error: &Error) {
    tracing::warn!(volume = name, error = error.chain(), "the copy of a local volume has failed");
}

async fn import(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
    body: Body,
) -> Response {
    let size = Size { bytes: options.bytes, may_grow: options.grow };
    let import = |archive| {
        on_folder(volumes, name, FILLING, move |space, name| match options.from {
            Some(from) if is_name(&from) => copy::duplicate(space, &from, name, size),
            Some(from) => Err(invalid_name(&from)),
            None => copy::import(space, name, size, archive).inspect_err(|error| log_failure(name, error)),
        })
    };
    done(bodies::read_with(body, IMPORT_IDLE_TIMEOUT, import).await)
}

async fn begin_round(State(volumes): Shared, Path(name): Path<String>) -> Response {
    let request = on_folder(volumes, name, FILLING, |space, name| target::begin(&space.root, name)).await;
    match request.transpose() {
        Some(request) => respond(request),
        None => StatusCode::NO_CONTENT.into_response(),
    }
}

async fn send_round(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
    body: Body,
) -> Response {
    let start = |request| start_round(volumes, name, request, options.last);
    respond(bodies::read_with(body, transfer::IDLE_TIMEOUT, start).await)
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
) -> Response {
    let receive = |changes| {
        on_folder(volumes, name, FILLING, move |space, name| {
            target::receive(space, name, options.bytes, changes).inspect_err(|error| log_failure(name, error))
        })
    };
    done(bodies::read_with(body, transfer::IDLE_TIMEOUT, receive).await)
}

#[cfg(test)]
mod tests;

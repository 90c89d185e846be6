//! Serves the masters' requests about the node's folders, as `volume_model::protocol` describes them.

mod bodies;
pub(super) mod standbys;

use std::{collections::BTreeMap, io, path::PathBuf, time::Duration};

use axum::{
    Json, Router,
    body::Body,
    extract::{FromRequestParts, Path, Query, State},
    http::{StatusCode, request::Parts},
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
        inventory, lifecycle,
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

/// The reason why a folder's last export broke off, until it is queried.
static EXPORT_FAILURES: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());

/// A request about a folder with a valid name.
struct Call {
    space: Space,
    name: String,
    options: Options,
}

impl FromRequestParts<Space> for Call {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, space: &Space) -> Result<Self> {
        let (Path(name), Query(options)) = <(Path<String>, Query<Options>)>::from_request_parts(parts, space)
            .await
            .map_err(|_| Error::Invalid(format!("the request {} is invalid", parts.uri)))?;
        options.from.iter().chain([&name]).try_for_each(|name| check_name(name))?;
        Ok(Self { space: space.clone(), name, options })
    }
}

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
        .with_state(space)
}

fn check_name(name: &str) -> Result<()> {
    if is_name(name) { Ok(()) } else { Err(Error::Invalid(format!("{name:?} is not the name of a volume"))) }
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

async fn check(Call { space, name, .. }: Call) -> Result<Response> {
    let check = |Space { root, .. }: &Space, name: &str| match folders::check(root, name) {
        Err(Error::Missing(_)) if folders::is_in_trash(root, name) => {
            Ok(refuse(Refusal::Trashed, String::new()))
        }
        checked => checked.map(IntoResponse::into_response),
    };
    space.on_folder(name, ("check", blocking::TIMEOUT), check).await
}

async fn restore(Call { space, name, .. }: Call) -> Result<()> {
    let restore = |space: &Space, name: &str| folders::restore(&space.root, name);
    space.on_folder(name, ("check", blocking::TIMEOUT), restore).await
}

async fn grow(Call { space, name, options }: Call) -> Result<()> {
    let grow = move |space: &Space, name: &str| space.grow(name, options.bytes);
    space.on_folder(name, ("grow", blocking::TIMEOUT), grow).await
}

async fn remove(Call { space, name, options }: Call) -> Result<Response> {
    let keep = Duration::from_secs(options.keep);
    let remove =
        move |space: &Space, name: &str| match lifecycle::remove(&space.root, &space.pods, name, keep) {
            done @ (Ok(()) | Err(Error::InUse(_))) => done.map(IntoResponse::into_response),
            Err(error) => {
                let message = format!("cannot remove local volume \"{name}\": {}", error.chain());
                tracing::warn!("{message}");
                Ok(refuse(Refusal::NotRemoved, message))
            }
        };
    space.on_folder(name, ("remove", Duration::MAX), remove).await
}

async fn list(State(space): State<Space>) -> Result<Json<Inventory>> {
    let read = |space: &Space, _: &str| {
        let mut inventory = inventory::read(space)?;
        let mut sending = progress::list(&space.root);
        for (name, folder) in &mut inventory.folders {
            if let Some(progress) = sending.remove(&folders::folder(&space.root, name)) {
                folder.replication.error = progress.error;
            }
        }
        Ok(Json(inventory))
    };
    space.on_folder(String::new(), ("inventory", blocking::TIMEOUT), read).await
}

async fn usage(Call { space, name, .. }: Call) -> Result<Json<Usage>> {
    space.on_folder(name, ("usage", blocking::TIMEOUT), inventory::usage).await.map(Json)
}

async fn digest(Call { space, name, .. }: Call) -> Result<Json<Option<String>>> {
    space.on_folder(name, ("digest", Duration::MAX), inventory::digest).await.map(Json)
}

async fn subvolumes(Call { space, name, .. }: Call) -> Result<Json<Vec<String>>> {
    space.on_folder(name, ("subvolumes", blocking::TIMEOUT), inventory::subvolumes).await.map(Json)
}

async fn relabel(Call { space, name, .. }: Call, body: Bytes) -> Result<()> {
    let relabel = move |space: &Space, name: &str| match serde_json::from_slice(&body) {
        Ok(request) => lifecycle::relabel(&space.root, name, &request),
        Err(error) => Err(Error::Invalid(format!("the request for a label is invalid: {error}"))),
    };
    space.on_folder(name, ("label", blocking::TIMEOUT), relabel).await
}

/// A failure after the start of the archive breaks the connection.
async fn export(Call { space, name, options }: Call) -> Result<Response> {
    let failed = || Error::file("open a pipe in", &space.root);
    let (output, archive) = pipe::pipe().map_err(failed())?;
    let output = output.into_blocking_fd().map_err(failed())?;
    let (start, started) = oneshot::channel();
    let folder = folders::folder(&space.root, &name);
    let export = move |space: &Space, name: &str| {
        EXPORT_FAILURES.lock().remove(&folder);
        let source = Source::open(space, name, options.live)?;
        let _ = start.send(source.is_in_use);
        source.write(output.into()).inspect_err(|error| {
            log_failure(name, error);
            EXPORT_FAILURES.lock().insert(folder, error.chain());
        })
    };
    let work = space.on_folder(name, ("export", Duration::MAX), export).boxed();
    let (is_in_use, verdict) = bodies::wait_for_start(started, work).await?;
    let failure =
        stream::once(verdict).filter_map(async |ended| Some(Err(io::Error::other(ended.err()?.chain()))));
    let body = Body::from_stream(ReaderStream::with_capacity(archive, BUFFER_BYTES).chain(failure));
    Ok(([(IN_USE_HEADER, is_in_use.to_string())], body).into_response())
}

async fn export_failure(Call { space, name, .. }: Call) -> String {
    EXPORT_FAILURES.lock().remove(&folders::folder(&space.root, &name)).unwrap_or_default()
}

fn log_failure(name: &str, error: &Error) {
    tracing::warn!(volume = name, error = error.chain(), "the copy of a local volume has failed");
}

async fn import(Call { space, name, options }: Call, body: Body) -> Result<()> {
    let size = Size { bytes: options.bytes, may_grow: options.grow };
    let import = |archive| {
        space.on_folder(name, FILLING, move |space, name| match options.from {
            Some(from) => copy::duplicate(space, &from, name, size),
            None => copy::import(space, name, size, archive).inspect_err(|error| log_failure(name, error)),
        })
    };
    bodies::read_with(body, IMPORT_IDLE_TIMEOUT, import).await
}

async fn begin_round(Call { space, name, .. }: Call) -> Result<Response> {
    let request = space.on_folder(name, FILLING, |space, name| target::begin(&space.root, name)).await?;
    Ok(request.map_or_else(|| StatusCode::NO_CONTENT.into_response(), IntoResponse::into_response))
}

async fn send_round(call: Call, body: Body) -> Result<Body> {
    bodies::read_with(body, transfer::IDLE_TIMEOUT, |request| start_round(call, request)).await
}

/// A failure after the start is part of the stream.
async fn start_round(Call { space, name, options }: Call, request: bodies::Input) -> Result<Body> {
    let (output, changes) = transfer::stream().map_err(Error::file("open a socket in", &space.root))?;
    let (start, started) = oneshot::channel();
    let send = move |space: &Space, name: &str| {
        let round = Round::open(space, name, request, options.last)?;
        let _ = start.send(());
        round.send(output).inspect_err(|error| log_failure(name, error))
    };
    let work = space.on_folder(name, ("send", Duration::MAX), send).boxed();
    // The thread goes on without its future.
    drop(bodies::wait_for_start(started, work).await?);
    Ok(changes)
}

async fn receive_round(Call { space, name, options }: Call, body: Body) -> Result<()> {
    let receive = |changes| {
        space.on_folder(name, FILLING, move |space, name| {
            target::receive(space, name, options.bytes, changes).inspect_err(|error| log_failure(name, error))
        })
    };
    bodies::read_with(body, transfer::IDLE_TIMEOUT, receive).await
}

#[cfg(test)]
mod tests;

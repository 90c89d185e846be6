//! `/local-volumes/NAME`: the folder of a volume of the `trireme.io/local` provisioner. N is the size of an image.
//!
//! ```text
//! GET                               200 if it exists, 410 if it is in the trash, 404 if it is missing
//! DELETE [?keep=SECONDS]            removes it, or moves it to the trash
//! PUT                               takes it out of the trash
//! PATCH ?bytes=N                    enlarges it
//! POST /export                      answers with a tar archive; as for exec, `get nodes/proxy` is not enough
//! POST /import?bytes=N[&from=NAME]  creates it from the request's archive, or from another folder
//! ```

use std::{io, os::fd::OwnedFd, sync::Arc, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::{Path, Query, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use meta::rules::local_volume::is_name;
use serde::Deserialize;
use tokio::{net::unix::pipe, sync::oneshot};
use tokio_util::io::{ReaderStream, StreamReader};

use super::app::{App, Shared, text};
use crate::{
    Error,
    error::Result,
    os::blocking,
    volume::local::{
        self, RemoveError,
        copy::{self, Source, Target},
        space::Space,
    },
};

const BUFFER_BYTES: usize = 64 << 10;

#[derive(Deserialize, Default)]
#[serde(default)]
struct Options {
    keep: u64,
    bytes: u64,
    from: Option<String>,
}

pub(super) fn router() -> Router<Arc<App>> {
    Router::new()
        .route("/", get(check).put(restore).delete(remove).patch(grow))
        .route("/export", post(export))
        .route("/import", post(import))
}

/// Runs `work` on a folder, on a thread of its own. Requests with the same `purpose` take turns.
async fn on_folder<T: Send + 'static>(
    app: Arc<App>,
    name: String,
    (purpose, limit): (&'static str, Duration),
    work: impl FnOnce(&Space, &str) -> Result<T> + Send + 'static,
) -> Result<T> {
    if !is_name(&name) {
        return Err(invalid_name(&name));
    }
    let space = Space::of(&app.context.config);
    let folder = local::folder(&space.root, &name);
    blocking::call(&folder, purpose, limit, move |_| work(&space, &name))
        .await
        .map_err(Error::file("reach", &folder))?
}

fn invalid_name(name: &str) -> Error {
    Error::Config(format!("{name:?} is not the name of a volume"))
}

fn answer(outcome: Result<StatusCode>) -> Response {
    match outcome {
        Ok(status) => text(status, ""),
        Err(Error::Config(why)) => text(StatusCode::BAD_REQUEST, why),
        Err(Error::Volume(why)) if why.contains(" is missing: ") => text(StatusCode::NOT_FOUND, why),
        Err(Error::Volume(why)) => text(StatusCode::CONFLICT, why),
        Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, error.chain()),
    }
}

fn done(outcome: Result<()>) -> Response {
    answer(outcome.map(|()| StatusCode::OK))
}

async fn check(State(app): Shared, Path(name): Path<String>) -> Response {
    let check = |Space { root, .. }: &Space, name: &str| match local::check(root, name) {
        Err(Error::Volume(_)) if local::is_in_trash(root, name) => Ok(StatusCode::GONE),
        checked => checked.map(|()| StatusCode::OK),
    };
    answer(on_folder(app, name, ("check", blocking::TIMEOUT), check).await)
}

async fn restore(State(app): Shared, Path(name): Path<String>) -> Response {
    done(
        on_folder(app, name, ("check", blocking::TIMEOUT), |space, name| local::restore(&space.root, name))
            .await,
    )
}

async fn grow(State(app): Shared, Path(name): Path<String>, Query(options): Query<Options>) -> Response {
    done(
        on_folder(app, name, ("grow", blocking::TIMEOUT), move |space, name| space.grow(name, options.bytes))
            .await,
    )
}

async fn remove(State(app): Shared, Path(name): Path<String>, Query(options): Query<Options>) -> Response {
    let remove = move |space: &Space, name: &str| {
        let why = match local::remove(&space.root, &space.pods, name, Duration::from_secs(options.keep)) {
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
    on_folder(app, name, ("remove", Duration::MAX), remove).await.unwrap_or_else(|error| answer(Err(error)))
}

/// A failure after the start of the archive breaks the connection, and only the log has the reason.
async fn export(State(app): Shared, Path(name): Path<String>) -> Response {
    let (started, archive) = oneshot::channel::<OwnedFd>();
    let export = move |space: &Space, name: &str| {
        let source = Source::open(space, name)?;
        let (input, output) = io::pipe().map_err(Error::file("open a pipe in", &space.root))?;
        let _ = started.send(input.into());
        source.write(output).inspect_err(|error| {
            tracing::warn!(volume = name, error = error.chain(), "the copy of a local volume has failed")
        })
    };
    let mut work = on_folder(app, name, ("export", Duration::MAX), export).boxed();
    let (archive, verdict) = match futures::future::select(archive, &mut work).await {
        futures::future::Either::Left((archive, _)) => (archive, work),
        futures::future::Either::Right((ended, archive)) => (archive.await, async { ended }.boxed()),
    };
    let Some(archive) = archive.ok().and_then(|archive| pipe::Receiver::from_owned_fd(archive).ok()) else {
        return done(verdict.await);
    };
    let failure =
        stream::once(verdict).filter_map(async |ended| Some(Err(io::Error::other(ended.err()?.chain()))));
    Body::from_stream(ReaderStream::with_capacity(archive, BUFFER_BYTES).chain(failure)).into_response()
}

async fn import(
    State(app): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
    body: Body,
) -> Response {
    let (Options { bytes, from, .. }, purpose) = (options, ("import", Duration::MAX));
    if let Some(from) = from {
        let copy = move |space: &Space, name: &str| {
            if is_name(&from) { copy::locally(space, &from, name, bytes) } else { Err(invalid_name(&from)) }
        };
        return done(on_folder(app, name, purpose, copy).await);
    }
    let ((started, pipe), (complete, verdict)) = (oneshot::channel::<OwnedFd>(), oneshot::channel());
    let import = move |space: &Space, name: &str| {
        let Some(target) = Target::begin(space, name, bytes)? else { return Ok(()) };
        let (input, output) = io::pipe().map_err(Error::file("open a pipe in", &space.root))?;
        let _ = started.send(output.into());
        target.read(input)?;
        verdict
            .blocking_recv()
            .map_err(|_| Error::Volume("the archive has not arrived completely".into()))?;
        target.commit()
    };
    let receive = async move {
        let mut pipe = pipe::Sender::from_owned_fd(pipe.await.ok()?).ok()?;
        let mut archive = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
        tokio::io::copy_buf(&mut archive, &mut pipe).await.ok()?;
        complete.send(()).ok()
    };
    done(tokio::join!(on_folder(app, name, purpose, import), receive).0)
}

//! The routes for standbys. `/standbys` is for other kubelets, and a standby's label says which one may use it.
//!
//! ```text
//! POST /standbys/NAME/of/FOLDER                        begins a cycle
//! PUT  /standbys/NAME/of/FOLDER?from=T&to=T[&keep=T]   completes it, with the changes if there are any
//! ```

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Json, Router,
    body::Body,
    extract::{Path, Query, State},
    routing::post,
};
use bytes::Bytes;
use jiff::Timestamp;
use meta::rules::local_volume::{Location, is_name};
use serde::Deserialize;
use volume_model::{protocol::Options, replication::Span};

use super::{Shared, Volumes, bodies, on_folder};
use crate::{
    Error,
    error::Result,
    folders::{
        self, peers,
        space::Space,
        transfer::{
            primary,
            standby::{self, Standby, interruption, refusal},
        },
    },
    os::blocking,
    replication::progress,
};

/// The longest pause in a stream. `btrfs send` is silent while it compares large trees, and other work interrupts it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The name of the node that has sent a request. The kubelet adds it, from the client's certificate.
#[derive(Clone)]
pub struct PeerNode(pub String);

#[derive(Deserialize)]
struct Cycle {
    from: Timestamp,
    to: Timestamp,
    keep: Option<Timestamp>,
}

/// The routes for other kubelets.
pub fn router(space: Space) -> Router {
    Router::new()
        .route("/standbys/{name}/of/{folder}", post(begin).put(complete))
        .with_state(Volumes::new(space))
}

pub(super) async fn set_peers(State(volumes): Shared, body: Bytes) -> Result<()> {
    let all = folders::folder(&volumes.space.root, "");
    let write =
        blocking::call(&all, "peers", blocking::TIMEOUT, move |_| match serde_json::from_slice(&body) {
            Ok(new) => peers::write(&volumes.space.root, &new),
            Err(error) => Err(Error::Invalid(format!("the list of peers is invalid: {error}"))),
        });
    write.await.map_err(Error::file("reach", &all))?
}

pub(super) async fn flush(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
) -> Result<Json<Timestamp>> {
    let span = progress::flush(&folders::folder(&volumes.space.root, &name)).await?;
    if options.last {
        on_folder(volumes, name, ("seal", Duration::MAX), move |space, name| {
            primary::seal(space, name, span)
        })
        .await?;
    }
    Ok(Json(span.to))
}

pub(super) async fn promote(
    State(volumes): Shared,
    Path(name): Path<String>,
    Query(options): Query<Options>,
) -> Result<()> {
    let moment = options.moment.ok_or_else(|| Error::Invalid("the request names no moment".into()))?;
    let promote = move |space: &Space, name: &str| match Standby::find(&space.root, name)? {
        Some(standby) => standby.promote(moment),
        None => Err(Error::Volume(format!("local volume {name} is not a standby"))),
    };
    on_folder(volumes, name, ("promote", Duration::MAX), promote).await
}

/// The standby `name`, if it is that of the folder `from`.
async fn authorize(volumes: &Arc<Volumes>, name: &str, from: &Location) -> Result<Arc<Standby>> {
    if !is_name(&from.folder) {
        return Err(super::invalid_name(&from.folder));
    }
    let from = from.clone();
    let find = move |space: &Space, name: &str| {
        let standby = Standby::find(&space.root, name)?.ok_or_else(|| refusal(&from))?;
        standby.admit(&from).map(|_| standby)
    };
    on_folder(volumes.clone(), name.into(), ("authorize", blocking::TIMEOUT), find).await
}

async fn begin(
    State(volumes): Shared,
    Extension(PeerNode(host)): Extension<PeerNode>,
    Path((name, folder)): Path<(String, String)>,
) -> Result<Json<standby::State>> {
    let from = Location { host, folder };
    let standby = authorize(&volumes, &name, &from).await?;
    let begin = move |space: &Space, _: &str| standby.begin(space, &from).map(Json);
    on_folder(volumes, name, ("begin", Duration::MAX), begin).await
}

async fn complete(
    State(volumes): Shared,
    Extension(PeerNode(host)): Extension<PeerNode>,
    Path((name, folder)): Path<(String, String)>,
    Query(cycle): Query<Cycle>,
    body: Body,
) -> Result<()> {
    let from = Location { host, folder };
    let standby = authorize(&volumes, &name, &from).await?;
    let span = Span { from: cycle.from, to: cycle.to.max(cycle.from) };
    let own = standby.clone();
    let receive = |stream| {
        on_folder(volumes, name, super::FILLING, move |space, _| {
            own.complete(space, &from, span, cycle.keep, stream)
        })
    };
    tokio::select! {
        received = bodies::read_with(body, IDLE_TIMEOUT, receive) => received,
        () = standby.interrupted.notified() => Err(interruption()),
    }
}

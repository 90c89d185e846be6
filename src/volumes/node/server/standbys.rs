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
use meta::rules::local_volume::Location;
use serde::Deserialize;
use volume_model::replication::Span;

use super::{Call, bodies, check_name};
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
    Router::new().route("/standbys/{name}/of/{folder}", post(begin).put(complete)).with_state(space)
}

pub(super) async fn set_peers(State(space): State<Space>, body: Bytes) -> Result<()> {
    let new = serde_json::from_slice(&body);
    let new = new.map_err(|error| Error::Invalid(format!("the list of peers is invalid: {error}")))?;
    space
        .on_folder(String::new(), ("peers", blocking::TIMEOUT), move |space, _| {
            peers::write(&space.root, &new)
        })
        .await
}

pub(super) async fn flush(Call { space, name, options }: Call) -> Result<Json<Timestamp>> {
    let span = progress::flush(&folders::folder(&space.root, &name)).await?;
    if options.last {
        let seal = move |space: &Space, name: &str| primary::seal(space, name, span);
        space.on_folder(name, ("seal", Duration::MAX), seal).await?;
    }
    Ok(Json(span.to))
}

pub(super) async fn promote(Call { space, name, options }: Call) -> Result<()> {
    let moment = options.moment.ok_or_else(|| Error::Invalid("the request names no moment".into()))?;
    let promote = move |space: &Space, name: &str| match Standby::find(&space.root, name)? {
        Some(standby) => standby.promote(moment),
        None => Err(Error::Volume(format!("local volume {name} is not a standby"))),
    };
    space.on_folder(name, ("promote", Duration::MAX), promote).await
}

/// The standby `name`, if it is that of the folder `from`.
async fn authorize(space: &Space, name: &str, from: &Location) -> Result<Arc<Standby>> {
    check_name(&from.folder).and(check_name(name))?;
    let from = from.clone();
    let find = move |space: &Space, name: &str| {
        let standby = Standby::find(&space.root, name)?.ok_or_else(|| refusal(&from))?;
        standby.admit(&from).map(|_| standby)
    };
    space.clone().on_folder(name.into(), ("authorize", blocking::TIMEOUT), find).await
}

async fn begin(
    State(space): State<Space>,
    Extension(PeerNode(host)): Extension<PeerNode>,
    Path((name, folder)): Path<(String, String)>,
) -> Result<Json<standby::State>> {
    let from = Location { host, folder };
    let standby = authorize(&space, &name, &from).await?;
    let begin = move |space: &Space, _: &str| standby.begin(space, &from).map(Json);
    space.on_folder(name, ("begin", Duration::MAX), begin).await
}

async fn complete(
    State(space): State<Space>,
    Extension(PeerNode(host)): Extension<PeerNode>,
    Path((name, folder)): Path<(String, String)>,
    Query(cycle): Query<Cycle>,
    body: Body,
) -> Result<()> {
    let from = Location { host, folder };
    let standby = authorize(&space, &name, &from).await?;
    let span = Span { from: cycle.from, to: cycle.to.max(cycle.from) };
    let own = standby.clone();
    let receive = |stream| {
        space.on_folder(name, super::FILLING, move |space, _| {
            own.complete(space, &from, span, cycle.keep, stream)
        })
    };
    tokio::select! {
        received = bodies::read_with(body, IDLE_TIMEOUT, receive) => received,
        () = standby.interrupted.notified() => Err(interruption()),
    }
}

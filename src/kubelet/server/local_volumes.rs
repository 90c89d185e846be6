//! `/local-volumes/NAME`: the directory of a volume of the `trireme.io/local` provisioner.
//!
//! `DELETE` removes it, or with `?keep=SECONDS` moves it to the trash, from which `PUT` takes it back. `GET` answers 200
//! if it exists, 410 if it is in the trash, and 404 if it is missing.

use std::{path::PathBuf, time::Duration};

use axum::{
    extract::{Path, Query, State},
    http::StatusCode,
    response::Response,
};
use serde::Deserialize;

use super::app::{Shared, text};
use crate::{
    Error,
    error::Result,
    os::blocking,
    volume::local::{self, RemoveError},
};

#[derive(Deserialize)]
pub(super) struct RemoveOptions {
    #[serde(default)]
    keep: u64,
}

pub(super) async fn check(State(app): Shared, Path(name): Path<String>) -> Response {
    answer(app.context.config.root.clone(), name, |root, name| match local::check(root, name) {
        Err(Error::Volume(_)) if local::is_in_trash(root, name) => Ok(StatusCode::GONE),
        checked => checked.map(|()| StatusCode::OK),
    })
    .await
}

pub(super) async fn restore(State(app): Shared, Path(name): Path<String>) -> Response {
    answer(app.context.config.root.clone(), name, |root, name| {
        local::restore(root, name).map(|()| StatusCode::OK)
    })
    .await
}

async fn answer(
    root: PathBuf,
    name: String,
    work: fn(&std::path::Path, &str) -> Result<StatusCode>,
) -> Response {
    if !local::is_name(&name) {
        return invalid_name(&name);
    }
    let folder = local::folder(&root, &name);
    let checked = blocking::call(&folder, "check", blocking::TIMEOUT, move |_| work(&root, &name)).await;
    match checked.map_err(Error::file("reach", &folder)).and_then(|checked| checked) {
        Ok(status) => text(status, ""),
        Err(Error::Volume(missing)) => text(StatusCode::NOT_FOUND, missing),
        Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, error.chain()),
    }
}

fn invalid_name(name: &str) -> Response {
    text(StatusCode::BAD_REQUEST, format!("\"{name}\" is not the name of a volume"))
}

pub(super) async fn remove(
    State(app): Shared,
    Path(name): Path<String>,
    Query(options): Query<RemoveOptions>,
) -> Response {
    if !local::is_name(&name) {
        return invalid_name(&name);
    }
    let (config, of) = (app.context.config.clone(), name.clone());
    let folder = local::folder(&config.root, &name);
    let remove =
        move |_: &_| local::remove(&config.root, &config.pods(), &of, Duration::from_secs(options.keep));
    match blocking::call(&folder, "provisioner", Duration::MAX, remove).await {
        Ok(Ok(())) => text(StatusCode::OK, ""),
        Ok(Err(RemoveError::InUse(pod))) => {
            text(StatusCode::CONFLICT, format!("local volume \"{name}\" is used by the pod with uid {pod}"))
        }
        Ok(Err(RemoveError::Disk(error))) => failed(&name, &error),
        Ok(Err(RemoveError::Failed(error))) => failed(&name, &error),
        Err(error) => failed(&name, &error),
    }
}

fn failed(name: &str, error: &dyn std::error::Error) -> Response {
    let message = format!("cannot remove local volume \"{name}\": {error}");
    tracing::warn!("{message}");
    text(StatusCode::INTERNAL_SERVER_ERROR, message)
}

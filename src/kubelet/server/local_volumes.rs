//! `DELETE /local-volumes/NAME`: removes a volume's directory on behalf of the `trireme.io/local` provisioner.
//! `GET` says whether the directory exists.

use std::time::Duration;

use axum::{
    extract::{Path, State},
    http::StatusCode,
    response::Response,
};

use super::app::{Shared, text};
use crate::{
    Error,
    os::blocking,
    volume::local::{self, RemoveError},
};

pub(super) async fn check(State(app): Shared, Path(name): Path<String>) -> Response {
    if !local::is_name(&name) {
        return invalid_name(&name);
    }
    let root = app.context.config.root.clone();
    let folder = local::folder(&root, &name);
    let checked =
        blocking::call(&folder, "check", blocking::TIMEOUT, move |_| local::check(&root, &name)).await;
    match checked.map_err(Error::file("reach", &folder)).and_then(|checked| checked) {
        Ok(()) => text(StatusCode::OK, ""),
        Err(Error::Volume(missing)) => text(StatusCode::NOT_FOUND, missing),
        Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, error.chain()),
    }
}

fn invalid_name(name: &str) -> Response {
    text(StatusCode::BAD_REQUEST, format!("\"{name}\" is not the name of a volume"))
}

pub(super) async fn remove(State(app): Shared, Path(name): Path<String>) -> Response {
    if !local::is_name(&name) {
        return invalid_name(&name);
    }
    let (config, of) = (app.context.config.clone(), name.clone());
    let folder = local::folder(&config.root, &name);
    let remove = move |_: &_| local::remove(&config.root, &config.pods(), &of);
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

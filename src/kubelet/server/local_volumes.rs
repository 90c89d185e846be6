//! `DELETE /local-volumes/NAME`: removes a volume's directory on behalf of the `trireme.io/local` provisioner.

use std::time::Duration;

use axum::{
    extract::{Path, State},
    http::StatusCode,
    response::Response,
};

use super::app::{Shared, text};
use crate::{
    os::blocking,
    volume::local::{self, RemoveError},
};

pub(super) async fn remove(State(app): Shared, Path(name): Path<String>) -> Response {
    if !local::is_name(&name) {
        return text(StatusCode::BAD_REQUEST, format!("\"{name}\" is not the name of a volume"));
    }
    let (config, of) = (app.context.config.clone(), name.clone());
    let folder = local::folder(&config.root, &name);
    let remove = move |_: &_| local::remove(&config.root, &config.pods(), &of);
    match blocking::call(&folder, "provisioner", Duration::MAX, remove).await {
        Ok(Ok(())) => text(StatusCode::OK, ""),
        Ok(Err(RemoveError::InUse(pod))) => {
            text(StatusCode::CONFLICT, format!("local volume \"{name}\" is used by the pod with uid {pod}"))
        }
        Ok(Err(RemoveError::Failed(error))) => failed(&name, &error),
        Err(error) => failed(&name, &error),
    }
}

fn failed(name: &str, error: &dyn std::error::Error) -> Response {
    let message = format!("cannot remove local volume \"{name}\": {error}");
    tracing::warn!("{message}");
    text(StatusCode::INTERNAL_SERVER_ERROR, message)
}

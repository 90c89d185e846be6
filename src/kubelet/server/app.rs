//! The state and the request helpers that all handlers share.

use std::sync::Arc;

use axum::{
    extract::{Path, Query, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};

use super::disks::Disks;
use crate::{
    context::Context,
    manager::Manager,
    pod::{driver::Snapshot, view::Instance},
};

/// The state that handlers share.
pub(super) struct App {
    pub(super) context: Arc<Context>,
    pub(super) manager: Arc<Manager>,
    pub(super) disks: Disks,
}

pub(super) type Shared = State<Arc<App>>;

pub(super) type Named = Path<(String, String, String)>;

pub(super) type Pairs = Query<Vec<(String, String)>>;

/// A plain text response.
pub(super) fn text(status: StatusCode, message: impl Into<String>) -> Response {
    (status, [(header::CONTENT_TYPE, "text/plain; charset=utf-8")], message.into()).into_response()
}

/// The newest instance of a container, or a 404 response.
pub(super) fn instance(
    app: &App,
    namespace: &str,
    pod: &str,
    container: &str,
) -> Result<(Snapshot, Instance), Box<Response>> {
    let Some(found) = app.manager.find(namespace, pod) else {
        return Err(Box::new(text(StatusCode::NOT_FOUND, format!("pod \"{pod}\" not found"))));
    };
    match found.view.newest(container).cloned() {
        Some(instance) => Ok((found, instance)),
        None => Err(Box::new(text(
            StatusCode::NOT_FOUND,
            format!("container {container} not found in pod {pod}_{namespace}"),
        ))),
    }
}

pub(super) fn value<'a>(pairs: &'a [(String, String)], name: &str) -> Option<&'a str> {
    pairs.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
}

pub(super) fn flag(pairs: &[(String, String)], name: &str) -> bool {
    value(pairs, name).is_some_and(|value| value == "true" || value == "1")
}

//! The state and the request helpers that all handlers share.

use std::sync::Arc;

use axum::{
    extract::{Path, Query, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};

use super::disks::Disks;
use crate::{context::Context, manager::Manager};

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

pub(super) fn value<'a>(pairs: &'a [(String, String)], name: &str) -> Option<&'a str> {
    pairs.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
}

pub(super) fn flag(pairs: &[(String, String)], name: &str) -> bool {
    value(pairs, name).is_some_and(|value| value != "0" && !value.eq_ignore_ascii_case("false"))
}

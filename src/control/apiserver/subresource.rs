//! The table of subresources that need their own handler. `status`, `approval`, `finalize`, and a pod's
//! `resize` and `ephemeralcontainers` are plain updates and use the ordinary verbs.
//!
//! A `Handler` handler gets the unparsed request after authentication and authorization, and writes the whole
//! response. It calls admission itself where upstream does.

mod binding;
mod call;
mod connect;
mod eviction;
mod review;
pub(crate) mod scale;
mod token;

use crate::protocol::request::RequestInfo;
use api::catalog::Resource;
use call::{Handler, Row, answers, row};

/// The subresources that take an object. `token`, `review` and `connect` have their own `ROWS`; see
/// [`TABLES`].
const ROWS: &[Row] = &[
    row("", "bindings", "", answers!(binding::run)),
    row("", "pods", "binding", answers!(binding::run)),
    row("", "pods", "eviction", answers!(eviction::run)),
    row("apps", "deployments", "scale", SCALE),
    row("apps", "replicasets", "scale", SCALE),
    row("apps", "statefulsets", "scale", SCALE),
    row("", "replicationcontrollers", "scale", SCALE),
];

const SCALE: Handler = answers!(scale::run);

const TABLES: &[&[Row]] = &[ROWS, token::ROWS, review::ROWS, connect::ROWS];

/// The handler of a request, if its subresource has one.
pub(crate) fn handler(info: &RequestInfo, resource: &Resource) -> Option<Handler> {
    if resource.custom {
        return (info.subresource == "scale").then_some(SCALE);
    }
    let fits = |row: &&Row| {
        row.resource == info.resource && row.subresource == info.subresource && row.group == info.group
    };
    TABLES.iter().copied().flatten().find(fits).map(|row| row.handler)
}

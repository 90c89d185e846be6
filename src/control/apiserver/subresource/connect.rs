//! Subresources that connect to a node, pod or Service: logs, exec, attach, port-forward and `proxy`.

mod admit;
mod options;
mod pod;
mod proxy;

use super::call::{Row, answer, row};
use crate::{
    protocol::{request::RequestInfo, warnings::Warnings},
    server::Server,
    user::UserInfo,
};
use axum::{extract::Request, response::Response};
use futures::future::BoxFuture;
use std::sync::Arc;

/// The handlers, for the table of subresources.
pub(crate) const ROWS: &[Row] = &[
    row("", "pods", "log", log),
    row("", "pods", "exec", connect),
    row("", "pods", "attach", connect),
    row("", "pods", "portforward", connect),
    row("", "pods", "proxy", connect),
    row("", "services", "proxy", connect),
    row("", "nodes", "proxy", connect),
];

fn log(s: Arc<Server>, _: Arc<UserInfo>, i: Arc<RequestInfo>, r: Request) -> BoxFuture<'static, Response> {
    Box::pin(async move { answer(Box::pin(pod::log(s, i, r))).await })
}

/// Answers a CONNECT, with the warnings of admission.
fn connect(
    s: Arc<Server>,
    u: Arc<UserInfo>,
    i: Arc<RequestInfo>,
    r: Request,
) -> BoxFuture<'static, Response> {
    Box::pin(async move {
        let warnings = Warnings::default();
        let mut response = if i.subresource == "proxy" {
            answer(Box::pin(proxy::proxy(s, u, i, r, &warnings))).await
        } else {
            answer(Box::pin(pod::stream(s, u, i, r, &warnings))).await
        };
        warnings.send(response.headers_mut());
        response
    })
}

//! Requests that are forwarded to a node, pod or Service: logs, exec, attach, port-forward and `proxy`.
//! Upgraded connections (SPDY/3.1, WebSocket up to v4.channel.k8s.io) are relayed as bytes; `websocket`
//! translates the protocols that kubelets do not support.
//!
//! Invariants:
//! - The client's credentials are never forwarded.
//! - A kubelet must prove with its certificate that it belongs to the node.
//! - Nothing is sent to loopback or link-local addresses, except to a webhook URL on loopback.
//! - An upgrade that gets any response but 101 closes the connection.

mod address;
pub(crate) mod callback;
mod dial;
mod forward;
mod kubelet;
mod links;
mod options;
mod pod;
mod proxy;
mod spdy;
mod websocket;

use crate::{
    admission::{Operation, Record},
    authn::UserInfo,
    protocol::request::RequestInfo,
    server::Server,
    subresource::{Row, answer, row},
    verbs::Scope,
    webhook::Endpoint,
};
use api::{Object, Resource};
use axum::{extract::Request, response::Response};
use futures::future::BoxFuture;
use http::HeaderMap;
use rustls::ClientConfig;
use std::sync::Arc;

pub(crate) use dial::Io;
pub(crate) use kubelet::usage;

/// The tunnel handlers, for the table of subresources.
pub(crate) const ROWS: &[Row] = &[
    row("", "pods", "log", log),
    row("", "pods", "exec", stream),
    row("", "pods", "attach", stream),
    row("", "pods", "portforward", stream),
    row("", "pods", "proxy", proxied),
    row("", "services", "proxy", proxied),
    row("", "nodes", "proxy", proxied),
];

fn log(s: Arc<Server>, u: Arc<UserInfo>, i: Arc<RequestInfo>, r: Request) -> BoxFuture<'static, Response> {
    Box::pin(async move { answer(Box::pin(pod::log(s, u, i, r))).await })
}

fn stream(s: Arc<Server>, u: Arc<UserInfo>, i: Arc<RequestInfo>, r: Request) -> BoxFuture<'static, Response> {
    Box::pin(async move { answer(Box::pin(pod::stream(s, u, i, r))).await })
}

fn proxied(
    s: Arc<Server>,
    u: Arc<UserInfo>,
    i: Arc<RequestInfo>,
    r: Request,
) -> BoxFuture<'static, Response> {
    Box::pin(async move { answer(Box::pin(proxy::proxy(s, u, i, r))).await })
}

/// An extension API server behind a Service.
pub(crate) struct Behind<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    /// The Service's port.
    pub(crate) port: &'a str,
    pub(crate) tls: Arc<ClientConfig>,
    /// Headers to add; those with the client's credentials are removed.
    pub(crate) headers: HeaderMap,
}

/// Proxies a request to a ready endpoint of a Service, whose certificate must be valid for `NAME.NAMESPACE.svc`.
pub(crate) async fn forward_to_service(
    server: &Server,
    behind: Behind<'_>,
    path: &str,
    request: Request,
) -> api::Result<Response> {
    let Behind { namespace, name, port, tls, headers } = behind;
    let endpoint = proxy::service(server, namespace, &address::Name { https: true, name, port })?;
    let target = dial::Target {
        tls: Some(tls),
        server_name: Some(format!("{name}.{namespace}.svc")),
        headers,
        ..endpoint
    };
    forward::forward(&target, path, request, server.stopping()).await
}

/// Runs admission for a CONNECT operation, as upstream does.
async fn admit(server: &Server, user: &UserInfo, info: &RequestInfo) -> api::Result<()> {
    let resource = server.resource(&info.group, &info.resource);
    let (mut options, record) = (options(&resource, info), Record::new(&info.trail));
    let scope = Scope {
        user: Some(user),
        subresource: &info.subresource,
        record: Some(&record),
        ..Scope::server(server, &resource, &info.namespace)
    };
    scope.admit(Operation::Connect, &info.name, Some(&mut options), None).await?;
    scope.permit(Operation::Connect, &info.name, Some(&mut options), None).await
}

/// The options of a connect request as an object: `PodExecOptions` and the like.
fn options(resource: &Resource, info: &RequestInfo) -> Object {
    let kind = resource.subresource(&info.subresource).map(|sub| sub.gvk.clone()).unwrap_or_default();
    let mut options = Object::new(&kind.api_version(), &kind.kind);
    for flag in ["stdin", "stdout", "stderr", "tty"].into_iter().filter(|flag| info.query.flag(flag)) {
        options.set(flag, true);
    }
    for text in ["container", "path"] {
        if let Some(value) = info.query.get(text) {
            options.set(text, value);
        }
    }
    let (command, ports) = (info.query.all("command"), info.query.all("ports"));
    if !command.is_empty() {
        options.set("command", command.to_vec());
    }
    if !ports.is_empty() {
        let ports = ports.iter().flat_map(|list| list.split(','));
        options.set("ports", ports.filter_map(|port| port.parse::<u16>().ok()).collect::<Vec<_>>());
    }
    options
}

/// Connects to the host of a webhook's URL, or to a ready endpoint of its Service.
pub(crate) async fn to_webhook(server: &Server, endpoint: &Endpoint) -> Result<Box<dyn Io>, String> {
    let Some((namespace, name)) = &endpoint.service else {
        let (host, port) = (endpoint.host.clone(), endpoint.port);
        let target = dial::Target { host, port, loopback: true, ..Default::default() };
        return target.dial().await;
    };
    let port = endpoint.port.to_string();
    let target = proxy::service(server, namespace, &address::Name { https: false, name, port: &port });
    target.map_err(|status| status.message().to_owned())?.dial().await
}

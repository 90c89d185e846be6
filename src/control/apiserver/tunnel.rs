//! Connections to nodes, pods, Services and webhooks, and the forwarding of requests over them.
//! Upgraded connections (SPDY/3.1, WebSocket up to v4.channel.k8s.io) are relayed as bytes; `websocket`
//! translates the protocols that kubelets do not support.
//!
//! Invariants:
//! - The client's credentials are never forwarded.
//! - A kubelet must prove with its certificate that it belongs to the node.
//! - Nothing is sent to loopback or link-local addresses, except to a webhook URL on loopback.
//! - An upgrade that gets any response but 101 closes the connection.

pub(crate) mod address;
pub(crate) mod callback;
pub(crate) mod dial;
pub(crate) mod forward;
pub(crate) mod links;
pub(crate) mod service;
mod spdy;
pub(crate) mod websocket;

use crate::{
    server::Server,
    webhook::{Endpoint, Route},
};
use axum::{extract::Request, response::Response};
use http::HeaderMap;
use rustls::ClientConfig;
use std::sync::Arc;

/// An extension API server behind a Service.
pub(crate) struct ServiceBackend<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    /// The Service's port.
    pub(crate) port: &'a str,
    pub(crate) tls: Arc<ClientConfig>,
    /// Headers to add; those with the client's credentials are removed.
    pub(crate) headers: HeaderMap,
}

/// Proxies a request to the server behind a Service, whose certificate must be valid for `NAME.NAMESPACE.svc`.
pub(crate) async fn forward_to_service(
    server: &Server,
    backend: ServiceBackend<'_>,
    path: &str,
    request: Request,
) -> Result<Response, service::Error> {
    let ServiceBackend { namespace, name, port, tls, headers } = backend;
    let endpoint = service::backend(server, namespace, &address::Name { https: true, name, port })?;
    let target = dial::Target {
        tls: Some(tls),
        server_name: Some(format!("{name}.{namespace}.svc")),
        headers,
        ..endpoint
    };
    Ok(forward::forward(&target, path, request, server.stopping()).await?)
}

/// The route to the host of a webhook's URL, or to a server behind its Service.
pub(crate) fn to_webhook(server: &Server, endpoint: &Endpoint) -> Result<Route, String> {
    let target = webhook_target(server, endpoint)?;
    Ok(Route { address: target.authority(), connecting: Box::pin(async move { target.dial().await }) })
}

fn webhook_target(server: &Server, endpoint: &Endpoint) -> Result<dial::Target, String> {
    let Some((namespace, name)) = &endpoint.service else {
        let (host, port) = (endpoint.host.clone(), endpoint.port);
        return Ok(dial::Target { host, port, loopback: true, ..Default::default() });
    };
    let port = endpoint.port.to_string();
    let target = service::backend(server, namespace, &address::Name { https: false, name, port: &port });
    target.map_err(|error| api::Status::from(error).message().to_owned())
}

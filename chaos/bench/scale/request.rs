//! Sends API requests, given as a path and a JSON body, over HTTP/2 as client-go does.

use std::path::Path;

use http::{Method, Request};
use http_body_util::BodyExt;
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use kube::client::{Body, ConfigExt};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use serde_json::Value;
use tower::Layer;

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A client with a connection of its own.
pub(crate) async fn connect(kubeconfig: &Path) -> Result<Client> {
    let config =
        Config::from_custom_kubeconfig(Kubeconfig::read_from(kubeconfig)?, &KubeConfigOptions::default())
            .await?;
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    let tls = config.rustls_https_connector_with_connector(tcp)?;
    let http = legacy::Client::builder(TokioExecutor::new()).http2_only(true).build(tls);
    Ok(Client::new(config.base_uri_layer().layer(http), "default"))
}

pub(crate) fn get(path: &str) -> Result<Request<Vec<u8>>> {
    Ok(Request::get(path).body(Vec::new())?)
}

pub(crate) async fn read(client: &Client, path: &str) -> Result<Value> {
    Ok(client.request(get(path)?).await?)
}

/// Sends a JSON body. A PATCH is sent as a merge patch.
pub(crate) async fn send(client: &Client, method: Method, path: &str, body: &Value) -> Result<()> {
    let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let request = Request::builder().method(method).uri(path).header("Content-Type", kind);
    client.request_text(request.body(serde_json::to_vec(body)?)?).await?;
    Ok(())
}

/// Opens a watch.
pub(crate) async fn watch(client: &Client, path: &str) -> Result<Body> {
    let answer = client.send(get(path)?.map(Body::from)).await?;
    match answer.status().as_u16() {
        200 => Ok(answer.into_body()),
        code => Err(format!("a watch was answered with {code}").into()),
    }
}

/// Waits for the single pending event. Copies nothing, because the client's work is part of the measured time.
pub(crate) async fn event(watch: &mut Body) -> Result<()> {
    while let Some(frame) = watch.frame().await {
        if frame?.data_ref().is_some_and(|data| data.ends_with(b"\n")) {
            return Ok(());
        }
    }
    Err("a watch has ended".into())
}

/// Reads an answer to its end and returns its size; `None` for 429.
pub(crate) async fn download(client: &Client, request: Request<Vec<u8>>) -> Result<Option<usize>> {
    let mut answer = client.send(request.map(Body::from)).await?;
    let mut bytes = 0;
    while let Some(frame) = answer.body_mut().frame().await {
        bytes += frame?.data_ref().map_or(0, |data| data.len());
    }
    match answer.status().as_u16() {
        200 => Ok(Some(bytes)),
        429 => Ok(None),
        code => Err(format!("a list was answered with {code}").into()),
    }
}

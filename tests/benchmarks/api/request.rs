//! Sends API requests over HTTP/2 with a client certificate, as client-go does.

use std::path::Path;
use std::time::{Duration, Instant};

use http::{Method, Request};
use http_body_util::BodyExt;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use kube::client::{Body, ConfigExt};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use serde_json::Value;
use tower::Layer;

use crate::cluster::MASTERS;

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub(crate) const JSON: &str = "application/json";
pub(crate) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
/// Number of concurrent requests on one connection. Kubernetes allows 100.
const STREAMS_PER_CONNECTION: usize = 50;
/// Time limit of every wait.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A client with a connection of its own.
pub(crate) async fn connect(kubeconfig: &Path) -> Result<Client> {
    let config =
        Config::from_custom_kubeconfig(Kubeconfig::read_from(kubeconfig)?, &KubeConfigOptions::default())
            .await?;
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    let mut tls = config.rustls_client_config()?;
    tls.alpn_protocols = vec![b"h2".into()];
    let connector = HttpsConnector::from((tcp, tls));
    let http = legacy::Client::builder(TokioExecutor::new()).http2_only(true).build(connector);
    Ok(Client::new(config.base_uri_layer().layer(http), "default"))
}

/// Enough open connections for this many concurrent requests, and as many to each master as to the others.
pub(crate) async fn connections(kubeconfig: &Path, requests: usize) -> Result<Vec<Client>> {
    let mut all = Vec::new();
    // The relay takes the masters in turn.
    while all.len() < requests.div_ceil(STREAMS_PER_CONNECTION).next_multiple_of(MASTERS.into()) {
        let client = connect(kubeconfig).await?;
        download(&client, get("/version", JSON)?).await?;
        all.push(client);
    }
    Ok(all)
}

/// One client for each of `requests` concurrent requests.
pub(crate) async fn clients(kubeconfig: &Path, requests: usize) -> Result<Vec<Client>> {
    Ok(connections(kubeconfig, requests).await?.into_iter().cycle().take(requests).collect())
}

/// Polls until a condition holds.
pub(crate) async fn until(what: &str, mut holds: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !holds().await? {
        if begun.elapsed() > WAIT_TIMEOUT {
            return Err(format!("timed out waiting for {what}").into());
        }
        tokio::time::sleep(POLL_INTERVAL.max(begun.elapsed().min(Duration::from_secs(10)) / 50)).await;
    }
    Ok(())
}

pub(crate) fn get(path: &str, accept: &str) -> Result<Request<Vec<u8>>> {
    Ok(Request::get(path).header("Accept", accept).body(Vec::new())?)
}

/// A request with a JSON body. A PATCH is a merge patch.
pub(crate) fn write(method: Method, path: &str, body: &Value) -> Result<Request<Vec<u8>>> {
    let kind = if method == Method::PATCH { "application/merge-patch+json" } else { JSON };
    Ok(Request::builder()
        .method(method)
        .uri(path)
        .header("Content-Type", kind)
        .body(serde_json::to_vec(body)?)?)
}

pub(crate) async fn post(client: &Client, path: &str, body: &Value) -> Result<()> {
    download(client, write(Method::POST, path, body)?).await
}

pub(crate) async fn read(client: &Client, path: &str) -> Result<Value> {
    Ok(client.request(get(path, JSON)?).await?)
}

/// Sends a request and returns the body of its response. Fails unless the request succeeds.
pub(crate) async fn open(client: &Client, request: Request<Vec<u8>>) -> Result<Body> {
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let (head, body) = client.send(request.map(Body::from)).await?.into_parts();
    if head.status.is_success() {
        return Ok(body);
    }
    let text = body.collect_bytes().await?;
    Err(format!("{method} {uri}: {}: {}", head.status, String::from_utf8_lossy(&text)).into())
}

/// Reads a response to its end. Copies nothing, because the client's work is part of the measured time.
pub(crate) async fn download(client: &Client, request: Request<Vec<u8>>) -> Result<()> {
    let mut body = open(client, request).await?;
    while let Some(frame) = body.frame().await {
        frame?;
    }
    Ok(())
}

/// Waits for the next events of a watch in JSON, and returns their number.
pub(crate) async fn events(watch: &mut Body) -> Result<usize> {
    let frame = watch.frame().await.ok_or("a watch has ended")??;
    Ok(frame.data_ref().map_or(0, |data| data.iter().filter(|byte| **byte == b'\n').count()))
}

/// Creates a namespace with the service account that pods need, and returns its path.
pub(crate) async fn namespace(client: &Client, name: &str) -> Result<String> {
    let path = format!("/api/v1/namespaces/{name}");
    post(client, "/api/v1/namespaces", &serde_json::json!({"metadata": {"name": name}})).await?;
    // A controller manager may have created the account first.
    let account = serde_json::json!({"metadata": {"name": "default"}});
    if post(client, &format!("{path}/serviceaccounts"), &account).await.is_err() {
        read(client, &format!("{path}/serviceaccounts/default")).await?;
    }
    Ok(path)
}

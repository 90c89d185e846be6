//! The kubelet's HTTPS API on port 10250, and `/healthz` over plain HTTP on loopback.
//!
//! Every HTTPS request is authenticated and authorized by `access` before it reaches a handler.

mod access;
mod app;
mod container_logs;
mod disks;
mod metrics;
pub(crate) mod pod_resources;
mod stats;
mod stream;
mod system_logs;
mod usage;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Json, Router,
    extract::{Request, State},
    http::StatusCode,
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{any, get, post},
};
use client::Client;
use serde_json::json;
use serve::health::{self, Checks};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use meta::network::bracketed;

use crate::{Error, context::Context, error::Result, manager::Manager, node::certificates};

use app::{App, Shared, text};
pub use metrics::{container_metrics, resource_metrics};

fn serve_error(source: impl Into<Box<dyn std::error::Error + Send + Sync>>, address: &str) -> Error {
    Error::Serve { address: address.to_owned(), source: source.into() }
}

/// `/healthz`: fails when restarting the kubelet could help.
fn checks(context: &Arc<Context>) -> Arc<Checks> {
    let pods = context.clone();
    let runtime = context.clone();
    let checks = Checks::new()
        .live("syncloop", move || pods.health.sync_loop(Instant::now()))
        .live("runtime", move || runtime.health.runtime(Instant::now()));
    Arc::new(checks)
}

/// Serves until `stop`.
pub(crate) async fn run(
    context: &Arc<Context>,
    client: &Client,
    manager: &Arc<Manager>,
    stop: &CancellationToken,
) -> Result<()> {
    let config = &context.config;
    let (host, port) = &config.server.healthz;
    let checks = checks(context);
    let checking = async {
        if *port == 0 {
            return stop.cancelled().await;
        }
        match TcpListener::bind((host.as_str(), *port)).await {
            Ok(listener) => drop(serve::http(listener, health::router(checks.clone()), stop.clone()).await),
            Err(error) => {
                tracing::warn!(%error, port, "cannot serve /healthz");
                stop.cancelled().await;
            }
        }
    };
    let first = CancellationToken::new();
    let serving = config.clone();
    let mut names: Vec<String> = vec![config.node.clone()];
    names.extend(context.host.ips.iter().cloned());
    let renewing = async {
        if !config.server.is_enabled {
            return stop.cancelled().await;
        }
        if config.server.tls.is_some() {
            first.cancel();
            return stop.cancelled().await;
        }
        certificates::rotate_serving(serving, client.kube(), names, first.clone()).await;
    };
    tokio::select! {
        ((), ()) = async { tokio::join!(checking, renewing) } => Ok(()),
        result = https(context, client, manager, checks.clone(), &first, stop) => result,
    }
}

async fn https(
    context: &Arc<Context>,
    client: &Client,
    manager: &Arc<Manager>,
    checks: Arc<Checks>,
    first: &CancellationToken,
    stop: &CancellationToken,
) -> Result<()> {
    if stop.run_until_cancelled(first.cancelled()).await.is_none() {
        return Ok(());
    }
    let config = &context.config;
    let address = format!("{}:{}", bracketed(&config.server.address), config.server.port);
    let file = certificates::serving_file(config);
    let (cert, key) = config.server.tls.clone().unwrap_or((file.clone(), file));
    let mut tls = serve::ServerTls::new(cert, key);
    tls.client_ca_files = config.server.client_ca.iter().cloned().collect();
    tls.alpn = vec!["http/1.1"];
    let tls = serve::Tls::restricted(tls, config.server.tls_restrictions.clone());
    let tls = tls.map_err(|error| serve_error(error, &address))?;
    let listener = TcpListener::bind(&address).await.map_err(|error| serve_error(error, &address))?;
    let access = access::Access::new(client.kube(), config);
    let disks = disks::Disks::default();
    let app = Arc::new(App { context: context.clone(), manager: manager.clone(), disks });
    let serving = serve::https(
        listener,
        tls,
        router(app.clone(), access, checks),
        stop.clone(),
        Duration::from_secs(1),
    );
    tokio::select! {
        served = Box::pin(serving) => served.map_err(|error| serve_error(error, &address)),
        never = app.disks.run(context, manager) => match never {},
    }
}

fn router(app: Arc<App>, access: access::Access, checks: Arc<Checks>) -> Router {
    let mut debugging = Router::new()
        .route("/containerLogs/{namespace}/{pod}/{container}", get(container_logs::serve))
        .route("/exec/{namespace}/{pod}/{container}", any(stream::exec))
        .route("/attach/{namespace}/{pod}/{container}", any(stream::attach))
        .route("/portForward/{namespace}/{pod}", any(stream::port_forward));
    if app.context.config.server.system_logs {
        debugging = ["/logs", "/logs/", "/logs/{*path}"]
            .into_iter()
            .fold(debugging, |all, path| all.route(path, get(system_logs::serve)));
    }
    if app.context.config.server.debugging_handlers {
        debugging = debugging.route("/configz", get(configz));
    } else {
        let refuse = async |_: Request, _: Next| {
            text(StatusCode::METHOD_NOT_ALLOWED, "Debug endpoints are disabled.\n")
        };
        debugging = debugging.route_layer(middleware::from_fn(refuse));
    }
    let space = app.context.config.volume_space();
    let access = Arc::new(access);
    let for_peers = volume_node::peer_router(space.clone())
        .route_layer(middleware::from_fn_with_state(access.clone(), access::check_peer));
    let for_users = debugging
        .route("/pods", get(pods))
        .route("/pods/", get(pods))
        .route("/metrics", get(metrics::kubelet_metrics))
        .route("/metrics/cadvisor", get(metrics::cadvisor))
        .route("/metrics/probes", get(metrics::probes))
        .route("/metrics/resource", get(metrics::resource))
        .route("/stats/summary", get(stats::summary))
        .route("/pings", post(pings))
        .with_state(app)
        .merge(volume_node::router(space))
        .merge(health::slis_router(checks.clone()))
        .merge(health::router(checks))
        .layer(middleware::from_fn_with_state(access, access::check));
    for_peers.fallback_service(for_users)
}

/// Tests the network for `trireme doctor`.
async fn pings(Json(probes): Json<Vec<ping::Probe>>) -> Json<Vec<ping::Answers>> {
    Json(ping::send_all(&probes).await)
}

async fn pods(State(app): Shared) -> Response {
    let items: Vec<_> = app.manager.snapshots().into_iter().map(|one| (*one.pod).clone()).collect();
    Json(json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})).into_response()
}

/// The fields that the files and flags set, and the values in force of those that tools ask for.
async fn configz(State(app): Shared) -> Response {
    let config = &app.context.config;
    let mut fields = config.fields.clone();
    for (key, value) in [
        ("kind", json!("KubeletConfiguration")),
        ("apiVersion", json!("kubelet.config.k8s.io/v1beta1")),
        ("clusterDomain", json!(config.cluster_domain)),
        ("maxPods", json!(config.max_pods)),
        ("port", json!(config.server.port)),
        ("nodeLeaseDurationSeconds", json!(config.lease_seconds)),
        ("containerRuntimeEndpoint", json!(config.runtime_endpoint)),
        ("reserved", json!(config.reserved)),
    ] {
        fields[key] = value;
    }
    Json(json!({"kubeletconfig": fields})).into_response()
}

//! Cluster DNS: resolves the names of Services, pods and nodes, and forwards other queries to upstream resolvers.
//!
//! ```text
//! informers ─► Index ─► answer(index, question) ─► UDP and TCP      external names ─► cache ─► upstream resolvers
//! ```
//!
//! Invariants: answers reflect the last state received from the API server, even while it is unreachable.

mod answer;
mod cache;
mod flags;
mod forward;
mod index;
mod metrics;
mod nodes;
mod records;
mod server;
mod tcp;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use client::{Change, Informer, NamespacedName, Store, SyncState};
use hickory_server::Server;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use kube::runtime::watcher;
use parking_lot::RwLock;
use platform::tasks::vital;
use prometheus_client::registry::Registry;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use crate::answer::{Answer, Question, answer, authority};
pub use crate::flags::{Config, Flags};
pub use crate::index::Index;

/// Why the DNS server failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag is invalid.
    #[error("{what}")]
    Config {
        /// What is wrong.
        what: String,
    },
    /// A resolv.conf file cannot be read.
    #[error("cannot read resolvers from {}: check --forward", path.display())]
    Resolvers {
        /// The file.
        path: PathBuf,
        /// The operating system's reason.
        source: std::io::Error,
    },
    /// A port cannot be bound.
    #[error("cannot listen on {address}: is another server running there, and may this user use the port?")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The operating system's reason.
        source: std::io::Error,
    },
    /// The task that receives queries has ended.
    #[error("stopped answering queries over UDP")]
    Stopped {
        /// The library's reason.
        source: Option<std::io::Error>,
    },
    /// The API client cannot be created.
    #[error("cannot use the API server")]
    Client {
        /// The reason.
        source: client::Error,
    },
}

/// Runs the DNS server until `stop` is cancelled, and then for the `--lameduck` period.
pub async fn run(flags: Flags, stop: CancellationToken) -> Result<(), Error> {
    let config = Config::new(flags)?;
    let client = match &config.kubeconfig {
        Some(path) => client::connect(path, "dns").await,
        None => client::in_cluster("dns"),
    };
    let client = client.map_err(|source| Error::Client { source })?;
    let mut registry = serve::metrics::registry();
    let handler = server::Handler {
        index: Arc::default(),
        synced: Arc::default(),
        domain: config.domain.as_str().into(),
        forward: Arc::new(forward::Forwarder::new(
            &config.forward,
            cache::Cache::new(config.cache_max_ttl, &mut registry),
        )),
        metrics: server::Metrics::new(&mut registry),
    };
    let mut tasks = JoinSet::new();
    serve_health_and_metrics(&config, &handler.synced, &stop, registry, &mut tasks).await?;
    let mut server = Server::new(handler.clone());
    let failed = |source| Error::Listen { address: config.listen, source };
    server.register_socket(UdpSocket::bind(config.listen).await.map_err(failed)?);
    tasks.spawn(vital(tcp::serve(platform::listen(config.listen).await.map_err(failed)?, handler.clone())));
    tracing::info!(address = %config.listen, domain = config.domain, "serving DNS");
    start_informers(&client, &handler, &mut tasks);
    if let Some(ended) = stop.run_until_cancelled(server.block_until_done()).await {
        return Err(Error::Stopped { source: ended.err().map(std::io::Error::other) });
    }
    tokio::time::sleep(config.lameduck).await;
    if let Err(error) = server.shutdown_gracefully().await {
        tracing::debug!(%error, "a connection ended with an error");
    }
    tasks.shutdown().await;
    Ok(())
}

fn start_informers(client: &client::Client, handler: &server::Handler, tasks: &mut JoinSet<()>) {
    let index = handler.index.clone();
    let all = watcher::Config::default;
    let services = Informer::start(Api::all(client.kube()), all(), tasks, move |change: Change<Service>| {
        let name = NamespacedName::of(&**change.latest());
        write(&index, |index| index.service(&name.namespace, &name.name, change.new));
    });
    let index = handler.index.clone();
    let slices =
        Informer::start(Api::all(client.kube()), all(), tasks, move |change: Change<EndpointSlice>| {
            write(&index, |index| index.slice(change.old.as_ref(), change.new.as_ref()));
        });
    let records = follow_records(client, handler.index.clone(), tasks);
    let nodes = CancellationToken::new();
    tasks.spawn(vital(nodes::follow(Api::all(client.kube()), handler.index.clone(), nodes.clone())));
    let synced = handler.synced.clone();
    tasks.spawn(async move {
        tokio::join!(services.synced(), slices.synced(), records.wait(), nodes.cancelled());
        synced.store(true, Ordering::Release);
        tracing::info!(services = services.len(), "synced Services");
    });
}

fn follow_records(client: &client::Client, index: Arc<RwLock<Index>>, tasks: &mut JoinSet<()>) -> SyncState {
    let take = move |change: Change<ConfigMap>| {
        let (records, errors) =
            records::Records::parse(&change.new.and_then(|map| map.data.clone()).unwrap_or_default());
        errors.iter().for_each(|error| tracing::warn!("the ConfigMap kube-dns: {error}"));
        index.write().records = records;
    };
    let maps = Api::namespaced(client.kube(), "kube-system");
    let only = watcher::Config::default().fields("metadata.name=kube-dns");
    client::inform(Store::<ConfigMap>::default(), maps, only, tasks, take).optional()
}

fn write(index: &Arc<RwLock<Index>>, change: impl FnOnce(&mut Index)) {
    change(&mut index.write());
}

async fn serve_health_and_metrics(
    config: &Config,
    synced: &Arc<AtomicBool>,
    stop: &CancellationToken,
    registry: Registry,
    tasks: &mut JoinSet<()>,
) -> Result<(), Error> {
    let synced = synced.clone();
    let stop = stop.clone();
    let is_ready = move || synced.load(Ordering::Acquire) && !stop.is_cancelled();
    let asked = is_ready.clone();
    let ready = move || {
        let answer =
            if asked() { (StatusCode::OK, "OK") } else { (StatusCode::SERVICE_UNAVAILABLE, "kubernetes") };
        std::future::ready(answer)
    };
    let known =
        move || if is_ready() { Ok(()) } else { Err("Services not synced yet, or shutting down".to_owned()) };
    // Serve both CoreDNS's health paths and the standard Kubernetes ones.
    let checks = serve::health::router(serve::health::Checks::new().ready("kubernetes", known));
    let health = Router::new().route("/health", get(|| std::future::ready("OK")));
    let servers = [
        (config.ports.health, health),
        (config.ports.ready, checks.route("/ready", get(ready))),
        (config.ports.metrics, serve::metrics::router(registry)),
    ];
    for (port, router) in servers.into_iter().filter(|(port, _)| *port != 0) {
        let address = SocketAddr::new(config.listen.ip(), port);
        let listener =
            TcpListener::bind(address).await.map_err(|source| Error::Listen { address, source })?;
        tasks.spawn(async move {
            if let Err(error) = vital(serve::http(listener, router, CancellationToken::new())).await {
                tracing::error!(error = &error as &dyn std::error::Error, "stopped serving");
            }
        });
    }
    Ok(())
}

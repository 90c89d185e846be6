//! The server's lifecycle: connect to the store, fill the caches, bootstrap, serve, and shut down gracefully.

use crate::{
    admission, aggregator,
    audit::{self, Auditor},
    authn::{self, Authenticator},
    authz::{self, Authorizer},
    background::{masters, policy_status},
    bootstrap, chain, crd,
    flags::{Config, Flags, Invalid, reload},
    server::Server,
    store::{self, Etcd, EtcdConfig, Kv},
    watchcache::WatchCache,
};
use etcd::InProcess;
use platform::tasks::{spawn_restarting, vital};
use serve::config_file::FileError;
use serve::{ServerTls, ShutdownPhases, Tls};
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// How long in-flight requests may continue after the server stops accepting connections.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between attempts to bootstrap.
const BOOTSTRAP_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Why the server failed to start or to keep serving.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag's value cannot be used.
    #[error("the API server's configuration cannot be used")]
    Config(#[from] Invalid),
    /// The port cannot be bound.
    #[error(
        "cannot listen on {address}: is the port taken by another process, or the address not of this host?"
    )]
    Listen {
        /// The bind address and port.
        address: SocketAddr,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The serving certificates or the listener failed.
    #[error("cannot serve HTTPS")]
    Serve(#[from] serve::Error),
    /// The keys or certificates for authentication are invalid.
    #[error("cannot set up authentication")]
    Authentication(#[from] authn::Error),
    /// The authorization configuration is invalid.
    #[error("cannot set up authorization")]
    Authorization(#[from] authz::Error),
    /// The configuration of admission plugins is invalid.
    #[error("cannot set up admission")]
    Admission(#[source] FileError),
    /// The audit policy or an audit backend is invalid.
    #[error("cannot set up the audit log")]
    Audit(#[from] audit::Error),
    /// The configuration of encryption at rest is invalid.
    #[error("cannot set up encryption at rest")]
    Encryption(#[from] FileError),
    /// The certificates or endpoints for the store are invalid.
    #[error("cannot set up the connection to the store")]
    Store(#[from] store::SetupError),
}

/// Runs an API server against the store in `--etcd-servers`, until `stop`. A store member that runs in this
/// process is reached through `in_process`.
///
/// # Errors
/// When the configuration, a file or the port cannot be used. An unreachable store is not an error: the
/// server waits for it.
pub async fn run(flags: Flags, in_process: InProcess, stop: CancellationToken) -> Result<(), Error> {
    let kv = connect(&flags, &flags.etcd_servers, in_process)?;
    run_on(flags, kv, stop).await
}

/// Creates a client for a store. It connects on first use.
fn connect(flags: &Flags, servers: &[String], in_process: InProcess) -> Result<Arc<dyn Kv>, Error> {
    let kv = Etcd::new(EtcdConfig {
        endpoints: servers.to_vec(),
        ca_file: flags.etcd_cafile.clone(),
        cert_file: flags.etcd_certfile.clone(),
        key_file: flags.etcd_keyfile.clone(),
        keep_alive: Some(flags.etcd_keepalive_interval),
        in_process,
    })?;
    Ok(Arc::new(kv))
}

/// Runs an API server on a given store, until `stop`.
///
/// # Errors
/// As [`run`].
pub async fn run_on(flags: Flags, kv: Arc<dyn Kv>, stop: CancellationToken) -> Result<(), Error> {
    let config = Config::try_from(flags)?;
    let address = SocketAddr::new(config.flags.bind_address, config.flags.secure_port);
    let (certificate, key) = config.certificate();
    let mut tls = ServerTls::new(certificate, key);
    tls.client_ca_files = client_cas(&config);
    let tls = Tls::server(tls)?;
    let listener = platform::listen(address).await.map_err(|source| Error::Listen { address, source })?;
    let stopping = stop.child_token();
    let events = Some(&config.event_servers).filter(|servers| !servers.is_empty());
    let events = events.map(|servers| connect(&config.flags, servers, InProcess::default())).transpose()?;
    let server = Server::new(config, kv, events, stopping)?;
    admission::config::install(&server).map_err(Error::Admission)?;
    let authenticator = Authenticator::new(server.config(), &server).await?;
    let issuers = authenticator.issuers().clone();
    let authorizer = Authorizer::new(&server).await?;
    let authorizers = authorizer.chain().clone();
    authenticator.install(&server);
    authorizer.install(&server);

    let served = CancellationToken::new();
    let mut tasks = JoinSet::new();
    let counts = server.metrics().audit.clone();
    if let Some(auditor) = Auditor::new(&server.config().flags.audit, counts, &mut tasks, &served).await? {
        server.set_auditor(auditor);
    }
    let [authentication, authorization, encryption] = server.metrics().files.clone();
    tasks.spawn(vital(reload::follow(issuers, authentication, served.clone())));
    tasks.spawn(vital(reload::follow(authorizers, authorization, served.clone())));
    if let Some(layer) = server.encryption() {
        tasks.spawn(vital(layer.clone().poll(served.clone())));
        if server.config().flags.encryption_provider_config_automatic_reload {
            tasks.spawn(vital(reload::follow(layer.clone(), encryption, served.clone())));
        }
    }
    for cache in server.caches() {
        let interval = server.config().flags.etcd_compaction_interval;
        spawn(&mut tasks, "watch cache", cache, &served, WatchCache::feed);
        spawn(&mut tasks, "compaction", cache, &served, move |cache, stop| compaction(cache, interval, stop));
    }
    spawn(&mut tasks, "custom resources", &server, &served, crd::run);
    spawn(&mut tasks, "policy status", &server, &served, policy_status::run);
    spawn(&mut tasks, "flow schema status", &server, &served, crate::flow::dangling::run);
    spawn(&mut tasks, "aggregator", &server, &served, aggregator::run);
    spawn(&mut tasks, "revocations", &server, &served, authn::revocation::run);
    spawn(&mut tasks, "bootstrap", &server, &stop, start);
    let accept = CancellationToken::new();
    let ends = ShutdownPhases { closing: server.stopping().clone(), closed: accept.clone() };
    let serving = serve::https(listener, tls, chain::Chain::new(server.clone()), ends, DRAIN_TIMEOUT);
    let shutdown = shut_down(&server, &stop, &accept);
    let (result, ()) = tokio::join!(serving, shutdown);
    served.cancel();
    while tasks.join_next().await.is_some() {}
    Ok(result?)
}

/// Spawns a loop that ends at `stop`, and is restarted after a panic.
fn spawn<T: Send + Sync + 'static, F: Future<Output = ()> + Send + 'static>(
    tasks: &mut JoinSet<()>,
    name: &'static str,
    state: &Arc<T>,
    stop: &CancellationToken,
    run: impl Fn(Arc<T>, CancellationToken) -> F + Send + 'static,
) {
    spawn_restarting(tasks, name, (state.clone(), stop.clone()), move |(state, stop)| run(state, stop));
}

/// The CAs that TLS accepts client certificates from: the cluster's and the front proxies'. The authenticator
/// later checks which of them signed a certificate.
fn client_cas(config: &Config) -> Vec<std::path::PathBuf> {
    let flags = &config.flags;
    [&flags.client_ca_file, &flags.requestheader_client_ca_file].into_iter().flatten().cloned().collect()
}

/// Bootstraps once the watch cache is filled, marks the server ready, then runs the endpoint reconciler.
async fn start(server: Arc<Server>, stop: CancellationToken) {
    if stop.run_until_cancelled(server.wait_for_sync()).await.is_none() {
        return;
    }
    loop {
        match stop.run_until_cancelled(bootstrap::reconcile(&server)).await {
            None => return,
            Some(Ok(())) => break,
            Some(Err(error)) => tracing::warn!(%error, "bootstrap is not finished, trying again"),
        }
        if stop.run_until_cancelled(tokio::time::sleep(BOOTSTRAP_RETRY_DELAY)).await.is_none() {
            return;
        }
    }
    server.started().cancel();
    tracing::info!("ready");
    masters::run(server, stop).await;
}

/// Compacts the store up to the revision that the cache had one interval ago, as upstream's API servers do.
async fn compaction(cache: Arc<WatchCache>, interval: Duration, stop: CancellationToken) {
    if interval.is_zero() {
        return;
    }
    let mut last = 0;
    while stop.run_until_cancelled(tokio::time::sleep(interval)).await.is_some() {
        let now = cache.applied();
        if last > 0
            && let Err(error) = cache.kv().compact(last).await
        {
            tracing::debug!(%error, revision = last, "compaction failed, perhaps already done by another server");
        }
        last = now;
    }
}

/// Waits for `stop`, fails `/readyz` for the shutdown delay so that load balancers notice, then stops
/// serving.
async fn shut_down(server: &Server, stop: &CancellationToken, accept: &CancellationToken) {
    stop.cancelled().await;
    server.stopping().cancel();
    tokio::time::sleep(server.config().flags.shutdown_delay_duration).await;
    server.draining().cancel();
    accept.cancel();
}

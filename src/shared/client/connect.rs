//! The API server client: a kube-rs client built from a kubeconfig, and a fenced copy for an elected leader.
//!
//! TCP keepalive detects a dead connection within seconds after a partition heals. Without it, an idle watch
//! could wait for minutes on a connection that the server has already dropped.

use crate::{
    Error, Leadership,
    pools::Pools,
    retry::{OutageLog, Retries},
};
use futures::{FutureExt, future::BoxFuture};
use http::{HeaderName, HeaderValue, header::USER_AGENT};
use hyper::body::Incoming;
use hyper_util::rt::TokioExecutor;
use kube::{
    client::ConfigExt,
    config::{Config, KubeConfigOptions, Kubeconfig, KubeconfigError},
};
use meta::epoch::EPOCH_HEADER;
use platform::net::{Connector, KeepAlive};
use rustls::crypto::CryptoProvider;
use std::{path::Path, sync::Arc, time::Duration};
use tower::{BoxError, ServiceBuilder, ServiceExt, retry::RetryLayer};

/// An unreachable host must be detected before a two-second Lease expires.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The kernel retransmits after 0.2, 0.6, 1.4, 3 and 6.2 s, so a longer user timeout would add a longer pause.
const KEEP_ALIVE: KeepAlive = KeepAlive {
    idle: Duration::from_secs(3),
    interval: Duration::from_secs(1),
    probes: 5,
    user_timeout: Some(Duration::from_secs(8)),
};

/// A user timeout would also end a stream whose receiver pauses.
const STREAM_KEEP_ALIVE: KeepAlive = KeepAlive { user_timeout: None, ..KEEP_ALIVE };

/// A client of the API server; cheap to clone.
#[derive(Clone)]
pub struct Client {
    kube: kube::Client,
    config: Config,
    /// Shared with the copies of this client.
    outages: Arc<OutageLog>,
}

/// Connects with the current context of the kubeconfig file at `path`. Nothing is sent yet.
/// `agent` is the component's name for the User-Agent header, e.g. `kube-scheduler`.
pub async fn connect(path: &Path, agent: &str) -> Result<Client, Error> {
    let kubeconfig = |source| Error::Kubeconfig { path: path.display().to_string(), source };
    let file = kubeconfig_file(path)?;
    let options = KubeConfigOptions::default();
    let config = Config::from_custom_kubeconfig(file, &options).await.map_err(kubeconfig)?;
    Client::new(config, agent)
}

/// Reads a kubeconfig file. The error for a malformed file gives only the line number, because the parser's
/// message quotes the surrounding lines, which may contain tokens and keys.
pub fn kubeconfig_file(path: &Path) -> Result<Kubeconfig, Error> {
    Kubeconfig::read_from(path).map_err(|source| {
        let path = path.display().to_string();
        match source {
            KubeconfigError::Parse(error) => {
                Error::Malformed { path, line: error.location().map_or(0, |place| place.line()) }
            }
            source => Error::Kubeconfig { path, source },
        }
    })
}

/// Connects as the service account of the pod that this process runs in.
pub fn in_cluster(agent: &str) -> Result<Client, Error> {
    let config = Config::incluster_env().map_err(|source| Error::InCluster { source })?;
    Client::new(config, agent)
}

impl Client {
    /// A client of `config`, with this component's name as User-Agent.
    pub fn new(mut config: Config, agent: &str) -> Result<Self, Error> {
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        let outages = Arc::new(OutageLog::new(agent, &config.cluster_url));
        let (version, architecture) = (env!("CARGO_PKG_VERSION"), serve::version::architecture());
        let agent = format!("{agent}/v{version} (linux/{architecture}) trireme");
        if let Ok(value) = HeaderValue::from_str(&agent) {
            config.headers.push((USER_AGENT, value));
        }
        Self::build(config, outages)
    }

    fn build(config: Config, outages: Arc<OutageLog>) -> Result<Self, Error> {
        let kube = build_kube_client(&config, outages.clone()).map_err(|source| Error::Setup { source })?;
        Ok(Self { kube, config, outages })
    }

    /// The kube-rs client, for `kube::Api`.
    #[must_use]
    pub fn kube(&self) -> kube::Client {
        self.kube.clone()
    }

    /// The configuration behind this client (endpoint, CA, credentials).
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Sends a request whose body is a stream, once, on a connection of its own. kube-rs sends only whole bodies.
    pub fn stream<B>(
        &self,
        request: http::Request<B>,
    ) -> kube::Result<BoxFuture<'static, Result<http::Response<Incoming>, BoxError>>>
    where
        B: hyper::body::Body<Data: Send, Error: Into<BoxError>> + Send + Unpin + 'static,
    {
        let connector =
            self.config.rustls_https_connector_with_connector(Connector(Some(STREAM_KEEP_ALIVE)))?;
        let http = hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build(connector);
        let service = ServiceBuilder::new()
            .layer(self.config.base_uri_layer())
            .option_layer(self.config.auth_layer()?)
            .layer(self.config.extra_headers_layer()?)
            .map_err(BoxError::from)
            .service(http);
        Ok(Box::pin(service.oneshot(request)))
    }

    /// A client whose writes fail with 409 Conflict once the given leadership has ended.
    pub fn fenced(&self, leadership: &Leadership) -> Result<Self, Error> {
        let mut config = self.config.clone();
        let value = HeaderValue::from_str(&leadership.claim())
            .map_err(|source| Error::Setup { source: kube::Error::HttpError(http::Error::from(source)) })?;
        config.headers.push((HeaderName::from_static(EPOCH_HEADER), value));
        Self::build(config, self.outages.clone())
    }

    /// A copy of this client with its own connections, for requests such as Lease renewals that must not
    /// queue behind bulk requests.
    pub fn separate(&self) -> Result<Self, Error> {
        Self::build(self.config.clone(), self.outages.clone())
    }

    /// Like [`Client::separate`], but each request is sent only once.
    pub fn without_retries(&self) -> Result<Self, Error> {
        let mut config = self.config.clone();
        config.default_retry = false;
        Self::build(config, self.outages.clone())
    }
}

/// Builds the client as kube-rs does, but with our own connections, because kube-rs has neither HTTP/2 nor settings
/// for TCP, and with our own retry policy.
fn build_kube_client(config: &Config, outages: Arc<OutageLog>) -> kube::Result<kube::Client> {
    if CryptoProvider::get_default().is_none() {
        // Fails only if another thread has just installed a provider.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    }
    let pools = Arc::new(Pools::new(config, Connector(Some(KEEP_ALIVE)))?);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.default_retry.then(|| RetryLayer::new(Retries::default())))
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_result(move |result| outages.record(result))
        .service_fn(move |request| pools.clone().send(request).boxed());
    Ok(kube::Client::new(service, config.default_namespace.clone()))
}

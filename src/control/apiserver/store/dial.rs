//! Opens connections to a store member, with timers that follow its distance.
//!
//! Invariant: a request never waits longer for a dead member than the measured distance requires. After a timeout, a
//! task in the background finds out whether the member is merely far away.

use etcd::InProcess;
use parking_lot::Mutex;
use platform::{net::Connector, tasks::vital};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

/// The shortest time limit of a connection's handshakes, those of TCP and TLS together.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// The longest handshakes that are measured.
const MAX_HANDSHAKES: Duration = Duration::from_secs(10);
/// Default interval and timeout of keep-alive pings.
const DEFAULT_KEEP_ALIVE: Duration = Duration::from_millis(250);

/// How to reach the store.
#[derive(Clone, Debug, Default)]
pub struct EtcdConfig {
    /// Member URLs, each `https://host:port`. The first is used as long as it responds, so it should be the
    /// nearest.
    pub endpoints: Vec<String>,
    /// CA of the members' certificates; `None` for plain HTTP.
    pub ca_file: Option<PathBuf>,
    /// Client certificate.
    pub cert_file: Option<PathBuf>,
    /// Private key for `cert_file`.
    pub key_file: Option<PathBuf>,
    /// Interval and timeout of keep-alive pings. `None` means 250 ms, which detects a dead member within half
    /// a second. A distant member gets a longer timeout. etcd closes connections that ping more often than its
    /// `--grpc-keepalive-min-time` (5 s by default).
    pub keep_alive: Option<Duration>,
    /// A member that runs in this process: its endpoints are reached without a connection.
    pub in_process: InProcess,
}

/// Why the connection to the store cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// No endpoint was given.
    #[error("--etcd-servers is empty: specify at least one URL, for example https://127.0.0.1:2379")]
    NoEndpoint,
    /// An endpoint is not a URL.
    #[error("--etcd-servers: {0:?} is not a URL, expected for example https://127.0.0.1:2379")]
    Endpoint(String),
    /// A file cannot be read.
    #[error("cannot read {} for the connection to the store", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// Certificates cannot be used.
    #[error("cannot use the certificates for the connection to the store")]
    Tls(#[from] tonic::transport::Error),
}

/// Connects to one member.
#[derive(Default)]
pub(super) struct Dialer {
    /// The time that the last handshakes took.
    handshakes: Arc<Mutex<Duration>>,
    measurement: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Dialer {
    /// The error is the reason, as text.
    pub(super) async fn connect(&self, config: &EtcdConfig, url: &str) -> Result<Channel, String> {
        let endpoint = endpoint(config, url).map_err(|error| serve::error::chain(&error))?;
        let allowance = 2 * *self.handshakes.lock();
        let limit = MIN_CONNECT_TIMEOUT.max(allowance);
        let ping = config.keep_alive.unwrap_or(DEFAULT_KEEP_ALIVE);
        let endpoint = endpoint.http2_keep_alive_interval(ping).keep_alive_timeout(ping.max(allowance));
        let begun = Instant::now();
        let connected = open(endpoint.clone(), url, limit).await;
        if connected.is_ok() {
            *self.handshakes.lock() = begun.elapsed();
        } else if begun.elapsed() >= limit {
            self.measure(endpoint, url.to_owned());
        }
        connected
    }

    /// Starts a measurement of the handshakes, unless one is under way.
    fn measure(&self, endpoint: Endpoint, url: String) {
        let mut measurement = self.measurement.lock();
        if measurement.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let handshakes = self.handshakes.clone();
        let measure = async move {
            // The first connection may have waited for its host to return, so only the second one counts.
            if open(endpoint.clone(), &url, MAX_HANDSHAKES).await.is_err() {
                return;
            }
            let begun = Instant::now();
            if open(endpoint, &url, MAX_HANDSHAKES).await.is_ok() {
                *handshakes.lock() = begun.elapsed();
            }
        };
        *measurement = Some(AbortOnDropHandle::new(tokio::spawn(vital(measure))));
    }
}

/// `limit` also holds when the channel connects again by itself.
async fn open(endpoint: Endpoint, url: &str, limit: Duration) -> Result<Channel, String> {
    let endpoint = endpoint.connect_timeout(limit);
    let connecting = async {
        if url.starts_with("unix:") {
            #[expect(clippy::disallowed_methods, reason = "Unix sockets are not simulated")]
            return endpoint.connect().await;
        }
        endpoint.connect_with_connector(Connector::default()).await
    };
    let connected = Box::pin(timeout(limit * 2, connecting)).await;
    let connected = connected.map_err(|_| format!("connecting to {url} took too long"))?;
    connected.map_err(|error| serve::error::chain(&error))
}

/// A member's address and TLS settings, without timers.
pub(super) fn endpoint(config: &EtcdConfig, url: &str) -> Result<Endpoint, SetupError> {
    let with_scheme = if url.contains("://") { url.to_string() } else { format!("http://{url}") };
    let endpoint = Endpoint::from_shared(with_scheme).map_err(|_| SetupError::Endpoint(url.into()))?;
    let endpoint = endpoint
        .keep_alive_while_idle(true)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20);
    let Some(ca) = &config.ca_file else { return Ok(endpoint) };
    let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(ca)?));
    if let (Some(cert), Some(key)) = (&config.cert_file, &config.key_file) {
        tls = tls.identity(Identity::from_pem(read(cert)?, read(key)?));
    }
    Ok(endpoint.tls_config(tls)?)
}

fn read(path: &Path) -> Result<Vec<u8>, SetupError> {
    std::fs::read(path).map_err(|source| SetupError::File { path: path.into(), source })
}

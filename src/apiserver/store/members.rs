//! Selects the store member that receives requests, and holds the connections. `client.rs` handles failures.
//!
//! Invariants:
//! - The first member, which should be the nearest, is used as long as it responds.
//! - Requests and watches switch back to the first member when it responds again.
//! - A member that failed recently is skipped.

use super::{
    batch::Batches,
    failure::Failure,
    link::{Link, Remote, RpcResult},
};
use etcd::{InProcess, pb};
use platform::net::Connector;
use prost::Message;
use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{
    Status,
    transport::{Certificate, ClientTlsConfig, Endpoint, Identity},
};

/// Connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// How long an unreachable member is skipped.
const FAILURE_BACKOFF: Duration = Duration::from_secs(5);
/// Interval between attempts to switch back to the first member.
const FAILBACK_INTERVAL: Duration = Duration::from_secs(1);
/// Default interval and timeout of keep-alive pings.
const DEFAULT_KEEP_ALIVE: Duration = Duration::from_millis(250);

/// Maximum size of a batched transaction in bytes. A full batch then fits into the 512 KiB that a member
/// accepts beyond its `--max-request-bytes`.
const MAX_BATCHED_TXN_BYTES: usize = (480 << 10) / pb::batch::MAX_TXNS;
/// Timeout of one attempt.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// a second. etcd closes connections that ping more often than its `--grpc-keepalive-min-time` (5 s by
    /// default).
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

/// The store's members and the connections to them.
pub(super) struct Members {
    config: EtcdConfig,
    all: Vec<Member>,
    /// Index of the member in use.
    current: AtomicUsize,
    /// Cancelled when the first member is back, to end the watches on other members.
    failed_back: Mutex<CancellationToken>,
}

struct Member {
    channel: tokio::sync::Mutex<Option<Remote>>,
    txns: Batches<Arc<pb::TxnRequest>, RpcResult<pb::TxnResponse>>,
    failed: Mutex<Option<Instant>>,
}

impl Members {
    /// Checks the endpoints. Does not connect.
    pub(super) fn new(config: EtcdConfig) -> Result<Self, SetupError> {
        if config.endpoints.is_empty() {
            return Err(SetupError::NoEndpoint);
        }
        for url in &config.endpoints {
            endpoint(&config, url)?;
        }
        let all = config
            .endpoints
            .iter()
            .map(|_| Member {
                channel: Default::default(),
                txns: Batches::default(),
                failed: Mutex::default(),
            })
            .collect();
        Ok(Members { config, all, current: AtomicUsize::new(0), failed_back: Mutex::default() })
    }

    /// Whether there is another member to fail over to.
    pub(super) fn has_several(&self) -> bool {
        self.all.len() > 1
    }

    /// The addresses that the member in this process reports as silent.
    pub(super) fn silent(&self) -> Option<Vec<std::net::IpAddr>> {
        self.config.in_process.member()?.silent_peers()
    }

    /// Index of the member in use.
    pub(super) fn current(&self) -> usize {
        self.current.load(Ordering::SeqCst)
    }

    /// Returns the transport to a member, and connects if necessary.
    pub(super) async fn link(&self, member: usize) -> Result<Link, Failure> {
        let in_process = &self.config.in_process;
        if !in_process.has_url(&self.config.endpoints[member]) {
            return self.channel(member).await.map(Link::Remote);
        }
        let absent = || {
            if in_process.is_disk_full() {
                let why =
                    "this master's disk has no space left, so its store member has stopped: free some space";
                Failure::NotSent(why.into())
            } else if in_process.has_served() {
                Failure::NotSent("the in-process store member is not serving".into())
            } else {
                // The member starts together with its clients, so they wait for it a while before they fail over.
                Failure::Refused("the in-process store member is not serving yet".into())
            }
        };
        in_process.member().map(Link::InProcess).ok_or_else(absent)
    }

    /// Sends a transaction to a member, batched with concurrent transactions.
    pub(super) async fn txn(
        &self,
        member: usize,
        link: Link,
        txn: Arc<pb::TxnRequest>,
    ) -> RpcResult<pb::TxnResponse> {
        if !link.takes_batches() || txn.encoded_len() > MAX_BATCHED_TXN_BYTES {
            return Box::pin(link.txn(txn)).await;
        }
        let answer = self.all[member].txns.ask(txn, |txns| link.txns(txns)).await;
        answer.unwrap_or_else(|| Err(Status::unavailable("the transaction was not answered")))
    }

    async fn channel(&self, member: usize) -> Result<Remote, Failure> {
        let mut slot = self.all[member].channel.lock().await;
        if let Some(channel) = &*slot {
            return Ok(channel.clone());
        }
        if self.current() != member {
            // The previous holder of the lock failed to connect. Fail fast, so that queued requests do not
            // each retry.
            return Err(Failure::NotSent(format!("{} cannot be reached", self.config.endpoints[member])));
        }
        let connected = Box::pin(self.connect(member)).await;
        if connected.is_err() {
            self.fail_over(member);
        }
        let channel = connected.map_err(Failure::NotSent)?;
        *slot = Some(channel.clone());
        Ok(channel)
    }

    async fn connect(&self, member: usize) -> Result<Remote, String> {
        let url = &self.config.endpoints[member];
        let endpoint = endpoint(&self.config, url).map_err(|error| serve::error::chain(&error))?;
        let connecting = async {
            if url.starts_with("unix:") {
                #[expect(clippy::disallowed_methods, reason = "Unix sockets are not simulated")]
                return endpoint.connect().await;
            }
            endpoint.connect_with_connector(Connector::default()).await
        };
        let connected = tokio::time::timeout(CONNECT_TIMEOUT * 2, connecting).await;
        let connected = connected.map_err(|_| format!("connecting to {url} took too long"))?;
        connected.map(Remote::from).map_err(|error| serve::error::chain(&error))
    }

    /// Closes the connection to a member.
    pub(super) async fn close(&self, member: usize) {
        if let Some(wire) = self.all[member].channel.lock().await.take() {
            wire.close();
        }
    }

    /// Marks a member as failed and switches to another.
    pub(super) fn fail_over(&self, member: usize) {
        let now = Instant::now();
        *self.all[member].failed() = Some(now);
        let failed: Vec<_> = self.all.iter().map(|member| *member.failed()).collect();
        let next = next_member(&failed, member, now);
        // Another request may have switched already.
        let _ = self.current.compare_exchange(member, next, Ordering::SeqCst, Ordering::SeqCst);
    }

    /// Probes the first member and switches back to it. Returns once it is in use again.
    pub(super) async fn fail_back(&self) {
        while self.current() != 0 {
            tokio::time::sleep(FAILBACK_INTERVAL).await;
            if self.probe_first().await {
                self.current.store(0, Ordering::SeqCst);
            }
        }
        self.failed_back().cancel();
        // An idle connection would go on pinging. It ends with its last request.
        for member in &self.all[1..] {
            member.channel.lock().await.take();
        }
    }

    /// Whether the first member serves requests. A member that is up but partitioned from the others does
    /// not.
    async fn probe_first(&self) -> bool {
        let in_process = &self.config.in_process;
        let link = if in_process.has_url(&self.config.endpoints[0]) {
            in_process.member().map(Link::InProcess)
        } else {
            self.connect(0).await.ok().map(Link::Remote)
        };
        let Some(link) = link else { return false };
        let answer = tokio::time::timeout(ATTEMPT_TIMEOUT, link.clone().revision("/")).await;
        let back = answer.is_ok_and(|answer| answer.is_ok());
        if let (true, Link::Remote(channel)) = (back, link) {
            *self.all[0].channel.lock().await = Some(channel);
        }
        back
    }

    /// The token that is cancelled when the first member responds again. Watches on other members end then.
    pub(super) fn failed_back(&self) -> MutexGuard<'_, CancellationToken> {
        let mut failed_back = self.failed_back.lock();
        if failed_back.is_cancelled() {
            *failed_back = CancellationToken::new();
        }
        failed_back
    }
}

impl Member {
    fn failed(&self) -> MutexGuard<'_, Option<Instant>> {
        self.failed.lock()
    }
}

/// The next member after `left` that has not failed recently, or else the one whose failure is oldest.
fn next_member(failed: &[Option<Instant>], left: usize, now: Instant) -> usize {
    let mut others = (1..=failed.len()).map(|step| (left + step) % failed.len());
    let oldest = others.clone().min_by_key(|member| failed[*member]).unwrap_or(left);
    others.find(|member| failed[*member].is_none_or(|at| now - at > FAILURE_BACKOFF)).unwrap_or(oldest)
}

fn endpoint(config: &EtcdConfig, url: &str) -> Result<Endpoint, SetupError> {
    let with_scheme = if url.contains("://") { url.to_string() } else { format!("http://{url}") };
    let endpoint = Endpoint::from_shared(with_scheme).map_err(|_| SetupError::Endpoint(url.into()))?;
    let ping = config.keep_alive.unwrap_or(DEFAULT_KEEP_ALIVE);
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(ping)
        .keep_alive_timeout(ping)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recently_failed_member_is_skipped() {
        let now = Instant::now() + Duration::from_secs(60);
        let check = |seconds: [Option<u64>; 3], left: usize, expect: usize| {
            let failed = seconds.map(|s| s.map(|s| now - Duration::from_secs(s)));
            assert_eq!(next_member(&failed, left, now), expect, "{seconds:?}");
        };
        check([Some(0), None, None], 0, 1);
        check([Some(0), Some(1), None], 0, 2);
        check([None, Some(0), Some(9)], 1, 2);
        check([Some(3), Some(4), Some(0)], 2, 1);
        assert_eq!(next_member(&[Some(now)], 0, now), 0);
    }
}

//! Which member of the store is asked, and the connections to them.
//!
//! Keeps true: the first member, which should be the nearest, is asked while it answers, and gone back to when it answers
//! again, by watches as well; one that failed lately is passed over. What a failure means is left to `etcd.rs`.

use super::{
    Batches,
    failure::{Failure, describe},
    link::{Answer, Link, Wire},
};
use prost::Message;
use raft::{InProcess, etcd::pb};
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

/// How long a connection may take to be made.
const CONNECT: Duration = Duration::from_millis(300);
/// How long a member that could not be reached is passed over.
const AVOID: Duration = Duration::from_secs(5);
/// Between attempts to go back to the first member.
const RETURN: Duration = Duration::from_secs(1);
/// Between pings on a connection, and how long each may take, unless configured.
const KEEP_ALIVE: Duration = Duration::from_millis(250);

/// Bytes of a transaction in a batch, at most: a whole batch fits into the 512 KiB that a member takes beyond its
/// `--max-request-bytes`.
const SMALL: usize = (480 << 10) / pb::batch::MOST_TXNS;
/// How long one attempt may take.
pub(super) const ATTEMPT: Duration = Duration::from_secs(3);

/// How to reach the store.
#[derive(Clone, Debug, Default)]
pub struct EtcdConfig {
    /// `https://host:port` each. The first one is used while it answers, so it should be the nearest.
    pub endpoints: Vec<String>,
    /// CA of the members' certificates; `None` for plain HTTP.
    pub ca_file: Option<PathBuf>,
    /// Client certificate.
    pub cert_file: Option<PathBuf>,
    /// Its key.
    pub key_file: Option<PathBuf>,
    /// Between pings, and how long each may take; `None` for 250 ms, with which a dead member is noticed within
    /// half a second. A real etcd ends connections that ping more often than its `--grpc-keepalive-min-time`
    /// (5 s unless set).
    pub keep_alive: Option<Duration>,
    /// A member that runs in this process: its endpoints are reached without a connection.
    pub in_process: InProcess,
}

/// Why the connection to the store cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// No endpoint was given.
    #[error("--etcd-servers names no server: give at least one, for example https://127.0.0.1:2379")]
    NoEndpoint,
    /// An endpoint is no URL.
    #[error("--etcd-servers: {0:?} is no URL, expected for example https://127.0.0.1:2379")]
    Endpoint(String),
    /// A file cannot be read.
    #[error("cannot read {} for the connection to the store", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The system's reason.
        source: std::io::Error,
    },
    /// Certificates cannot be used.
    #[error("cannot use the certificates for the connection to the store")]
    Tls(#[from] tonic::transport::Error),
}

/// The members.
pub(super) struct Members {
    config: EtcdConfig,
    all: Vec<Member>,
    /// The member in use.
    current: AtomicUsize,
    /// Ends the watches that run elsewhere when the first member is back.
    home: Mutex<CancellationToken>,
}

#[derive(Default)]
struct Member {
    channel: tokio::sync::Mutex<Option<Wire>>,
    txns: Batches<Arc<pb::TxnRequest>, Answer<pb::TxnResponse>>,
    failed: Mutex<Option<Instant>>,
}

impl Members {
    /// Connects to none.
    pub(super) fn new(config: EtcdConfig) -> Result<Self, SetupError> {
        if config.endpoints.is_empty() {
            return Err(SetupError::NoEndpoint);
        }
        for url in &config.endpoints {
            endpoint(&config, url)?;
        }
        let all = config.endpoints.iter().map(|_| Member::default()).collect();
        Ok(Members { config, all, current: AtomicUsize::new(0), home: Mutex::default() })
    }

    /// Whether there is another one to go to.
    pub(super) fn are_several(&self) -> bool {
        self.all.len() > 1
    }

    /// The number of the one to ask.
    pub(super) fn current(&self) -> usize {
        self.current.load(Ordering::SeqCst)
    }

    /// The way to a member.
    pub(super) async fn link(&self, member: usize) -> Result<Link, Failure> {
        let here = &self.config.in_process;
        if !here.is_at(&self.config.endpoints[member]) {
            return self.channel(member).await.map(Link::Wire);
        }
        let absent = || match here.has_served() {
            true => Failure::NotDone("the store's member in this process does not serve now".into()),
            // It starts at the same time as its clients: they wait for it for a while before they go elsewhere.
            false => Failure::Refused("the store's member in this process does not serve yet".into()),
        };
        here.client().map(Link::InProcess).ok_or_else(absent)
    }

    /// Sends a transaction to a member, together with others that come at the same time.
    pub(super) async fn txn(
        &self,
        member: usize,
        link: Link,
        txn: Arc<pb::TxnRequest>,
    ) -> Answer<pb::TxnResponse> {
        if txn.encoded_len() > SMALL {
            return Box::pin(link.txn(txn)).await;
        }
        let answer = self.all[member].txns.ask(txn, |txns| link.txns(txns)).await;
        answer.unwrap_or_else(|| Err(Status::unavailable("the transaction was not answered")))
    }

    async fn channel(&self, member: usize) -> Result<Wire, Failure> {
        let mut slot = self.all[member].channel.lock().await;
        if let Some(channel) = &*slot {
            return Ok(channel.clone());
        }
        if self.current() != member {
            // Who held the lock before could not connect. Requests in line must not each find that out again.
            return Err(Failure::NotDone(format!("{} cannot be reached", self.config.endpoints[member])));
        }
        let connected = Box::pin(self.connect(member)).await;
        if connected.is_err() {
            self.leave(member);
        }
        let channel = connected.map_err(Failure::NotDone)?;
        *slot = Some(channel.clone());
        Ok(channel)
    }

    async fn connect(&self, member: usize) -> Result<Wire, String> {
        let url = &self.config.endpoints[member];
        let endpoint = endpoint(&self.config, url).map_err(|error| describe(&error))?;
        let connected = tokio::time::timeout(CONNECT * 2, endpoint.connect()).await;
        let connected = connected.map_err(|_| format!("connecting to {url} took too long"))?;
        connected.map(Wire::from).map_err(|error| describe(&error))
    }

    /// Gives a connection up.
    pub(super) async fn hang_up(&self, member: usize) {
        if let Some(wire) = self.all[member].channel.lock().await.take() {
            wire.hang_up();
        }
    }

    /// Asks another one from now on.
    pub(super) fn leave(&self, member: usize) {
        let now = Instant::now();
        *self.all[member].failed() = Some(now);
        let failed: Vec<_> = self.all.iter().map(|member| *member.failed()).collect();
        let next = next_member(&failed, member, now);
        // Another request may have left it as well.
        let _ = self.current.compare_exchange(member, next, Ordering::SeqCst, Ordering::SeqCst);
    }

    /// Returns when the first member is asked again.
    pub(super) async fn go_back(&self) {
        while self.current() != 0 {
            tokio::time::sleep(RETURN).await;
            if self.is_back().await {
                self.current.store(0, Ordering::SeqCst);
            }
        }
        self.home().cancel();
    }

    /// Whether the first member answers: one that is there but cut off from the others does not.
    async fn is_back(&self) -> bool {
        let here = &self.config.in_process;
        let link = match here.is_at(&self.config.endpoints[0]) {
            true => here.client().map(Link::InProcess),
            false => self.connect(0).await.ok().map(Link::Wire),
        };
        let Some(link) = link else { return false };
        let answer = tokio::time::timeout(ATTEMPT, link.clone().revision("/")).await;
        let back = answer.is_ok_and(|answer| answer.is_ok());
        if let (true, Link::Wire(channel)) = (back, link) {
            *self.all[0].channel.lock().await = Some(channel);
        }
        back
    }

    /// Tells a watch when the first member is back.
    pub(super) fn home(&self) -> MutexGuard<'_, CancellationToken> {
        let mut home = self.home.lock();
        if home.is_cancelled() {
            *home = CancellationToken::new();
        }
        home
    }
}

impl Member {
    fn failed(&self) -> MutexGuard<'_, Option<Instant>> {
        self.failed.lock()
    }
}

/// The member after `left` that has not failed lately, or the one whose failure is oldest.
fn next_member(failed: &[Option<Instant>], left: usize, now: Instant) -> usize {
    let mut others = (1..=failed.len()).map(|step| (left + step) % failed.len());
    let oldest = others.clone().min_by_key(|member| failed[*member]).unwrap_or(left);
    others.find(|member| failed[*member].is_none_or(|at| now - at > AVOID)).unwrap_or(oldest)
}

fn endpoint(config: &EtcdConfig, url: &str) -> Result<Endpoint, SetupError> {
    let with_scheme = if url.contains("://") { url.to_string() } else { format!("http://{url}") };
    let endpoint = Endpoint::from_shared(with_scheme).map_err(|_| SetupError::Endpoint(url.into()))?;
    let ping = config.keep_alive.unwrap_or(KEEP_ALIVE);
    let endpoint = endpoint
        .connect_timeout(CONNECT)
        .tcp_nodelay(true)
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
    fn a_member_that_failed_lately_is_passed_over() {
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

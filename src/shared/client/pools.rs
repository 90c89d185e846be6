//! A client's connections. Watches share a few of HTTP/2, so that an idle cluster has little to keep alive. Every other
//! request has one of HTTP/1.1 to itself, so that a repeated request need not wait behind a dead server.
//!
//! Invariant: a request whose response does not begin is ended, and its connection gets no later request. TCP shows only that
//! the load balancer lives, and one without health checks keeps a request to a dead master for a quarter of an hour.

#[cfg(test)]
mod tests;

use crate::{history::Memory, metrics::Instrumented, retry::temporary};
use futures::StreamExt;
use http::{Request, Response, Uri};
use http_body_util::{BodyExt, BodyStream, StreamBody, combinators::BoxBody};
use hyper::body::Bytes;
use hyper_rustls::{DefaultServerNameResolver, FixedServerNameResolver, HttpsConnector, ResolveServerName};
use hyper_timeout::TimeoutConnector;
use hyper_util::{
    client::legacy::{Builder, Client},
    rt::{TokioExecutor, TokioTimer},
};
use kube::{
    Config,
    client::{Body, ConfigExt},
};
use parking_lot::Mutex;
use platform::net::Connector;
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tower::{BoxError, ServiceExt};

/// A server sends the headers of a watch at once.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// A server ends other requests for objects after a minute by itself.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(70);
/// The watches on one connection. Servers allow at least 100 streams, and hyper queues those beyond the limit.
const MAX_WATCHES: usize = 90;
/// The bytes of a watch that may be unread. The connection's window has space for all, so no watch holds up another.
const WATCH_WINDOW: u32 = 1 << 20;
/// The silence after which a connection is pinged, and the time for the answer.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(15);

type TlsConnector = TimeoutConnector<HttpsConnector<Connector>>;
type Pool = Client<TlsConnector, Body>;

pub(crate) struct Pools {
    requests: Arc<Pool>,
    /// Each has one connection, unless the server lacks HTTP/2. Its watches own it.
    watches: Mutex<Vec<Weak<Pool>>>,
    watch_connector: TlsConnector,
    history: Option<Arc<Memory>>,
}

impl Pools {
    pub(crate) fn new(config: &Config, tcp: Connector) -> kube::Result<Self> {
        let tls = config.rustls_client_config()?;
        let name: Arc<dyn ResolveServerName + Send + Sync> = match config.tls_server_name.clone() {
            Some(name) => Arc::new(FixedServerNameResolver::new(
                name.try_into().map_err(|error| kube::Error::Service(Box::new(error)))?,
            )),
            None => Arc::new(DefaultServerNameResolver::default()),
        };
        let connector = |protocols: &[&str]| {
            let mut tls = tls.clone();
            tls.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
            let mut connector = TimeoutConnector::new(HttpsConnector::new(tcp, tls, false, name.clone()));
            connector.set_connect_timeout(config.connect_timeout);
            connector.set_write_timeout(config.write_timeout);
            connector
        };
        Ok(Self {
            requests: Arc::new(Builder::new(TokioExecutor::new()).build(connector(&[]))),
            watches: Mutex::default(),
            watch_connector: connector(&["h2", "http/1.1"]),
            // A server that is not verified could name any history.
            history: Memory::of_process().filter(|_| !config.accept_invalid_certs),
        })
    }

    pub(crate) async fn send(
        self: Arc<Self>,
        mut request: Request<Body>,
    ) -> Result<Response<BoxBody<Bytes, hyper::Error>>, BoxError> {
        let is_watch = is_watch(request.uri());
        let pool = if is_watch { self.for_watch() } else { self.requests.clone() };
        let limit = limit(request.uri());
        // An API server of release 1.0.0 passes on the headers of a node or a pod.
        let history = self.history.as_ref().filter(|_| limit.is_some());
        let claim = history.map(|history| (history, history.claim(request.headers_mut())));
        let response = within(limit, Instrumented(Pool::clone(&pool)).oneshot(request)).await;
        // A new connection may lead to another server.
        if response.as_ref().ok().is_none_or(|response| temporary(response).is_some()) {
            self.watches.lock().retain(|other| other.as_ptr() != Arc::as_ptr(&pool));
        }
        let hold_pool = move |frame| {
            let _held = &pool;
            frame
        };
        let response = response?.map(|body| body.map_frame(hold_pool));
        let outdated = claim.map(|(history, claimed)| history.learn(claimed, response.headers()));
        Ok(response.map(|body| match outdated {
            Some(outdated) if is_watch => {
                BodyExt::boxed(StreamBody::new(BodyStream::new(body).take_until(outdated.cancelled_owned())))
            }
            _ => body.boxed(),
        }))
    }

    fn for_watch(&self) -> Arc<Pool> {
        let mut pools = self.watches.lock();
        pools.retain(|pool| pool.strong_count() > 0);
        let found = pools.iter().filter(|pool| pool.strong_count() < MAX_WATCHES).find_map(Weak::upgrade);
        found.unwrap_or_else(|| {
            let new = watch_pool(self.watch_connector.clone());
            pools.push(Arc::downgrade(&new));
            new
        })
    }
}

fn watch_pool(connector: TlsConnector) -> Arc<Pool> {
    let pool = Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .http2_initial_stream_window_size(WATCH_WINDOW)
        .http2_initial_connection_window_size(2 * WATCH_WINDOW * MAX_WATCHES as u32)
        .http2_keep_alive_interval(PING_INTERVAL)
        .http2_keep_alive_timeout(PING_TIMEOUT)
        // hyper takes a connection for idle when no request has begun on it, and would open another beside it.
        .pool_idle_timeout(None)
        .build(connector);
    Arc::new(pool)
}

fn is_watch(uri: &Uri) -> bool {
    uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "watch=true"))
}

/// The time until the headers of the response; `None` if a node or a pod answers, which may take any time.
fn limit(uri: &Uri) -> Option<Duration> {
    let is_forwarded = uri.path().split('/').any(|part| matches!(part, "proxy" | "log"));
    if is_watch(uri) {
        Some(WATCH_TIMEOUT)
    } else {
        (uri.path().starts_with("/api") && !is_forwarded).then_some(REQUEST_TIMEOUT)
    }
}

async fn within<T, E: Into<BoxError>>(
    limit: Option<Duration>,
    response: impl Future<Output = Result<T, E>>,
) -> Result<T, BoxError> {
    let Some(limit) = limit else { return response.await.map_err(Into::into) };
    match tokio::time::timeout(limit, response).await {
        Ok(response) => response.map_err(Into::into),
        Err(_) => Err(format!("no response within {} s", limit.as_secs()).into()),
    }
}

//! The accept loops. Each loop owns one task per connection, and returns only when every connection has ended
//! or the grace period is over.

use crate::{Acceptor, Connection, Error, Peer, Tls, coalesce::coalescing};
use axum::{Router, body::Body, extract::Request, response::Response};
use hyper::body::Incoming;
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use platform::net::{Listener, Socket};
use std::{convert::Infallible, net::SocketAddr, pin::Pin, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tower::Service;

/// How long an HTTP/1 client may take for the header of its next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// HTTP/2 keep-alive interval and timeout. A dead client's connection is closed after their sum.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(15));

/// How long a connection that is accepted during shutdown may take to send its first request.
const LATE_REQUEST_TIMEOUT: Duration = Duration::from_millis(250);

/// An HTTP service: a [`Router`], or one handler for all paths.
pub trait Routes: Clone + Send + Sync + 'static {
    /// Handles a request from `peer`.
    fn answer(&self, peer: Peer, request: Request) -> Answer;

    /// The signal at which the client of a new TLS connection is asked to reconnect: `shutdown`, or a child of it.
    fn reconnect_signal(&self, shutdown: CancellationToken) -> CancellationToken {
        shutdown
    }
}

/// The future of a response.
pub type Answer = Pin<Box<dyn Future<Output = Response> + Send>>;

/// A router's handlers find the [`Peer`] in the request's extensions.
impl Routes for Router {
    fn answer(&self, peer: Peer, mut request: Request) -> Answer {
        request.extensions_mut().insert(peer);
        let response = self.clone().call(request);
        Box::pin(async {
            let Ok(response) = response.await;
            response
        })
    }
}

/// The two phases of a server's shutdown. If both fields hold the same token, there is no draining phase: the
/// server stops accepting connections at once.
#[derive(Clone, Debug)]
pub struct ShutdownPhases {
    /// Draining: clients are asked to reconnect, so that the load balancer can move them to another server.
    /// New connections are still served.
    pub closing: CancellationToken,
    /// No new connections are accepted.
    pub closed: CancellationToken,
}

impl From<CancellationToken> for ShutdownPhases {
    fn from(stop: CancellationToken) -> Self {
        Self { closing: stop.clone(), closed: stop }
    }
}

/// Serves `router` over TLS until `shutdown`, then lets open connections finish for at most `grace`.
pub async fn https(
    listener: impl Into<Listener>,
    tls: Arc<Tls>,
    router: impl Routes,
    shutdown: impl Into<ShutdownPhases>,
    grace: Duration,
) -> Result<(), Error> {
    accept(listener.into(), shutdown.into(), grace, move |stream, address, handle, stop| {
        let (tls, router) = (tls.clone(), router.clone());
        let stop = router.reconnect_signal(stop);
        async move {
            let acceptor = tokio_rustls::TlsAcceptor::from(tls.current());
            match acceptor.accept(stream).await {
                Ok(stream) => {
                    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
                    let certificates = certificates.into_iter().map(|c| c.into_owned()).collect();
                    let peer = Peer::new(address, certificates).on(handle);
                    if stream.get_ref().1.alpn_protocol() == Some(&b"h2"[..]) {
                        Box::pin(coalescing(stream, |stream| connection(stream, peer, router, stop))).await;
                    } else {
                        Box::pin(connection(stream, peer, router, stop)).await;
                    }
                }
                Err(error) => tracing::debug!(%address, %error, "TLS handshake failed"),
            }
        }
    })
    .await
}

/// Serves `router` over plain HTTP until `stop`, for health and metrics on loopback.
pub async fn http(
    listener: impl Into<Listener>,
    router: Router,
    stop: CancellationToken,
) -> Result<(), Error> {
    accept(listener.into(), stop.into(), Duration::from_secs(1), move |stream, address, handle, stop| {
        connection(stream, Peer::new(address, Vec::new()).on(handle), router.clone(), stop)
    })
    .await
}

async fn accept<F, Fut>(
    listener: Listener,
    ShutdownPhases { closing, closed }: ShutdownPhases,
    grace: Duration,
    serve: F,
) -> Result<(), Error>
where
    F: Fn(Socket, SocketAddr, Connection, CancellationToken) -> Fut,
    Fut: Future<Output = ()> + Send + 'static,
{
    let connections = TaskTracker::new();
    let abort = CancellationToken::new();
    let acceptor = Acceptor::new(listener);
    while let Some((stream, address, handle)) = closed.run_until_cancelled(acceptor.accept()).await {
        let work = serve(stream, address, handle, closing.clone());
        connections.spawn(abort.clone().run_until_cancelled_owned(work));
    }
    drop(acceptor);
    connections.close();
    if tokio::time::timeout(grace, connections.wait()).await.is_err() {
        abort.cancel();
        connections.wait().await;
    }
    Ok(())
}

async fn connection<S>(stream: S, peer: Peer, router: impl Routes, closing: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let begun = Instant::now();
    let to_finish = async {
        closing.cancelled().await;
        tokio::time::sleep_until(begun + LATE_REQUEST_TIMEOUT).await;
    };
    let service = hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
        peer.connection.mark_used();
        let answer = router.answer(peer.clone(), request.map(Body::new));
        async { Ok::<_, Infallible>(answer.await) }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE.0)
        .keep_alive_timeout(KEEP_ALIVE.1)
        .max_concurrent_streams(1000);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = to_finish => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::trace!(%error, "connection ended");
    }
}

//! The client listeners: TLS, HTTP/2 settings, routing to services, and opening in-process access.
//!
//! Connections are encrypted except on a loopback `http` URL. HTTP/2 keepalives detect dead clients, and open
//! streams end when the member stops. As in etcd, the same port serves /health, /metrics and /version.

use super::{authority::AuthorityFix, member::Member};
use crate::{error::Error, flags::Config, metrics::Metrics, network::transport::listen};
use etcd::InProcess;
use etcd::pb;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use hyper::{
    body::Incoming,
    server::conn::{http1, http2},
    service::Service,
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use platform::net::{Listener, Socket};
use prometheus_client::metrics::counter::Counter;
use serve::{Acceptor, Tls};
use std::{
    convert::Infallible,
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader, BufWriter, ReadBuf, join, split};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Status, codegen::Service as _};

/// The keepalive interval and timeout. They are long enough for a briefly paused client to keep its watches.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(20));
/// Streams that a client may reset before the server accepts them. Above this, h2 closes the connection and
/// its watches. It is high because many requests time out together after a stall.
const MAX_PENDING_RESETS: usize = 10_000;
/// How long requests in flight may take when the member stops, in a fast cluster.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(400);
/// Bytes that a gRPC message may have beyond `--max-request-bytes`, as in etcd.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;
/// Size of a connection's write buffer: two HTTP/2 frames.
const WRITE_BUFFER_BYTES: usize = 32 << 10;
/// If fewer bytes than this are buffered, a flush first yields to other tasks, which may add more. A full
/// frame is sent at once.
const MIN_FLUSH_BYTES: usize = WRITE_BUFFER_BYTES / 2;

pub(crate) struct Listeners {
    in_process: InProcess,
    listeners: Vec<(Listener, Option<Arc<Tls>>)>,
}

/// Binds the client URLs.
pub(crate) async fn bind(config: &Config, in_process: InProcess) -> Result<Listeners, Error> {
    let tls = config.client_tls.clone().map(Tls::server).transpose()?;
    let mut listeners = Vec::new();
    for url in &config.flags.listen_client_urls {
        let tls = tls.clone().filter(|_| url.starts_with("https://"));
        listeners.push((listen(url).await?, tls));
    }
    Ok(Listeners { in_process, listeners })
}

impl Listeners {
    /// Accepts clients until dropped. Each connection is a task that finishes its open requests after `stop`.
    pub(crate) async fn serve(self, member: &Arc<Member>, tasks: &TaskTracker, stop: &CancellationToken) {
        let _registration = self.in_process.register(member.clone());
        let accepting = self.listeners.into_iter().map(|(listener, tls)| async move {
            let acceptor = Acceptor::new(listener);
            loop {
                let (stream, _, handle) = acceptor.accept().await;
                tasks.spawn(connection(stream, handle, tls.clone(), Services(member.clone()), stop.clone()));
            }
        });
        futures::future::join_all(accepting).await;
    }
}

/// Routes a request to its service by the first segment of the path.
struct Services(Arc<Member>);

type Response = http::Response<tonic::body::Body>;
type ResponseFuture = BoxFuture<'static, Result<Response, Infallible>>;

impl Service<http::Request<Incoming>> for Services {
    type Response = Response;
    type Error = Infallible;
    type Future = futures::future::MapOk<ResponseFuture, fn(Response) -> Response>;

    fn call(&self, request: http::Request<Incoming>) -> Self::Future {
        let member = self.0.clone();
        let limit = member.config.flags.max_request_bytes + GRPC_OVERHEAD_BYTES;
        let service = request.uri().path().split('/').nth(1).unwrap_or_default();
        let answer = match service {
            "health" | "livez" | "metrics" | "readyz" | "version" => {
                let answer = super::http::router(member).call(request);
                answer.map_ok(|response| response.map(tonic::body::Body::new)).boxed()
            }
            _ if request.version() < http::Version::HTTP_2 => {
                let mut response = Response::default();
                *response.status_mut() = http::StatusCode::NOT_FOUND;
                std::future::ready(Ok(response)).boxed()
            }
            pb::kv_server::SERVICE_NAME => {
                pb::kv_server::KvServer::from_arc(member).max_decoding_message_size(limit).call(request)
            }
            pb::batch::batch_server::SERVICE_NAME => pb::batch::batch_server::BatchServer::from_arc(member)
                .max_decoding_message_size(limit)
                .call(request),
            pb::watch_server::SERVICE_NAME => pb::watch_server::WatchServer::from_arc(member).call(request),
            pb::lease_server::SERVICE_NAME => pb::lease_server::LeaseServer::from_arc(member).call(request),
            pb::cluster_server::SERVICE_NAME => {
                pb::cluster_server::ClusterServer::from_arc(member).call(request)
            }
            pb::maintenance_server::SERVICE_NAME => {
                pb::maintenance_server::MaintenanceServer::from_arc(member).call(request)
            }
            pb::lock::lock_server::SERVICE_NAME => {
                pb::lock::lock_server::LockServer::from_arc(member).call(request)
            }
            pb::election::election_server::SERVICE_NAME => {
                pb::election::election_server::ElectionServer::from_arc(member).call(request)
            }
            pb::auth_server::SERVICE_NAME => pb::auth_server::AuthServer::from_arc(member).call(request),
            pb::health::health_server::SERVICE_NAME => {
                pb::health::health_server::HealthServer::from_arc(member).call(request)
            }
            unknown => {
                let refused = Status::unimplemented(format!("unknown service {unknown}")).into_http();
                std::future::ready(Ok(refused)).boxed()
            }
        };
        answer.map_ok(rewrite_size_error)
    }
}

/// Rewrites tonic's error for an oversized message to grpc-go's code and text, which etcd's clients expect.
fn rewrite_size_error(mut response: Response) -> Response {
    // Only immediate errors have a status in the headers; otherwise it is in the trailers.
    let status = if response.headers().contains_key(Status::GRPC_STATUS) {
        Status::from_header_map(response.headers())
    } else {
        None
    };
    if let Some(text) = status.and_then(|status| too_large(status.message())) {
        // Cannot fail: the text is valid in a header.
        let _ = Status::resource_exhausted(text).add_header(response.headers_mut());
    }
    response
}

fn too_large(text: &str) -> Option<String> {
    let numbers = text.strip_prefix("Error, decoded message length too large: found ")?;
    let (found, limit) = numbers.strip_suffix(" bytes")?.split_once(" bytes, the limit is: ")?;
    Some(format!("grpc: received message larger than max ({found} vs. {limit})"))
}

async fn connection(
    stream: Socket,
    handle: serve::Connection,
    tls: Option<Arc<Tls>>,
    services: Services,
    stop: CancellationToken,
) {
    let (stream, grpc) = match stop.run_until_cancelled(open(stream, tls, &services.0.metrics)).await {
        Some(Ok(opened)) => opened,
        Some(Err(error)) => return tracing::debug!(%error, "a client's TLS handshake failed"),
        None => return,
    };
    // The handshake is the store's only authentication.
    handle.mark_authenticated();
    if !grpc {
        let mut http = http1::Builder::new();
        let answered = http.timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), services);
        // HTTP/1 requests get no grace period at shutdown.
        _ = stop.run_until_cancelled(answered).await;
        return;
    }
    let mut http = http2::Builder::new(TokioExecutor::new());
    http.timer(TokioTimer::new())
        .auto_date_header(false)
        .keep_alive_interval(KEEP_ALIVE.0)
        .keep_alive_timeout(KEEP_ALIVE.1)
        .initial_connection_window_size(8 << 20)
        .initial_stream_window_size(2 << 20)
        .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
        .max_concurrent_streams(None);
    let node = services.0.node.clone();
    let mut serving = pin!(http.serve_connection(TokioIo::new(stream), services));
    let ended = tokio::select! {
        ended = serving.as_mut() => ended,
        () = stop.cancelled() => {
            serving.as_mut().graceful_shutdown();
            match node.within(SHUTDOWN_GRACE, serving).await {
                Ok(ended) => ended,
                Err(_) => return tracing::debug!("closed a client's connection at shutdown"),
            }
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a client's connection ended");
    }
}

/// Completes the TLS handshake, if any. Also returns whether the client uses HTTP/2, as gRPC does.
async fn open(stream: Socket, tls: Option<Arc<Tls>>, metrics: &Metrics) -> io::Result<(Connection, bool)> {
    let (stream, grpc): (Socket, bool) = match tls {
        None => {
            let mut stream = BufReader::new(stream);
            // HTTP/2's preface starts with "P", and no HTTP/1 method served here does.
            if stream.fill_buf().await?.first().is_none_or(|first| *first == b'P') {
                let (read, write) = split(stream);
                (Box::new(join(AuthorityFix::new(read), write)), true)
            } else {
                (Box::new(stream), false)
            }
        }
        Some(tls) => {
            let stream = tokio_rustls::TlsAcceptor::from(tls.current()).accept(stream).await?;
            let grpc = stream.get_ref().1.alpn_protocol() != Some(b"http/1.1");
            (Box::new(stream), grpc)
        }
    };
    let count = |counter: &Counter| if grpc { counter.clone() } else { Counter::default() };
    let (received, sent) = (count(&metrics.client_received), count(&metrics.client_sent));
    Ok((
        Connection {
            stream: BufWriter::with_capacity(WRITE_BUFFER_BYTES, stream),
            waited: false,
            received,
            sent,
        },
        grpc,
    ))
}

/// A client connection that coalesces small writes. Before flushing few bytes it yields to other ready tasks,
/// so that many responses or watch events go out in one write instead of one each.
struct Connection {
    stream: BufWriter<Socket>,
    /// The current flush has already yielded.
    waited: bool,
    received: Counter,
    sent: Counter,
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.received.inc_by((buffer.filled().len() - before) as u64);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.sent.inc_by(written as u64);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let there = self.stream.buffer().len();
        if (1..MIN_FLUSH_BYTES).contains(&there) && !std::mem::replace(&mut self.waited, true) {
            // A task that wakes itself goes to the back of the run queue.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.waited &= flushed.is_pending();
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

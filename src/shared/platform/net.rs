//! TCP connections and listeners. All connections have `TCP_NODELAY`, because small messages must not wait for more.

use std::{
    any::Any,
    error::Error,
    future::poll_fn,
    io,
    net::{Ipv6Addr, SocketAddr},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::future::BoxFuture;
use http::{Uri, uri::Scheme};
use hyper_util::{
    client::legacy::connect::{Connected, Connection, HttpConnector},
    rt::TokioIo,
};
use nix::sys::socket::{Backlog, listen};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
};
use tower::{Service, ServiceExt};

/// A byte stream in both directions.
pub trait Stream: Any + AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: Any + AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A connection.
pub type Socket = Box<dyn Stream>;

impl Connection for Socket {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// Makes a TCP connection end with a reset, which discards unsent data.
pub fn reset_on_drop(socket: &Socket) {
    if let Some(stream) = (&**socket as &dyn Any).downcast_ref::<TcpStream>() {
        // This fails only for a connection that is closed already.
        let _ = stream.set_zero_linger();
    }
}

/// The settings with which the kernel detects a dead peer.
#[derive(Clone, Copy, Debug)]
pub struct KeepAlive {
    /// The idle time before the first probe.
    pub idle: Duration,
    /// The time between probes.
    pub interval: Duration,
    /// The number of unanswered probes that closes the connection.
    pub probes: u32,
    /// `TCP_USER_TIMEOUT`: the connection is closed if sent data stays unacknowledged for this long.
    pub user_timeout: Option<Duration>,
}

/// A source of incoming connections.
pub trait Accept: Send + Sync {
    /// Polls for the next connection and its peer's address.
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Socket, SocketAddr)>>;
}

impl Accept for TcpListener {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Socket, SocketAddr)>> {
        let (stream, address) = ready!(Self::poll_accept(self, context))?;
        // This fails only for a connection that is closed already, which its first read reports.
        let _ = stream.set_nodelay(true);
        Poll::Ready(Ok((Box::new(stream), address)))
    }
}

/// A listening socket.
pub struct Listener(Box<dyn Accept>);

impl<A: Accept + 'static> From<A> for Listener {
    fn from(source: A) -> Self {
        Self(Box::new(source))
    }
}

impl Listener {
    /// Listens on a port of `host`, which is an IP address or a name.
    pub async fn bind(host: &str, port: u16) -> io::Result<Self> {
        crate::current().listen(host, port).await
    }

    /// Waits for the next connection. It is cancel safe.
    pub async fn accept(&self) -> io::Result<(Socket, SocketAddr)> {
        poll_fn(|context| self.0.poll_accept(context)).await
    }
}

/// Connects to a port of `host`, which is an IP address or a name.
pub async fn connect(host: &str, port: u16, keep_alive: Option<KeepAlive>) -> io::Result<Socket> {
    crate::current().connect(host, port, keep_alive).await
}

/// The TCP connector for the clients of hyper and tonic.
#[derive(Clone, Copy, Debug, Default)]
pub struct Connector(pub Option<KeepAlive>);

impl Service<Uri> for Connector {
    type Response = TokioIo<Socket>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let keep_alive = self.0;
        Box::pin(async move {
            let host = uri.host().ok_or_else(|| io::Error::other(format!("{uri} has no host")))?;
            let port = uri.port_u16().unwrap_or(if uri.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 });
            connect(host.trim_matches(['[', ']']), port, keep_alive).await.map(TokioIo::new)
        })
    }
}

pub(crate) async fn listen_tcp(host: &str, port: u16) -> io::Result<Listener> {
    let listener = TcpListener::bind((host, port)).await?;
    // With tokio's backlog of 128, a burst of connections would make a load balancer take the server for dead.
    listen(&listener, Backlog::MAXCONN)?;
    Ok(listener.into())
}

/// Connects through hyper's connector, which tries the IPv6 and IPv4 addresses of a name in parallel.
pub(crate) async fn connect_tcp(host: &str, port: u16, keep_alive: Option<KeepAlive>) -> io::Result<Socket> {
    let mut tcp = HttpConnector::new();
    tcp.set_nodelay(true);
    if let Some(KeepAlive { idle, interval, probes, user_timeout }) = keep_alive {
        tcp.set_keepalive(Some(idle));
        tcp.set_keepalive_interval(Some(interval));
        tcp.set_keepalive_retries(Some(probes));
        tcp.set_tcp_user_timeout(user_timeout);
    }
    let host = if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]") } else { host.to_owned() };
    let uri: Uri = format!("http://{host}:{port}").parse().map_err(io::Error::other)?;
    match tcp.oneshot(uri).await {
        Ok(stream) => Ok(Box::new(stream.into_inner())),
        Err(error) => Err(system_error(&error)),
    }
}

/// The operating system's error behind that of a connector.
fn system_error(error: &dyn Error) -> io::Error {
    match error.source().and_then(|cause| cause.downcast_ref::<io::Error>()) {
        Some(cause) => cause
            .raw_os_error()
            .map_or_else(|| io::Error::new(cause.kind(), cause.to_string()), io::Error::from_raw_os_error),
        None => io::Error::other(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_name_reaches_a_listener_and_a_closed_port_refuses() {
        let bound = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, listener) = (bound.local_addr().unwrap().port(), Listener::from(bound));
        let uri = format!("https://localhost:{port}").parse().unwrap();
        let mut client = Connector::default().oneshot(uri).await.unwrap().into_inner();
        client.write_u8(7).await.unwrap();
        assert_eq!(listener.accept().await.unwrap().0.read_u8().await.unwrap(), 7);
        drop(listener);
        let refused = connect("127.0.0.1", port, None).await.err().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }
}

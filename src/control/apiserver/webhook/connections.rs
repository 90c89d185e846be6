//! HTTP/1.1 connections to a webhook, which stay open between calls: a TLS handshake costs more than the call.
//!
//! Invariant: a request is sent again only if a connection that had been idle fails before the response begins.

use bytes::Bytes;
use http::{HeaderValue, Request, Response, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, sleep_until},
};
use tokio_util::task::AbortOnDropHandle;

/// How long a connection stays open without a call. It is shorter than the usual limits of servers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most connections that stay open without a call.
const MAX_IDLE: usize = 16;

/// The idle connections to the servers of one webhook.
#[derive(Debug, Default)]
pub(super) struct Connections(Arc<Mutex<Vec<Idle>>>);

#[derive(Debug)]
struct Idle {
    address: String,
    connection: Connection,
    until: Instant,
    _expiry: AbortOnDropHandle<()>,
}

/// A connection, which closes when it is dropped.
#[derive(Debug)]
struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

impl Connection {
    async fn new(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> hyper::Result<Self> {
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
        Ok(Self { sender, _driver: AbortOnDropHandle::new(tokio::spawn(driver)) })
    }

    async fn send(mut self, request: Request<Full<Bytes>>) -> hyper::Result<(Self, Response<Incoming>)> {
        self.sender.ready().await?;
        let response = self.sender.send_request(request).await?;
        Ok((self, response))
    }
}

impl Connections {
    /// Sends a request over an idle connection to `address`, or else over the one from `connecting`. Returns the whole
    /// response, whose body may have `limit` bytes.
    pub(super) async fn send(
        &self,
        address: String,
        connecting: impl Future<Output = Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static, String>>,
        request: Request<Full<Bytes>>,
        limit: usize,
    ) -> Result<Response<Bytes>, String> {
        let request = in_origin_form(request)?;
        let (connection, response) = if let Some(idle) = self.take(&address)
            && let Ok(sent) = idle.send(request.clone()).await
        {
            sent
        } else {
            let connection = Connection::new(connecting.await?).await.map_err(|error| error.to_string())?;
            connection.send(request).await.map_err(|error| error.to_string())?
        };
        let (head, body) = response.into_parts();
        let body = Limited::new(body, limit).collect().await.map_err(|error| error.to_string())?;
        self.keep(address, connection);
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    fn take(&self, address: &str) -> Option<Connection> {
        let mut all = self.0.lock();
        let newest = all.iter().rposition(|idle| idle.address == address)?;
        Some(all.remove(newest).connection)
    }

    fn keep(&self, address: String, connection: Connection) {
        let until = Instant::now() + IDLE_TIMEOUT;
        let shared = Arc::downgrade(&self.0);
        let expire = async move {
            sleep_until(until).await;
            if let Some(all) = shared.upgrade() {
                all.lock().retain(|idle| idle.until > until);
            }
        };
        let mut all = self.0.lock();
        if all.len() < MAX_IDLE {
            all.push(Idle {
                address,
                connection,
                until,
                _expiry: AbortOnDropHandle::new(tokio::spawn(expire)),
            });
        }
    }
}

/// Moves the host from the URL into its header.
fn in_origin_form<B>(mut request: Request<B>) -> Result<Request<B>, String> {
    let authority = request.uri().authority().map_or("", |authority| authority.as_str());
    let authority = HeaderValue::from_str(authority).map_err(|error| error.to_string())?;
    request.headers_mut().insert(header::HOST, authority);
    let path = request.uri().path_and_query().cloned();
    *request.uri_mut() = path.map_or_else(Uri::default, Uri::from);
    Ok(request)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    /// A server that answers two requests with `number`, and closes the connection at the third.
    fn server(number: u8) -> DuplexStream {
        let (client, mut server) = tokio::io::duplex(4096);
        tokio::spawn(async move {
            let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{number}");
            let mut answers = 0..2;
            while server.read(&mut [0; 4096]).await.unwrap() > 0 && answers.next().is_some() {
                server.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        client
    }

    #[tokio::test(start_paused = true)]
    async fn calls_to_one_address_share_a_connection_until_it_is_closed_or_expires() {
        let connections = Connections::default();
        let opened = Cell::new(0);
        let call = async |address: &str| {
            let connecting = async { Ok(server(opened.replace(opened.get() + 1))) };
            let request = Request::post("https://hook/").body(Full::default()).unwrap();
            connections.send(address.into(), connecting, request, 10).await.unwrap().into_body()
        };
        for (address, connection) in [("a", "0"), ("b", "1"), ("a", "0"), ("a", "2")] {
            assert_eq!(call(address).await, connection);
        }
        tokio::time::sleep(2 * IDLE_TIMEOUT).await;
        assert!(connections.0.lock().is_empty());
        assert_eq!(call("b").await, "3");
    }
}

//! The HTTP proxy through which containerd pulls. TLS is tunnelled, so containerd checks certificates itself, with the
//! machine's CAs.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::header::{PROXY_AUTHENTICATE, PROXY_AUTHORIZATION};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::ext::ReasonPhrase;
use hyper::upgrade::{self, OnUpgrade};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use super::proxies::{Proxies, Proxy, basic};
use super::{config::USER, loopback, sockets::accept};
use crate::error_chain;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

type Answer = Response<Either<Incoming, String>>;
type Failure = Box<dyn std::error::Error + Send + Sync>;

struct Server {
    authorization: String,
    proxies: Proxies,
}

/// Serves the clients that know the password.
pub(super) async fn serve(listener: TcpListener, password: &str, proxies: Proxies) {
    let server = Arc::new(Server { authorization: basic(format!("{USER}:{password}").as_bytes()), proxies });
    loop {
        let (stream, server) = (accept(&listener).await, server.clone());
        let service = hyper::service::service_fn(move |request| {
            let server = server.clone();
            async move { Ok::<_, Infallible>(server.answer(request).await) }
        });
        let mut builder = hyper::server::conn::http1::Builder::new();
        tokio::spawn(
            builder.timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service).with_upgrades(),
        );
    }
}

impl Server {
    async fn answer(&self, mut request: Request<Incoming>) -> Answer {
        if request.headers_mut().remove(PROXY_AUTHORIZATION).is_none_or(|given| given != self.authorization) {
            let mut answer =
                refusal(StatusCode::PROXY_AUTHENTICATION_REQUIRED, "only the nodes' containerd may use this");
            answer.headers_mut().insert(PROXY_AUTHENTICATE, HeaderValue::from_static("Basic"));
            return answer;
        }
        let host = match request.uri().host() {
            Some(loopback::ALIAS) => "localhost",
            Some(host) => host,
            None => return refusal(StatusCode::BAD_REQUEST, "the request names no host"),
        };
        let port = request.uri().port_u16().unwrap_or(80);
        let proxy = self.proxies.choose(request.method() == Method::CONNECT, host, port);
        let target = format!("{host}:{port}");
        forward(request, &target, proxy).await.unwrap_or_else(|error| {
            let way = proxy
                .map_or("without a proxy".into(), |proxy| format!("through the proxy {}", proxy.address));
            let text = format!("the machine cannot reach {target} {way}: {}", error_chain(&*error));
            eprintln!("{text}");
            refusal(StatusCode::BAD_GATEWAY, &text)
        })
    }
}

async fn forward(
    mut request: Request<Incoming>,
    target: &str,
    proxy: Option<&Proxy>,
) -> Result<Answer, Failure> {
    let next = proxy.map_or(target, |proxy| &proxy.address);
    let stream =
        tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(next)).await.map_err(|_| "no answer")??;
    let tunnel = (request.method() == Method::CONNECT).then(|| upgrade::on(&mut request));
    let Some(proxy) = proxy else {
        if let Some(client) = tunnel {
            tokio::spawn(join(client, stream));
            return Ok(Response::new(Either::Right(String::new())));
        }
        *request.uri_mut() = request.uri().path_and_query().map_or("/", |path| path.as_str()).parse()?;
        return Ok(send(request, stream).await?.map(Either::Left));
    };
    if let Some(authorization) = &proxy.authorization {
        request.headers_mut().insert(PROXY_AUTHORIZATION, authorization.parse()?);
    }
    let response = send(request, stream).await?;
    match tunnel {
        None => Ok(response.map(Either::Left)),
        Some(client) if response.status().is_success() => {
            tokio::spawn(join(client, TokioIo::new(upgrade::on(response).await?)));
            Ok(Response::new(Either::Right(String::new())))
        }
        Some(_) => Err(format!("it answers {}", response.status()).into()),
    }
}

async fn send(request: Request<Incoming>, stream: TcpStream) -> hyper::Result<Response<Incoming>> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    sender.send_request(request).await
}

/// Copies a tunnel's bytes both ways. Either side sees an error as the end of its connection.
async fn join(client: OnUpgrade, mut server: impl AsyncRead + AsyncWrite + Unpin) {
    if let Ok(client) = client.await {
        let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut server).await;
    }
}

/// The reason is in the status line too, because only that reaches a pod's events.
fn refusal(status: StatusCode, reason: &str) -> Answer {
    let mut answer = Response::new(Either::Right(format!("{reason}\n")));
    *answer.status_mut() = status;
    if let Ok(phrase) = ReasonPhrase::try_from(reason.to_owned()) {
        answer.extensions_mut().insert(phrase);
    }
    answer
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Starts the gateway's proxy, whose own proxy is the returned mock.
    async fn start() -> (SocketAddr, TcpListener) {
        let mock = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://me:mine@{}", mock.local_addr().unwrap());
        let proxies = Proxies::parse(|name| name.starts_with("HTTP").then(|| url.clone())).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, "right", proxies));
        (address, mock)
    }

    async fn ask(gateway: SocketAddr, line: &str, password: &str) -> TcpStream {
        let mut client = TcpStream::connect(gateway).await.unwrap();
        let authorization = basic(format!("node:{password}").as_bytes());
        let request = format!("{line} HTTP/1.1\r\nProxy-Authorization: {authorization}\r\n\r\n");
        client.write_all(request.as_bytes()).await.unwrap();
        client
    }

    async fn head(stream: &mut TcpStream) -> String {
        let mut text = String::new();
        while !text.ends_with("\r\n\r\n") {
            text.push(stream.read_u8().await.unwrap().into());
        }
        text
    }

    #[tokio::test]
    async fn a_wrong_password_is_refused() {
        let (gateway, mock) = start().await;
        let target = mock.local_addr().unwrap();
        for line in [format!("CONNECT {target}"), format!("GET http://{target}/")] {
            assert!(head(&mut ask(gateway, &line, "wrong").await).await.starts_with("HTTP/1.1 407 "));
        }
    }

    #[tokio::test]
    async fn the_next_hop_gets_its_own_password_or_none() {
        let (gateway, mock) = start().await;
        let local = format!("GET http://loopback.invalid:{}/v2/", mock.local_addr().unwrap().port());
        let mine = format!("proxy-authorization: {}\r\n", basic(b"me:mine"));
        let far = "GET http://far.test/v2/";
        for (line, expect, headers) in [(local.as_str(), "GET /v2/", ""), (far, far, mine.as_str())] {
            let mut client = ask(gateway, line, "right").await;
            let mut server = accept(&mock).await;
            assert_eq!(head(&mut server).await, format!("{expect} HTTP/1.1\r\n{headers}\r\n"));
            server.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            assert!(head(&mut client).await.starts_with("HTTP/1.1 204 "));
        }
    }

    #[tokio::test]
    async fn the_refusal_of_the_machines_proxy_is_explained() {
        let (gateway, mock) = start().await;
        let mut client = ask(gateway, "CONNECT far.test:443", "right").await;
        let mut server = accept(&mock).await;
        assert!(head(&mut server).await.starts_with("CONNECT far.test:443 HTTP/1.1\r\n"));
        server.write_all(b"HTTP/1.1 403 No\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        let proxy = mock.local_addr().unwrap();
        let expect = format!(
            "HTTP/1.1 502 the machine cannot reach far.test:443 through the proxy {proxy}: it answers 403 Forbidden"
        );
        assert_eq!(head(&mut client).await.lines().next(), Some(expect.as_str()));
    }
}

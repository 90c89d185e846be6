//! Proxies one request to a target: filters the headers, streams the bodies and relays upgraded connections.

use std::{net::IpAddr, time::Duration};

use api::meta::status::{Reason, Status};
use axum::{body::Body, extract::Request, response::Response};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use platform::net::Socket;
use tokio_util::sync::CancellationToken;

use super::dial::Target;
use crate::audit::body::Session;
use crate::protocol::{
    encoding::Relayed,
    upgrade::{elements, is_upgrade},
};

/// Grace period for open sessions after shutdown starts.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// How long a target may take to answer an upgrade.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(30);

/// Hop-by-hop headers, which are never forwarded.
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
];
/// Headers that prove or claim the client's identity. They are never forwarded.
const CREDENTIALS: [&str; 2] = ["authorization", api::meta::epoch::EPOCH_HEADER];
const CREDENTIAL_PREFIXES: [&str; 2] = ["impersonate-", "x-remote-"];
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Appends the client's address to `X-Forwarded-For`.
pub(crate) fn add_client(headers: &mut HeaderMap, client: IpAddr) {
    let client = client.to_string();
    let all: Vec<&str> = elements(headers, FORWARDED_FOR).chain([client.as_str()]).collect();
    if let Ok(value) = HeaderValue::from_str(&all.join(", ")) {
        headers.insert(FORWARDED_FOR, value);
    }
}

/// Whether a container runtime has refused the protocols of a client's upgrade. A kubelet also answers 403,
/// to an API server that it does not authorize, but with a text and without a list of protocols.
pub(crate) fn refuses_handshake(answer: &Response) -> bool {
    let has = |name: &str| answer.headers().contains_key(name);
    answer.status() == StatusCode::FORBIDDEN
        && (has("x-accepted-stream-protocol-versions") || !has("content-type"))
}

/// An error status without a reason, as upstream returns when a node does not respond.
pub(crate) fn backend_error(message: String) -> Status {
    Status::new(Reason::Unknown, message)
}

/// Returns the headers to forward.
pub(crate) fn forwarded_headers(headers: &HeaderMap, upgrade: bool) -> HeaderMap {
    let named: Vec<String> = elements(headers, header::CONNECTION).map(str::to_ascii_lowercase).collect();
    let keep = |name: &HeaderName| {
        let name = name.as_str();
        let private = CREDENTIALS.contains(&name) || CREDENTIAL_PREFIXES.iter().any(|p| name.starts_with(p));
        let hop = HOP_BY_HOP.contains(&name) || name == "upgrade" || named.iter().any(|own| own == name);
        !private && !hop && name != "host"
    };
    let mut out = HeaderMap::new();
    for (name, value) in headers.iter().filter(|(name, _)| keep(name)) {
        out.append(name.clone(), value.clone());
    }
    if upgrade && let Some(protocol) = headers.get(header::UPGRADE) {
        out.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        out.insert(header::UPGRADE, protocol.clone());
    }
    out
}

/// Sends the request to the target and returns the response. A successful upgrade is relayed until either
/// side closes it or the server stops.
///
/// `path` is the path and query to send, instead of the request's own.
pub(crate) async fn forward(
    target: &Target,
    path: &str,
    request: Request,
    stopping: &CancellationToken,
) -> api::Result<Response> {
    let stream = target.dial().await.map_err(|why| backend_error(format!("error dialing backend: {why}")))?;
    exchange(stream, target, path, request, stopping).await
}

/// Opens a SPDY connection for one of Kubernetes' stream protocols. Returns the response if the target
/// refuses.
pub(crate) async fn spdy(
    target: &Target,
    path: &str,
    protocol: &'static str,
    stopping: &CancellationToken,
) -> api::Result<Result<Socket, Response>> {
    let stream = target.dial().await.map_err(|why| backend_error(format!("error dialing backend: {why}")))?;
    let mut request = Request::new(Body::empty());
    *request.method_mut() = http::Method::POST;
    for (name, value) in
        [("connection", "Upgrade"), ("upgrade", "SPDY/3.1"), ("x-stream-protocol-version", protocol)]
    {
        request.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    let request = outgoing(target, path, request, true)?;
    let answer = send(TokioIo::new(stream), request, true, stopping).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(Err(incoming(answer)));
    }
    let upgraded = hyper::upgrade::on(answer).await;
    let upgraded = upgraded.map_err(|error| backend_error(format!("error dialing backend: {error}")))?;
    Ok(Ok(Box::new(TokioIo::new(upgraded))))
}

/// Like [`forward`], over an existing connection.
pub(crate) async fn exchange(
    stream: Socket,
    target: &Target,
    path: &str,
    mut request: Request,
    stopping: &CancellationToken,
) -> api::Result<Response> {
    let upgrade = is_upgrade(request.headers());
    let client = upgrade.then(|| hyper::upgrade::on(&mut request));
    let outgoing = outgoing(target, path, request, upgrade)?;
    let answer = send(TokioIo::new(stream), outgoing, upgrade, stopping).await?;
    match client {
        Some(client) if answer.status() == StatusCode::SWITCHING_PROTOCOLS => {
            Ok(relay(client, answer, stopping))
        }
        _ if answer.status() == StatusCode::SWITCHING_PROTOCOLS => {
            Err(backend_error("error proxying: the backend switched protocols without being asked".into()))
        }
        _ => Ok(incoming(answer)),
    }
}

fn outgoing(
    target: &Target,
    path: &str,
    request: Request,
    upgrade: bool,
) -> api::Result<http::Request<Body>> {
    let (parts, body) = request.into_parts();
    let uri: Uri = path.parse().map_err(|_| Status::bad_request("the path cannot be proxied"))?;
    let mut out = http::Request::new(if upgrade { Body::empty() } else { body });
    *out.method_mut() = parts.method;
    *out.uri_mut() = uri;
    *out.headers_mut() = forwarded_headers(&parts.headers, upgrade);
    let host =
        HeaderValue::from_str(&target.authority()).map_err(|_| Status::bad_request("invalid target host"))?;
    out.headers_mut().insert(header::HOST, host);
    for (name, value) in &target.headers {
        out.headers_mut().append(name.clone(), value.clone());
    }
    Ok(out)
}

async fn send(
    stream: TokioIo<Socket>,
    request: http::Request<Body>,
    upgrade: bool,
    stopping: &CancellationToken,
) -> api::Result<http::Response<Incoming>> {
    let say = |error: hyper::Error| backend_error(format!("error trying to reach service: {error}"));
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.map_err(say)?;
    let stopping = stopping.clone();
    // The task ends with the response body or the upgrade, at the latest after the shutdown grace period.
    tokio::spawn(async move {
        tokio::select! {
            _ = connection.with_upgrades() => {}
            () = grace_period_over(stopping) => {}
        }
    });
    let sending = sender.send_request(request);
    if !upgrade {
        return sending.await.map_err(say);
    }
    match tokio::time::timeout(UPGRADE_TIMEOUT, sending).await {
        Ok(answer) => answer.map_err(say),
        Err(_) => Err(backend_error("error dialing backend: the upgrade request timed out".into())),
    }
}

/// Completes when the shutdown grace period is over.
pub(crate) async fn grace_period_over(stopping: CancellationToken) {
    stopping.cancelled().await;
    tokio::time::sleep(SHUTDOWN_GRACE).await;
}

/// Relays bytes between the two upgraded connections until one side closes.
fn relay(client: OnUpgrade, mut answer: http::Response<Incoming>, stopping: &CancellationToken) -> Response {
    let backend = hyper::upgrade::on(&mut answer);
    let (stopping, session) = (stopping.clone(), Session::default());
    let audited = session.clone();
    tokio::spawn(async move {
        let _session = session;
        let carry = async {
            let (client, backend) = tokio::try_join!(client, backend)?;
            let (mut client, mut backend) = (TokioIo::new(client), TokioIo::new(backend));
            let _ = tokio::io::copy_bidirectional(&mut client, &mut backend).await;
            Ok::<(), hyper::Error>(())
        };
        tokio::select! {
            _ = carry => {}
            () = grace_period_over(stopping) => {}
        }
    });
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.extensions_mut().insert(audited);
    // A 101 response must not have Content-Length or Transfer-Encoding.
    for (name, value) in answer
        .headers()
        .iter()
        .filter(|(name, _)| **name != header::CONTENT_LENGTH && **name != header::TRANSFER_ENCODING)
    {
        response.headers_mut().append(name.clone(), value.clone());
    }
    response
}

/// Converts an ordinary backend response, without its hop-by-hop headers.
pub(crate) fn incoming(answer: http::Response<Incoming>) -> Response {
    let (parts, body) = answer.into_parts();
    let mut response = Response::new(Body::new(body));
    *response.status_mut() = parts.status;
    *response.headers_mut() = forwarded_headers(&parts.headers, false);
    response.extensions_mut().insert(Relayed);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_static(value));
        }
        headers
    }

    use axum::Router;
    use hyper_util::service::TowerToHyperService;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    fn target() -> Target {
        Target { host: "10.0.0.1".into(), port: 80, ..Target::default() }
    }

    /// Serves a router on one end of a pipe and returns the other end.
    fn serve(router: Router) -> DuplexStream {
        let (near, far) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move {
            let serving = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(far), TowerToHyperService::new(router));
            let _ = serving.with_upgrades().await;
        });
        near
    }

    /// A proxy that sends every request to the backend.
    fn front(backend: Router) -> Router {
        Router::new().fallback(move |request: Request| {
            let stream: Socket = Box::new(serve(backend.clone()));
            async move {
                let done =
                    exchange(stream, &target(), "/there?a=b", request, &CancellationToken::new()).await;
                done.unwrap_or_else(|status| crate::protocol::respond::error(&status))
            }
        })
    }

    async fn talk(mut stream: DuplexStream, request: &str, until: &str) -> String {
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut text = String::new();
        let mut buffer = [0; 1024];
        while !text.contains(until) {
            let n = stream.read(&mut buffer).await.unwrap();
            if n == 0 {
                break;
            }
            text.push_str(&String::from_utf8_lossy(&buffer[..n]));
        }
        text
    }

    #[tokio::test]
    async fn requests_are_forwarded() {
        let backend = Router::new().fallback(|request: Request| async move {
            let (parts, body) = request.into_parts();
            let body = axum::body::to_bytes(body, 1024).await.unwrap();
            let auth = parts.headers.contains_key("authorization");
            format!(
                "{} {} {:?} {auth} {}",
                parts.method,
                parts.uri,
                parts.headers["host"],
                String::from_utf8_lossy(&body)
            )
        });
        let request =
            "POST /x HTTP/1.1\r\nHost: api\r\nAuthorization: Bearer s\r\nContent-Length: 5\r\n\r\nhello";
        let answer = talk(serve(front(backend)), request, "hello").await;
        assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
        assert!(answer.contains("POST /there?a=b \"10.0.0.1:80\" false hello"), "{answer}");
    }

    #[tokio::test]
    async fn upgraded_connections_are_relayed_in_both_directions() {
        let backend = Router::new().fallback(|mut request: Request| async move {
            let upgraded = hyper::upgrade::on(&mut request);
            tokio::spawn(async move {
                let mut stream = TokioIo::new(upgraded.await.unwrap());
                let mut buffer = [0; 4];
                stream.read_exact(&mut buffer).await.unwrap();
                assert_eq!(&buffer, b"ping");
                stream.write_all(b"pong").await.unwrap();
            });
            let mut answer = Response::new(Body::empty());
            *answer.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            answer.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
            answer.headers_mut().insert(header::UPGRADE, HeaderValue::from_static("SPDY/3.1"));
            answer
        });
        let request = "POST /x HTTP/1.1\r\nHost: api\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n\r\nping";
        let answer = talk(serve(front(backend)), request, "pong").await;
        assert!(answer.starts_with("HTTP/1.1 101 Switching Protocols"), "{answer}");
        assert!(answer.to_lowercase().contains("upgrade: spdy/3.1") && answer.ends_with("pong"), "{answer}");
    }

    #[tokio::test]
    async fn a_refused_upgrade_stays_http() {
        for status in [StatusCode::FORBIDDEN, StatusCode::FOUND, StatusCode::OK] {
            let backend = Router::new().fallback(move |method: http::Method, uri: Uri| async move {
                (status, format!("{uri} by {method}"))
            });
            let requests = "GET /x HTTP/1.1\r\nHost: api\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n\r\n\
                PUT /direct HTTP/1.1\r\nHost: api\r\n\r\n";
            let answer = talk(serve(front(backend)), requests, "by PUT").await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
            assert!(answer.contains("/there?a=b by PUT"), "the next request passes the proxy too: {answer}");
        }
    }

    #[test]
    fn credentials_and_hop_by_hop_headers_are_not_forwarded() {
        let given = headers(&[
            ("authorization", "Bearer secret"),
            ("impersonate-user", "root"),
            ("x-remote-user", "root"),
            ("trireme-epoch", "a/b=1"),
            ("connection", "Upgrade, X-Private"),
            ("upgrade", "SPDY/3.1"),
            ("x-private", "1"),
            ("te", "trailers"),
            ("host", "api"),
            ("accept", "*/*"),
            ("x-stream-protocol-version", "v4.channel.k8s.io"),
        ]);
        let names = |upgrade: bool| {
            let mut names: Vec<String> =
                forwarded_headers(&given, upgrade).keys().map(ToString::to_string).collect();
            names.sort();
            names.join(" ")
        };
        assert_eq!(names(false), "accept x-stream-protocol-version");
        assert_eq!(names(true), "accept connection upgrade x-stream-protocol-version");
    }
}

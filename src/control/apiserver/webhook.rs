//! HTTP calls to webhooks: one POST of JSON over TLS, to a URL or to an endpoint of a Service. The keys of
//! token issuers are fetched with the same client.
//!
//! Invariants: a call ends within its timeout, the response has a size limit, and the request contains no
//! credentials.

mod connections;
pub(crate) mod remote;

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use connections::Connections;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode, Uri, header};
use http_body_util::Full;
use platform::net::Socket;
use rustls::{
    CertificateError, ClientConfig, Error,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use serde_json::Value;
use std::{sync::Arc, time::Duration};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Size limit of a response, bytes; larger for requests that are large themselves.
const MAX_RESPONSE_BYTES: usize = 3 << 20;
/// Bytes of an error response that the message quotes.
const MAX_QUOTED_BYTES: usize = 1024;

/// Endpoint of a webhook, from its `clientConfig`.
#[derive(Debug)]
pub(crate) struct Endpoint {
    /// Namespace and name of its Service; `None` for a URL.
    pub(crate) service: Option<(String, String)>,
    /// Expected name in the server certificate.
    pub(crate) host: String,
    pub(crate) port: u16,
    path: String,
    tls: Arc<ClientConfig>,
    connections: Connections,
}

/// The server that one call goes to.
pub(crate) struct Route {
    /// `HOST:PORT`.
    pub(crate) address: String,
    /// Runs only if no connection to that address is idle.
    pub(crate) connecting: BoxFuture<'static, Result<Socket, String>>,
}

impl Endpoint {
    /// Parses a `clientConfig`.
    ///
    /// # Errors
    /// A message when a field is invalid.
    pub(crate) fn new(config: &Value) -> Result<Self, String> {
        let text = |value: &Value, field: &str| value.get(field).and_then(Value::as_str).map(str::to_owned);
        let bundle = text(config, "caBundle").filter(|bundle| !bundle.is_empty());
        let tls = Arc::new(tls_config(bundle.as_deref())?);
        if let Some(service) = config.get("service").filter(|service| service.is_object()) {
            let [namespace, name] =
                ["namespace", "name"].map(|field| text(service, field).unwrap_or_default());
            let port = service.get("port").and_then(Value::as_u64).unwrap_or(443);
            let path = text(service, "path").unwrap_or_default();
            return Ok(Self {
                host: format!("{name}.{namespace}.svc"),
                service: Some((namespace, name)),
                port: u16::try_from(port).map_err(|_| format!("invalid port {port}"))?,
                path: clean_path(&path),
                tls,
                connections: Connections::default(),
            });
        }
        let url = text(config, "url").unwrap_or_default();
        let uri: Uri = url.parse().map_err(|error| format!("invalid URL {url:?}: {error}"))?;
        let host = uri.host().ok_or_else(|| format!("no host in URL {url:?}"))?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        Ok(Self {
            service: None,
            host,
            port: uri.port_u16().unwrap_or(443),
            path: clean_path(uri.path()),
            tls,
            connections: Connections::default(),
        })
    }

    fn url(&self, timeout: Duration) -> String {
        let host = api::meta::network::bracketed(&self.host);
        format!("https://{host}:{}{}?timeout={}s", self.port, self.path, timeout.as_secs())
    }

    /// Sends a body along a route; returns the body of the response.
    ///
    /// # Errors
    /// A message in the words of Go's HTTP client.
    pub(crate) async fn post(
        &self,
        route: Result<Route, String>,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, String> {
        let url = self.url(timeout);
        let answer = tokio::time::timeout(timeout, self.exchange(route, &url, body)).await;
        let answer = answer.unwrap_or_else(|_| Err(Failure::Transport("context deadline exceeded".into())));
        answer.map_err(|failure| match failure {
            Failure::Transport(why) => format!("Post {url:?}: {why}"),
            Failure::Refused(why) => why,
        })
    }

    async fn exchange(&self, route: Result<Route, String>, url: &str, body: Bytes) -> Result<Bytes, Failure> {
        let limit = MAX_RESPONSE_BYTES.max(2 * body.len());
        let uri: Uri = url.parse().map_err(|_| Failure::Transport("invalid URL".into()))?;
        let request = Request::post(&uri)
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::ACCEPT, "application/json, */*")
            .header(header::USER_AGENT, "kube-apiserver-admission")
            .body(Full::new(body));
        let request = request.map_err(|error| Failure::Transport(error.to_string()))?;
        let Route { address, connecting } = route?;
        let connecting = with_tls(connecting, &self.tls, &self.host);
        let response = self.connections.send(address, connecting, request, limit).await?;
        let status = response.status();
        let body = response.into_body();
        if status.is_success() { Ok(body) } else { Err(Failure::Refused(status_message(status, &body))) }
    }
}

/// Sends a request over a new connection with TLS to `host`; returns the whole response.
///
/// # Errors
/// A message in the words of Go's HTTP client, without the URL.
pub(crate) async fn send(
    connecting: impl Future<Output = Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static, String>>,
    tls: &Arc<ClientConfig>,
    host: &str,
    request: Request<Full<Bytes>>,
    limit: usize,
) -> Result<Response<Bytes>, String> {
    Connections::default().send(String::new(), with_tls(connecting, tls, host), request, limit).await
}

async fn with_tls<S: AsyncRead + AsyncWrite + Unpin>(
    connecting: impl Future<Output = Result<S, String>>,
    tls: &Arc<ClientConfig>,
    host: &str,
) -> Result<TlsStream<S>, String> {
    let stream = connecting.await?;
    let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
    TlsConnector::from(tls.clone()).connect(name, stream).await.map_err(handshake_error)
}

/// A path as Go's HTTP client for webhooks sends it: without empty segments. controller-runtime's envtest writes URLs
/// with `//`.
fn clean_path(path: &str) -> String {
    let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    format!("/{}", segments.join("/"))
}

enum Failure {
    /// No complete response.
    Transport(String),
    /// A response with an error status.
    Refused(String),
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self::Transport(why)
    }
}

/// The message for an error response, in the words of Kubernetes' client.
fn status_message(status: StatusCode, body: &[u8]) -> String {
    let text = String::from_utf8_lossy(&body[..body.len().min(MAX_QUOTED_BYTES)]);
    match status.as_u16() {
        400 => "the server rejected our request for an unknown reason".into(),
        401 => "the server has asked for the client to provide credentials".into(),
        403 => text.trim().into(),
        404 => "the server could not find the requested resource".into(),
        405 => "the server does not allow this method on the requested resource".into(),
        429 => "the server has received too many requests and has asked us to try again later".into(),
        503 => "the server is currently unable to handle the request".into(),
        504 => "the server was unable to return a response in the time allotted, but may still be processing the \
                request"
            .into(),
        500.. => {
            format!("an error on the server ({:?}) has prevented the request from succeeding", text.trim())
        }
        code => format!("the server responded with the status code {code} but did not return more information"),
    }
}

fn handshake_error(error: std::io::Error) -> String {
    let tls = error.get_ref().and_then(|error| error.downcast_ref::<Error>());
    match tls {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "tls: failed to verify certificate: x509: certificate signed by unknown authority".into()
        }
        Some(Error::InvalidCertificate(why)) => format!("tls: failed to verify certificate: x509: {why}"),
        Some(other) => format!("tls: {other}"),
        None => error.to_string(),
    }
}

/// A TLS configuration that trusts a caBundle (PEM in base64), or the system's CAs.
pub(crate) fn tls_config(bundle: Option<&str>) -> Result<ClientConfig, String> {
    let certificates: Vec<CertificateDer<'static>> = match bundle {
        Some(bundle) => {
            let pem = BASE64_STANDARD.decode(bundle).map_err(|error| format!("caBundle: {error}"))?;
            CertificateDer::pem_slice_iter(&pem).filter_map(Result::ok).collect()
        }
        None => rustls_native_certs::load_native_certs().certs,
    };
    serve::trusting(certificates)
        .ok_or_else(|| "unable to load root certificates: none found in caBundle or on the system".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_responses() {
        for (code, expect) in [
            (400, "the server rejected our request for an unknown reason"),
            (403, "bad"),
            (418, "the server responded with the status code 418 but did not return more information"),
            (500, "an error on the server (\"bad\") has prevented the request from succeeding"),
            (503, "the server is currently unable to handle the request"),
        ] {
            assert_eq!(status_message(StatusCode::from_u16(code).unwrap(), b"bad\n"), expect);
        }
    }

    #[test]
    fn paths_are_clean() {
        for (path, expect) in [("", "/"), ("/", "/"), ("check", "/check"), ("//a//b/", "/a/b")] {
            assert_eq!(clean_path(path), expect, "{path}");
        }
    }
}

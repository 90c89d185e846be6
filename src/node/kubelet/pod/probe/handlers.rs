//! The handlers of probes and lifecycle hooks: exec, HTTP GET, TCP and gRPC health.
//!
//! Every handler has a timeout, and a failed check is distinguished from one that could not be run.

use std::{error::Error, io, time::Duration};

use bytes::Bytes;
use http::{StatusCode, Uri, header::LOCATION, uri::PathAndQuery};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use k8s_openapi::{
    api::core::v1::{Container, HTTPGetAction, HTTPHeader},
    apimachinery::pkg::util::intstr::IntOrString,
};
use tokio::net::TcpStream;
use tonic::{Code, client::Grpc, transport::Endpoint};
use tonic_prost::ProstCodec;

use crate::runtime::{Runtime, RuntimeError};

/// The error of a TLS client whose server speaks plain text.
const NOT_TLS: rustls::Error = rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType);
const TIMED_OUT: &str = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)";

type Cause = Box<dyn Error + Send + Sync>;

/// Maximum size of a response body or command output in a probe's message.
const MAX_BODY_BYTES: usize = 10 << 10;

/// Maximum number of redirects.
const MAX_REDIRECTS: usize = 10;
/// The runtime enforces the timeout of a command; this is how much longer the kubelet waits for its response.
const RUNTIME_DELAY: Duration = Duration::from_secs(1);

/// The result of a handler, with a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The check succeeded.
    Success(String),
    /// The check counts as a success, but a warning event is recorded.
    Warning(String),
    /// The check failed or timed out.
    Failed(String),
    /// The check could not be run, which says nothing about the container.
    Unknown(String),
}

/// The origin of an HTTP request, which selects its User-Agent.
#[derive(Debug, Clone, Copy)]
pub enum Caller {
    /// A probe.
    Probe,
    /// A postStart or preStop hook.
    Lifecycle,
}

/// An HTTP response.
#[derive(Debug)]
pub struct HttpResponse {
    status: StatusCode,
    body: String,
}

/// Resolves a port number or name.
///
/// # Errors
/// When the container has no port of that name.
pub fn port(container: &Container, port: &IntOrString) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let named = container.ports.iter().flatten().find(|one| one.name.as_deref() == Some(name));
            let number = named.map(|one| one.container_port).or_else(|| name.parse().ok());
            number.ok_or_else(|| format!("the container has no port named {name:?}"))?
        }
    };
    u16::try_from(number)
        .ok()
        .filter(|port| *port > 0)
        .ok_or_else(|| format!("invalid port number: {number}"))
}

/// Runs a command in a container. It fails on a non-zero exit code or a timeout.
pub async fn exec(runtime: &dyn Runtime, id: &str, command: &[String], limit: Duration) -> Outcome {
    let seconds = i64::try_from(limit.as_secs()).unwrap_or(i64::MAX).max(1);
    let timed_out =
        || Outcome::Failed(format!("command timed out: {:?} timed out after {seconds}s", command.join(" ")));
    let running = runtime.exec_sync(id, command.to_vec(), seconds);
    match tokio::time::timeout(limit + RUNTIME_DELAY, running).await {
        Ok(Ok(answer)) => {
            let mut text = String::from_utf8_lossy(&answer.stdout).into_owned();
            text.push_str(&String::from_utf8_lossy(&answer.stderr));
            text.truncate(text.floor_char_boundary(MAX_BODY_BYTES));
            if answer.exit_code == 0 { Outcome::Success(text) } else { Outcome::Failed(text) }
        }
        Ok(Err(RuntimeError::Deadline { .. })) | Err(_) => timed_out(),
        Ok(Err(error)) => Outcome::Unknown(error.to_string()),
    }
}

/// Runs the command of a hook.
///
/// # Errors
/// The exit code and the output, or why the command could not be run.
pub async fn exec_hook(
    runtime: &dyn Runtime,
    id: &str,
    command: &[String],
    limit: Duration,
) -> Result<(), String> {
    let seconds = i64::try_from(limit.as_secs()).unwrap_or(i64::MAX).max(1);
    let answer = runtime.exec_sync(id, command.to_vec(), seconds).await.map_err(|error| error.to_string())?;
    if answer.exit_code == 0 {
        return Ok(());
    }
    let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_BODY_BYTES)]).into_owned();
    let (errors, all) = (text(&answer.stderr), text(&[&answer.stdout[..], &answer.stderr[..]].concat()));
    Err(format!(
        "command '{}' exited with {}: {errors}, message: {all:?}",
        command.join(" "),
        answer.exit_code
    ))
}

/// Sends the request of a hook, which accepts any status code. If a server answers HTTPS in plain text, the request is
/// repeated over HTTP, without credentials.
///
/// # Errors
/// When the request fails or times out.
pub async fn http_hook(
    container: &Container,
    pod_ip: &str,
    action: &HTTPGetAction,
    limit: Duration,
) -> Result<(), String> {
    let answer = match http_get(container, pod_ip, action, Caller::Lifecycle, limit).await {
        Err(HttpError::NotTls(_)) => {
            let mut plain = HTTPGetAction { scheme: None, ..action.clone() };
            plain
                .http_headers
                .get_or_insert_default()
                .retain(|one| !one.name.eq_ignore_ascii_case("authorization"));
            http_get(container, pod_ip, &plain, Caller::Lifecycle, limit).await
        }
        other => other,
    };
    answer.map(drop).map_err(|error| error.to_string())
}

/// A failed HTTP request, in the wording of Go's HTTP client.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The server answered an HTTPS request in plain text.
    #[error("Get \"{0}\": {NOT_TLS}")]
    NotTls(String),
    /// Any other failure of the request for a URL.
    #[error("Get \"{0}\": {1}")]
    Request(String, String),
    /// The container has no such port.
    #[error("{0}")]
    Port(String),
}

/// The probe result for an HTTP response.
#[must_use]
pub fn http_outcome(answer: Result<HttpResponse, HttpError>) -> Outcome {
    match answer {
        Ok(HttpResponse { status, body }) if status.is_success() => Outcome::Success(body),
        Ok(HttpResponse { status, body }) if status.is_redirection() => {
            Outcome::Warning(format!("Probe terminated redirects, Response body: {body}"))
        }
        Ok(HttpResponse { status, .. }) => {
            Outcome::Failed(format!("HTTP probe failed with statuscode: {}", status.as_u16()))
        }
        Err(error) => Outcome::Failed(error.to_string()),
    }
}

/// An HTTP GET that follows redirects on the same host. Certificates are not verified, as upstream.
///
/// # Errors
/// When the request fails or times out.
pub async fn http_get(
    container: &Container,
    pod_ip: &str,
    action: &HTTPGetAction,
    caller: Caller,
    limit: Duration,
) -> Result<HttpResponse, HttpError> {
    let port = port(container, &action.port).map_err(HttpError::Port)?;
    let host = action.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(pod_ip);
    let scheme = action.scheme.as_deref().unwrap_or("HTTP").to_lowercase();
    let path = action.path.as_deref().filter(|path| !path.is_empty()).unwrap_or("/");
    let bracketed = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let slash = if path.starts_with('/') { "" } else { "/" };
    let url = format!("{scheme}://{bracketed}:{port}{slash}{}", escaped(path));
    let headers = action.http_headers.as_deref().unwrap_or_default();
    match tokio::time::timeout(limit, follow(&url, headers, caller)).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(cause)) if cause.downcast_ref() == Some(&NOT_TLS) => Err(HttpError::NotTls(url)),
        Ok(Err(cause)) => Err(HttpError::Request(url, cause.to_string())),
        Err(_) => Err(HttpError::Request(url, TIMED_OUT.into())),
    }
}

/// Percent-encodes the bytes that a URL's path and query cannot contain.
fn escaped(path: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(&byte);
    path.bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}

/// A failed connection in the words of Go, which people search for and alert on.
fn dial_error(address: &str, cause: &str) -> String {
    let of_system = cause.split_once(" (os error").map(|(text, _)| text.to_lowercase());
    format!("dial tcp {address}: {}", of_system.map_or(cause.to_owned(), |text| format!("connect: {text}")))
}

async fn follow(url: &str, headers: &[HTTPHeader], caller: Caller) -> Result<HttpResponse, Cause> {
    let mut url: Uri = url.parse()?;
    for _ in 0..=MAX_REDIRECTS {
        let (answer, location) = get(&url, headers, caller).await?;
        let Some(location) = location.filter(|_| answer.status.is_redirection()) else { return Ok(answer) };
        let next = target(&url, &location).ok_or_else(|| format!("invalid Location \"{location}\""))?;
        if next.host() != url.host() {
            return Ok(answer);
        }
        url = next;
    }
    Err(format!("stopped after {MAX_REDIRECTS} redirects").into())
}

/// Resolves a redirect's Location against the URL of the request.
fn target(from: &Uri, location: &str) -> Option<Uri> {
    let location = location.split('#').next().unwrap_or_default();
    if let Some(rest) = location.strip_prefix("//") {
        return format!("{}://{rest}", from.scheme_str()?).parse().ok();
    }
    if location.contains("://") {
        return location.parse().ok();
    }
    let (path, query) =
        location.split_once('?').map_or((location, None), |(path, query)| (path, Some(query)));
    let folder = from.path().rsplit_once('/').map_or("", |(folder, _)| folder);
    let path = match path {
        "" => from.path().to_owned(),
        _ if path.starts_with('/') => path.to_owned(),
        _ => format!("{folder}/{path}"),
    };
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/').skip(1) {
        match part {
            ".." => drop(parts.pop()),
            "." => {}
            part => parts.push(part),
        }
    }
    let end = if path.ends_with("/..") || path.ends_with("/.") { "/" } else { "" };
    let query = query.map_or_else(String::new, |query| format!("?{query}"));
    let whole: PathAndQuery = format!("/{}{end}{query}", parts.join("/")).parse().ok()?;
    let mut uri = from.clone().into_parts();
    uri.path_and_query = Some(whole);
    Uri::from_parts(uri).ok()
}

fn user_agent(caller: Caller) -> &'static str {
    match caller {
        Caller::Probe => "kube-probe/1.37",
        Caller::Lifecycle => "kube-lifecycle/1.37",
    }
}

/// The headers of a request. A configured header replaces the default, and an empty value removes it.
fn with_defaults(headers: &[HTTPHeader], caller: Caller) -> Vec<(&str, &str)> {
    let mut all: Vec<(&str, &str)> =
        headers.iter().map(|one| (one.name.as_str(), one.value.as_str())).collect();
    for (default, value) in [("user-agent", user_agent(caller)), ("accept", "*/*")] {
        match headers.iter().find(|one| one.name.eq_ignore_ascii_case(default)) {
            None => all.push((default, value)),
            Some(own) if own.value.is_empty() => all.retain(|(name, _)| !name.eq_ignore_ascii_case(default)),
            Some(_) => {}
        }
    }
    all
}

async fn get(
    url: &Uri,
    headers: &[HTTPHeader],
    caller: Caller,
) -> Result<(HttpResponse, Option<String>), Cause> {
    let mut request = http::Request::get(url);
    if matches!(caller, Caller::Probe) {
        request = request.header("connection", "close");
    }
    for (name, value) in with_defaults(headers, caller) {
        request = request.header(name, value.as_bytes());
    }
    let request = request.body(Empty::<Bytes>::new())?;
    let sent = if url.scheme_str() == Some("https") {
        Client::builder(TokioExecutor::new()).build(crate::pod::probe::tls::insecure()).request(request).await
    } else {
        Client::builder(TokioExecutor::new()).build_http().request(request).await
    };
    let answer = sent.map_err(|error| -> Cause {
        let address = url.authority().map_or("", |one| one.as_str());
        let cause = serve::error::root_cause(&error);
        match error {
            error if is_not_tls(&error) => NOT_TLS.into(),
            error if error.is_connect() => dial_error(address, &cause).into(),
            _ => cause.into(),
        }
    })?;
    let status = answer.status();
    let location = answer.headers().get(LOCATION).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let body = Limited::new(answer.into_body(), MAX_BODY_BYTES).collect().await;
    let body = body.map(|body| String::from_utf8_lossy(&body.to_bytes()).into_owned()).unwrap_or_default();
    Ok((HttpResponse { status, body }, location))
}

/// An I/O error does not name the error that it wraps as its source.
fn is_not_tls(error: &(dyn Error + 'static)) -> bool {
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(wrapped) => is_not_tls(wrapped),
        None => error.downcast_ref() == Some(&NOT_TLS) || error.source().is_some_and(is_not_tls),
    }
}

/// Opens and closes a TCP connection.
pub async fn tcp(address: &str, port: u16, limit: Duration) -> Outcome {
    match tokio::time::timeout(limit, TcpStream::connect((address, port))).await {
        Ok(Ok(_)) => Outcome::Success(String::new()),
        Ok(Err(error)) => Outcome::Failed(dial_error(&format!("{address}:{port}"), &error.to_string())),
        Err(_) => Outcome::Failed(format!("dial tcp {address}:{port}: i/o timeout")),
    }
}

/// The request of `grpc.health.v1.Health/Check`.
#[derive(Clone, PartialEq, prost::Message)]
struct HealthRequest {
    #[prost(string, tag = "1")]
    service: String,
}

/// The response of `grpc.health.v1.Health/Check`.
#[derive(Clone, PartialEq, prost::Message)]
struct HealthResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// The names of the `ServingStatus` values, by number.
const SERVING_STATUS: [&str; 4] = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];

/// Calls the gRPC health checking protocol.
pub async fn grpc(address: &str, port: u16, service: &str, limit: Duration) -> Outcome {
    let host = meta::network::bracketed(address);
    let within = format!("within {limit:?}");
    let connect = async {
        let endpoint = Endpoint::from_shared(format!("http://{host}:{port}"))?;
        endpoint.user_agent(user_agent(Caller::Probe))?.connect().await
    };
    let connected = tokio::time::timeout(limit, connect).await;
    let channel = match connected {
        Ok(Ok(channel)) => channel,
        Ok(Err(error)) => {
            let text = format!(
                "failed to connect service \"{host}:{port}\" {within}: {}",
                serve::error::root_cause(&error)
            );
            return Outcome::Failed(format!("timeout: {text}"));
        }
        Err(_) => {
            let text = format!("timeout: failed to connect service \"{host}:{port}\" {within}");
            return Outcome::Failed(text);
        }
    };
    let ask = async {
        let mut client = Grpc::new(channel);
        client.ready().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
        let request = tonic::Request::new(HealthRequest { service: service.to_owned() });
        let codec = ProstCodec::<HealthRequest, HealthResponse>::default();
        let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
        client.unary(request, path, codec).await
    };
    match tokio::time::timeout(limit, ask).await {
        Ok(Ok(answer)) => match usize::try_from(answer.get_ref().status) {
            Ok(1) => Outcome::Success("service healthy".into()),
            other => {
                let state = other.ok().and_then(|at| SERVING_STATUS.get(at)).unwrap_or(&"UNKNOWN");
                Outcome::Failed(format!("service unhealthy (responded with \"{state}\")"))
            }
        },
        Ok(Err(status)) if status.code() == Code::Unimplemented => Outcome::Failed(format!(
            "error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {}",
            status.message()
        )),
        Ok(Err(status)) => Outcome::Failed(format!("error: health rpc probe failed: {}", status.message())),
        Err(_) => Outcome::Failed(format!("timeout: health rpc did not complete {within}")),
    }
}

#[cfg(test)]
mod tests;

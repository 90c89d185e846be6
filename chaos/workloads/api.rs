//! An HTTP/2 client of one API server. The `kube` client cannot be used here: the rules need to know whether a failed
//! request was sent, and a request must never be repeated unless the server has guaranteed that it had no effect.

use std::error::Error as _;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kube::client::ConfigExt;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use sandbox::{api, error_chain};
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::history::Failure;
use crate::{Error, Result};

/// The limit for connecting, for the response's head, and for its body.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(25);

type Sender = SendRequest<Full<Bytes>>;
pub(super) type ApiResult<T> = std::result::Result<T, Failure>;

/// A request.
pub(crate) struct Query {
    method: Method,
    path: String,
    headers: Vec<(&'static str, String)>,
    body: Bytes,
}

impl Query {
    pub(crate) fn get(path: impl Into<String>) -> Self {
        Self { method: Method::GET, path: path.into(), headers: Vec::new(), body: Bytes::new() }
    }

    /// A request with a JSON body. A PATCH is a merge patch.
    pub(crate) fn new(method: Method, path: impl Into<String>, body: &Value) -> Self {
        let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        Self { method, body: body.to_string().into(), ..Self::get(path) }.header("Content-Type", kind.into())
    }

    pub(crate) fn header(mut self, name: &'static str, value: String) -> Self {
        self.headers.push((name, value));
        self
    }

    fn to_request(&self) -> ApiResult<http::Request<Full<Bytes>>> {
        let start =
            http::Request::builder().method(&self.method).uri(format!("https://kubernetes{}", self.path));
        let request = self.headers.iter().fold(start, |request, (name, value)| request.header(*name, value));
        request.body(Full::new(self.body.clone())).map_err(|error| Failure::Refused(error.to_string()))
    }
}

/// The TLS settings of a kubeconfig.
pub(super) async fn connector(kubeconfig: &Path) -> Result<TlsConnector> {
    let mut tls = api::config(kubeconfig).await?.rustls_client_config().map_err(Error::api("set up TLS"))?;
    tls.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(tls).into())
}

/// One connection, which is opened on demand.
pub(crate) struct Api {
    address: SocketAddr,
    tls: TlsConnector,
    /// Sockets are opened on this runtime's thread, which is in the right network namespace.
    runtime: Handle,
    connection: Mutex<Option<Sender>>,
}

impl Api {
    pub(super) fn new(address: SocketAddr, tls: TlsConnector, runtime: Handle) -> Self {
        Self { address, tls, runtime, connection: Mutex::default() }
    }

    /// Moves the client to another runtime.
    pub(crate) fn on(self, runtime: Handle) -> Self {
        Self { runtime, ..self }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connection.lock().as_ref().is_some_and(|sender| !sender.is_closed())
    }

    async fn sender(&self) -> ApiResult<Sender> {
        if let Some(sender) = self.connection.lock().clone().filter(|sender| !sender.is_closed()) {
            return Ok(sender);
        }
        let attempt =
            self.runtime.spawn(timeout(REQUEST_TIMEOUT, connect(self.address, self.tls.clone()))).await;
        match attempt {
            Ok(Ok(Ok(sender))) => Ok(self.connection.lock().insert(sender).clone()),
            Ok(Ok(Err(error))) => Err(Failure::Refused(error_chain(&error))),
            _ => Err(Failure::Refused("connecting timed out".into())),
        }
    }

    /// Makes the next request use a new connection.
    pub(crate) fn close(&self) {
        self.connection.lock().take();
    }

    /// Closes the connection because of a failure, and returns that.
    pub(super) fn disconnect(&self, failure: Failure) -> Failure {
        self.close();
        failure
    }

    /// Sends a request and returns the response's head.
    pub(crate) async fn open(&self, query: &Query) -> ApiResult<Response<Incoming>> {
        let mut failure = Failure::TimedOut;
        // As client-go does, repeat a request that a closing connection has not processed.
        for _ in 0..3 {
            let response = self.sender().await?.try_send_request(query.to_request()?);
            let mut error = match timeout(REQUEST_TIMEOUT, response).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => error,
                Err(_) => return Err(self.disconnect(Failure::TimedOut)),
            };
            let (unsent, error) = (error.take_message().is_some(), error.into_error());
            if !unsent && !is_unprocessed(&error) {
                return Err(self.disconnect(Failure::Cut(error_chain(&error))));
            }
            failure = self.disconnect(Failure::Refused(error_chain(&error)));
        }
        Err(failure)
    }

    /// Sends a request and returns the status code and the body.
    pub(crate) async fn exchange(&self, query: &Query) -> ApiResult<(u16, Bytes)> {
        let response = self.open(query).await?;
        let code = response.status().as_u16();
        match timeout(REQUEST_TIMEOUT, response.into_body().collect()).await {
            Ok(Ok(body)) => Ok((code, body.to_bytes())),
            Ok(Err(error)) => Err(self.disconnect(Failure::Cut(error_chain(&error)))),
            Err(_) => Err(self.disconnect(Failure::TimedOut)),
        }
    }

    /// Like [`Api::exchange`], but returns a failure for a status code that says nothing about the object's
    /// state.
    pub(crate) async fn json(&self, query: &Query) -> ApiResult<(u16, Value)> {
        let (code, body) = self.exchange(query).await?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let text = || format!("{code} {}", body["message"].as_str().unwrap_or_default());
        match code {
            200..300 | 404 | 409 | 422 => Ok((code, body)),
            500.. => Err(Failure::ServerError(text())),
            _ => Err(Failure::Refused(text())),
        }
    }

    /// Reads an object or list that must exist.
    pub(super) async fn object(&self, path: &str) -> ApiResult<Value> {
        match self.json(&Query::get(path)).await? {
            (200, object) => Ok(object),
            (code, _) => Err(Failure::Refused(format!("{code} for {path}"))),
        }
    }

    /// Repeats a request until it is answered. Returns the object, or `None` for 404, 409 and 422.
    pub(crate) async fn send_with_retry(&self, query: &Query) -> Option<Value> {
        loop {
            match self.json(query).await {
                Ok((code, body)) => return (code < 300).then_some(body),
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Creates an object whose name nobody else uses, and returns it, also if an earlier attempt has created it.
    pub(super) async fn create(&self, collection: &str, object: &Value) -> Option<Value> {
        match self.send_with_retry(&Query::new(Method::POST, collection, object)).await {
            None => self.send_with_retry(&Query::get(format!("{collection}/{}", name(object)))).await,
            created => created,
        }
    }

    /// Deletes an object until it is removed: a create that timed out may bring it back.
    pub(super) async fn remove(&self, path: &str, period: Duration) {
        let delete = Query::new(Method::DELETE, path, &Value::Object(Default::default()));
        while self.send_with_retry(&Query::get(path)).await.is_some() {
            self.send_with_retry(&delete).await;
            sleep(period).await;
        }
    }

    /// Polls an object until it meets a condition. Returns `None` if the object does not exist.
    pub(super) async fn poll_until(
        &self,
        path: &str,
        period: Duration,
        condition: fn(&Value) -> bool,
    ) -> Option<Value> {
        loop {
            sleep(period).await;
            let object = self.send_with_retry(&Query::get(path)).await?;
            if condition(&object) {
                return Some(object);
            }
        }
    }
}

async fn connect(address: SocketAddr, tls: TlsConnector) -> std::io::Result<Sender> {
    let stream = platform::net::connect(&address.ip().to_string(), address.port(), None).await?;
    let name = ServerName::try_from("kubernetes").map_err(std::io::Error::other)?;
    let stream = TokioIo::new(tls.connect(name, stream).await?);
    let (sender, connection) =
        http2::handshake(TokioExecutor::new(), stream).await.map_err(std::io::Error::other)?;
    tokio::spawn(connection);
    Ok(sender)
}

/// Whether the server has guaranteed that it did not process the request (RFC 9113, section 8.7).
fn is_unprocessed(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<h2::Error>());
    cause.is_some_and(|cause| {
        cause.is_remote() && (cause.is_go_away() || cause.reason() == Some(h2::Reason::REFUSED_STREAM))
    })
}

/// An object's or list's resource version.
pub(super) fn revision(object: &Value) -> Option<u64> {
    object["metadata"]["resourceVersion"].as_str()?.parse().ok()
}

/// An object's name.
pub(super) fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

/// The items of a list, or of any array in an object.
pub(crate) fn items(array: &Value) -> &[Value] {
    array.get("items").unwrap_or(array).as_array().map_or(&[], Vec::as_slice)
}

/// Whether an object has a condition with the status `True`.
pub(super) fn has_condition(object: &Value, kind: &str) -> bool {
    items(&object["status"]["conditions"]).iter().any(|it| it["type"] == kind && it["status"] == "True")
}

/// Whether an object has a deletion timestamp.
pub(super) fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

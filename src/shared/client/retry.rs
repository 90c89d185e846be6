//! Repeats a request that the server could not serve yet, and logs outages.
//!
//! Invariants:
//! - No pause inside a request exceeds [`MAX_RETRY_AFTER`], because the caller can neither see nor shorten it.
//!   kube-rs's own policy sleeps for up to four minutes.
//! - An outage is logged once for all requests of a client, and again every [`LOG_INTERVAL`].

#[cfg(test)]
mod tests;

use crate::{backoff::jittered, history};
use http::{Request, Response, StatusCode, header::RETRY_AFTER};
use kube::client::Body;
use meta::rules::local_volume::REASON_HEADER;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};
use tower::{BoxError, retry::Policy};

const MAX_RETRIES: u32 = 15;
const INITIAL_DELAY: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_secs(1);
/// A response with a longer `Retry-After` is returned to the caller.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(2);
/// Shorter outages, such as a failover, are not logged.
const LOG_AFTER: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The meaning of a response after which the same request may succeed.
pub(crate) fn temporary<B>(response: &Response<B>) -> Option<&'static str> {
    match response.status() {
        // Without the header, a disruption budget refuses an eviction.
        StatusCode::TOO_MANY_REQUESTS if response.headers().contains_key(RETRY_AFTER) => {
            Some("it is starting, overloaded or without its store (429)")
        }
        StatusCode::SERVICE_UNAVAILABLE if history::is_older(response.headers()) => Some(
            "it has an older history than this host has seen: run trireme doctor on its master. If the last restore or \
             recovery was given up, trireme recover --keep-history there makes hosts obey it again (503)",
        ),
        // A kubelet's missing disk does not return within seconds.
        StatusCode::SERVICE_UNAVAILABLE if response.headers().contains_key(REASON_HEADER) => None,
        StatusCode::SERVICE_UNAVAILABLE => Some("its store or an extension API is unavailable (503)"),
        StatusCode::GATEWAY_TIMEOUT => Some("requests time out (504)"),
        _ => None,
    }
}

/// The retry policy. Each request gets its own copy.
#[derive(Clone, Default)]
pub(crate) struct Retries(u32);

impl<B> Policy<Request<Body>, Response<B>, BoxError> for Retries {
    type Future = Sleep;

    fn retry(&mut self, _: &mut Request<Body>, result: &mut Result<Response<B>, BoxError>) -> Option<Sleep> {
        let response = result.as_ref().ok()?;
        temporary(response)?;
        let seconds = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        let requested = Duration::from_secs(seconds.unwrap_or(0));
        if self.0 >= MAX_RETRIES || requested > MAX_RETRY_AFTER {
            return None;
        }
        let pause = jittered(INITIAL_DELAY, MAX_DELAY, self.0).max(requested);
        self.0 += 1;
        Some(sleep(pause))
    }

    fn clone_request(&mut self, request: &Request<Body>) -> Option<Request<Body>> {
        let mut copy = Request::new(request.body().try_clone()?);
        *copy.method_mut() = request.method().clone();
        *copy.uri_mut() = request.uri().clone();
        *copy.version_mut() = request.version();
        *copy.headers_mut() = request.headers().clone();
        *copy.extensions_mut() = request.extensions().clone();
        Some(copy)
    }
}

/// Logs that a component waits for its server, and when the server is back.
pub(crate) struct OutageLog {
    component: String,
    server: String,
    outage: Mutex<Outage>,
}

impl OutageLog {
    pub(crate) fn new(component: &str, server: &http::Uri) -> Self {
        let port = server.port().map(|port| format!(":{port}")).unwrap_or_default();
        let server = format!("{}{port}", server.host().unwrap_or_default());
        Self { component: component.to_owned(), server, outage: Mutex::default() }
    }

    /// Records the result of one attempt, and returns it.
    pub(crate) fn record<B>(&self, result: Result<Response<B>, BoxError>) -> Result<Response<B>, BoxError> {
        let (component, server) = (&self.component, &self.server);
        let why = match &result {
            Ok(response) => temporary(response).map(str::to_owned),
            Err(error) => Some(serve::error::chain(&**error)),
        };
        let Some(lasted) = self.outage.lock().record(why.is_some(), Instant::now()) else { return result };
        let seconds = lasted.as_secs();
        match why {
            Some(why) => tracing::warn!(component, server, seconds, why, "waiting for the server"),
            None => tracing::info!(component, server, seconds, "the server answers again"),
        }
        result
    }
}

#[derive(Default)]
struct Outage {
    /// The first failure after the last success.
    since: Option<Instant>,
    /// The last warning, also of an earlier outage: some requests may succeed while others keep failing.
    warned: Option<Instant>,
}

impl Outage {
    /// Records an attempt. Returns the duration of the outage if the attempt is to be logged.
    fn record(&mut self, has_failed: bool, now: Instant) -> Option<Duration> {
        if !has_failed {
            let since = self.since.take()?;
            return self.warned.is_some_and(|warned| warned > since).then(|| now - since);
        }
        let lasted = now - *self.since.get_or_insert(now);
        let is_due = lasted >= LOG_AFTER && self.warned.is_none_or(|warned| now - warned >= LOG_INTERVAL);
        is_due.then(|| {
            self.warned = Some(now);
            lasted
        })
    }
}

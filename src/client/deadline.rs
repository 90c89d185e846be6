//! Ends a request whose response does not begin.
//!
//! TCP shows only that the load balancer lives. After a reload, HAProxy's former process runs no health checks, and keeps
//! a request to a master without power for a quarter of an hour.

use futures::{FutureExt, future::BoxFuture};
use http::{Request, Uri};
use std::{
    task::{Context, Poll},
    time::Duration,
};
use tower::{BoxError, Service};

/// A server sends the headers of a watch at once.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// A server ends other requests for objects after a minute by itself.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(70);

/// The time until the headers of the response; `None` if a node or a pod answers, which may take any time.
fn limit(uri: &Uri) -> Option<Duration> {
    let is_forwarded = uri.path().split('/').any(|part| matches!(part, "proxy" | "log"));
    if uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "watch=true")) {
        Some(WATCH_TIMEOUT)
    } else {
        (uri.path().starts_with("/api") && !is_forwarded).then_some(REQUEST_TIMEOUT)
    }
}

#[derive(Clone)]
pub(crate) struct Deadline<S>(pub(crate) S);

impl<S, B> Service<Request<B>> for Deadline<S>
where
    S: Service<Request<B>, Error = BoxError, Future: Send + 'static>,
{
    type Response = S::Response;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<S::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let Some(limit) = limit(request.uri()) else { return self.0.call(request).boxed() };
        let late = move |_| Err(format!("no response within {} s", limit.as_secs()).into());
        tokio::time::timeout(limit, self.0.call(request)).map(move |done| done.unwrap_or_else(late)).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_forwarded_request_waits_for_a_silent_server() {
        let mut service = Deadline(tower::service_fn(|_| std::future::pending::<Result<(), BoxError>>()));
        for (uri, expect) in [
            ("/api/v1/pods?&watch=true&timeoutSeconds=290", Some("no response within 10 s")),
            ("/apis/apps/v1/deployments?limit=500", Some("no response within 70 s")),
            ("/api/v1/nodes/w1/proxy/stats", None),
        ] {
            let response = service.call(Request::get(uri).body(()).unwrap());
            let ended = tokio::time::timeout(Duration::from_secs(3600), response).await.ok();
            assert_eq!(ended.map(|done| done.unwrap_err().to_string()).as_deref(), expect, "{uri}");
        }
    }
}

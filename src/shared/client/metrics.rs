//! The `rest_client_*` metrics of this process's API requests, with client-go's names.

use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};
use std::{
    sync::LazyLock,
    task::{Context, Poll},
    time::Instant,
};

/// client-go's histogram buckets, in seconds.
const BUCKETS: [f64; 12] = [0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0];

static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics {
    requests: Family::default(),
    durations: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
});

struct Metrics {
    requests: Family<ResponseLabels, Counter>,
    durations: Family<RequestLabels, Histogram, fn() -> Histogram>,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ResponseLabels {
    code: String,
    host: String,
    method: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RequestLabels {
    host: String,
    verb: String,
}

/// Adds the metrics of this process' requests to `registry`.
pub fn register(registry: &mut Registry) {
    let help = "Number of HTTP requests, partitioned by status code, method, and host";
    registry.register("rest_client_requests", help, METRICS.requests.clone());
    let help = "Request latency in seconds. Broken down by verb, and host";
    registry.register("rest_client_request_duration_seconds", help, METRICS.durations.clone());
}

/// A service whose requests are counted.
#[derive(Clone)]
pub(crate) struct Instrumented<S>(pub(crate) S);

impl<S, B, R> tower::Service<Request<B>> for Instrumented<S>
where
    S: tower::Service<Request<B>, Response = Response<R>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let host = request.uri().authority().map(ToString::to_string).unwrap_or_default();
        let (method, begun) = (request.method().to_string(), Instant::now());
        let answer = self.0.call(request);
        let count = move |answer: &Result<S::Response, S::Error>| {
            let code = answer.as_ref().map_or("<error>".into(), |answer| answer.status().as_str().to_owned());
            let asked = RequestLabels { host: host.clone(), verb: method.clone() };
            METRICS.durations.get_or_create(&asked).observe(begun.elapsed().as_secs_f64());
            METRICS.requests.get_or_create(&ResponseLabels { code, host, method }).inc();
        };
        answer.inspect(count).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tower::Service;

    #[tokio::test]
    async fn answers_and_failures_are_counted() {
        let service = tower::service_fn(async |request: Request<()>| match request.uri().path() {
            "/broken" => Err("refused"),
            _ => Ok(Response::builder().status(404).body(()).unwrap()),
        });
        let mut service = Instrumented(service);
        for path in ["/missing", "/missing", "/broken"] {
            let request = Request::get(format!("https://api:6443{path}")).body(()).unwrap();
            let _ = service.call(request).await;
        }
        let mut registry = Registry::default();
        register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            "rest_client_requests_total{code=\"404\",host=\"api:6443\",method=\"GET\"} 2",
            "rest_client_requests_total{code=\"<error>\",host=\"api:6443\",method=\"GET\"} 1",
            "rest_client_request_duration_seconds_count{host=\"api:6443\",verb=\"GET\"} 3",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }
}

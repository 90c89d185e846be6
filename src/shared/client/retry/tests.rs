//! Tests of requests and informers during outages of minutes and days, on a paused clock.

use super::*;
use crate::Informer;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, runtime::watcher::Config};
use serde_json::json;
use std::sync::Arc;
use tokio::task::JoinSet;
use tower::{ServiceBuilder, retry::RetryLayer};

const SECOND: Duration = Duration::from_secs(1);

/// The answer of a server during an outage.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The connection fails after this many seconds.
    Unreachable(u32),
    /// A status, and its `Retry-After`.
    Status(u16, Option<u64>),
}

impl Fault {
    async fn answer(self) -> Result<Response<Body>, BoxError> {
        match self {
            Self::Unreachable(seconds) => {
                sleep(SECOND * seconds).await;
                Err("cannot connect".into())
            }
            Self::Status(code, retry_after) => {
                let mut response = Response::new(Body::empty());
                *response.status_mut() = StatusCode::from_u16(code)?;
                response.headers_mut().extend(retry_after.map(|seconds| (RETRY_AFTER, seconds.into())));
                Ok(response)
            }
        }
    }
}

/// A client with the retry policy, and the times of its requests. The server serves one list, fails until `end`,
/// and then has compacted that list's revision and has a new object.
fn client(fault: Fault, end: Instant) -> (kube::Client, Arc<Mutex<Vec<Instant>>>) {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let log = requests.clone();
    let service = tower::service_fn(move |request: Request<Body>| {
        log.lock().push(Instant::now());
        let (is_first, uri) = (log.lock().len() == 1, request.uri().to_string());
        async move {
            let body = if is_first && uri.contains("limit=") {
                json!({"metadata": {"resourceVersion": "1"}, "items": []})
            } else if Instant::now() < end {
                return fault.answer().await;
            } else if uri.contains("resourceVersion=1") {
                json!({"type": "ERROR", "object": {"status": "Failure", "reason": "Expired", "code": 410}})
            } else if uri.contains("watch=true") {
                return std::future::pending().await;
            } else {
                json!({"metadata": {"resourceVersion": "9"}, "items": [{"metadata": {"name": "new"}}]})
            };
            Ok(Response::new(Body::from(format!("{body}\n").into_bytes())))
        }
    });
    let service = ServiceBuilder::new().layer(RetryLayer::new(Retries::default())).service(service);
    (kube::Client::new(service, "default"), requests)
}

#[tokio::test(start_paused = true)]
async fn an_informer_is_current_soon_after_an_outage_of_any_length_and_causes_no_storm() {
    let faults = [0, 2].map(Fault::Unreachable).into_iter().chain([Fault::Status(429, Some(1))]);
    let faults = faults.chain([500, 502, 503, 504].map(|code| Fault::Status(code, None)));
    let cases = faults.flat_map(|fault| [20, 90, 200, 3600].map(|seconds| (fault, seconds)));
    for (fault, seconds) in cases.chain([(Fault::Unreachable(2), 2 * 24 * 3600)]) {
        let (end, mut tasks) = (Instant::now() + SECOND * seconds, JoinSet::new());
        let (client, requests) = client(fault, end);
        let informer = Informer::<ConfigMap>::start(Api::all(client), Config::default(), &mut tasks, drop);
        tokio::time::sleep_until(end).await;
        assert!(informer.is_empty() && !informer.is_forbidden());
        let sent = requests.lock().len();
        assert!(sent < 25 + 5 * seconds as usize / 2, "{sent} requests in {seconds} s of {fault:?}");
        sleep(SECOND * 4).await;
        assert_eq!(informer.len(), 1, "4 s after {seconds} s of {fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_informer_without_permission_says_so_and_backs_off_further() {
    let (end, mut tasks) = (Instant::now() + SECOND * 600, JoinSet::new());
    let (client, requests) = client(Fault::Status(403, None), end);
    let informer = Informer::<ConfigMap>::start(Api::all(client), Config::default(), &mut tasks, drop);
    tokio::time::sleep_until(end).await;
    assert!(informer.is_forbidden());
    assert!(requests.lock().len() < 160);
    sleep(SECOND * 9).await;
    assert!(informer.len() == 1 && !informer.is_forbidden());
}

#[tokio::test(start_paused = true)]
async fn a_request_is_repeated_for_seconds_and_not_for_minutes() {
    let check = async |fault: Fault, attempts: usize, pauses: std::ops::RangeInclusive<Duration>| {
        let (client, requests) = client(fault, Instant::now() + SECOND * 3600);
        Api::<ConfigMap>::default_namespaced(client).get("a").await.unwrap_err();
        let requests = requests.lock();
        assert_eq!(requests.len(), attempts, "{fault:?}");
        assert!(requests.windows(2).all(|pair| pauses.contains(&(pair[1] - pair[0]))), "{fault:?}");
    };
    let short = || Duration::ZERO..=SECOND * 11 / 10;
    check(Fault::Status(503, None), 16, short()).await;
    check(Fault::Status(429, Some(2)), 16, SECOND * 2..=SECOND * 21 / 10).await;
    for fault in [
        Fault::Status(429, Some(10)),
        Fault::Status(429, None),
        Fault::Status(500, None),
        Fault::Unreachable(0),
    ] {
        check(fault, 1, short()).await;
    }
}

#[test]
fn an_outage_is_logged_at_intervals_and_at_its_end() {
    let (mut outage, start) = (Outage::default(), Instant::now());
    let mut logged = |seconds: std::ops::Range<u32>, has_failed| -> Vec<u64> {
        let lines = seconds.filter_map(|second| outage.record(has_failed, start + SECOND * second));
        lines.map(|lasted| lasted.as_secs()).collect()
    };
    assert_eq!([logged(0..2, true), logged(2..10, false)], [[0; 0]; 2], "a failover");
    assert_eq!(logged(10..80, true), [2, 32, 62]);
    assert_eq!(logged(80..85, false), [70]);
    assert_eq!([logged(85..90, true), logged(90..95, false)], [[0; 0]; 2], "too soon after the last warning");
}

#[test]
fn a_kubelets_refusal_is_not_repeated() {
    let unavailable = || Response::builder().status(StatusCode::SERVICE_UNAVAILABLE);
    assert!(temporary(&unavailable().body(()).unwrap()).is_some());
    assert_eq!(temporary(&unavailable().header(REASON_HEADER, "NotMounted").body(()).unwrap()), None);
}

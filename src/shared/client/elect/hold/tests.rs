//! Tests of Lease renewal against a fake API server with configurable latency.

use super::*;
use crate::{ElectionConfig, elect::fields::seconds};
use kube::{Api, client::Body};
use serde_json::{Value, json};
use std::sync::Arc;

use parking_lot::Mutex;

/// The fake API server's Lease and behaviour.
struct Server {
    lease: Value,
    version: u64,
    delay: Duration,
    /// The number of responses still to drop.
    losing: usize,
    /// Without a quorum, only reads from the cache are answered.
    has_quorum: bool,
    store_requests: usize,
}

type Shared = Arc<Mutex<Server>>;

async fn serve(server: Shared, request: http::Request<Body>) -> http::Response<Body> {
    let put = request.method() == http::Method::PUT;
    let is_cached = request.uri().query().is_some_and(|query| query.contains("resourceVersion="));
    let body = request.into_body().collect_bytes().await.unwrap();
    let delay = server.lock().delay;
    tokio::time::sleep(delay / 2).await;
    let (code, answer, lost) = {
        let mut server = server.lock();
        let mut answer = (200, server.lease.clone());
        if put {
            let new: Value = serde_json::from_slice(&body).unwrap();
            if new["metadata"]["resourceVersion"] == server.lease["metadata"]["resourceVersion"] {
                server.version += 1;
                let version = server.version.to_string();
                server.lease = new;
                server.lease["metadata"]["resourceVersion"] = json!(version);
                answer.1 = server.lease.clone();
            } else {
                answer =
                    (409, json!({"kind": "Status", "status": "Failure", "reason": "Conflict", "code": 409}));
            }
        }
        server.store_requests += usize::from(!is_cached);
        let lost = server.losing > 0 || !(is_cached || server.has_quorum);
        server.losing = server.losing.saturating_sub(1);
        (answer.0, answer.1, lost)
    };
    if lost {
        std::future::pending::<()>().await;
    }
    tokio::time::sleep(delay / 2).await;
    http::Response::builder().status(code).body(Body::from(answer.to_string().into_bytes())).unwrap()
}

fn world(holder: &str) -> (Shared, Candidate) {
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": {"name": "x", "namespace": "kube-system", "resourceVersion": "1"},
        "spec": {"holderIdentity": holder, "leaseDurationSeconds": 2}});
    let server = Server {
        lease,
        version: 1,
        delay: Duration::from_millis(4),
        losing: 0,
        has_quorum: true,
        store_requests: 0,
    };
    let server = Arc::new(Mutex::new(server));
    let shared = server.clone();
    let service = tower::service_fn(move |request| {
        let shared = shared.clone();
        async move { Ok::<_, std::convert::Infallible>(serve(shared, request).await) }
    });
    let api = Api::namespaced(kube::Client::new(service, "kube-system"), "kube-system");
    let config = ElectionConfig { identity: "me".into(), ..ElectionConfig::new("x", "host", None) };
    (server, Candidate::new(config, api, tokio::sync::watch::Sender::new(())))
}

/// The number of seconds for which the candidate keeps the Lease, at most 60.
async fn holds(server: &Shared, candidate: &Candidate) -> u64 {
    let lease = serde_json::from_value(server.lock().lease.clone()).unwrap();
    let start = Instant::now();
    let held = candidate.held(lease, start, candidate.config.lease);
    let _ = tokio::time::timeout(Duration::from_secs(60), candidate.hold(held)).await;
    start.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn slow_responses_do_not_lose_leadership() {
    for delay in [4, 400, 700] {
        let (server, candidate) = world("me");
        server.lock().delay = Duration::from_millis(delay);
        assert_eq!(holds(&server, &candidate).await, 60, "answers after {delay} ms");
        let term = server.lock().lease["spec"]["leaseDurationSeconds"].as_u64().unwrap();
        assert_eq!(term > 2, delay > 250, "{term} s with answers after {delay} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn rising_latency_does_not_lose_leadership() {
    let (server, candidate) = world("me");
    let slower = async {
        for step in 1..20 {
            server.lock().delay = Duration::from_millis(step * 100);
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
        std::future::pending::<u64>().await
    };
    let held = tokio::select! { held = holds(&server, &candidate) => held, never = slower => never };
    assert_eq!(held, 60);
}

#[tokio::test(start_paused = true)]
async fn a_fenced_leader_outlasts_a_sudden_overload_but_not_an_outage() {
    for (delay, losing, expect) in [(2, 0, 60), (0, usize::MAX, 5)] {
        let (server, candidate) = world("me");
        server.lock().lease["metadata"]["annotations"] = json!({meta::epoch::EPOCH_ANNOTATION: "7"});
        server.lock().delay = Duration::from_secs(delay);
        server.lock().losing = losing;
        assert_eq!(holds(&server, &candidate).await, expect);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_fenced_holder_with_an_address_and_quick_responses_is_quiet() {
    let placed = "m1_0@192.0.2.1:10259";
    for (identity, epoch, delay, is_quiet) in
        [(placed, "7", 4, true), (placed, "", 4, false), ("me", "7", 4, false), (placed, "7", 400, false)]
    {
        let (server, mut candidate) = world(identity);
        candidate.config.identity = identity.into();
        server.lock().lease["metadata"]["annotations"] = json!({meta::epoch::EPOCH_ANNOTATION: epoch});
        server.lock().delay = Duration::from_millis(delay);
        assert_eq!(holds(&server, &candidate).await, 60);
        let writes = server.lock().version - 1;
        assert_eq!(writes <= 7, is_quiet, "{writes} writes of {identity}, epoch {epoch:?}, {delay} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_response_does_not_lose_leadership() {
    let (server, candidate) = world("me");
    server.lock().losing = 1;
    assert_eq!(holds(&server, &candidate).await, 60);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_renew_steps_down_before_the_lease_expires() {
    let (server, candidate) = world("me");
    server.lock().losing = usize::MAX;
    assert_eq!(holds(&server, &candidate).await, 1);
    let (server, candidate) = world("somebody else");
    server.lock().lease["metadata"]["resourceVersion"] = json!("2");
    let start = Instant::now();
    let mut lease: Lease = serde_json::from_value(server.lock().lease.clone()).unwrap();
    lease.metadata.resource_version = Some("1".into());
    candidate.hold(candidate.held(lease, start, candidate.config.lease)).await;
    assert!(start.elapsed() < Duration::from_millis(600), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_lease_duration_follows_renewal_latency() {
    let (lease, quick) = (Duration::from_secs(2), Duration::from_millis(250));
    let mut latency = RenewalLatency::default();
    let now = Instant::now();
    let check = |latency: &RenewalLatency, after: u64, expect: i32| {
        assert_eq!(
            seconds(latency.term(lease, quick, now + Duration::from_secs(after))),
            expect,
            "{after} s later"
        );
    };
    check(&latency, 0, 2);
    latency.record(Duration::from_millis(100), now);
    check(&latency, 0, 2);
    latency.record(Duration::from_millis(1000), now);
    latency.record(Duration::from_millis(10), now);
    check(&latency, 0, 10);
    check(&latency, 5, 6);
    check(&latency, 11, 2);
    latency.record(Duration::from_secs(10), now);
    check(&latency, 0, 15);
}

#[tokio::test(start_paused = true)]
async fn a_quiet_leader_asks_the_store_every_two_seconds_and_notices_its_loss() {
    let identity = "me_1@10.0.0.1:10259";
    let (server, mut candidate) = world(identity);
    candidate.config.identity = identity.into();
    server.lock().lease["metadata"]["annotations"] = json!({meta::epoch::EPOCH_ANNOTATION: "7"});
    assert_eq!(holds(&server, &candidate).await, 60);
    assert_eq!(server.lock().store_requests, 30);
    server.lock().has_quorum = false;
    assert_eq!(holds(&server, &candidate).await, 6);
}

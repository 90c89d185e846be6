//! API Priority and Fairness over real HTTPS: one user's requests take all seats of their priority level.

use crate::common::{Api, call, send, tls};
use apiserver::store::memory::Memory;
use kube::client::Body;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{io::AsyncWriteExt, net::TcpStream, time::timeout};
use tokio_rustls::client::TlsStream;

const REVIEWS: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
const SCHEMAS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
const TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a request as jane whose body never ends, so that it keeps its seat.
async fn endless(api: &Api, start: &str) -> TlsStream<TcpStream> {
    let mut stream = tls(api, Some("jane"), &[]).await;
    let length = start.len() + 1;
    let head = format!(
        "POST {REVIEWS} HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n{start}"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    stream
}

/// Waits until the metrics have this line.
async fn counted(api: &Api, line: &str) {
    let begun = Instant::now();
    loop {
        let (_, text) = call(&api.admin, "GET", "/metrics", &[], "").await;
        if text.lines().any(|one| one == line) {
            return;
        }
        assert!(begun.elapsed() < TIMEOUT, "no {line} in {text}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn a_saturated_priority_level_does_not_block_other_levels() {
    // The level global-default gets 2 of these 24 seats, and can borrow 13 more from other levels.
    let limits = ["--max-requests-inflight=12", "--max-mutating-requests-inflight=12"];
    let api = Api::start(Arc::new(Memory::new()), &limits).await;
    let jane = api.client("jane");
    let version = || call(&jane, "GET", "/version", &[], "");
    assert_eq!(version().await.0, 200);
    let mut stuck = Vec::new();
    for _ in 0..15 {
        stuck.push(endless(&api, "{").await);
    }
    counted(&api, "apiserver_current_inflight_requests{request_kind=\"mutating\"} 15").await;
    let mut waiting = Box::pin(version());
    assert!(timeout(Duration::from_millis(500), &mut waiting).await.is_err(), "she has more than her seats");
    counted(&api, "apiserver_flowcontrol_current_inqueue_requests{priority_level=\"global-default\"} 1")
        .await;

    let as_scheduler = [("impersonate-user", "system:kube-scheduler")];
    for headers in [&[][..], &as_scheduler] {
        let answer = timeout(TIMEOUT, call(&api.admin, "GET", "/version", headers, "")).await;
        assert_eq!(answer.expect("others do not wait").0, 200);
    }

    drop(stuck);
    assert_eq!(timeout(TIMEOUT, waiting).await.expect("her turn comes").0, 200);
    for kind in ["mutating", "readOnly"] {
        counted(&api, &format!("apiserver_current_inflight_requests{{request_kind=\"{kind}\"}} 0")).await;
    }
    counted(&api, "apiserver_resource_objects{group=\"\",resource=\"namespaces\"} 4").await;
    counted(&api, "apiserver_storage_objects{resource=\"priorityclasses.scheduling.k8s.io\"} 2").await;
    let (code, text) = call(&api.admin, "GET", &format!("{SCHEMAS}/global-default"), &[], "").await;
    assert_eq!(code, 200, "{text}");
    let schema: serde_json::Value = serde_json::from_str(&text).unwrap();
    let answer = send(&jane, http::Request::get("/version").body(Body::empty()).unwrap()).await;
    let id = answer.headers()["x-kubernetes-pf-flowschema-uid"].to_str().unwrap();
    assert_eq!(schema["metadata"]["uid"], id);
    api.stop().await;
}

#[tokio::test]
async fn unfinished_bodies_take_a_share_of_the_memory_and_no_more() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let jane = api.client("jane");
    let large = format!("{{{}}}", " ".repeat((3 << 20) - 16));
    let review = async |client, body| call(client, "POST", REVIEWS, &[], body).await.0;
    let mut stuck = Vec::new();
    while stuck.len() < 31 || review(&jane, &large).await == 201 {
        assert!(stuck.len() < 45, "her bodies have no limit");
        stuck.push(endless(&api, &large).await);
    }
    assert!(stuck.len() > 31, "her share is 96 MiB");
    assert_eq!((review(&jane, "{}").await, review(&api.admin, &large).await), (201, 201));
    drop(stuck);
    counted(&api, "apiserver_current_inflight_requests{request_kind=\"mutating\"} 0").await;
    assert_eq!(review(&jane, &large).await, 201);
    api.stop().await;
}

#[tokio::test]
async fn flow_schemas_report_a_dangling_priority_level() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let json = "application/json";
    let schema =
        r#"{"metadata": {"name": "mine"}, "spec": {"priorityLevelConfiguration": {"name": "mine"}}}"#;
    assert_eq!(api.call("POST", SCHEMAS, json, schema).await.0, 201);
    let is_dangling = async |expect: &str| {
        let begun = Instant::now();
        loop {
            let (_, text) = api.call("GET", &format!("{SCHEMAS}/mine"), json, "").await;
            let schema: serde_json::Value = serde_json::from_str(&text).unwrap();
            let condition = &schema["status"]["conditions"][0];
            if condition["type"] == "Dangling" && condition["status"] == expect {
                return;
            }
            assert!(begun.elapsed() < TIMEOUT, "Dangling should be {expect}: {text}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    is_dangling("True").await;
    let level = r#"{"metadata": {"name": "mine"}, "spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}}}"#;
    let levels = SCHEMAS.replace("flowschemas", "prioritylevelconfigurations");
    assert_eq!(api.call("POST", &levels, json, level).await.0, 201);
    is_dangling("False").await;
    api.stop().await;
}

//! Counts the connections at a server with TLS.

use super::*;
use crate::history::HEADER;
use axum::{Extension, Router};
use futures::{FutureExt, stream};
use http::HeaderMap;
use serve::{Peer, ServerTls, Tls};
use std::{collections::BTreeSet, convert::Infallible, future::pending};
use tokio_util::sync::CancellationToken;

/// Names the connection, the claimed history and the one in the path in headers, and never ends the body.
async fn answer(Extension(peer): Extension<Peer>, uri: Uri, request: HeaderMap) -> axum::response::Response {
    if uri.path().ends_with("/silent") {
        pending::<()>().await;
    }
    let megabytes = if uri.path().ends_with("/large") { 4 } else { 0 };
    let chunk = Ok::<_, Infallible>(Bytes::from(vec![0; (megabytes << 20) + 1]));
    let body = axum::body::Body::from_stream(stream::iter([chunk]).chain(stream::pending()));
    let mut response = Response::builder().header("number", peer.connection.id()).body(body).unwrap();
    let headers = response.headers_mut();
    headers.extend(uri.path().split_once("/history-").map(|(_, start)| (HEADER, start.parse().unwrap())));
    headers.insert("claimed", request.get(HEADER).cloned().unwrap_or(0.into()));
    response
}

type Answer = Response<BoxBody<Bytes, hyper::Error>>;

async fn connect(alpn: &[&'static str]) -> impl AsyncFn(&str) -> Result<Answer, BoxError> {
    connect_with(alpn, None).await
}

#[expect(clippy::disallowed_methods, reason = "the test needs the listener's port")]
async fn connect_with(
    alpn: &[&'static str],
    history: Option<Arc<Memory>>,
) -> impl AsyncFn(&str) -> Result<Answer, BoxError> {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("server.pem");
    let made = rcgen::generate_simple_self_signed(["api".to_owned()]).unwrap();
    std::fs::write(&file, made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
    let tls = Tls::server(ServerTls { alpn: alpn.to_vec(), ..ServerTls::new(&file, &file) }).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    tokio::spawn(serve::https(
        listener,
        tls,
        Router::new().fallback(answer),
        CancellationToken::new(),
        Duration::ZERO,
    ));
    let mut config = Config::new(url.parse().unwrap());
    config.root_cert = Some(vec![made.cert.der().to_vec()]);
    config.tls_server_name = Some("api".into());
    let pools = Arc::new(Pools { history, ..Pools::new(&config, Connector(None)).unwrap() });
    async move |path| {
        pools.clone().send(Request::get(format!("{url}{path}")).body(Body::empty()).unwrap()).await
    }
}

fn connections(answers: &[Answer]) -> usize {
    answers.iter().map(|answer| &answer.headers()["number"]).collect::<BTreeSet<_>>().len()
}

#[tokio::test]
async fn only_watches_share_connections() {
    for (alpn, path, count, expect) in [
        (&["h2", "http/1.1"][..], "/api/v1/pods?watch=true", 200, 3),
        (&["h2", "http/1.1"], "/api/v1/pods", 5, 5),
        (&["http/1.1"], "/api/v1/pods?watch=true", 5, 5),
    ] {
        let get = connect(alpn).await;
        let answers: Vec<_> = stream::iter(0..count).then(|_| get(path)).map(Result::unwrap).collect().await;
        assert_eq!(connections(&answers), expect, "{alpn:?} {path}");
    }
}

#[tokio::test]
async fn unread_watches_hold_up_no_other() {
    let get = connect(&["h2"]).await;
    let mut answers: Vec<_> =
        stream::iter(0..10).then(|_| get("/api/large?watch=true")).map(Result::unwrap).collect().await;
    let mut received = 0;
    while received <= 4 << 20 {
        received += answers[9].frame().await.unwrap().unwrap().into_data().unwrap().len();
    }
    assert_eq!(connections(&answers), 1);
}

#[tokio::test]
async fn a_connection_that_has_held_back_a_watch_gets_no_other() {
    let get = connect(&["h2"]).await;
    let first = get("/api/v1/pods?watch=true").await.unwrap();
    tokio::time::pause();
    assert_eq!(get("/api/silent?watch=true").await.unwrap_err().to_string(), "no response within 10 s");
    tokio::time::resume();
    assert_eq!(connections(&[first, get("/api/v1/pods?watch=true").await.unwrap()]), 2);
}

#[test]
fn only_a_forwarded_request_waits_for_a_silent_server() {
    for (uri, expect) in [
        ("/api/v1/pods?&watch=true&timeoutSeconds=290", Some(10)),
        ("/apis/apps/v1/deployments?limit=500", Some(70)),
        ("/api/v1/nodes/w1/proxy/stats", None),
    ] {
        assert_eq!(limit(&uri.parse().unwrap()).map(|limit| limit.as_secs()), expect, "{uri}");
    }
}

#[tokio::test]
async fn a_newer_history_ends_older_watches_and_is_claimed_also_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("config/history");
    let get = connect_with(&["h2", "http/1.1"], Some(Memory::new(&file))).await;
    let mut older = get("/api/v1/pods?watch=true").await.unwrap();
    older.frame().await.unwrap().unwrap();
    get("/api/v1/nodes/w1/proxy/history-9").await.unwrap();
    assert!(older.frame().now_or_never().is_none() && !file.exists());

    let mut newer = get("/api/history-7?watch=true").await.unwrap();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "7");
    assert!(older.frame().await.is_none());
    newer.frame().await.unwrap().unwrap();
    for path in ["/api/history-5", "/api/of-release-1.0.0"] {
        assert_eq!(get(path).await.unwrap().headers()["claimed"], "7");
    }
    assert!(newer.frame().now_or_never().is_none());

    let restarted = connect_with(&["http/1.1"], Some(Memory::new(&file))).await;
    assert_eq!(restarted("/api/v1/pods").await.unwrap().headers()["claimed"], "7");
}

//! Tests of the probe and hook handlers against local servers.

use std::{convert::Infallible, net::SocketAddr, time::Instant};

use http_body_util::Full;
use hyper::{Request, Response, body::Incoming, service::service_fn};
use hyper_util::{rt::TokioIo, server::conn::auto::Builder};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::net::TcpListener;

use super::*;
use crate::fake_runtime::Fake;

/// Responds or redirects depending on the path.
async fn page(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let port = request.uri().authority().and_then(|authority| authority.port_u16());
    let host = request.headers().get("host").and_then(|host| host.to_str().ok()).unwrap_or_default();
    let port = port.or_else(|| host.rsplit(':').next()?.parse().ok()).unwrap_or(0);
    let (status, location) = match request.uri().path() {
        "/folder" => (301, Some("/folder/".to_owned())),
        "/good" | "/a/good" | "/a%20%C3%BC" => (200, None),
        "/a/b/up" => (302, Some("../good?x=1".to_owned())),
        "/away" => (302, Some(format!("http://localhost:{port}/broken"))),
        "/circle" => (302, Some("/circle".to_owned())),
        "/lost" => (304, None),
        _ => (404, None),
    };
    let mut answer = Response::new(Full::new(Bytes::from_static(b"text")));
    *answer.status_mut() = StatusCode::from_u16(status).unwrap();
    if let Some(location) = location {
        answer.headers_mut().insert(LOCATION, location.parse().unwrap());
    }
    Ok(answer)
}

async fn serve() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let builder = Builder::new(TokioExecutor::new());
                let _ = builder.serve_connection(TokioIo::new(stream), service_fn(page)).await;
            });
        }
    });
    address
}

#[tokio::test]
async fn the_last_redirect_decides() {
    let address = serve().await;
    let redirected = "Probe terminated redirects, Response body: text";
    for (path, expect) in [
        ("/good", Outcome::Success("text".into())),
        ("/a ü", Outcome::Success("text".into())),
        ("/a%20ü?b=c d", Outcome::Success("text".into())),
        ("/a/b/up", Outcome::Success("text".into())),
        ("/folder", Outcome::Failed("HTTP probe failed with statuscode: 404".into())),
        ("/away", Outcome::Warning(redirected.into())),
        ("/lost", Outcome::Warning("Probe terminated redirects, Response body: ".into())),
        ("/circle", Outcome::Failed(format!("Get \"http://{address}/circle\": stopped after 10 redirects"))),
    ] {
        let action = HTTPGetAction {
            path: Some(path.into()),
            port: IntOrString::Int(address.port().into()),
            ..HTTPGetAction::default()
        };
        let limit = Duration::from_secs(5);
        let got = http_get(&Container::default(), "127.0.0.1", &action, Caller::Probe, limit).await;
        assert_eq!(http_outcome(got), expect, "{path}");
    }
}

#[tokio::test]
async fn refused_connections_have_upstreams_words() {
    let (limit, refused) = (Duration::from_secs(5), "dial tcp 127.0.0.1:1: connect: connection refused");
    assert_eq!(tcp("127.0.0.1", 1, limit).await, Outcome::Failed(refused.into()));
    let action = HTTPGetAction { port: IntOrString::Int(1), ..HTTPGetAction::default() };
    let got = http_get(&Container::default(), "127.0.0.1", &action, Caller::Probe, limit).await;
    assert_eq!(got.unwrap_err().to_string(), format!("Get \"http://127.0.0.1:1/\": {refused}"));
}

#[tokio::test]
async fn a_hook_accepts_any_status_and_falls_back_to_http() {
    let port = IntOrString::Int(serve().await.port().into());
    for scheme in ["HTTP", "HTTPS"] {
        let (path, scheme) = (Some("/broken".into()), Some(scheme.into()));
        let action = HTTPGetAction { path, scheme, port: port.clone(), ..HTTPGetAction::default() };
        assert_eq!(
            http_hook(&Container::default(), "127.0.0.1", &action, Duration::from_secs(5)).await,
            Ok(())
        );
    }
}

#[test]
fn own_headers_replace_or_remove_the_defaults() {
    let check = |caller: Caller, own: &[(&str, &str)], expect: &[(&str, &str)]| {
        let header =
            |(name, value): &(&str, &str)| HTTPHeader { name: (*name).into(), value: (*value).into() };
        assert_eq!(with_defaults(&own.iter().map(header).collect::<Vec<_>>(), caller), expect);
    };
    let [probe, hook] =
        ["probe", "lifecycle"].map(|name| format!("kube-{name}/1.{}", serve::version::minor()));
    let (agent, accept) = (("user-agent", probe.as_str()), ("accept", "*/*"));
    check(Caller::Probe, &[], &[agent, accept]);
    check(Caller::Lifecycle, &[("X", "")], &[("X", ""), ("user-agent", &hook), accept]);
    check(
        Caller::Probe,
        &[("Accept", "a/b"), ("ACCEPT", "c/d")],
        &[("Accept", "a/b"), ("ACCEPT", "c/d"), agent],
    );
    check(Caller::Probe, &[("User-Agent", "mine")], &[("User-Agent", "mine"), accept]);
    check(Caller::Probe, &[("Accept", "")], &[agent]);
    check(Caller::Probe, &[("User-Agent", "")], &[accept]);
}

#[test]
fn locations_are_relative_to_their_page() {
    let from: Uri = "http://a:1/x/y?q".parse().unwrap();
    for (location, expect) in [
        ("z", "http://a:1/x/z"),
        ("/z/", "http://a:1/z/"),
        ("../../z", "http://a:1/z"),
        ("?n=1", "http://a:1/x/y?n=1"),
        ("//b/z", "http://b/z"),
        ("https://b:2/z#part", "https://b:2/z"),
        (".", "http://a:1/x/"),
    ] {
        assert_eq!(target(&from, location).unwrap().to_string(), expect, "{location}");
    }
}

#[tokio::test]
async fn a_runtime_error_is_an_unknown_result() {
    let runtime = Fake::default();
    let command = ["true".to_owned()];
    let limit = Duration::from_secs(1);
    assert_eq!(exec(&runtime, "c", &command, limit).await, Outcome::Success(String::new()));
    runtime.fail("exec_sync", "connection refused");
    let unknown = "rpc error: code = Unknown desc = connection refused";
    assert_eq!(exec(&runtime, "c", &command, limit).await, Outcome::Unknown(unknown.into()));
    runtime.hang();
    let begun = Instant::now();
    let late = Outcome::Failed("command timed out: \"true\" timed out after 1s".into());
    assert_eq!(exec(&runtime, "c", &command, limit).await, late);
    assert!(begun.elapsed() < Duration::from_secs(4));
}

/// A gRPC server that answers every health check with `state`, or with Unimplemented if `state` is negative.
async fn health_server(state: i32) -> SocketAddr {
    use prost::Message;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut frame = vec![0, 0, 0, 0, 0];
    HealthResponse { status: state }.encode(&mut frame).unwrap();
    frame[4] = u8::try_from(frame.len() - 5).unwrap();
    let answer = move |request: Request<Incoming>| {
        let known = state >= 0 && request.uri().path() == "/grpc.health.v1.Health/Check";
        let frame = Bytes::from(if known { frame.clone() } else { Vec::new() });
        let trailers = http::HeaderMap::from_iter([(
            http::HeaderName::from_static("grpc-status"),
            http::HeaderValue::from_static(if known { "0" } else { "12" }),
        )]);
        let body = Full::new(frame).with_trailers(async move { Some(Ok::<_, Infallible>(trailers)) });
        let response = Response::builder().header("content-type", "application/grpc").body(body).unwrap();
        std::future::ready(Ok::<_, Infallible>(response))
    };
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let builder = Builder::new(TokioExecutor::new()).http2_only();
            let answer = answer.clone();
            tokio::spawn(async move {
                let _ = builder.serve_connection(TokioIo::new(stream), service_fn(answer)).await;
            });
        }
    });
    address
}

#[tokio::test]
async fn grpc_health_is_checked() {
    let limit = Duration::from_secs(5);
    for (state, expect) in [
        (1, Outcome::Success("service healthy".into())),
        (2, Outcome::Failed("service unhealthy (responded with \"NOT_SERVING\")".into())),
    ] {
        let address = health_server(state).await;
        assert_eq!(grpc("127.0.0.1", address.port(), "", limit).await, expect);
    }
    let other = grpc("127.0.0.1", health_server(-1).await.port(), "", limit).await;
    assert!(matches!(&other, Outcome::Failed(text) if text.contains("does not implement")), "{other:?}");
}

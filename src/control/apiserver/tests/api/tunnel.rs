//! Logs, exec and the proxy against a fake kubelet with its own certificate, mutual TLS and upgrades.

use crate::common::{
    Api, call,
    kubelet::{ADDRESS, Pki, in_a_namespace, point_node},
    socket::Socket,
    tls,
};
use apiserver::store::memory::Memory;
use axum::{
    Router,
    body::Body,
    extract::Request,
    response::{IntoResponse, Response},
};
use futures::SinkExt;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde_json::json;
use serve::Peer;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_tungstenite::tungstenite::Message;
use tokio_util::sync::CancellationToken;

const POD: &str = "/api/v1/namespaces/default/pods/p";
const NOT_RUNNING: &str = "container not found (\"waiting\")";

#[test]
#[ignore = "needs root"]
fn tunnels_reach_a_kubelet() {
    in_a_namespace("tunnel::inside");
}

/// The handler of the fake kubelet.
async fn kubelet(mut request: Request) -> Response {
    let caller = request.extensions().get::<Peer>().and_then(Peer::identity).unwrap().common_name.clone();
    assert_eq!(caller, "kube-apiserver-kubelet-client");
    assert!(!request.headers().contains_key(header::AUTHORIZATION));
    let uri = request.uri().to_string();
    if uri.starts_with("/containerLogs/default/p/waiting") {
        let mut answer = Response::new(Body::from(
            "container \"waiting\" in pod \"p\" is waiting to start: ContainerCreating",
        ));
        *answer.status_mut() = StatusCode::BAD_REQUEST;
        return answer;
    }
    if uri.starts_with("/exec/default/p/waiting") {
        return (StatusCode::INTERNAL_SERVER_ERROR, NOT_RUNNING).into_response();
    }
    if !uri.starts_with("/exec/") && !uri.starts_with("/portForward/") {
        return Response::new(Body::from(format!("{} {uri}", request.method())));
    }
    if let Some(refusal) = refusal(request.headers()) {
        return refusal;
    }
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let mut stream = TokioIo::new(upgrade.await.unwrap());
        if uri.contains("input=1") {
            return spdy(stream).await;
        }
        let mut buffer = [0; 4];
        stream.read_exact(&mut buffer).await.unwrap();
        buffer.reverse();
        stream.write_all(&buffer).await.unwrap();
        stream.shutdown().await.unwrap();
    });
    let mut answer = Response::new(Body::empty());
    *answer.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    for (name, value) in [
        ("connection", "Upgrade"),
        ("upgrade", "SPDY/3.1"),
        ("x-stream-protocol-version", "v4.channel.k8s.io"),
    ] {
        answer.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    answer
}

/// The 403 of a runtime or of the kubelet, for the protocols with which the test asks for one.
fn refusal(headers: &HeaderMap) -> Option<Response> {
    let protocol = headers.get("x-stream-protocol-version").or(headers.get(header::SEC_WEBSOCKET_PROTOCOL))?;
    let accepted = [("x-accepted-stream-protocol-versions", "v4.channel.k8s.io")];
    Some(match protocol.to_str().unwrap() {
        "unknown" => (StatusCode::FORBIDDEN, accepted, "unable to negotiate protocol").into_response(),
        "portforward.k8s.io" if headers[header::UPGRADE] == "websocket" => {
            StatusCode::FORBIDDEN.into_response()
        }
        "unauthorized" => (StatusCode::FORBIDDEN, "Forbidden").into_response(),
        _ => return None,
    })
}

/// Emulates a runtime's SPDY server for a command that reads its standard input to the end and prints it
/// reversed.
async fn spdy(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let data = |stream: u8, flags: u8, bytes: &[u8]| {
        let mut frame = vec![0, 0, 0, stream, flags, 0, 0, bytes.len() as u8];
        frame.extend(bytes);
        frame
    };
    // Streams are opened in this order: error, stdin, stdout.
    let (error, stdin, stdout) = (1, 3, 5);
    let mut typed = Vec::new();
    loop {
        let mut head = [0; 8];
        stream.read_exact(&mut head).await.unwrap();
        let mut body = vec![0; usize::from(head[6]) << 8 | usize::from(head[7])];
        stream.read_exact(&mut body).await.unwrap();
        if head[0] == 0 {
            assert_eq!(head[3], stdin);
            typed.extend(body);
            if head[4] == 1 {
                break;
            }
        }
    }
    typed.reverse();
    let status = br#"{"status":"Failure","reason":"NonZeroExitCode"}"#;
    for frame in [data(stdout, 0, &typed), data(error, 1, status), data(stdout, 1, b"")] {
        stream.write_all(&frame).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "run by tunnels_reach_a_kubelet in a network namespace"]
async fn inside() {
    let pki = Pki::new();
    let flags = pki.flags();
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let api = Api::start(Arc::new(Memory::new()), &flags).await;
    let stop = CancellationToken::new();
    let kubelet = |name| pki.kubelet(name, Router::new().fallback(kubelet), &stop);
    let port = kubelet("system:node:w1").await;
    make_pod(&api).await;

    point_node(&api, "w1", port).await;
    check(
        &api,
        &format!("{POD}/log?container=c&tailLines=3"),
        200,
        "GET /containerLogs/default/p/c?tailLines=3",
    )
    .await;
    check(&api, &format!("{POD}/log?container=waiting"), 400, "is waiting to start: ContainerCreating").await;
    check(&api, "/api/v1/nodes/w1/proxy/stats/summary?x=y", 200, "GET /stats/summary?x=y").await;
    check(&api, &format!("/api/v1/nodes/w1:{port}/proxy/pods"), 200, "GET /pods").await;
    check(&api, "/api/v1/nodes/w1/proxy", 301, "").await;

    let (head, echo) =
        exec(&api, &[("upgrade", "SPDY/3.1"), ("x-stream-protocol-version", "v4.channel.k8s.io")]).await;
    assert_eq!((head, echo.as_str()), (101, "gnip"));
    let websocket = |protocol: &'static str| [("upgrade", "websocket"), ("sec-websocket-protocol", protocol)];
    assert_eq!(exec(&api, &websocket("v4.channel.k8s.io")).await.0, 101);
    assert_eq!(exec(&api, &websocket("v6.channel.k8s.io")).await.0, 400);
    assert_eq!(exec(&api, &websocket("portforward.k8s.io")).await.0, 403);
    for (protocol, code) in [("unknown", 403), ("unauthorized", 500)] {
        assert_eq!(
            exec(&api, &[("upgrade", "SPDY/3.1"), ("x-stream-protocol-version", protocol)]).await.0,
            code
        );
    }
    websockets(&api).await;
    refusals(&api).await;

    point_node(&api, "w1", kubelet("kube-apiserver").await).await;
    check(&api, &format!("{POD}/log?container=c"), 500, "does not belong to the kubelet of node w1").await;
    recorded_certificates(&api, &stop).await;
    point_node(&api, "w1", 1).await;
    let refused = format!(
        "Get \\\"https://{ADDRESS}:1/containerLogs/default/p/c\\\": dial tcp {ADDRESS}:1: connect: connection refused"
    );
    check(&api, &format!("{POD}/log?container=c"), 500, &refused).await;
    check(&api, "/api/v1/nodes/w1/proxy/pods", 500, "error dialing backend: dial tcp").await;
    stop.cancel();
    api.stop().await;
}

/// A kubelet's self-signed certificate is accepted only if it is recorded for its node.
async fn recorded_certificates(api: &Api, stop: &CancellationToken) {
    let answers = Router::new().fallback(async || "a line");
    let (url, pem) = crate::common::kubelet::https(ADDRESS, answers, stop).await;
    point_node(api, "w1", url.rsplit(':').next().unwrap().parse().unwrap()).await;
    let certificate = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap().1.contents;
    let sum = hex::encode(<sha2::Sha256 as sha2::Digest>::digest(certificate));
    let name = "trireme-kubelet-certificates";
    let path = format!("/api/v1/namespaces/kube-system/configmaps/{name}?fieldManager=test");
    for (data, code, text) in [
        (json!({"w1": "00", "w2": sum}), 500, "failed to verify certificate"),
        (json!({"w1": sum}), 200, "a line"),
    ] {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
        assert!(api.call("PATCH", &path, "application/apply-patch+yaml", &map.to_string()).await.0 < 300);
        check(api, &format!("{POD}/log?container=c"), code, text).await;
    }
}

/// The WebSocket protocols that kubectl and client libraries use and kubelets do not support.
async fn websockets(api: &Api) {
    let status = "\u{3}{\"status\":\"Failure\",\"reason\":\"NonZeroExitCode\"}";
    let exec = format!("{POD}/exec?container=c&command=rev&stdin=true&stdout=true");
    let said = talk(api, &exec, "v5.channel.k8s.io", &[b"\0pi", b"\0ng", b"\xff\0"]).await;
    assert_eq!(said, ["\u{1}", "\u{1}gnip", status]);
    let said = talk(api, &format!("{POD}/portforward"), "SPDY/3.1+portforward.k8s.io", &[b"pi", b"ng"]).await;
    assert_eq!(said, ["gnip"]);
    let log = format!("{POD}/log?container=c");
    assert_eq!(talk(api, &log, "binary.k8s.io", &[]).await, ["", "GET /containerLogs/default/p/c"]);
    let said = talk(api, &log, "base64.binary.k8s.io,binary.k8s.io", &[]).await;
    assert_eq!(said, ["", "R0VUIC9jb250YWluZXJMb2dzL2RlZmF1bHQvcC9j"]);
    let unknown = Socket::open(api, Some("admin"), &log, &[("sec-websocket-protocol", "x")]).await;
    assert_eq!(unknown.err(), Some(400));
}

/// The kubelet's refusal reaches the client unchanged, but for protocol v5, where it is a Status on the error
/// channel.
async fn refusals(api: &Api) {
    for headers in [
        [("upgrade", "SPDY/3.1"), ("x-stream-protocol-version", "v4.channel.k8s.io")],
        [("upgrade", "websocket"), ("sec-websocket-protocol", "v4.channel.k8s.io")],
    ] {
        assert_eq!(exec_in(api, "waiting", &headers).await, (500, NOT_RUNNING.to_owned()));
    }
    let path = format!("{POD}/exec?container=waiting&command=ls&stdout=true");
    let said = talk(api, &path, "v5.channel.k8s.io", &[]).await;
    let status: serde_json::Value = serde_json::from_str(said[0].strip_prefix('\u{3}').unwrap()).unwrap();
    let message = format!("Internal error occurred: unable to upgrade connection: {NOT_RUNNING}");
    assert_eq!((&status["message"], &status["code"], said.len()), (&json!(message), &json!(500), 1));
}

/// Sends these messages over a WebSocket. Returns all messages until the server closes it. The server must
/// select the first of the protocols.
async fn talk(api: &Api, path: &str, protocols: &str, say: &[&'static [u8]]) -> Vec<String> {
    let headers = [("sec-websocket-protocol", protocols)];
    let mut socket = Socket::open(api, Some("admin"), path, &headers).await.unwrap();
    assert_eq!(socket.protocol.as_deref(), protocols.split(',').next());
    for message in say {
        socket.stream.send(Message::binary(*message)).await.unwrap();
    }
    socket.rest().await.iter().map(|message| message.to_text().unwrap().to_owned()).collect()
}

async fn check(api: &Api, path: &str, code: u16, part: &str) {
    let (got, text) = call(&api.admin, "GET", path, &[], "").await;
    assert!(got == code && text.contains(part), "{path}: {got} {text}");
}

async fn make_pod(api: &Api) {
    let object = |kind: &str, name: &str, rest: serde_json::Value| {
        let mut object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}});
        object.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
        object.to_string()
    };
    let containers = json!([{"name": "c", "image": "i"}, {"name": "waiting", "image": "i"}]);
    for (path, body) in [
        ("/api/v1/nodes", object("Node", "w1", json!({}))),
        ("/api/v1/namespaces/default/serviceaccounts", object("ServiceAccount", "default", json!({}))),
        (
            "/api/v1/namespaces/default/pods",
            object("Pod", "p", json!({"spec": {"nodeName": "w1", "containers": containers}})),
        ),
    ] {
        let (code, text) = api.call("POST", path, "application/json", &body).await;
        assert_eq!(code, 201, "{text}");
    }
}

async fn exec(api: &Api, headers: &[(&'static str, &'static str)]) -> (u16, String) {
    exec_in(api, "c", headers).await
}

/// Upgrades an exec request and sends "ping". Returns the status code, and the reply or the refusal.
async fn exec_in(api: &Api, container: &str, headers: &[(&'static str, &'static str)]) -> (u16, String) {
    let stream = tls(api, Some("admin"), &[]).await;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection.with_upgrades());
    let mut request = http::Request::builder()
        .method(if headers[0].1 == "websocket" { "GET" } else { "POST" })
        .uri(format!("{POD}/exec?container={container}&command=ls&stdout=true"))
        .header("host", "localhost")
        .header("connection", "Upgrade");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let mut answer = sender.send_request(request.body(Body::empty()).unwrap()).await.unwrap();
    let code = answer.status().as_u16();
    if code != 101 {
        let body = axum::body::to_bytes(Body::new(answer.into_body()), usize::MAX).await.unwrap();
        return (code, String::from_utf8_lossy(&body).into_owned());
    }
    let mut stream = TokioIo::new(hyper::upgrade::on(&mut answer).await.unwrap());
    stream.write_all(b"ping").await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    (code, text)
}

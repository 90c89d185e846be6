//! The API over HTTP/2, as Go clients use it: many streams on one connection, whose frames are coalesced into
//! few writes.

use crate::common::{Api, tls};
use apiserver::store::memory::Memory;
use axum::body::Body;
use http_body_util::BodyExt;
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    task::JoinHandle,
};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const TIMEOUT: Duration = Duration::from_secs(120);

struct Connection {
    url: String,
    sender: http2::SendRequest<Body>,
    task: JoinHandle<hyper::Result<()>>,
}

impl Connection {
    async fn open(api: &Api) -> Self {
        let tls = tls(api, Some("admin"), &[b"h2"]).await;
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(tls)).await.unwrap();
        Self { url: api.url.clone(), sender, task: tokio::spawn(connection) }
    }

    async fn send(&mut self, method: &str, query: &str, body: Body) -> Incoming {
        let request = http::Request::builder().method(method).uri(format!("{}{MAPS}{query}", self.url));
        let request = request.header("Content-Type", "application/json").body(body).unwrap();
        let answer = self.sender.send_request(request).await.unwrap();
        assert_eq!(answer.status().is_success(), method != "HEAD", "{method} {query}: {}", answer.status());
        answer.into_body()
    }

    async fn create(&mut self, name: &str, size: usize) -> Value {
        let map = json!({"metadata": {"name": name}, "data": {"x": "x".repeat(size)}});
        whole(self.send("POST", "", map.to_string().into()).await).await
    }
}

async fn whole(body: Incoming) -> Value {
    serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap()
}

async fn event(watch: &mut Incoming) -> Value {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        line.extend(watch.frame().await.unwrap().unwrap().into_data().unwrap());
    }
    serde_json::from_slice(&line).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_stream_of_a_connection_gets_its_bytes_and_its_end() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let work = async {
        let mut connection = Connection::open(&api).await;
        let mut watches = Vec::new();
        for _ in 0..300 {
            watches.push(
                connection.send("GET", "?watch=true&fieldSelector=metadata.name=w", Body::empty()).await,
            );
        }
        let watched = connection.create("w", 500).await;
        for watch in &mut watches {
            assert_eq!(event(watch).await, json!({"type": "ADDED", "object": watched}));
        }
        let head = connection.send("HEAD", "/w", Body::empty()).await;
        assert!(head.collect().await.unwrap().to_bytes().is_empty());
        // Exceed the flow-control windows of the stream and of the connection.
        for number in 0..8 {
            connection.create(&format!("large-{number}"), 900_000).await;
        }
        let list = whole(connection.send("GET", "", Body::empty()).await).await;
        assert_eq!(list["items"].as_array().unwrap().len(), 9);
        api.stop().await;
        for watch in watches {
            assert!(watch.collect().await.unwrap().to_bytes().is_empty());
        }
        // The result depends on timing: the final frames of both sides may cross.
        let _ = connection.task.await.unwrap();
    };
    tokio::time::timeout(TIMEOUT, Box::pin(work)).await.unwrap();
}

/// The types of frames.
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags], &stream.to_be_bytes()[..], payload].concat()
}

/// Sends frames and a ping in one TLS record. Returns the frames before the ping's answer, or `None` if the
/// server ends the connection instead.
async fn answers(api: &Api, frames: impl Iterator<Item = Vec<u8>>) -> Option<Vec<(u8, Vec<u8>)>> {
    let mut bytes = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[])].concat();
    bytes.extend(frames.chain([frame(PING, 0, 0, &[0; 8])]).flatten());
    let mut stream = tls(api, None, &[b"h2"]).await;
    stream.write_all(&bytes).await.unwrap();
    stream.flush().await.unwrap();
    let mut all = Vec::new();
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.ok()?;
        let mut payload = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
        stream.read_exact(&mut payload).await.ok()?;
        if head[3] == PING {
            return Some(all);
        }
        all.push((head[3], payload));
    }
}

#[tokio::test]
async fn streams_resets_and_continuations_are_limited() {
    // `GET /` over HTTPS, and the setting for at most 1,000 streams.
    const REQUEST: [u8; 3] = [0x82, 0x87, 0x84];
    const STREAM_LIMIT: [u8; 6] = [0, 3, 0, 0, 0x03, 0xe8];
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let resets = |count: u32| {
        let streams = (0..count).map(|number| 2 * number + 1);
        streams.flat_map(|id| [frame(HEADERS, 5, id, &REQUEST), frame(RESET, 0, id, &[0, 0, 0, 8])])
    };
    let continued = |count| {
        let empty = std::iter::repeat_n(frame(CONTINUATION, 0, 1, &[]), count);
        [frame(HEADERS, 1, 1, &REQUEST)].into_iter().chain(empty).chain([frame(CONTINUATION, 4, 1, &[])])
    };
    let (kind, settings) = answers(&api, resets(2)).await.unwrap().remove(0);
    assert!(kind == SETTINGS && settings.chunks(6).any(|one| one == STREAM_LIMIT), "{settings:?}");
    assert!(answers(&api, continued(1)).await.is_some());
    assert_eq!(answers(&api, resets(200)).await, None);
    assert_eq!(answers(&api, continued(500)).await, None);
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_is_asked_to_reconnect_finishes_its_requests() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let mut old = Connection::open(&api).await;
    let mut watch = old.send("GET", "?watch=true&fieldSelector=metadata.name%3Da", Body::empty()).await;
    assert_eq!(api.call("GET", "/trireme/reconnect", "", "").await.0, 405);
    assert_eq!(api.call("POST", "/trireme/reconnect", "", "").await.0, 204);

    let mut new = Connection::open(&api).await;
    new.create("a", 1).await;
    assert_eq!(event(&mut watch).await["type"], "ADDED");
    drop(watch);
    let _ = tokio::time::timeout(TIMEOUT, old.task).await.expect("the old connection ends");
    new.create("b", 1).await;
}

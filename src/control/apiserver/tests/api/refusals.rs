//! Requests over HTTP/1.1 that are refused before their body is read, on a bare TLS connection.

use crate::common::{Api, tls};
use apiserver::store::memory::Memory;
use std::{sync::Arc, time::Duration};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::client::TlsStream;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

struct Connection(BufReader<TlsStream<TcpStream>>);

impl Connection {
    /// Connects with the certificate of this name, or with none.
    async fn open(api: &Api, user: Option<&str>) -> Self {
        Self(BufReader::new(tls(api, user, &[]).await))
    }

    async fn send(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).await.unwrap();
        self.0.flush().await.unwrap();
    }

    /// Reads the next response, whose body must be a Status, and returns its head.
    async fn refusal(&mut self) -> String {
        let read = async {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                assert_ne!(self.0.read_line(&mut head).await.unwrap(), 0, "closed after {head:?}");
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
            let mut body = vec![0; length.parse().unwrap()];
            self.0.read_exact(&mut body).await.unwrap();
            assert_eq!(serde_json::from_slice::<serde_json::Value>(&body).unwrap()["kind"], "Status");
            head
        };
        timeout(Duration::from_secs(60), read).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_reaches_a_client_that_sends_its_body_late() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let data = " ".repeat(100_000);
    let forms = [
        (format!("content-length: {}", data.len()), data.clone()),
        ("transfer-encoding: chunked".to_owned(), format!("{:x}\r\n{data}\r\n0\r\n\r\n", data.len())),
    ];
    for (user, method, path, more, code) in [
        (None, "POST", MAPS, "authorization: Bearer wrong\r\n", 401),
        (Some("jane"), "POST", MAPS, "", 403),
        (Some("admin"), "POST", "/api/v1/namespaces/default/things", "", 404),
        (Some("admin"), "PUT", MAPS, "", 405),
        (Some("admin"), "POST", MAPS, "content-type: text/plain\r\n", 415),
    ] {
        let mut connection = Connection::open(&api, user).await;
        // The second request shows that the connection survived the first.
        for (length, body) in &forms {
            connection.send(&format!("{method} {path} HTTP/1.1\r\nhost: a\r\n{more}{length}\r\n\r\n")).await;
            sleep(Duration::from_millis(50)).await;
            connection.send(body).await;
            let head = connection.refusal().await;
            assert!(
                head.starts_with(&format!("HTTP/1.1 {code}")) && !head.contains("connection: close"),
                "{head}"
            );
        }
    }
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_is_rejected_without_waiting_for_its_body() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    for headers in ["expect: 100-continue\r\ncontent-length: 9", "content-length: 100000000"] {
        let mut connection = Connection::open(&api, Some("jane")).await;
        connection.send(&format!("POST {MAPS} HTTP/1.1\r\nhost: a\r\n{headers}\r\n\r\n")).await;
        let head = connection.refusal().await;
        assert!(head.starts_with("HTTP/1.1 403"), "{head}");
    }
    api.stop().await;
}

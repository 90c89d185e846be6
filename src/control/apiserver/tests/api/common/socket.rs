//! A WebSocket client.

use super::{Api, tls};
use futures::StreamExt;
use http::{HeaderName, header::SEC_WEBSOCKET_PROTOCOL};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::{
    WebSocketStream, client_async,
    tungstenite::{Error, Message, client::IntoClientRequest},
};

/// The start of a subprotocol that holds a bearer token.
pub const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// An open WebSocket.
pub struct Socket {
    pub stream: WebSocketStream<TlsStream<TcpStream>>,
    /// The subprotocol that the server has selected.
    pub protocol: Option<String>,
}

impl Socket {
    /// Connects with this user's certificate, if any. The error is the status code of a refusal.
    pub async fn open(
        api: &Api,
        user: Option<&str>,
        path: &str,
        headers: &[(&str, &str)],
    ) -> Result<Self, u16> {
        let mut request = format!("wss://localhost{path}").into_client_request().unwrap();
        for (name, value) in headers {
            request.headers_mut().append(name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
        }
        match client_async(request, tls(api, user, &[]).await).await {
            Ok((stream, answer)) => {
                let protocol = answer.headers().get(SEC_WEBSOCKET_PROTOCOL);
                Ok(Self { stream, protocol: protocol.map(|name| name.to_str().unwrap().to_owned()) })
            }
            Err(Error::Http(answer)) => Err(answer.status().as_u16()),
            Err(error) => panic!("{path}: {error}"),
        }
    }

    /// The next message; `None` if the server closes the WebSocket normally.
    pub async fn next(&mut self) -> Option<Message> {
        let message = tokio::time::timeout(Duration::from_secs(30), self.stream.next()).await;
        match message.expect("a message arrives").expect("a close frame comes before the end").unwrap() {
            Message::Close(frame) => {
                assert_eq!(u16::from(frame.unwrap().code), 1000);
                None
            }
            message => Some(message),
        }
    }

    /// All messages until the server closes the WebSocket.
    pub async fn rest(mut self) -> Vec<Message> {
        let mut all = Vec::new();
        while let Some(message) = self.next().await {
            all.push(message);
        }
        all
    }
}

//! Translates WebSocket protocols that kubelets and container runtimes do not support. The API server
//! terminates the WebSocket.
//!
//! - `v5.channel.k8s.io` (exec and attach: one channel per stream, and a close signal) becomes SPDY streams.
//! - `SPDY/3.1+portforward.k8s.io` wraps SPDY bytes in messages, which are unwrapped.
//! - A log is sent as messages. So is a watch.

use std::time::Duration;

use api::meta::status::Status;
use axum::body::Body;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::extract::{FromRequestParts, Request};
use axum::response::Response;
use base64::Engine;
use bytes::Bytes;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, Stream, StreamExt, stream};
use http::{HeaderValue, request::Parts};
use platform::net::Socket;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::Mutex;
use tokio_util::codec::FramedRead;
use tokio_util::sync::CancellationToken;

use super::forward::grace_period_over;
use super::spdy::{self, Frame, Frames, Opener};
use crate::{audit, protocol::upgrade::subprotocols};

/// The protocol of exec and attach in which a client can close its standard input.
pub(crate) const V5: &str = "v5.channel.k8s.io";
/// The protocol in which kubectl forwards ports.
pub(crate) const SPDY_TUNNEL: &str = "SPDY/3.1+portforward.k8s.io";
/// The protocols for logs: raw bytes, which is the default, or base64 text.
const LOG: [&str; 2] = ["binary.k8s.io", "base64.binary.k8s.io"];

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// The close signal. The next byte is the channel that the client closes.
const CLOSE: u8 = 255;

/// Maximum bytes of port-forward data in one message.
const MAX_MESSAGE_BYTES: usize = 32 << 10;
/// Maximum bytes of a message from a client that only has to listen, and the size of the buffer for it.
const LISTENER_LIMITS: (usize, usize) = (64 << 10, 1 << 10);
/// The timeout of the closing handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

type Sender = SplitSink<WebSocket, Message>;
type Receiver = SplitStream<WebSocket>;

/// Accepts the request as a WebSocket handshake, with the client's first subprotocol that `is_supported`.
pub(crate) async fn accept(
    parts: &mut Parts,
    is_supported: impl Fn(&str) -> bool,
) -> api::Result<WebSocketUpgrade> {
    let refused = |why: String| Status::bad_request(format!("unable to upgrade: {why}"));
    let upgrade = WebSocketUpgrade::from_request_parts(parts, &()).await;
    let mut upgrade = upgrade.map_err(|why| refused(why.to_string()))?;
    let offers: Vec<&str> = subprotocols(&parts.headers).collect();
    match offers.iter().find(|name| is_supported(name)).and_then(|name| HeaderValue::from_str(name).ok()) {
        Some(name) => upgrade.set_selected_protocol(name),
        None if offers.is_empty() => {}
        None => return Err(refused(format!("none of the WebSocket protocols {offers:?} is supported"))),
    }
    Ok(upgrade)
}

/// Like [`accept`], for one of these protocols.
pub(crate) async fn upgrade(request: Request, protocols: &[&'static str]) -> api::Result<WebSocketUpgrade> {
    accept(&mut request.into_parts().0, |name| protocols.contains(&name)).await
}

/// The streams of exec or attach that a kubelet's query asks for.
pub(crate) fn channels(query: &str) -> Vec<(u8, &'static str)> {
    let asked = |word: &str| query.split('&').any(|pair| pair == word);
    let tty = asked("tty=1");
    let all = [
        (ERROR, "error", true),
        (STDIN, "stdin", asked("input=1")),
        (STDOUT, "stdout", asked("output=1")),
        (STDERR, "stderr", asked("error=1") && !tty),
        (RESIZE, "resize", tty),
    ];
    all.into_iter().filter(|(_, _, wanted)| *wanted).map(|(channel, name, _)| (channel, name)).collect()
}

/// Completes the handshake and runs the session until its future ends.
fn upgraded<F: Future<Output = ()> + Send + 'static>(
    upgrade: WebSocketUpgrade,
    session: impl FnOnce(WebSocket) -> F + Send + 'static,
) -> Response {
    let audited = audit::body::Session::default();
    let held = audited.clone();
    let mut response = upgrade.on_upgrade(async move |socket| {
        session(socket).await;
        drop(held);
    });
    response.extensions_mut().insert(audited);
    response
}

/// Completes the handshake and relays the client's channels to the kubelet's SPDY streams until either side
/// closes.
pub(crate) fn remote_command(
    upgrade: WebSocketUpgrade,
    kubelet: Socket,
    channels: Vec<(u8, &'static str)>,
    stopping: CancellationToken,
) -> Response {
    upgraded(upgrade, async move |socket| {
        let (client, mut from_client) = socket.split();
        let (reader, writer) = tokio::io::split(kubelet);
        let mut session = Session { client, writer: &Mutex::new(writer), streams: Vec::new() };
        if session.open(&channels).await.is_err() {
            return session.end(Some("the kubelet ended the connection"), from_client).await;
        }
        let (writer, streams) = (session.writer, session.streams.clone());
        let ended = tokio::select! {
            ended = session.relay_output(FramedRead::new(reader, Frames)) => ended,
            () = relay_input(&mut from_client, writer, &streams) => return,
            () = grace_period_over(stopping) => Some("the API server is shutting down"),
        };
        session.end(ended, from_client).await;
    })
}

/// Completes the handshake only to send a failure on the error channel, where clients expect it.
pub(crate) fn refuse(upgrade: WebSocketUpgrade, status: &Status) -> Response {
    let message = [vec![ERROR], serde_json::to_vec(status).unwrap_or_default()].concat();
    upgraded(upgrade, async move |socket| {
        let (mut client, from_client) = socket.split();
        let _ = client.send(Message::Binary(message.into())).await;
        close(client, from_client).await;
    })
}

/// An exec or attach session: the client, the connection to the kubelet, and the SPDY stream of each channel.
struct Session<'w> {
    client: Sender,
    writer: &'w Mutex<WriteHalf<Socket>>,
    streams: Vec<(u8, u32)>,
}

impl Session<'_> {
    async fn open(&mut self, channels: &[(u8, &str)]) -> std::io::Result<()> {
        let mut opener = Opener::new();
        for (channel, name) in channels {
            let (stream, frame) = opener.open(&[("streamtype", name)])?;
            send(&mut *self.writer.lock().await, &frame).await?;
            self.streams.push((*channel, stream));
        }
        // An empty message tells the client that the command has started.
        let first = [STDOUT, STDERR, ERROR].into_iter().find(|c| self.streams.iter().any(|s| s.0 == *c));
        self.send_to_client(first.unwrap_or(ERROR), &[]).await.map_err(std::io::Error::other)
    }

    /// Relays the command's output until it ends. Returns an error message if the output was cut short.
    async fn relay_output(
        &mut self,
        mut frames: FramedRead<ReadHalf<Socket>, Frames>,
    ) -> Option<&'static str> {
        let mut open: Vec<u8> =
            self.streams.iter().map(|s| s.0).filter(|c| matches!(*c, STDOUT | STDERR | ERROR)).collect();
        let mut status = Vec::new();
        while !open.is_empty() {
            let (stream, last, bytes) = match frames.next().await {
                Some(Ok(Frame::Data { stream, last, bytes })) => (stream, last, bytes),
                Some(Ok(Frame::Reset { stream })) => (stream, true, Bytes::new()),
                Some(Ok(Frame::Ping(id))) => {
                    send(&mut *self.writer.lock().await, &spdy::pong(id)).await.ok()?;
                    continue;
                }
                Some(Ok(Frame::GoAway | Frame::Other)) => continue,
                Some(Err(_)) | None if status.is_empty() => return Some("the kubelet ended the connection"),
                Some(Err(_)) | None => break,
            };
            let Some((channel, _)) = self.streams.iter().copied().find(|s| s.1 == stream) else { continue };
            match channel {
                ERROR => status.extend_from_slice(&bytes),
                _ if bytes.is_empty() => {}
                channel => self.send_to_client(channel, &bytes).await.ok()?,
            }
            if last {
                open.retain(|one| *one != channel);
            }
        }
        // Clients treat the status as the end of the session, so send it last and in one message.
        let success = br#"{"metadata":{},"status":"Success"}"#;
        let status = if status.is_empty() { &success[..] } else { &status };
        self.send_to_client(ERROR, status).await.ok()?;
        None
    }

    async fn send_to_client(&mut self, channel: u8, bytes: &[u8]) -> Result<(), axum::Error> {
        let mut message = Vec::with_capacity(bytes.len() + 1);
        message.push(channel);
        message.extend_from_slice(bytes);
        self.client.send(Message::Binary(message.into())).await
    }

    async fn end(mut self, failure: Option<&str>, from_client: Receiver) {
        if let Some(why) = failure {
            let status = super::forward::backend_error(why.to_owned());
            let _ = self.send_to_client(ERROR, &serde_json::to_vec(&status).unwrap_or_default()).await;
        }
        close(self.client, from_client).await;
    }
}

/// Sends a close frame and waits briefly for the client's, so that no data in transit is lost.
async fn close(mut client: Sender, mut from_client: Receiver) {
    let normal = CloseFrame { code: close_code::NORMAL, reason: "".into() };
    let handshake = async {
        if client.send(Message::Close(Some(normal))).await.is_ok() {
            while let Some(Ok(_)) = from_client.next().await {}
        }
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, handshake).await;
}

/// Sends bytes to the kubelet and flushes. If the socket is full, TLS buffers the rest until the next write
/// or flush.
async fn send(kubelet: &mut WriteHalf<Socket>, bytes: &[u8]) -> std::io::Result<()> {
    kubelet.write_all(bytes).await?;
    kubelet.flush().await
}

/// Relays the client's input until the client disconnects.
async fn relay_input(
    client: &mut (impl Stream<Item = Result<Message, axum::Error>> + Unpin),
    writer: &Mutex<WriteHalf<Socket>>,
    streams: &[(u8, u32)],
) {
    while let Some(Ok(message)) = client.next().await {
        let bytes = match message {
            Message::Binary(bytes) => bytes,
            Message::Text(text) => Bytes::from(text),
            Message::Close(_) => return,
            Message::Ping(_) | Message::Pong(_) => continue,
        };
        let (channel, bytes, last) = match bytes.split_first() {
            Some((&CLOSE, [channel, ..])) => (*channel, &[][..], true),
            Some((channel, bytes)) => (*channel, bytes, false),
            None => continue,
        };
        let stream = streams.iter().find(|s| s.0 == channel && matches!(channel, STDIN | RESIZE));
        let Some((_, stream)) = stream else { continue };
        if send(&mut *writer.lock().await, &spdy::data(*stream, last, bytes)).await.is_err() {
            // Keep the session open: the remaining output and the exit status still arrive in the other
            // direction.
            return std::future::pending().await;
        }
    }
}

/// Completes the handshake and relays the SPDY bytes in the client's messages to the kubelet, and back.
pub(crate) fn port_forward(
    upgrade: WebSocketUpgrade,
    kubelet: Socket,
    stopping: CancellationToken,
) -> Response {
    upgraded(upgrade, async move |socket| {
        let (mut client, mut from_client) = socket.split();
        let (mut reader, mut writer) = tokio::io::split(kubelet);
        let up = async {
            while let Some(Ok(message)) = from_client.next().await {
                match message {
                    Message::Binary(bytes) if send(&mut writer, &bytes).await.is_err() => return,
                    Message::Close(_) => return,
                    _ => {}
                }
            }
        };
        let down = async {
            let mut buffer = vec![0; MAX_MESSAGE_BYTES];
            while let Ok(count @ 1..) = reader.read(&mut buffer).await {
                let message = Message::Binary(Bytes::copy_from_slice(&buffer[..count]));
                if client.send(message).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = up => {}
            () = down => {}
            () = grace_period_over(stopping) => {}
        }
        close(client, from_client).await;
    })
}

/// Completes the handshake and streams a log as messages.
pub(crate) async fn log(request: Request, log: Body, stopping: CancellationToken) -> api::Result<Response> {
    let upgrade = upgrade(request, &LOG).await?;
    let text = upgrade.selected_protocol().is_some_and(|name| name == LOG[1]);
    let pack = move |bytes: Bytes| {
        if text {
            Message::Text(base64::engine::general_purpose::STANDARD.encode(bytes).into())
        } else {
            Message::Binary(bytes)
        }
    };
    let pieces = log.into_data_stream().scan((), |_, piece| std::future::ready(piece.ok()));
    // An empty message tells the client that the log has started.
    let messages = stream::iter([Bytes::new()]).chain(pieces).map(pack);
    Ok(send_all(upgrade, messages, grace_period_over(stopping)))
}

/// Completes the handshake and sends messages until they end, the client disconnects or `limit` completes.
/// The client's pings are answered, and its messages are ignored.
pub(crate) fn send_all(
    upgrade: WebSocketUpgrade,
    messages: impl Stream<Item = Message> + Send + 'static,
    limit: impl Future<Output = ()> + Send + 'static,
) -> Response {
    let (largest, buffer) = LISTENER_LIMITS;
    let upgrade = upgrade.max_message_size(largest).max_frame_size(largest).read_buffer_size(buffer);
    let mut messages = messages.map(Ok::<_, axum::Error>).boxed();
    upgraded(upgrade, async move |socket| {
        let (mut client, mut from_client) = socket.split();
        let gone = async { while let Some(Ok(_)) = from_client.next().await {} };
        tokio::select! {
            _ = client.send_all(&mut messages) => {}
            () = gone => {}
            () = limit => {}
        }
        drop(messages);
        close(client, from_client).await;
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::BufWriter;

    #[tokio::test(start_paused = true)]
    async fn closing_stdin_flushes_buffered_input() {
        let (near, mut far) = tokio::io::duplex(1 << 10);
        let kubelet: Socket = Box::new(BufWriter::new(near));
        let writer = Mutex::new(tokio::io::split(kubelet).1);
        let messages = [vec![STDIN, b'x'], vec![CLOSE, STDIN]].map(|bytes| Ok(Message::Binary(bytes.into())));
        relay_input(&mut futures::stream::iter(messages), &writer, &[(STDIN, 3)]).await;
        let expect = [spdy::data(3, false, b"x"), spdy::data(3, true, b"")].concat();
        let mut sent = vec![0; expect.len()];
        let read = tokio::time::timeout(Duration::from_secs(1), far.read_exact(&mut sent)).await;
        read.expect("all of it was sent").unwrap();
        assert_eq!(sent, expect);
    }
}

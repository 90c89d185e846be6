//! One connection to a peer, reconnected on demand, that matches replies to requests by request ID.
//!
//! Invariants:
//! - A connection starts with a greeting. Requests are then written in call order, and never twice.
//! - If the peer ignores pings for [`PING_TIMEOUT`], the connection is closed and requests in flight fail as lost.
//!   Unwritten requests may use the next connection.
//! - After the peer's [`CLOSE_NOTICE`] no request is written, and the connection is closed after the last reply.

use crate::{
    level::{self, Levels},
    metrics::traffic,
    network::{
        messages::{Hello, Refusal, Replacement, Reply, Request, Roster},
        transport::Transport,
    },
    storage::codec,
};
use bytes::{BufMut, Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use platform::{net::Socket, tasks::vital};
use std::{
    collections::{HashMap, VecDeque},
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{Notify, mpsc, oneshot, watch},
    time::{Instant, sleep_until},
};
use tokio_util::{
    codec::{Framed, LengthDelimitedCodec},
    sync::CancellationToken,
};

/// How often a peer is pinged while a reply is awaited.
const PING_INTERVAL: Duration = Duration::from_millis(125);
/// How often it is pinged otherwise, which measures the round trip and finds a connection that has broken.
const IDLE_PING_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that answers no ping for this long is considered dead.
const PING_TIMEOUT: Duration = Duration::from_millis(500);
/// A peer is considered dead only if this many pings are unanswered as well, so that a member that was itself
/// paused does not blame its peers.
const MAX_UNANSWERED_PINGS: u32 = 3;
/// The request ID of the frame with which a stopping member asks its peer to close the connection. No request has
/// this ID, so releases before 1.0.0 ignore the frame.
pub(super) const CLOSE_NOTICE: u64 = u64::MAX;

/// Why there is no reply.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The request was not sent, and may be retried.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request was sent, and its outcome is unknown.
    #[error("connection lost: {0}")]
    Lost(String),
}

/// Handle to the connection. The connection's task ends with the last handle.
#[derive(Clone)]
pub(crate) struct Connection {
    calls: mpsc::UnboundedSender<Call>,
    closing: Arc<Notify>,
}

struct Call {
    request: Vec<u8>,
    reply: oneshot::Sender<Result<Reply, CallError>>,
    /// Claimed by the connection when it sends the request, or by the caller when it withdraws the request.
    taken: Arc<AtomicBool>,
}

impl Connection {
    /// Starts the connection's task. It connects at the first call, to the then current `url`. `removed` is
    /// cancelled if the peer reports that this member was removed.
    pub(crate) fn start(
        url: watch::Receiver<String>,
        hello: Hello,
        levels: Levels,
        transport: Arc<Transport>,
        removed: CancellationToken,
        runtime: &Handle,
    ) -> Self {
        let (calls, queue) = mpsc::unbounded_channel();
        let traffic = transport.traffic.with(hello.to);
        let closing = Arc::new(Notify::new());
        let runner = Runner { url, hello, levels, transport, removed, queue, traffic };
        runtime.spawn(vital(runner.run(closing.clone())));
        Self { calls, closing }
    }

    /// Closes the connection, if it is open. The requests in flight fail as lost.
    pub(crate) fn close(&self) {
        self.closing.notify_waiters();
    }

    /// Sends a request and waits for its reply.
    pub(crate) async fn call(&self, request: &Request) -> Result<Reply, CallError> {
        self.start_call(request).await
    }

    /// As [`Connection::call`], but withdraws the request if `over` completes before it is sent. Otherwise a
    /// paused peer, which accepts connections but never answers, would hold it until the handshake times out.
    pub(crate) async fn call_unless(
        &self,
        request: &Request,
        over: impl Future<Output = ()>,
    ) -> Result<Reply, CallError> {
        let taken = Arc::new(AtomicBool::new(false));
        let mut reply = pin!(self.enqueue(request, taken.clone()));
        tokio::select! {
            biased;
            reply = &mut reply => return reply,
            () = over => {}
        }
        if taken.swap(true, Ordering::SeqCst) {
            return reply.await;
        }
        Err(CallError::NotSent("withdrawn before the connection was made".into()))
    }

    /// Queues a request immediately. The future yields its reply.
    pub(crate) fn start_call(
        &self,
        request: &Request,
    ) -> impl Future<Output = Result<Reply, CallError>> + Send + use<> {
        self.enqueue(request, Arc::default())
    }

    fn enqueue(
        &self,
        request: &Request,
        taken: Arc<AtomicBool>,
    ) -> impl Future<Output = Result<Reply, CallError>> + Send + use<> {
        let (reply, waiter) = oneshot::channel();
        let sent = self.calls.send(Call { request: codec::encode(request), reply, taken });
        async move {
            if sent.is_err() {
                return Err(CallError::NotSent("this member is stopping".into()));
            }
            waiter.await.unwrap_or_else(|_| Err(CallError::Lost("this member is stopping".into())))
        }
    }
}

struct Runner {
    url: watch::Receiver<String>,
    hello: Hello,
    levels: Levels,
    transport: Arc<Transport>,
    removed: CancellationToken,
    queue: mpsc::UnboundedReceiver<Call>,
    traffic: traffic::Peer,
}

type Pending = HashMap<u64, oneshot::Sender<Result<Reply, CallError>>>;
/// A connection as a stream of messages.
pub(super) type Frames = Framed<Socket, LengthDelimitedCodec>;

impl Runner {
    async fn run(mut self, closing: Arc<Notify>) {
        while let Some(call) = self.queue.recv().await {
            if call.reply.is_closed() {
                continue;
            }
            match self.connect().await {
                Ok(frames) => self.run_connected(frames, call, &closing).await,
                Err(error) => self.refuse(call, &error),
            }
        }
    }

    /// Fails all queued calls at once, because the peer is unreachable.
    fn refuse(&mut self, call: Call, error: &io::Error) {
        let text = format!("{}: {error}", *self.url.borrow());
        let mut next = Some(call);
        while let Some(call) = next {
            self.traffic.failures.inc();
            // The caller may have given up.
            let _ = call.reply.send(Err(CallError::NotSent(text.clone())));
            next = self.queue.try_recv().ok();
        }
    }

    async fn connect(&self) -> io::Result<Frames> {
        let hello = Request::Hello(self.hello.clone());
        let url = self.url.borrow().clone();
        let (frames, reply, supported) =
            handshake(&self.transport, &url, &hello, self.levels.supported).await?;
        match reply {
            Reply::Done => {
                self.levels.admit(self.hello.to, supported).map(|()| frames).map_err(io::Error::other)
            }
            Reply::Refused(Refusal::Removed) => {
                self.removed.cancel();
                Err(io::Error::other("this member was removed from the cluster"))
            }
            Reply::Refused(Refusal::Failed(text)) => Err(io::Error::other(text)),
            other => Err(io::Error::other(format!("the peer answered {other:?} to the greeting"))),
        }
    }

    async fn run_connected(&mut self, mut frames: Frames, first: Call, closing: &Notify) {
        let mut pending = Pending::new();
        let error = tokio::select! {
            ended = self.exchange(&mut frames, first, &mut pending) => ended,
            () = closing.notified() => Err(io::Error::other("the peer's host is silent")),
        };
        let Err(error) = error else { return };
        tracing::debug!(peer = *self.url.borrow(), %error, "connection to a peer ended");
        for (_, reply) in pending {
            self.traffic.failures.inc();
            // The caller may have given up.
            let _ = reply.send(Err(CallError::Lost(format!("{}: {error}", *self.url.borrow()))));
        }
    }

    /// Runs until the connection breaks (an error), the peer has asked to close it, or the last handle is dropped.
    async fn exchange(&mut self, frames: &mut Frames, first: Call, pending: &mut Pending) -> io::Result<()> {
        let mut next = 1;
        let (mut heard, mut last_ping) = (Liveness::new(), Instant::now());
        // The send times of the unanswered pings, which the peer answers in order.
        let mut pinged = VecDeque::<Instant>::new();
        let sent = self.traffic.sent.clone();
        let counted = |call: Call| {
            sent.inc_by(call.request.len() as u64);
            call
        };
        let mut is_draining = false;
        write(frames, counted(first), &mut next, pending).await?;
        while !(is_draining && pending.is_empty()) {
            let is_idle = pending.is_empty() && pinged.is_empty();
            let ping_at = if is_idle {
                last_ping + IDLE_PING_INTERVAL
            } else {
                last_ping.max(heard.at) + PING_INTERVAL
            };
            tokio::select! {
                reply = frames.next() => {
                    heard = Liveness::new();
                    let reply = reply.ok_or(io::ErrorKind::UnexpectedEof)??;
                    self.traffic.received.inc_by(reply.len() as u64);
                    let (id, reply) = parse(&reply)?;
                    is_draining |= id == CLOSE_NOTICE;
                    if let Some(at) = pinged.pop_front_if(|_| id == 0) {
                        self.traffic.round_trips.observe(at.elapsed().as_secs_f64());
                    }
                    if let Some(waiter) = pending.remove(&id) {
                        // The caller may have given up.
                        let _ = waiter.send(Ok(reply));
                    }
                }
                call = self.queue.recv(), if !is_draining => {
                    let Some(call) = call else { return Ok(()) };
                    write(frames, counted(call), &mut next, pending).await?;
                    // Send the other queued requests in the same flush.
                    while let Ok(call) = self.queue.try_recv() {
                        feed(frames, counted(call), &mut next, pending).await?;
                    }
                    flush(frames).await?;
                }
                () = sleep_until(ping_at) => {
                    heard.check()?;
                    last_ping = Instant::now();
                    pinged.push_back(last_ping);
                    frames.feed(frame(0, &codec::encode(&Request::Ping))).await?;
                    flush(frames).await?;
                }
            }
            if is_idle {
                // The peer owed no reply until now.
                heard = Liveness::new();
            }
        }
        Ok(())
    }
}

/// Connects and sends the first request. Returns the reply and the peer's highest supported cluster level.
async fn handshake(
    transport: &Transport,
    url: &str,
    request: &Request,
    supported: u32,
) -> io::Result<(Frames, Reply, u32)> {
    let mut frames = framed(transport.connect(url).await?);
    frames.send(first_frame(supported, request)).await?;
    let reply = tokio::time::timeout(PING_TIMEOUT * 4, frames.next()).await?;
    let reply = reply.ok_or(io::ErrorKind::UnexpectedEof)??;
    let (supported, reply) = parse_first(&reply)?;
    Ok((frames, reply, supported))
}

/// Queries the member at a peer URL for its cluster ID and member list.
pub(crate) async fn roster(transport: &Transport, url: &str) -> io::Result<Roster> {
    match handshake(transport, url, &Request::Roster, level::FIRST).await?.1 {
        Reply::Roster(roster) => Ok(roster),
        other => Err(io::Error::other(format!("the peer answered {other:?}"))),
    }
}

/// The member's highest supported cluster level, if it accepts the greeting at this URL.
pub(crate) async fn greet(transport: &Transport, url: &str, hello: Hello, supported: u32) -> Option<u32> {
    match handshake(transport, url, &Request::Hello(hello), supported).await {
        Ok((_, Reply::Done, supported)) => Some(supported),
        _ => None,
    }
}

/// Sends a replacement request to the member at a peer URL.
pub(crate) async fn replace(transport: &Transport, url: &str, wanted: Replacement) -> io::Result<Reply> {
    Ok(handshake(transport, url, &Request::Replace(wanted), level::FIRST).await?.1)
}

struct Liveness {
    at: Instant,
    pings: u32,
}

impl Liveness {
    fn new() -> Self {
        Self { at: Instant::now(), pings: 0 }
    }

    fn check(&mut self) -> io::Result<()> {
        self.pings += 1;
        if self.pings > MAX_UNANSWERED_PINGS && self.at.elapsed() >= PING_TIMEOUT {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the peer does not answer"));
        }
        Ok(())
    }
}

async fn write(frames: &mut Frames, call: Call, next: &mut u64, pending: &mut Pending) -> io::Result<()> {
    feed(frames, call, next, pending).await?;
    flush(frames).await
}

async fn feed(frames: &mut Frames, call: Call, next: &mut u64, pending: &mut Pending) -> io::Result<()> {
    if call.reply.is_closed() || call.taken.swap(true, Ordering::SeqCst) {
        return Ok(());
    }
    pending.insert(*next, call.reply);
    let bytes = frame(*next, &call.request);
    *next += 1;
    with_write_timeout(frames.feed(bytes)).await
}

async fn flush(frames: &mut Frames) -> io::Result<()> {
    with_write_timeout(SinkExt::<Bytes>::flush(frames)).await
}

/// Limits the time of a write: a peer that stops reading cannot receive pings either, and counts as dead.
async fn with_write_timeout(write: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    tokio::time::timeout(PING_TIMEOUT * 4, write).await?
}

/// Length-prefixed frames over a connection.
pub(super) fn framed(stream: Socket) -> Frames {
    LengthDelimitedCodec::builder().max_frame_length(codec::LIMIT + 64).new_framed(stream)
}

/// Prefixes a message with its request ID.
pub(super) fn frame(id: u64, message: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(8 + message.len());
    bytes.put_u64(id);
    bytes.put_slice(message);
    bytes.freeze()
}

/// Splits a frame into request ID and message.
pub(super) fn parse<T: serde::de::DeserializeOwned>(frame: &[u8]) -> io::Result<(u64, T)> {
    let (id, message) = frame
        .split_first_chunk::<8>()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a frame has no request ID"))?;
    Ok((u64::from_be_bytes(*id), codec::decode(message)?))
}

/// The first frame in each direction carries the sender's highest supported cluster level in place of a
/// request ID. The first release writes 0 there and ignores the field, so every release understands every
/// greeting.
pub(super) fn first_frame(supported: u32, message: &impl serde::Serialize) -> Bytes {
    frame(supported.into(), &codec::encode(message))
}

/// The level and the message of a first frame.
pub(super) fn parse_first<T: serde::de::DeserializeOwned>(frame: &[u8]) -> io::Result<(u32, T)> {
    let (supported, message) = parse(frame)?;
    Ok((u32::try_from(supported).map_err(io::Error::other)?.max(level::FIRST), message))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONVERSATION: &str = include_str!("../tests/integration/backup/format-2/conversation.txt");

    /// Decodes and re-encodes frames recorded between store members built from git commit 3c951b7. `>` marks
    /// a request and `<` a reply.
    #[test]
    fn frames_of_the_first_release_round_trip() {
        fn again<T: serde::Serialize + serde::de::DeserializeOwned>(bytes: &[u8]) -> Bytes {
            let (id, message) = parse::<T>(bytes).unwrap();
            frame(id, &codec::encode(&message))
        }
        for (direction, hex) in CONVERSATION.lines().map(|line| line.split_once(' ').unwrap()) {
            let bytes = codec::from_hex(hex);
            let sent = if direction == ">" { again::<Request>(&bytes) } else { again::<Reply>(&bytes) };
            assert_eq!(sent, bytes, "{direction} {hex}");
        }
        assert!(CONVERSATION.lines().count() > 50);
    }

    #[tokio::test]
    async fn a_request_to_an_unresponsive_peer_can_be_cancelled() {
        // The kernel accepts connections, as it does for a paused process.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", silent.local_addr().unwrap());
        let (hello, transport) = (Hello { cluster: 1, from: 1, to: 2 }, Transport::new(None).unwrap());
        let removed = CancellationToken::new();
        let url = watch::Sender::new(url).subscribe();
        let connection = Connection::start(
            url,
            hello,
            Levels::new(level::NEWEST),
            Arc::new(transport),
            removed,
            &Handle::current(),
        );
        let start = Instant::now();
        let over = tokio::time::sleep(Duration::from_millis(50));
        let done = connection.call_unless(&Request::ReadIndex, over).await;
        assert!(matches!(done, Err(CallError::NotSent(_))), "{done:?}");
        assert!(start.elapsed() < PING_TIMEOUT, "it did not wait for the peer");
    }

    #[test]
    fn fuzz_peer_frames() {
        fn read<T: serde::Serialize + serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<T> {
            let _ = parse_first::<T>(bytes);
            let message = parse::<T>(bytes).ok()?.1;
            let encoded = codec::encode(&message);
            assert_eq!(codec::encode(&codec::decode::<T>(&encoded).unwrap()), encoded);
            Some(message)
        }
        support::fuzz::bytes(CONVERSATION.lines().map(|line| codec::from_hex(&line[2..])), |input| {
            read::<Reply>(input);
            if let Some(Request::Propose(commands)) = read(input) {
                let _ = commands.open();
            }
        });
    }
}

//! One connection to a peer, reconnected on demand, that matches replies to requests by request ID.
//!
//! Invariants:
//! - A connection starts with a greeting. Requests are then written in call order, and never twice.
//! - The connection is closed if nothing arrives although a reply is owed. Requests in flight then fail as lost, and
//!   unwritten ones may use the next connection. A part of a reply counts, and so does a [`PROGRESS_NOTICE`].
//! - After the peer's [`CLOSE_NOTICE`] no request is written, and the connection is closed after the last reply.

use crate::{
    metrics::traffic,
    network::{
        frames::{CLOSE_NOTICE, Frames, PING, PROGRESS_NOTICE, Received, frame, parse},
        handshake::Dialer,
        liveness::{STUCK_TIMEOUT, patience},
        messages::{Reply, Request},
    },
    storage::codec,
    work::mutant,
};
use futures::{SinkExt, StreamExt};
use platform::tasks::vital;
use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Poll, ready},
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{Notify, mpsc, oneshot},
    time::{Instant, sleep_until},
};

/// How often a peer is pinged while a reply is awaited.
pub(super) const PING_INTERVAL: Duration = Duration::from_millis(125);
/// How often it is pinged otherwise, which finds a connection that has broken.
const IDLE_PING_INTERVAL: Duration = Duration::from_secs(1);
/// A nearby peer that answers on no connection for this long is considered dead.
const PING_TIMEOUT: Duration = Duration::from_millis(500);
/// A peer is considered dead only if this many pings are unanswered as well, so that a member that was itself
/// paused does not blame its peers.
const MAX_UNANSWERED_PINGS: u32 = 3;
/// Queued requests are written together until they have this size. Later ones can still be withdrawn.
const MAX_WRITE_BYTES: usize = 256 << 10;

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
    /// Starts the connection's task. It connects at the first call.
    pub(crate) fn start(dialer: Dialer, runtime: &Handle) -> Self {
        let (calls, queue) = mpsc::unbounded_channel();
        let traffic = dialer.transport.traffic.with(dialer.hello.to);
        let closing = Arc::new(Notify::new());
        runtime.spawn(vital(Runner { dialer, queue, traffic }.run(closing.clone())));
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
    dialer: Dialer,
    queue: mpsc::UnboundedReceiver<Call>,
    traffic: traffic::Peer,
}

/// An open connection, and the replies that the peer owes on it.
struct Open {
    frames: Frames,
    last_id: u64,
    pending: BTreeMap<u64, oneshot::Sender<Result<Reply, CallError>>>,
    /// The send times of the unanswered pings, which the peer answers in order.
    pinged: VecDeque<Instant>,
    last_ping: Instant,
    /// Since when the peer owes a reply and nothing has arrived, and the pings in that time.
    silence: (Instant, u32),
    is_flushing: bool,
    is_draining: bool,
}

impl Runner {
    async fn run(mut self, closing: Arc<Notify>) {
        let mut last_failure = None;
        while let Some(call) = self.queue.recv().await {
            if call.reply.is_closed() {
                continue;
            }
            let round_trip = self.dialer.transport.liveness.get(self.dialer.hello.to).round_trip_or_max();
            match self.dialer.open(round_trip).await {
                Ok(frames) => {
                    last_failure = None;
                    self.run_connected(Open::new(frames), call, &closing).await;
                }
                Err(error) => {
                    let before = last_failure.replace(Instant::now());
                    self.dialer
                        .transport
                        .liveness
                        .update(self.dialer.hello.to, |life| life.record_failed_dial(before));
                    self.refuse(call, &error);
                }
            }
        }
    }

    /// Fails all queued calls at once, because the peer is unreachable.
    fn refuse(&mut self, call: Call, error: &io::Error) {
        let text = format!("{}: {error}", *self.dialer.url.borrow());
        let mut next = Some(call);
        while let Some(call) = next {
            self.traffic.failures.inc();
            // The caller may have given up.
            let _ = call.reply.send(Err(CallError::NotSent(text.clone())));
            next = self.queue.try_recv().ok();
        }
    }

    async fn run_connected(&mut self, mut open: Open, first: Call, closing: &Notify) {
        let ended = tokio::select! {
            ended = self.exchange(&mut open, first) => ended,
            () = closing.notified() => Err(io::Error::other("this member has closed the connection")),
        };
        let Err(error) = ended else { return };
        let url = self.dialer.url.borrow().clone();
        tracing::debug!(peer = url, %error, "connection to a peer ended");
        for reply in open.pending.into_values() {
            self.traffic.failures.inc();
            // The caller may have given up.
            let _ = reply.send(Err(CallError::Lost(format!("{url}: {error}"))));
        }
    }

    /// Runs until the connection breaks (an error), the peer has asked to close it, or the last handle is dropped.
    async fn exchange(&mut self, open: &mut Open, first: Call) -> io::Result<()> {
        self.write_queued(open, first)?;
        while !(open.is_draining && open.pending.is_empty()) {
            let is_idle = open.pending.is_empty() && open.pinged.is_empty();
            let ping_at = if is_idle {
                open.last_ping + IDLE_PING_INTERVAL
            } else {
                open.last_ping.max(open.silence.0) + PING_INTERVAL
            };
            let takes_calls = !open.is_flushing && !open.is_draining;
            tokio::select! {
                received = open.flush_or_receive() => {
                    received?.map(|received| self.receive(open, received)).transpose()?;
                }
                call = self.queue.recv(), if takes_calls => {
                    let Some(call) = call else { return Ok(()) };
                    self.write_queued(open, call)?;
                }
                () = sleep_until(ping_at) => {
                    self.check_silence(open)?;
                    open.last_ping = Instant::now();
                    open.pinged.push_back(open.last_ping);
                    open.write(PING, &codec::encode(&Request::Ping))?;
                }
            }
            if is_idle {
                // The peer owed no reply until now.
                open.silence = (Instant::now(), 0);
            }
        }
        Ok(())
    }

    /// Buffers a call and those queued behind it, so that they share a flush.
    fn write_queued(&mut self, open: &mut Open, first: Call) -> io::Result<()> {
        let mut next = Some(first);
        while let Some(call) = next.take() {
            if !call.reply.is_closed() && !call.taken.swap(true, Ordering::SeqCst) {
                self.traffic.sent.inc_by(call.request.len() as u64);
                open.last_id += 1;
                open.pending.insert(open.last_id, call.reply);
                open.write(open.last_id, &call.request)?;
            }
            if open.frames.write_buffer().len() < MAX_WRITE_BYTES {
                next = self.queue.try_recv().ok();
            }
        }
        Ok(())
    }

    fn receive(&self, open: &mut Open, received: Received) -> io::Result<()> {
        open.silence = (Instant::now(), 0);
        let Received::Frame(frame) = received else { return Ok(()) };
        self.traffic.received.inc_by(frame.len() as u64);
        match parse(&frame)? {
            (CLOSE_NOTICE, _) => open.is_draining = true,
            (PROGRESS_NOTICE, _) => self.dialer.transport.liveness.record_answer(self.dialer.hello.to),
            (PING, _) => {
                let round_trip = open.pinged.pop_front().map(|sent| sent.elapsed().as_secs_f64());
                round_trip.into_iter().for_each(|seconds| self.traffic.round_trips.observe(seconds));
            }
            // The caller may have given up.
            (id, reply) => _ = open.pending.remove(&id).map(|waiter| waiter.send(Ok(reply))),
        }
        Ok(())
    }

    /// Counts a ping, and fails if the peer is dead or the connection is stuck.
    fn check_silence(&self, open: &mut Open) -> io::Result<()> {
        let (peer, liveness) = (self.dialer.hello.to, &self.dialer.transport.liveness);
        let life = liveness.get(peer);
        let (since, pings) = &mut open.silence;
        *pings += 1;
        let short = patience(PING_TIMEOUT, life.round_trip());
        let is_alive = life.has_answered(short) && !mutant!(IgnoresProgress);
        let limit = if is_alive { patience(STUCK_TIMEOUT, life.round_trip()) } else { short };
        if *pings <= MAX_UNANSWERED_PINGS || since.elapsed() < limit {
            return Ok(());
        }
        if is_alive && !open.pending.is_empty() {
            tracing::warn!(
                peer = *self.dialer.url.borrow(),
                "a peer answers signals, but a request does not reach it: check the MTU of the network between them"
            );
            liveness.update(peer, |life| life.stuck = Some(Instant::now()));
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "the peer does not answer"))
    }
}

impl Open {
    fn new(frames: Frames) -> Self {
        Self {
            frames,
            last_id: PING,
            pending: BTreeMap::new(),
            pinged: VecDeque::new(),
            last_ping: Instant::now(),
            silence: (Instant::now(), 0),
            is_flushing: false,
            is_draining: false,
        }
    }

    /// Buffers a frame for [`Open::flush_or_receive`].
    fn write(&mut self, id: u64, message: &[u8]) -> io::Result<()> {
        self.is_flushing = true;
        self.frames.start_send_unpin(frame(id, message))
    }

    /// Writes and reads at the same time. Returns what has arrived, or `None` when the buffered frames are written.
    async fn flush_or_receive(&mut self) -> io::Result<Option<Received>> {
        poll_fn(|context| {
            if self.is_flushing && self.frames.poll_flush_unpin(context)?.is_ready() {
                self.is_flushing = false;
                return Poll::Ready(Ok(None));
            }
            let received = ready!(self.frames.poll_next_unpin(context));
            Poll::Ready(received.ok_or(io::ErrorKind::UnexpectedEof)?.map(Some))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        level::{self, Levels},
        network::{messages::Hello, transport::Transport},
    };

    #[tokio::test]
    async fn a_request_to_an_unresponsive_peer_can_be_cancelled() {
        // The kernel accepts connections, as it does for a paused process.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", silent.local_addr().unwrap());
        let dialer = Dialer {
            url: tokio::sync::watch::Sender::new(url).subscribe(),
            hello: Hello { cluster: 1, from: 1, to: 2 },
            levels: Levels::new(level::NEWEST),
            transport: Arc::new(Transport::new(None).unwrap()),
            removed: tokio_util::sync::CancellationToken::new(),
        };
        let connection = Connection::start(dialer, &Handle::current());
        let start = Instant::now();
        let over = tokio::time::sleep(Duration::from_millis(50));
        let done = connection.call_unless(&Request::ReadIndex, over).await;
        assert!(matches!(done, Err(CallError::NotSent(_))), "{done:?}");
        assert!(start.elapsed() < PING_TIMEOUT, "it did not wait for the peer");
    }
}

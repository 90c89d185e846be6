//! Accepts connections, and limits those whose clients have not authenticated.
//!
//! Invariants:
//! - A connection is reset unless its first request arrives within [`FIRST_REQUEST_TIMEOUT`].
//! - A connection ends when its client certificate expires.
//! - A new connection is never refused, because its client may have credentials. An older one is reset instead.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt, task::AtomicWaker};
use parking_lot::Mutex;
use platform::net::{Listener, Socket};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep, sleep_until},
};

/// The time for the TLS handshake and the header of the first request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a failed accept (usually: out of file descriptors), so that the loop does not spin.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The most unauthenticated connections of a listener. Those of all masters must fit into HAProxy's limit.
const MAX_UNAUTHENTICATED: usize = 1024;
/// An address with more of them than this loses its connections before other addresses do.
const FAIR_SHARE: usize = MAX_UNAUTHENTICATED / 8;

/// A listener with these limits.
pub struct Acceptor {
    listener: Listener,
    unauthenticated: Unauthenticated,
}

impl Acceptor {
    /// Takes over a listener.
    #[must_use]
    pub fn new(listener: Listener) -> Self {
        Self { listener, unauthenticated: Unauthenticated::default() }
    }

    /// Waits for the next connection. It is cancel safe.
    pub async fn accept(&self) -> (Socket, SocketAddr, Connection) {
        loop {
            match self.listener.accept().await {
                Ok((socket, address)) => {
                    let (socket, connection) = self.unauthenticated.admit(socket, address.ip());
                    return (socket, address, connection);
                }
                Err(error) => tracing::warn!(%error, "cannot accept a connection"),
            }
            sleep(ACCEPT_RETRY_INTERVAL).await;
        }
    }
}

/// The unauthenticated connections of one listener.
#[derive(Default)]
struct Unauthenticated(Arc<Mutex<Queue>>);

#[derive(Debug, Default)]
struct Queue {
    last_id: u64,
    by_age: BTreeMap<u64, (IpAddr, Connection)>,
    by_source: BTreeMap<IpAddr, usize>,
    /// The connections that have left the queue on each owner's quota.
    by_owner: BTreeMap<String, usize>,
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    match counts.get_mut(key) {
        Some(count @ 2..) => *count -= 1,
        _ => _ = counts.remove(key),
    }
}

impl Queue {
    fn remove(&mut self, id: u64) -> Option<Connection> {
        let (source, connection) = self.by_age.remove(&id)?;
        decrement(&mut self.by_source, &source);
        Some(connection)
    }

    /// Removes the oldest connection of the addresses above their share, or else the oldest of all.
    fn evict(&mut self) -> Option<Connection> {
        let is_above_share = |source| self.by_source.get(source).is_some_and(|count| *count > FAIR_SHARE);
        let greedy = self.by_age.iter().find(|(_, (source, _))| is_above_share(source));
        let id = *greedy.or(self.by_age.first_key_value())?.0;
        self.remove(id)
    }
}

impl Unauthenticated {
    /// Puts a new connection under the limits. Once it is closed, the returned socket fails its reads and writes.
    fn admit(&self, socket: Socket, source: IpAddr) -> (Socket, Connection) {
        let mut queue = self.0.lock();
        if queue.by_age.len() >= MAX_UNAUTHENTICATED
            && let Some(evicted) = queue.evict()
        {
            evicted.close();
        }
        queue.last_id += 1;
        let id = queue.last_id;
        let connection =
            Connection(Arc::new(State { id, queue: Arc::downgrade(&self.0), ..State::default() }));
        queue.by_age.insert(id, (source, connection.clone()));
        *queue.by_source.entry(source).or_default() += 1;
        let deadline = Some(Box::pin(sleep(FIRST_REQUEST_TIMEOUT)));
        (
            Box::new(Limited { socket, connection: connection.clone(), deadline, has_request: false }),
            connection,
        )
    }
}

/// A handle of an accepted connection.
#[derive(Clone, Debug, Default)]
pub struct Connection(Arc<State>);

#[derive(Debug, Default)]
struct State {
    id: u64,
    queue: Weak<Mutex<Queue>>,
    has_request: AtomicBool,
    is_authenticated: AtomicBool,
    is_closed: AtomicBool,
    owner: OnceLock<String>,
    expiry: OnceLock<Instant>,
    /// The tasks that wait for the socket, by [`Direction`].
    wakers: [AtomicWaker; 2],
}

impl Connection {
    /// A number that no other connection of the listener has.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// Lifts the deadline for the first request.
    pub fn mark_used(&self) {
        self.0.has_request.store(true, Ordering::Relaxed);
    }

    /// Whether new connections can no longer displace this one.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.0.is_authenticated.load(Ordering::Relaxed)
    }

    /// Lifts the limits.
    pub fn mark_authenticated(&self) {
        if !self.0.is_authenticated.swap(true, Ordering::Relaxed) {
            self.mark_used();
            self.with_queue(|queue| _ = queue.remove(self.0.id));
        }
    }

    /// Lifts the limits, unless `owner` has `quota` such connections already.
    pub fn mark_authenticated_within(&self, owner: &str, quota: usize) {
        self.with_queue(|queue| {
            if queue.by_owner.get(owner).is_none_or(|count| *count < quota)
                && queue.remove(self.0.id).is_some()
            {
                *queue.by_owner.entry(self.0.owner.get_or_init(|| owner.into()).clone()).or_default() += 1;
                self.0.is_authenticated.store(true, Ordering::Relaxed);
            }
        });
    }

    /// Ends the connection after this time. It must be called before the first request.
    pub(crate) fn expire_in(&self, time: Duration) {
        // A resumed TLS session is not verified again, so its certificate may have expired already.
        if time.is_zero() {
            self.close();
        } else if let Some(expiry) = Instant::now().checked_add(time) {
            let _ = self.0.expiry.set(expiry);
        }
    }

    /// Resets the connection, with all its requests and upgraded streams.
    pub fn close(&self) {
        self.0.is_closed.store(true, Ordering::Release);
        self.0.wakers.iter().for_each(AtomicWaker::wake);
    }

    /// Whether the connection has ended.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::Acquire)
    }

    fn with_queue(&self, change: impl FnOnce(&mut Queue)) {
        if let Some(queue) = self.0.queue.upgrade() {
            change(&mut queue.lock());
        }
    }
}

#[derive(Clone, Copy)]
enum Direction {
    Read,
    Write,
}

/// A socket that obeys its [`Connection`]. The limits are at this layer, because an upgrade outlives HTTP's task.
struct Limited {
    socket: Socket,
    connection: Connection,
    /// The deadline of the first request, and afterwards the expiry.
    deadline: Option<Pin<Box<Sleep>>>,
    has_request: bool,
}

impl Limited {
    fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        direction: Direction,
        operation: impl FnOnce(Pin<&mut Socket>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if !self.connection.is_closed()
            && let Poll::Ready(result) = operation(Pin::new(&mut self.socket), context)
        {
            return Poll::Ready(result);
        }
        let state = &self.connection.0;
        state.wakers[direction as usize].register(context.waker());
        if !self.has_request && state.has_request.load(Ordering::Relaxed) {
            self.has_request = true;
            self.deadline = state.expiry.get().map(|expiry| Box::pin(sleep_until(*expiry)));
        }
        if self.deadline.as_mut().is_some_and(|deadline| deadline.poll_unpin(context).is_ready()) {
            self.connection.close();
        }
        if self.connection.is_closed() {
            Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()))
        } else {
            Poll::Pending
        }
    }
}

impl Drop for Limited {
    fn drop(&mut self) {
        if self.connection.is_closed() {
            // After an orderly close, a load balancer would keep its half of the connection.
            platform::net::reset_on_drop(&self.socket);
        }
        self.connection.close();
        let state = &self.connection.0;
        self.connection.with_queue(|queue| match state.owner.get() {
            Some(owner) => decrement(&mut queue.by_owner, owner),
            None => _ = queue.remove(state.id),
        });
    }
}

impl AsyncRead for Limited {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().poll(context, Direction::Read, |socket, context| socket.poll_read(context, buffer))
    }
}

impl AsyncWrite for Limited {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll(context, Direction::Write, |socket, context| socket.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut()
            .poll(context, Direction::Write, |socket, context| socket.poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(context, Direction::Write, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(context, Direction::Write, AsyncWrite::poll_shutdown)
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, DuplexStream, duplex},
        time::timeout,
    };

    use super::*;

    fn connect(limits: &Unauthenticated, source: u32) -> (Socket, Connection, DuplexStream) {
        let (client, server) = duplex(8);
        let (socket, connection) = limits.admit(Box::new(server), source.to_be_bytes().into());
        (socket, connection, client)
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_request_has_a_deadline() {
        let limits = Unauthenticated::default();
        let start = Instant::now();
        let [mut silent, mut used] = [1, 2].map(|source| connect(&limits, source));
        used.1.mark_used();
        assert_eq!(silent.0.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        assert_eq!(start.elapsed(), FIRST_REQUEST_TIMEOUT);
        timeout(Duration::from_secs(3600), used.0.read_u8()).await.unwrap_err();
        let (read, ()) = tokio::join!(used.0.read_u8(), async { used.1.close() });
        read.unwrap_err();
    }

    #[tokio::test]
    async fn a_flood_displaces_only_its_own_unauthenticated_connections() {
        let limits = Unauthenticated::default();
        let [user, neighbor] = [1, 2].map(|source| connect(&limits, source));
        user.1.mark_authenticated();
        let flood: Vec<_> = (0..10_000).map(|_| connect(&limits, 1)).collect();
        assert!(!user.1.is_closed() && !neighbor.1.is_closed());
        let (old, new) = flood.split_at(flood.len() - (MAX_UNAUTHENTICATED - 1));
        assert!(old.iter().all(|one| one.1.is_closed()) && !new.iter().any(|one| one.1.is_closed()));
        drop((neighbor, flood));
        let queue = limits.0.lock();
        assert!(queue.by_age.is_empty() && queue.by_source.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_authenticated_connection_ends_at_its_expiry() {
        let start = Instant::now();
        let mut user = connect(&Unauthenticated::default(), 1);
        user.1.expire_in(Duration::from_secs(60));
        user.1.mark_authenticated();
        user.0.read_u8().await.unwrap_err();
        assert_eq!(start.elapsed(), Duration::from_secs(60));
        let resumed = connect(&Unauthenticated::default(), 1);
        resumed.1.expire_in(Duration::ZERO);
        assert!(resumed.1.is_closed());
    }

    #[tokio::test]
    async fn connections_beyond_a_quota_can_be_displaced() {
        let limits = Unauthenticated::default();
        let of = |owner| {
            let one = connect(&limits, 1);
            (0..2).for_each(|_| one.1.mark_authenticated_within(owner, 10));
            one
        };
        let other = of("other");
        let flood: Vec<_> = (0..10_000).map(|_| of("tenant")).collect();
        assert_eq!(flood.iter().filter(|one| !one.1.is_closed()).count(), 10 + MAX_UNAUTHENTICATED);
        assert!(!other.1.is_closed());
        drop(flood);
        assert!(of("tenant").1.is_authenticated());
    }

    #[tokio::test]
    async fn among_many_addresses_the_oldest_connection_goes_first() {
        let limits = Unauthenticated::default();
        let flood: Vec<_> = (2..).take(MAX_UNAUTHENTICATED).map(|source| connect(&limits, source)).collect();
        let balancer = [1; 3].map(|source| connect(&limits, source));
        assert!(!balancer.iter().any(|one| one.1.is_closed()));
        assert_eq!(flood.iter().position(|one| !one.1.is_closed()), Some(3));
    }
}

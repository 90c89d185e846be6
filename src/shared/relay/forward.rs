//! Accepts clients' connections, and passes their bytes to a server and back.

use std::any::Any;
use std::future::pending;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{Either, select};
use platform::net::{self, KeepAlive, Listener, Socket};
use tokio::io::{self, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Interest};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{Relay, Server, health};

/// The most connections of a listener: three for each of 5,000 nodes. Further ones wait in its queue.
const MAX_CONNECTIONS: usize = 16384;
/// The time for a server's first byte, if another server could take the connection. It doubles with each move.
const FIRST_PATIENCE: Duration = Duration::from_secs(1);
/// The time for which a connection waits while no server has an open port.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);
/// The most that a client may send before the first answer.
const MAX_GREETING_BYTES: usize = 64 << 10;
/// The buffer of each direction: a whole TLS record.
const BUFFER_BYTES: usize = 17 << 10;
/// The time for which a connection stays open after the server has closed it, or after a failure.
const LINGER: Duration = Duration::from_secs(5);
/// The pause after a failure to accept, as when no file descriptor is left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Finds a single connection that is lost, as when a router has forgotten it.
const KEEP_ALIVE: KeepAlive = KeepAlive {
    idle: Duration::from_secs(15),
    interval: Duration::from_secs(2),
    probes: 5,
    user_timeout: None,
};

/// A connection that a server has answered.
struct Opened {
    index: usize,
    /// The server's mark-downs when the connection began.
    mark_downs: u64,
    server: Socket,
    answer: Vec<u8>,
}

/// The reason why a connection has not had a server's first byte.
enum Unanswered {
    ClientClosed,
    ServerClosed,
    TimedOut,
}

/// Accepts connections until `drain`, and returns when they have ended.
pub(crate) async fn accept(relay: &Arc<Relay>, listener: Listener, drain: &CancellationToken) {
    let mut connections = JoinSet::new();
    let mut was_full = false;
    loop {
        if connections.len() == MAX_CONNECTIONS && !std::mem::replace(&mut was_full, true) {
            tracing::warn!("the relay has its limit of {MAX_CONNECTIONS} connections, and further ones wait");
        }
        was_full &= connections.len() > MAX_CONNECTIONS / 2;
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((client, _)) => drop(connections.spawn(forward(relay.clone(), client))),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = connections.join_next() => {}
            () = drain.cancelled() => break,
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn forward(relay: Arc<Relay>, mut client: Socket) {
    let Some(Opened { index, mark_downs, mut server, answer }) = open(&relay, &mut client).await else {
        return;
    };
    let abandoned = after_reset(&server);
    tokio::select! {
        () = exchange(&mut client, &mut server, &answer) => {}
        () = abandoned => net::reset_on_drop(&client),
        () = relay.until(|servers| servers[index].mark_downs != mark_downs) => {
            // A request that is still on its way must not arrive when its client has long given up.
            net::reset_on_drop(&server);
        }
    }
}

/// Copies both directions. The client gets `answer` first.
async fn exchange(client: &mut Socket, server: &mut Socket, answer: &[u8]) {
    let (from_client, to_client) = io::split(client);
    let (from_server, to_server) = io::split(server);
    let requests = pin!(pipe(from_client, to_server));
    let responses = pin!(pipe(answer.chain(from_server), to_client));
    let _ = match select(requests, responses).await {
        Either::Left((Ok(()), responses)) => Ok(responses.await),
        Either::Left((Err(_), responses)) => timeout(LINGER, responses).await,
        Either::Right((_, requests)) => timeout(LINGER, requests).await,
    };
}

/// Copies one direction, and passes its end on, also after a failure.
async fn pipe(from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let copied = io::copy_buf(&mut BufReader::with_capacity(BUFFER_BYTES, from), &mut to).await;
    copied.and(to.shutdown().await)
}

/// Ends [`LINGER`] after the server has reset its connection. While a client does not read, no copy would notice that.
fn after_reset(server: &Socket) -> impl Future<Output = ()> + use<> {
    let stream = (&**server as &dyn Any).downcast_ref::<TcpStream>();
    let errors = stream.map(|stream| TcpStream::from_std(stream.as_fd().try_clone_to_owned()?.into()));
    async move {
        let Some(Ok(errors)) = errors else { return pending().await };
        let _ = errors.ready(Interest::ERROR).await;
        sleep(LINGER).await;
    }
}

/// Finds a server that answers the client.
async fn open(relay: &Relay, client: &mut Socket) -> Option<Opened> {
    let mut greeting = Vec::new();
    let mut failed = Vec::new();
    let mut slow = None;
    let mut patience = FIRST_PATIENCE;
    loop {
        let (index, is_alone) = timeout(QUEUE_TIMEOUT, choose(relay, &failed, slow)).await.ok()??;
        let mark_downs = relay.servers.borrow()[index].mark_downs;
        let is_left = |servers: &[Server]| {
            servers[index].mark_downs != mark_downs || !health::candidates(servers, &failed).contains(&index)
        };
        let limit = if is_alone { Duration::MAX } else { patience };
        let greeted = tokio::select! {
            greeted = greet(relay.backends[index].address, client, &mut greeting, limit) => greeted,
            () = relay.until(is_left) => continue,
        };
        match greeted {
            Ok((server, answer)) => return Some(Opened { index, mark_downs, server, answer }),
            Err(Unanswered::ClientClosed) => return None,
            Err(Unanswered::ServerClosed) => failed.push(index),
            Err(Unanswered::TimedOut) => {
                slow = Some(index);
                patience *= 2;
            }
        }
    }
}

/// The next server in turn, if possible not the `slow` one, and whether it is the only candidate. Only a connection that
/// no server has `failed` waits for one, so that those which the servers shed in a flood do not pile up here.
async fn choose(relay: &Relay, failed: &[usize], slow: Option<usize>) -> Option<(usize, bool)> {
    let mut servers = relay.subscribe();
    loop {
        let mut candidates = health::candidates(&servers.borrow_and_update(), failed);
        let is_alone = candidates.len() == 1;
        candidates.retain(|index| is_alone || Some(*index) != slow);
        if !candidates.is_empty() {
            return Some((
                candidates[relay.turn.fetch_add(1, Ordering::Relaxed) % candidates.len()],
                is_alone,
            ));
        }
        if !failed.is_empty() {
            return None;
        }
        servers.changed().await.ok()?;
    }
}

/// Sends a server `greeting` and all else that the client sends, until the server answers. `greeting` keeps the client's
/// bytes, also if the future is dropped.
async fn greet(
    address: SocketAddr,
    client: &mut Socket,
    greeting: &mut Vec<u8>,
    limit: Duration,
) -> Result<(Socket, Vec<u8>), Unanswered> {
    let host = address.ip().to_string();
    let connected = timeout(limit, net::connect(&host, address.port(), Some(KEEP_ALIVE))).await;
    let mut server = connected.or(Err(Unanswered::TimedOut))?.or(Err(Unanswered::ServerClosed))?;
    let mut answer = Vec::with_capacity(4096);
    let mut sent = 0;
    loop {
        server.write_all(&greeting[sent..]).await.or(Err(Unanswered::ServerClosed))?;
        sent = greeting.len();
        greeting.reserve(2048);
        tokio::select! {
            read = server.read_buf(&mut answer) => {
                return if matches!(read, Ok(1..)) { Ok((server, answer)) } else { Err(Unanswered::ServerClosed) };
            }
            () = sleep(limit), if sent > 0 => return Err(Unanswered::TimedOut),
            read = client.read_buf(greeting) => {
                if !matches!(read, Ok(1..)) || greeting.len() > MAX_GREETING_BYTES {
                    return Err(Unanswered::ClientClosed);
                }
            }
        }
    }
}

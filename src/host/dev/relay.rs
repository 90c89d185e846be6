//! The load-balanced endpoint: a TCP relay that takes the ready API servers in turn. TLS ends at the servers.
//!
//! Invariants:
//! - A connection goes only to a server whose last answer to `/readyz` was a success.
//! - Until a server has sent its first byte, a connection can move to another. The client has then sent only the start
//!   of a TLS handshake, which is repeated.
//! - The connections to a server that is down are closed, so that their clients reconnect.

mod health;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use platform::net::{self, Listener, Socket};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub(crate) use health::{Health, Server};

/// The time for which a connection waits for a ready server.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);
/// The most that a client may send before the first answer.
const MAX_GREETING_BYTES: usize = 64 << 10;
/// The pause after a failure to accept, as when no file descriptor is left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct Relay {
    addresses: Vec<SocketAddr>,
    servers: watch::Sender<Vec<Server>>,
    turn: AtomicUsize,
}

/// The side that has ended a connection before the server's first byte.
enum Closed {
    Client,
    Server,
}

impl Relay {
    pub(crate) fn new(addresses: Vec<SocketAddr>) -> Arc<Self> {
        let servers = watch::Sender::new(vec![Server::default(); addresses.len()]);
        Arc::new(Self { addresses, servers, turn: AtomicUsize::new(0) })
    }

    /// Checks the servers, which `tls` verifies, and relays connections until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>, listener: Listener, tls: rustls::ClientConfig) {
        let mut checks = JoinSet::new();
        for index in 0..self.addresses.len() {
            checks.spawn(health::check(self.clone(), index, tls.clone()));
        }
        self.accept(listener).await;
    }

    /// The state of each server, in the order of the addresses.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Vec<Server>> {
        self.servers.subscribe()
    }

    /// Leaves a server until it passes a check again.
    pub(crate) fn mark_down(&self, index: usize) {
        self.update(index, |_| Server::default());
    }

    fn health(&self, index: usize) -> Health {
        self.servers.borrow()[index].health
    }

    fn update(&self, index: usize, change: impl FnOnce(&Server) -> Server) {
        self.servers.send_if_modified(|servers| {
            let new = change(&servers[index]);
            std::mem::replace(&mut servers[index], new) != servers[index]
        });
    }

    async fn until(&self, holds: impl Fn(&[Server]) -> bool) {
        // The sender lives as long as `self`.
        let _ = self.subscribe().wait_for(|servers| holds(servers)).await;
    }

    async fn accept(self: Arc<Self>, listener: Listener) {
        let mut connections = JoinSet::new();
        loop {
            match listener.accept().await {
                Ok((client, _)) => drop(connections.spawn(self.clone().forward(client))),
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            }
            while connections.try_join_next().is_some() {}
        }
    }

    async fn forward(self: Arc<Self>, mut client: Socket) {
        let Some((index, mut server, answer)) = self.open(&mut client).await else { return };
        let copy = async {
            client.write_all(&answer).await?;
            copy_bidirectional(&mut client, &mut server).await
        };
        tokio::select! {
            _ = copy => {}
            () = self.until(|servers| servers[index].health == Health::Down) => {}
        }
    }

    /// Finds a server that answers the client. Returns its index, the connection and its first bytes.
    async fn open(&self, client: &mut Socket) -> Option<(usize, Socket, Vec<u8>)> {
        let mut greeting = Vec::new();
        let mut failed = Vec::new();
        loop {
            let index = timeout(QUEUE_TIMEOUT, self.choose(&failed)).await.ok()??;
            tokio::select! {
                greeted = greet(self.addresses[index], client, &mut greeting) => match greeted {
                    Ok((server, answer)) => return Some((index, server, answer)),
                    Err(Closed::Client) => return None,
                    Err(Closed::Server) => failed.push(index),
                },
                () = self.until(|servers| !health::candidates(servers).contains(&index)) => {}
            }
        }
    }

    /// Waits for a server that takes connections and has not `failed` this one.
    async fn choose(&self, failed: &[usize]) -> Option<usize> {
        let mut servers = self.subscribe();
        loop {
            let mut candidates = health::candidates(&servers.borrow_and_update());
            candidates.retain(|index| !failed.contains(index));
            if !candidates.is_empty() {
                return Some(candidates[self.turn.fetch_add(1, Ordering::Relaxed) % candidates.len()]);
            }
            servers.changed().await.ok()?;
        }
    }
}

/// Sends a server `greeting` and all else that the client sends, until the server answers. `greeting` keeps the client's
/// bytes, also if the future is dropped.
async fn greet(
    address: SocketAddr,
    client: &mut Socket,
    greeting: &mut Vec<u8>,
) -> Result<(Socket, Vec<u8>), Closed> {
    let mut server =
        net::connect(&address.ip().to_string(), address.port(), None).await.or(Err(Closed::Server))?;
    let mut answer = Vec::with_capacity(4096);
    let mut sent = 0;
    loop {
        server.write_all(&greeting[sent..]).await.or(Err(Closed::Server))?;
        sent = greeting.len();
        greeting.reserve(2048);
        tokio::select! {
            read = server.read_buf(&mut answer) => {
                return if matches!(read, Ok(1..)) { Ok((server, answer)) } else { Err(Closed::Server) };
            }
            read = client.read_buf(greeting) => {
                if !matches!(read, Ok(1..)) || greeting.len() > MAX_GREETING_BYTES {
                    return Err(Closed::Client);
                }
            }
        }
    }
}

//! The load-balanced endpoint: a TCP relay that takes the ready API servers in turn. TLS ends at the servers.
//!
//! `health` decides, `follow` hears the servers, `forward` passes connections on, and `daemon` is the process on a host.
//!
//! Invariants:
//! - Until a server has sent its first byte, a connection can move to another. The client has then sent only the start
//!   of a TLS handshake, which is repeated.
//! - Open connections are closed only when their server is down or not ready, and another one is in a better state.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod daemon;
mod follow;
mod forward;
mod health;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use futures::future::join_all;
use platform::net::Listener;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub use daemon::{Config, Error, Flags, run};
use health::Event;
pub use health::{Health, Server};

/// The time for which a server that is not ready keeps its connections beside a ready one. When a quorum returns, the
/// servers become ready one after another.
const UNREADY_GRACE: Duration = Duration::from_millis(500);

/// An API server.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Backend {
    /// The name in the log.
    pub name: String,
    /// The address of its port.
    pub address: SocketAddr,
}

/// A relay to fixed API servers.
pub struct Relay {
    backends: Vec<Backend>,
    servers: watch::Sender<Vec<Server>>,
    turn: AtomicUsize,
}

impl Relay {
    /// A relay that knows nothing about its servers yet.
    #[must_use]
    pub fn new(backends: Vec<Backend>) -> Arc<Self> {
        let servers = watch::Sender::new(vec![Server::default(); backends.len()]);
        Arc::new(Self { backends, servers, turn: AtomicUsize::new(0) })
    }

    /// Follows the servers, which `tls` verifies, and relays connections. At `drain` it closes the listeners, and returns
    /// when the last connection has ended.
    pub async fn serve(
        self: Arc<Self>,
        listeners: Vec<Listener>,
        tls: rustls::ClientConfig,
        drain: CancellationToken,
    ) {
        let mut tasks = JoinSet::new();
        for index in 0..self.backends.len() {
            tasks.spawn(follow::run(self.clone(), index, tls.clone()));
            tasks.spawn(self.clone().evict(index));
        }
        join_all(listeners.into_iter().map(|listener| forward::accept(&self, listener, &drain))).await;
    }

    /// The state of each server, in the order of the backends.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Vec<Server>> {
        self.servers.subscribe()
    }

    /// Leaves a server whose process has exited, until it answers again.
    pub fn mark_down(&self, index: usize) {
        self.record(index, Event::Exited);
    }

    fn health(&self, index: usize) -> Health {
        self.servers.borrow()[index].health
    }

    fn record(&self, index: usize, event: Event) {
        self.servers.send_if_modified(|servers| {
            let new = servers[index].after(&event);
            let old = std::mem::replace(&mut servers[index], new);
            log_change(&self.backends[index].name, &old, &servers[index], &event);
            old != servers[index]
        });
    }

    async fn until(&self, holds: impl Fn(&[Server]) -> bool) {
        // The sender lives as long as `self`.
        let _ = self.subscribe().wait_for(|servers| holds(servers)).await;
    }

    /// Closes the connections of a server whenever another one outdoes it. Never returns.
    async fn evict(self: Arc<Self>, index: usize) {
        let is_outdone = |servers: &[Server]| health::is_outdone(servers, index);
        loop {
            self.until(is_outdone).await;
            let is_decided =
                |servers: &[Server]| !is_outdone(servers) || servers[index].health == Health::Down;
            let _ = timeout(UNREADY_GRACE, self.until(is_decided)).await;
            if is_outdone(&self.servers.borrow()) {
                self.record(index, Event::Outdone);
                self.until(|servers| !is_outdone(servers)).await;
            }
        }
    }
}

fn log_change(server: &str, old: &Server, new: &Server, event: &Event) {
    match new.health {
        _ if new.mark_downs != old.mark_downs => tracing::warn!(server, "marked down: {event}"),
        health if health == old.health => {}
        Health::Ready if old.health == Health::Late => tracing::debug!(server, "ready after a delay"),
        Health::Ready => tracing::info!(server, "ready"),
        Health::Draining => tracing::info!(server, "draining"),
        Health::Unready => tracing::warn!(server, "not ready: {event}"),
        Health::Down => tracing::warn!(server, "is down: {event}"),
        _ => tracing::debug!(server, "{event}"),
    }
}

//! Queries several peers for their member lists, again and again, for the startup checks of `rejoin.rs`.
//!
//! Invariant: a silent peer delays no other's answer, so each may take as long as the most distant one needs.

use crate::network::{handshake, messages::Roster, transport::Transport};
use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use std::{collections::BTreeSet, io, time::Duration};
use tokio::time::{Instant, sleep};

pub(crate) struct Rosters<'a> {
    transport: &'a Transport,
    /// The pause between two queries to one peer.
    interval: Duration,
    urls: BTreeSet<String>,
    queries: FuturesUnordered<BoxFuture<'a, (String, io::Result<Roster>)>>,
}

impl<'a> Rosters<'a> {
    pub(crate) fn new(
        transport: &'a Transport,
        urls: impl IntoIterator<Item = String>,
        interval: Duration,
    ) -> Self {
        let mut rosters =
            Self { transport, interval, urls: BTreeSet::new(), queries: FuturesUnordered::new() };
        rosters.add(urls);
        rosters
    }

    /// Starts to query those of the URLs that are new.
    pub(crate) fn add(&mut self, urls: impl IntoIterator<Item = String>) {
        for url in urls {
            if self.urls.insert(url.clone()) {
                self.query(url, Duration::ZERO);
            }
        }
    }

    fn query(&mut self, url: String, pause: Duration) {
        let transport = self.transport;
        self.queries.push(Box::pin(async move {
            sleep(pause).await;
            let roster = handshake::roster(transport, &url).await;
            (url, roster)
        }));
    }

    /// The next answer, with its URL. No query is repeated after `deadline`, and `None` follows the last one.
    pub(crate) async fn next(&mut self, deadline: Option<Instant>) -> Option<(String, Roster)> {
        while let Some((url, roster)) = self.queries.next().await {
            if deadline.is_none_or(|deadline| Instant::now() < deadline) {
                self.query(url.clone(), self.interval);
            }
            match roster {
                Ok(roster) => return Some((url, roster)),
                Err(error) => tracing::debug!(url, %error, "waiting for a member"),
            }
        }
        None
    }
}

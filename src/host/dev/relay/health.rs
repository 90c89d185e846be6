//! The relay's health checks: `/readyz` over a standing TLS connection to each server.
//!
//! A server that does not answer may be frozen or only busy. It gets no new connections, but keeps the old ones until
//! the store's leader does not hear it either, or until a long timeout.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper_rustls::HttpsConnector;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use meta::rules::hosts::SILENT_MASTER_HEADER;
use platform::net::Connector;
use tokio::time::{Instant, sleep};

use super::Relay;

/// The pause between checks. It begins shorter for a server that is not ready, so that a start is noticed at once.
const INTERVAL: Duration = Duration::from_millis(200);
const MIN_INTERVAL: Duration = Duration::from_millis(20);
/// The times without an answer after which a server is late, and down.
const LATE_AFTER: Duration = Duration::from_millis(500);
const DOWN_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Health {
    Ready,
    /// It was ready, and its next answer is overdue.
    Late,
    /// It is shutting down, and finishes its connections.
    Draining,
    #[default]
    Down,
}

/// The relay's knowledge of an API server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Server {
    pub(crate) health: Health,
    /// The masters that its store member does not hear, if that member leads.
    pub(super) silent: Option<Vec<IpAddr>>,
}

impl Server {
    pub(crate) fn leads_store(&self) -> bool {
        self.silent.is_some()
    }

    /// The state after a check.
    pub(super) fn after(&self, outcome: Outcome) -> Self {
        match outcome {
            Outcome::Answer(StatusCode::OK, silent) => Self { health: Health::Ready, silent },
            Outcome::Answer(StatusCode::NOT_FOUND, silent) => Self { health: Health::Draining, silent },
            // It closes its port before it has finished its requests.
            Outcome::Failed if self.health == Health::Draining => {
                Self { health: Health::Draining, silent: None }
            }
            Outcome::Overdue if self.health == Health::Ready => Self { health: Health::Late, ..self.clone() },
            Outcome::Overdue => self.clone(),
            Outcome::Answer(..) | Outcome::Failed | Outcome::Frozen => Self::default(),
        }
    }
}

#[derive(Debug)]
pub(super) enum Outcome {
    Answer(StatusCode, Option<Vec<IpAddr>>),
    /// The connection was refused or closed.
    Failed,
    Overdue,
    Frozen,
}

/// The servers that take new connections: the ready ones, or the late ones if all are busy.
pub(super) fn candidates(servers: &[Server]) -> Vec<usize> {
    let with = |health| Vec::from_iter((0..servers.len()).filter(|index| servers[*index].health == health));
    let ready = with(Health::Ready);
    if ready.is_empty() { with(Health::Late) } else { ready }
}

type Https = Client<HttpsConnector<Connector>, Empty<Bytes>>;

/// Checks one server until the future is dropped.
pub(super) async fn check(relay: Arc<Relay>, index: usize, tls: rustls::ClientConfig) {
    let client =
        Client::builder(TokioExecutor::new()).build(HttpsConnector::from((Connector::default(), tls)));
    let mut last_ready = Instant::now();
    loop {
        let outcome = tokio::select! {
            biased;
            outcome = Box::pin(ask(&client, &relay, index)) => outcome,
            () = frozen(&relay, index) => Outcome::Frozen,
        };
        relay.update(index, |server| server.after(outcome));
        if relay.health(index) == Health::Ready {
            last_ready = Instant::now();
            sleep(INTERVAL).await;
        } else {
            sleep((last_ready.elapsed() / 20).clamp(MIN_INTERVAL, INTERVAL)).await;
        }
    }
}

async fn ask(client: &Https, relay: &Relay, index: usize) -> Outcome {
    let url = format!("https://{}/readyz?shutdown=404", relay.addresses[index]);
    match request(client, &url).await {
        Some(answer) => answer,
        None if relay.health(index) == Health::Down => Outcome::Failed,
        // A server that begins to shut down closes the standing connection, which may fail one request.
        None => request(client, &url).await.unwrap_or(Outcome::Failed),
    }
}

async fn request(client: &Https, url: &str) -> Option<Outcome> {
    let (head, body) = client.get(url.parse().ok()?).await.ok()?.into_parts();
    body.collect().await.ok()?;
    let named = head.headers.get_all(SILENT_MASTER_HEADER).iter();
    let silent = named.filter_map(|value| value.to_str().ok()?.parse().ok()).collect();
    Some(Outcome::Answer(head.status, head.headers.contains_key(SILENT_MASTER_HEADER).then_some(silent)))
}

/// Marks a server whose check is open as late, and returns when it counts as frozen.
async fn frozen(relay: &Relay, index: usize) {
    sleep(LATE_AFTER).await;
    relay.update(index, |server| server.after(Outcome::Overdue));
    let ip = relay.addresses[index].ip();
    // A server that is down already keeps its check open, and answers it as soon as it runs again.
    let is_named = |servers: &[Server]| {
        servers[index].health != Health::Down
            && servers.iter().any(|other| other.silent.as_ref().is_some_and(|silent| silent.contains(&ip)))
    };
    tokio::select! {
        () = sleep(DOWN_AFTER - LATE_AFTER) => {}
        () = relay.until(is_named) => {}
    }
}

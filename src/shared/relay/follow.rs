//! Hears an API server over a standing connection. A ready server continues its answer to `/readyz?follow=true` with a
//! line at every [`BEAT`]. One that ends its answer, as Kubernetes' does, is asked again.
//!
//! A silent server may be busy, frozen or dead. The kernel of a busy one still answers, and so does its store member.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper_rustls::{FixedServerNameResolver, HttpsConnector};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use meta::rules::hosts::SILENT_MASTER_HEADER;
use platform::net::{self, Connector};
use rustls::pki_types::ServerName;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use crate::Relay;
use crate::health::{self, Event, Health, Report};

/// The interval of a server's reports.
const BEAT: Duration = Duration::from_millis(250);
/// The times without a report after which a server is late, may count as frozen, and is not ready.
const LATE_AFTER: Duration = Duration::from_millis(400);
const FROZEN_AFTER: Duration = Duration::from_millis(1250);
const UNREADY_AFTER: Duration = Duration::from_secs(10);
/// The time that a host has for each of two probes, beside its round trip.
const PROBE_PATIENCE: Duration = Duration::from_millis(250);
/// The time after which a host that ignores its first probe is down, and the longest round trip of one that returns.
const DOWN_AFTER: Duration = Duration::from_millis(900);
const MAX_ROUND_TRIP: Duration = Duration::from_secs(3);
/// The pause before a server that is not ready is asked again. It grows, so that a quick start is noticed at once.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(500);
const MAX_LINE_BYTES: usize = 4096;

struct Follower {
    relay: Arc<Relay>,
    index: usize,
    address: SocketAddr,
    client: Client<HttpsConnector<Connector>, Empty<Bytes>>,
    round_trip: Duration,
    heard: Notify,
}

/// Follows one server. Never returns.
pub(crate) async fn run(relay: Arc<Relay>, index: usize, mut tls: rustls::ClientConfig) {
    // Every API server's certificate has this name, also just after its address has changed.
    let name = FixedServerNameResolver::new(ServerName::try_from("kubernetes").expect("a DNS name"));
    tls.enable_sni = false;
    let connector = HttpsConnector::new(Connector::default(), tls, true, Arc::new(name));
    let mut follower = Follower {
        address: relay.backends[index].address,
        relay,
        index,
        client: Client::builder(TokioExecutor::new()).build(connector),
        round_trip: Duration::ZERO,
        heard: Notify::new(),
    };
    let mut last_ready = Instant::now();
    loop {
        let begun = Instant::now();
        let was_ready = follower.health() == Health::Ready;
        if let Err(event) = Box::pin(follower.attend()).await {
            follower.relay.record(index, event);
        }
        if was_ready || follower.health() == Health::Ready || begun.elapsed() > UNREADY_AFTER {
            last_ready = Instant::now();
        }
        let pause = match follower.health() {
            Health::Ready => BEAT,
            _ => (last_ready.elapsed() / 20).clamp(MIN_PAUSE, MAX_PAUSE),
        };
        sleep_until(begun + pause).await;
    }
}

impl Follower {
    fn health(&self) -> Health {
        self.relay.health(self.index)
    }

    /// Records the reports of one answer. The error is the reason why there are no more.
    async fn attend(&mut self) -> Result<(), Event> {
        if matches!(self.health(), Health::Unknown | Health::Down) {
            self.round_trip = self.find_host().await?;
        }
        tokio::select! {
            biased;
            listened = self.listen() => listened,
            verdict = self.judge_silence() => Err(verdict),
        }
    }

    /// Waits for the server's host, and returns its round trip.
    async fn find_host(&self) -> Result<Duration, Event> {
        let measure = async || {
            let begun = Instant::now();
            timeout(MAX_ROUND_TRIP, self.probe()).await.or(Err(Event::Unreachable))??;
            Ok(begun.elapsed())
        };
        let mut first = pin!(measure());
        if let Ok(measured) = timeout(DOWN_AFTER, &mut first).await {
            return measured;
        }
        self.relay.record(self.index, Event::Unreachable);
        // TCP may have repeated the first probe, so its time says nothing.
        first.await?;
        measure().await
    }

    async fn listen(&self) -> Result<(), Event> {
        let url = format!("https://{}/readyz?shutdown=404&follow=true", self.address);
        let request = || self.client.get(url.parse().expect("an address makes a URL"));
        // A server that is flooded or begins to shut down closes the standing connection, which may fail one request.
        let (head, body) = match request().await {
            Ok(response) => response,
            Err(_) => request().await.map_err(|error| failure(&error))?,
        }
        .into_parts();
        let named = head.headers.get_all(SILENT_MASTER_HEADER).iter();
        let named = named.filter_map(|value| value.to_str().ok()?.parse().ok()).collect();
        let silent = head.headers.contains_key(SILENT_MASTER_HEADER).then_some(named);
        self.report(Report { status: head.status.as_u16(), silent });
        let bytes = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
        let mut lines = FramedRead::new(bytes, LinesCodec::new_with_max_length(MAX_LINE_BYTES));
        // After a broken connection, the next request finds out why.
        while let Some(Ok(line)) = lines.next().await {
            serde_json::from_str(&line).into_iter().for_each(|report| self.report(report));
        }
        Ok(())
    }

    fn report(&self, report: Report) {
        self.heard.notify_one();
        self.relay.record(self.index, Event::Report(report));
    }

    /// Marks a server whose report is overdue as late, and returns when there is a verdict on it.
    async fn judge_silence(&self) -> Event {
        loop {
            if timeout(LATE_AFTER, self.heard.notified()).await.is_ok() {
                continue;
            }
            self.relay.record(self.index, Event::Overdue);
            tokio::select! {
                biased;
                () = self.heard.notified() => {}
                Err(verdict) = self.keep_probing() => return verdict,
                () = self.until_frozen() => return Event::Frozen,
                () = sleep(UNREADY_AFTER - LATE_AFTER) => return Event::TimedOut,
            }
        }
    }

    async fn until_frozen(&self) {
        sleep(FROZEN_AFTER - LATE_AFTER).await;
        // A server that is down already keeps its request, and answers it as soon as it runs again.
        let is_frozen = |servers: &[crate::Server]| {
            servers[self.index].health != Health::Down && health::is_named_silent(servers, self.address.ip())
        };
        self.relay.until(is_frozen).await;
    }

    /// Returns when the host has ignored two connections in a row, or has refused one.
    async fn keep_probing(&self) -> Result<Infallible, Event> {
        let patience = PROBE_PATIENCE + 2 * self.round_trip;
        loop {
            let mut first = pin!(self.probe());
            let probed = match timeout(patience, &mut first).await {
                Ok(probed) => probed,
                Err(_) => tokio::select! {
                    biased;
                    probed = first => probed,
                    probed = timeout(patience, self.probe()) => probed.or(Err(Event::Unreachable))?,
                },
            };
            match probed {
                // Another error is this host's own, such as a lack of ports.
                Ok(()) | Err(Event::Failed(_)) => sleep(BEAT).await,
                Err(verdict) => return Err(verdict),
            }
        }
    }

    /// Opens a connection to the server's port, which its kernel accepts.
    async fn probe(&self) -> Result<(), Event> {
        let connected = net::connect(&self.address.ip().to_string(), self.address.port(), None).await;
        connected.map(drop).map_err(|error| failure(&error))
    }
}

/// The meaning of a failed connection or request.
fn failure(error: &(dyn std::error::Error + 'static)) -> Event {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    match causes.find_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind) {
        Some(ErrorKind::ConnectionRefused) => Event::Refused,
        Some(ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable) => Event::Unreachable,
        _ => Event::Failed(serve::error::chain(error)),
    }
}

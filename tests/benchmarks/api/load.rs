//! Load generators. A failed request fails the load, so no figure counts refusals.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use http::Request;
use kube::Client;

use crate::request::{Result, download};

/// Builds the request with a sequence number.
pub(crate) type Requests<'a> = &'a dyn Fn(usize) -> Result<Request<Vec<u8>>>;

/// The latencies of a load.
#[derive(Default)]
pub(crate) struct Latencies(pub(crate) Vec<Duration>);

impl Latencies {
    /// The latency that this percentage of the requests stayed within, in milliseconds.
    pub(crate) fn percentile(&mut self, percent: usize) -> f64 {
        self.0.sort_unstable();
        let rank = (self.0.len() * percent).div_ceil(100).saturating_sub(1);
        self.0.get(rank).map_or(f64::NAN, |latency| latency.as_secs_f64() * 1e3)
    }
}

/// Keeps `at_once` requests in flight while `continues` accepts the sequence number. They use the connections in turn.
pub(crate) async fn closed_loop(
    connections: &[Client],
    at_once: usize,
    continues: impl Fn(usize) -> bool,
    requests: Requests<'_>,
) -> Result<Latencies> {
    let next = Cell::new(0);
    let run = async |_: usize| -> Result<Vec<Duration>> {
        let mut latencies = Vec::new();
        while continues(next.get()) {
            let number = next.replace(next.get() + 1);
            let (request, sent) = (requests(number)?, Instant::now());
            download(&connections[number % connections.len()], request).await?;
            latencies.push(sent.elapsed());
        }
        Ok(latencies)
    };
    Ok(Latencies(try_join_all((0..at_once).map(run)).await?.concat()))
}

/// Sends one request at each of the `times`, whether or not earlier ones are answered. A latency counts from the
/// scheduled time, and includes up to a millisecond of the timer's granularity.
pub(crate) async fn scheduled(
    clients: &[Client],
    times: &[Instant],
    requests: Requests<'_>,
) -> Result<Latencies> {
    let send = async |(number, due): (usize, &Instant)| -> Result<Duration> {
        tokio::time::sleep_until((*due).into()).await;
        download(&clients[number % clients.len()], requests(number)?).await.map(|()| due.elapsed())
    };
    try_join_all(times.iter().enumerate().map(send)).await.map(Latencies)
}

/// Evenly spaced times from now on.
pub(crate) fn schedule(per_second: u32, seconds: u32) -> Vec<Instant> {
    let now = Instant::now();
    (1..=per_second * seconds).map(|number| now + Duration::from_secs(number.into()) / per_second).collect()
}

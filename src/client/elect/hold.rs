//! Lease renewal. When responses are slow, renewals overlap and request a longer lease duration, so that a
//! busy machine keeps its leader. Otherwise the configured duration applies, and failover is as fast as
//! configured.

use super::{Candidate, MAX_REQUESTS_IN_FLIGHT, observed::is_fenced};
use crate::RequestError;
use futures::{StreamExt, stream::FuturesUnordered};
use jiff::Timestamp;
use k8s_openapi::{api::coordination::v1::Lease, apimachinery::pkg::apis::meta::v1::MicroTime};
use kube::api::PostParams;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The cap on the extended lease duration, equal to upstream's default.
const MAX_LEASE_DURATION: Duration = Duration::from_secs(15);
/// The shortest time for which a fenced leader goes on without a renewal, so that a sudden overload causes no election.
/// It is well below a node's grace period, which only a new term starts again after an outage.
const MIN_FENCED_HOLD: Duration = Duration::from_secs(5);
/// The lease duration is extended by this multiple of the slowest recent renewal's latency.
const LATENCY_FACTOR: u32 = 8;
/// The recorded latency decays by half in this time.
const LATENCY_HALF_LIFE: Duration = Duration::from_secs(5);

/// A Lease that this process holds.
pub(super) struct Held {
    pub(super) lease: Lease,
    /// The time at which the holder steps down, unless it has renewed the Lease.
    pub(super) until: Instant,
    /// When to renew it.
    next: Instant,
}

/// The latency of recent renewals.
#[derive(Debug, Default)]
pub(super) struct RenewalLatency {
    slowest: Option<(Duration, Instant)>,
}

impl RenewalLatency {
    fn decayed(&self, now: Instant) -> Duration {
        let Some((slowest, at)) = self.slowest else { return Duration::ZERO };
        let halvings = now.saturating_duration_since(at).div_duration_f64(LATENCY_HALF_LIFE);
        slowest.mul_f64(0.5_f64.powf(halvings))
    }

    fn record(&mut self, took: Duration, now: Instant) {
        self.slowest = Some((took.max(self.decayed(now)), now));
    }

    /// The lease duration to request: `lease` while latency is below `quick`, otherwise longer.
    fn term(&self, lease: Duration, quick: Duration, now: Instant) -> Duration {
        let slowness = self.decayed(now);
        if slowness < quick {
            lease
        } else {
            (lease + slowness * LATENCY_FACTOR).min(MAX_LEASE_DURATION.max(lease))
        }
    }
}

/// A duration as `leaseDurationSeconds`: rounded up, at least 1.
pub(super) fn seconds(term: Duration) -> i32 {
    i32::try_from(term.as_millis().div_ceil(1000).max(1)).unwrap_or(i32::MAX)
}

enum Outcome {
    Renewed(Held),
    /// The Lease is still ours, but the renewal used a stale version because an earlier response was lost.
    Behind(Lease),
    Lost,
    Failed,
}

impl Candidate {
    fn record(&self, took: Duration) {
        // The cap keeps one long outage from extending the Lease for minutes.
        let took = took.min(self.config.renew);
        self.latency.lock().record(took, Instant::now());
    }

    /// The lease duration to request now.
    pub(super) fn term(&self) -> Duration {
        let latency = self.latency.lock();
        latency.term(self.config.lease, self.config.retry / 2, Instant::now())
    }

    /// Computes when to renew `lease` and until when it is held, given that it was requested at `sent`
    /// with duration `term`.
    pub(super) fn held(&self, lease: Lease, sent: Instant, term: Duration) -> Held {
        let margin = self.config.lease.saturating_sub(self.config.renew);
        let pause = self.config.retry.mul_f64(term.div_duration_f64(self.config.lease));
        let shortest = if is_fenced(&lease) { MIN_FENCED_HOLD } else { Duration::ZERO };
        Held { lease, until: sent + term.saturating_sub(margin).max(shortest), next: sent + pause }
    }

    /// Renews the Lease until it is lost, or no renewal has succeeded in time.
    pub(super) async fn hold(&self, mut held: Held) {
        let mut attempts = FuturesUnordered::new();
        let mut next = held.next;
        loop {
            tokio::select! {
                biased;
                Some(outcome) = attempts.next() => match outcome {
                    Outcome::Renewed(renewed) => {
                        held = renewed;
                        attempts.clear();
                        next = held.next.max(Instant::now());
                    }
                    Outcome::Behind(lease) => {
                        held.lease = lease;
                        attempts.clear();
                        next = Instant::now();
                    }
                    Outcome::Lost => return,
                    Outcome::Failed => {}
                },
                () = sleep_until(held.until) => return self.record(self.config.renew),
                () = sleep_until(next), if attempts.len() < MAX_REQUESTS_IN_FLIGHT as usize => {
                    // Scheduling delay of this thread counts as latency too.
                    self.record(next.elapsed());
                    // The first attempt is never given up, because it is ahead of every standby's.
                    let patience = self.config.renew.max(self.term() / 2);
                    let deadline = if attempts.is_empty() { held.until } else { Instant::now() + patience };
                    attempts.push(self.renewal(held.lease.clone(), deadline));
                    // Retry without waiting for the response: its API server may have died.
                    next = Instant::now() + self.config.retry / 2;
                }
            }
        }
    }

    async fn renewal(&self, mut lease: Lease, deadline: Instant) -> Outcome {
        let (sent, term) = (Instant::now(), self.term());
        if let Some(spec) = lease.spec.as_mut() {
            spec.renew_time = Some(MicroTime(Timestamp::now()));
            spec.lease_duration_seconds = Some(seconds(term));
        }
        let (name, post) = (&self.config.name, PostParams::default());
        match timeout_at(deadline, self.api.replace(name, &post, &lease)).await {
            Ok(Ok(lease)) => {
                self.record(sent.elapsed());
                Outcome::Renewed(self.held(lease, sent, term))
            }
            Ok(Err(kube::Error::Api(status))) if status.code == 409 => {
                match timeout_at(deadline, self.read()).await {
                    Ok(Ok(Some(current))) if self.holds(&current) => Outcome::Behind(current),
                    Ok(Ok(_)) => Outcome::Lost,
                    Ok(Err(_)) | Err(_) => Outcome::Failed,
                }
            }
            Ok(Err(error)) => {
                tracing::debug!(error = %RequestError::from(error), "cannot renew the lease yet");
                Outcome::Failed
            }
            Err(_) => {
                tracing::debug!("lease renewal timed out");
                Outcome::Failed
            }
        }
    }
}

#[cfg(test)]
mod tests;

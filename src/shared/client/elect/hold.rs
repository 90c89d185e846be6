//! Lease renewal. When responses are slow, renewals overlap and request a longer lease duration, so that a
//! busy machine keeps its leader. Otherwise the configured duration applies, and failover is as fast as
//! configured.

use super::{
    Candidate, MAX_REQUESTS_IN_FLIGHT, decode_lease,
    fields::is_fenced,
    probe::location,
    quiet::{self, is_quiet},
};
use crate::RequestError;
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use jiff::Timestamp;
use k8s_openapi::{api::coordination::v1::Lease, apimachinery::pkg::apis::meta::v1::MicroTime};
use kube::api::{GetParams, PostParams};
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

/// The ways to keep the Lease for another period.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    Renew,
    /// Renews it as a [quiet] Lease.
    RenewQuietly,
    /// Only checks that the quiet Lease is unchanged.
    Read,
    /// Checks that in the API server's cache, which spares the store a round of messages.
    ReadCached,
}

/// The times of a holder's last requests that have involved the store.
struct Contact {
    written: Instant,
    confirmed: Instant,
}

enum Outcome {
    Renewed(Held),
    /// The Lease is still ours, but has another version: a response was lost, or a standby has asked for renewals.
    Behind(Lease),
    Lost,
    Failed,
}

impl Candidate {
    pub(super) fn record(&self, took: Duration) {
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
        // A fenced holder may outstay its term. After a slow response it must, to see the next one.
        let hold = if is_fenced(&lease) {
            self.term().max(term).saturating_sub(margin).max(MIN_FENCED_HOLD)
        } else {
            term.saturating_sub(margin)
        };
        Held { lease, until: sent + hold, next: sent + pause }
    }

    /// Renews the Lease until it is lost, or no renewal has succeeded in time.
    pub(super) async fn hold(&self, mut held: Held) {
        let mut attempts = FuturesUnordered::new();
        let mut next = held.next;
        let mut contact = Contact { written: Instant::now(), confirmed: Instant::now() };
        let mut quiet_from = Instant::now();
        loop {
            tokio::select! {
                biased;
                Some((attempt, outcome)) = attempts.next() => match outcome {
                    Outcome::Renewed(renewed) => {
                        self.heartbeats.send_replace(());
                        if renewed.lease.metadata.resource_version != held.lease.metadata.resource_version {
                            contact.written = Instant::now();
                        }
                        if attempt != Attempt::ReadCached {
                            contact.confirmed = Instant::now();
                        }
                        held = renewed;
                        attempts.clear();
                        next = held.next.max(Instant::now());
                    }
                    Outcome::Behind(lease) => {
                        if is_quiet(&held.lease) {
                            quiet_from = Instant::now() + quiet::RENEWAL_PERIOD;
                        }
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
                    let is_calm = attempts.is_empty() && quiet_from <= Instant::now();
                    let attempt = if is_calm { self.calm_attempt(&held.lease, &contact) } else { Attempt::Renew };
                    attempts.push(self.attempt(attempt, held.lease.clone(), deadline).map(move |outcome| (attempt, outcome)));
                    // Retry without waiting for the response: its API server may have died.
                    next = Instant::now() + self.config.retry / 2;
                }
            }
        }
    }

    /// The attempt to make while no response is late and no standby has asked for renewals. Only a fenced holder is
    /// quiet, because a standby may then take over before the Lease expires.
    fn calm_attempt(&self, lease: &Lease, contact: &Contact) -> Attempt {
        if !is_fenced(lease) || location(&self.config.identity).is_none() || self.term() != self.config.lease
        {
            Attempt::Renew
        } else if !is_quiet(lease) || contact.written.elapsed() + self.config.retry > quiet::WRITE_INTERVAL {
            Attempt::RenewQuietly
        } else if contact.confirmed.elapsed() + self.config.retry / 2 > quiet::CONFIRM_INTERVAL {
            Attempt::Read
        } else {
            Attempt::ReadCached
        }
    }

    async fn attempt(&self, attempt: Attempt, lease: Lease, deadline: Instant) -> Outcome {
        match timeout_at(deadline, self.send(attempt, lease)).await {
            Ok(Ok(outcome)) => outcome,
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

    async fn send(&self, attempt: Attempt, mut lease: Lease) -> kube::Result<Outcome> {
        let (sent, term) = (Instant::now(), self.term());
        let renewed = |lease| {
            self.record(sent.elapsed());
            Outcome::Renewed(self.held(lease, sent, term))
        };
        let is_read = matches!(attempt, Attempt::Read | Attempt::ReadCached);
        if !is_read {
            lease.spec.get_or_insert_default().renew_time = Some(MicroTime(Timestamp::now()));
            match attempt {
                Attempt::RenewQuietly => quiet::begin(&mut lease, &self.config),
                _ => quiet::end(&mut lease, term),
            }
            match self.api.replace(&self.config.name, &PostParams::default(), &lease).await {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                answer => return answer.map(renewed),
            }
        }
        let current = match (attempt, &lease.metadata.resource_version) {
            (Attempt::ReadCached, Some(version)) => {
                Some(decode_lease(self.stored.get_with(&self.config.name, &GetParams::at(version)).await?))
            }
            _ => self.read().await?,
        };
        Ok(match current.filter(|current| self.holds(current)) {
            Some(current)
                if is_read && current.metadata.resource_version == lease.metadata.resource_version =>
            {
                renewed(current)
            }
            Some(current) => Outcome::Behind(current),
            None => Outcome::Lost,
        })
    }
}

#[cfg(test)]
mod tests;

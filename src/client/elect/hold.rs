//! Holding a Lease: renewals overlap when answers are slow, and the Lease is asked for longer, so that a busy machine
//! keeps its leader. On a quiet one the configured duration holds, and with it the time until a standby takes over.

use super::Candidate;
use crate::RequestError;
use futures::{StreamExt, stream::FuturesUnordered};
use jiff::Timestamp;
use k8s_openapi::{api::coordination::v1::Lease, apimachinery::pkg::apis::meta::v1::MicroTime};
use kube::api::PostParams;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Renewals under way at once.
const OVERLAPPING: usize = 4;
/// The longest Lease that slow renewals lead to; upstream's usual one.
const LONGEST: Duration = Duration::from_secs(15);
/// A Lease lasts for so many of the slowest recent renewals more.
const SPARE: u32 = 8;
/// What was slow counts half after this long.
const HALF_LIFE: Duration = Duration::from_secs(5);

/// A Lease that this process holds.
pub(super) struct Held {
    pub(super) lease: Lease,
    /// Until then nobody else takes it.
    pub(super) until: Instant,
    /// When to renew it.
    next: Instant,
}

/// How long renewals have lately taken.
#[derive(Debug, Default)]
pub(super) struct Pace {
    slowest: Option<(Duration, Instant)>,
}

impl Pace {
    fn slowness(&self, now: Instant) -> Duration {
        let Some((slowest, at)) = self.slowest else { return Duration::ZERO };
        let halvings = now.saturating_duration_since(at).div_duration_f64(HALF_LIFE);
        slowest.mul_f64(0.5_f64.powf(halvings))
    }

    fn saw(&mut self, took: Duration, now: Instant) {
        self.slowest = Some((took.max(self.slowness(now)), now));
    }

    /// How long a Lease should last that lasts `lease` while answers take less than `quick`.
    fn term(&self, lease: Duration, quick: Duration, now: Instant) -> Duration {
        let slowness = self.slowness(now);
        if slowness < quick { lease } else { (lease + slowness * SPARE).min(LONGEST.max(lease)) }
    }
}

/// A duration as a Lease states it.
pub(super) fn seconds(term: Duration) -> i32 {
    i32::try_from(term.as_millis().div_ceil(1000).max(1)).unwrap_or(i32::MAX)
}

enum Outcome {
    Renewed(Held),
    /// Ours, but newer than what the renewal was based on: the answer to an earlier one was lost.
    Behind(Lease),
    Lost,
    Failed,
}

impl Candidate {
    fn saw(&self, took: Duration) {
        // Beyond the deadline the leadership was lost, however much more it was.
        let took = took.min(self.config.renew);
        self.pace.lock().saw(took, Instant::now());
    }

    /// How long the Lease should last now.
    pub(super) fn term(&self) -> Duration {
        let pace = self.pace.lock();
        pace.term(self.config.lease, self.config.retry / 2, Instant::now())
    }

    /// A Lease that was asked for at `sent`, for `term`.
    pub(super) fn held(&self, lease: Lease, sent: Instant, term: Duration) -> Held {
        let margin = self.config.lease.saturating_sub(self.config.renew);
        let pause = self.config.retry.mul_f64(term.div_duration_f64(self.config.lease));
        Held { lease, until: sent + term.saturating_sub(margin), next: sent + pause }
    }

    /// Renews until the Lease may be somebody else's.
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
                () = sleep_until(held.until) => return self.saw(self.config.renew),
                () = sleep_until(next), if attempts.len() < OVERLAPPING => {
                    // A thread that wakes up late is as bad as an answer that comes late.
                    self.saw(next.elapsed());
                    attempts.push(self.renewal(held.lease.clone()));
                    // An answer that is not there by then may never come: an API server died with the request.
                    next = Instant::now() + self.config.retry / 2;
                }
            }
        }
    }

    async fn renewal(&self, mut lease: Lease) -> Outcome {
        let (sent, term) = (Instant::now(), self.term());
        if let Some(spec) = lease.spec.as_mut() {
            spec.renew_time = Some(MicroTime(Timestamp::now()));
            spec.lease_duration_seconds = Some(seconds(term));
        }
        let (name, post) = (&self.config.name, PostParams::default());
        let patience = self.config.renew.max(term / 2);
        match tokio::time::timeout(patience, self.api.replace(name, &post, &lease)).await {
            Ok(Ok(lease)) => {
                self.saw(sent.elapsed());
                Outcome::Renewed(self.held(lease, sent, term))
            }
            Ok(Err(kube::Error::Api(status))) if status.code == 409 => {
                match tokio::time::timeout(patience, self.read()).await {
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
                tracing::debug!("renewing the lease takes too long");
                Outcome::Failed
            }
        }
    }
}

#[cfg(test)]
mod tests;

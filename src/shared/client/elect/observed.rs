//! The Lease as a standby has observed it, and the time at which the standby may acquire it.

use super::{
    config::ElectionConfig,
    fields::{duration, holder, is_fenced, renew_time},
    probe::{Probe, Verdict, is_predecessor},
    quiet::{self, is_quiet},
};
use futures::{StreamExt, future::OptionFuture, stream::BoxStream};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use std::{future::pending, time::Duration};
use tokio::time::{Instant, sleep_until};

/// The number of heartbeats that a standby misses before it asks for renewals.
const MAX_MISSED_HEARTBEATS: u32 = 2;

/// The last observed Lease.
pub(super) struct Observed {
    pub(super) lease: Lease,
    /// The local time at which this resourceVersion was first observed.
    written: Instant,
    /// The local time of the last renewal or heartbeat.
    since: Instant,
    /// Whether no renewal has been seen yet, as after a power cut of all masters.
    is_first: bool,
    probe: Option<Probe>,
    /// The heartbeats of a quiet Lease.
    heartbeats: Option<BoxStream<'static, ()>>,
    /// Whether this standby has asked for renewals since the last one.
    has_asked: bool,
}

impl Observed {
    /// Records the current Lease. Its age counts from when this version was first seen.
    pub(super) fn after(previous: Option<Self>, lease: Lease, config: &ElectionConfig) -> Self {
        let (is_first, now) = (previous.is_none(), Instant::now());
        let Some(mut known) = previous.filter(|known| holder(&known.lease) == holder(&lease)) else {
            let probe = Probe::new(holder(&lease)).filter(|_| is_fenced(&lease));
            let heartbeats = quiet::heartbeats(&lease);
            return Self { lease, written: now, since: now, is_first, probe, heartbeats, has_asked: false };
        };
        if known.lease.metadata.resource_version == lease.metadata.resource_version {
            return known;
        }
        // A standby's request for renewals is no sign of life.
        if !is_quiet(&known.lease) || renew_time(&known.lease) != renew_time(&lease) {
            known.record_renewal(config);
            known.written = now;
        }
        let heartbeats = known.heartbeats.filter(|_| is_quiet(&lease)).or_else(|| quiet::heartbeats(&lease));
        let probe = known.probe.or_else(|| Probe::new(holder(&lease)).filter(|_| is_fenced(&lease)));
        Self { lease, probe, heartbeats, ..known }
    }

    fn record_renewal(&mut self, config: &ElectionConfig) {
        (self.since, self.is_first, self.has_asked) = (Instant::now(), false, false);
        self.probe.iter_mut().for_each(|probe| probe.renewed(config.retry));
    }

    /// Waits for the holder's next heartbeat, or makes the next probe. If heartbeats are missing, returns the Lease
    /// whose write asks for renewals. It is cancel safe.
    pub(super) async fn follow(observed: &mut Option<Self>, config: &ElectionConfig) -> Option<Lease> {
        let Some(observed) = observed else { return pending().await };
        let is_waiting =
            is_quiet(&observed.lease) && !observed.has_asked && !observed.expires_in(config).is_zero();
        let missed = observed.since + config.retry * MAX_MISSED_HEARTBEATS;
        tokio::select! {
            biased;
            Some(Some(())) = OptionFuture::from(observed.heartbeats.as_mut().map(StreamExt::next)) => {
                observed.record_renewal(config);
            }
            Some(()) = OptionFuture::from(observed.probe.as_mut().map(Probe::run)) => {}
            () = sleep_until(missed), if is_waiting => {
                let mut lease = observed.lease.clone();
                quiet::end(&mut lease, config.lease);
                observed.has_asked = true;
                return Some(lease);
            }
            else => pending().await,
        }
        None
    }

    /// The time until the candidate may acquire the Lease, by the local clock.
    pub(super) fn expires_in(&self, config: &ElectionConfig) -> Duration {
        let (holder, verdict) = (holder(&self.lease), self.probe.as_ref().map(Probe::verdict));
        let has_exited = verdict.is_some() && is_predecessor(holder, &config.identity);
        if holder.is_empty() || holder == config.identity || has_exited || verdict == Some(Verdict::Dead) {
            return Duration::ZERO;
        }
        // An extended duration protects a slow holder, and would only prolong the outage after a dead one.
        let seems_dead = verdict == Some(Verdict::Unreachable) || has_long_expired(&self.lease);
        let term = duration(&self.lease);
        let term = if self.is_first && seems_dead { term.min(config.lease) } else { term };
        if is_quiet(&self.lease) {
            let unheard = config.lease.saturating_sub(self.since.elapsed());
            return unheard.min(term.saturating_sub(self.written.elapsed()));
        }
        term.saturating_sub(self.since.elapsed())
    }
}

/// Whether a Lease expired by the wall clock, with its duration as a margin for skew. Only a Lease with an epoch
/// can count as expired: if the clocks differ by more, its holder's writes are fenced.
fn has_long_expired(lease: &Lease) -> bool {
    let age =
        renew_time(lease).and_then(|time| Duration::try_from(Timestamp::now().duration_since(time)).ok());
    is_fenced(lease) && age.is_some_and(|age| age > 2 * duration(lease))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
    use meta::epoch::EPOCH_ANNOTATION;
    use serde_json::json;

    fn config() -> ElectionConfig {
        ElectionConfig::new("x", "m1", "192.0.2.1:10259".parse().ok())
    }

    /// Observes versions of a Lease of 15 s that were renewed `ages` seconds ago.
    fn observe(holder: &str, epoch: &str, ages: &[i64]) -> Observed {
        let next = |previous, age: &i64| {
            let renewed = MicroTime(Timestamp::now() - jiff::SignedDuration::from_secs(*age));
            let lease = json!({
                "metadata": {"resourceVersion": age.to_string(), "annotations": {EPOCH_ANNOTATION: epoch}},
                "spec": {"holderIdentity": holder, "leaseDurationSeconds": 15, "renewTime": renewed},
            });
            Some(Observed::after(previous, serde_json::from_value(lease).unwrap(), &config()))
        };
        ages.iter().fold(None, next).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn the_extended_lease_of_a_long_dead_holder_is_not_waited_out() {
        let check = |epoch: &str, ages: &[i64], expect: u64| {
            assert_eq!(observe("other", epoch, ages).expires_in(&config()).as_secs(), expect, "{ages:?}");
        };
        check("7", &[3 * 24 * 3600], 2);
        check("7", &[40], 2);
        check("7", &[20], 15);
        check("7", &[-3600], 15);
        // The holder renews, so its clock is behind.
        check("7", &[3600, 3599], 15);
        check("", &[3600], 15);
    }

    #[tokio::test(start_paused = true)]
    async fn a_restarted_process_does_not_wait_for_its_fenced_predecessor() {
        let check = |holder: &str, epoch: &str, expect: u64| {
            assert_eq!(observe(holder, epoch, &[0]).expires_in(&config()).as_secs(), expect, "{holder}");
        };
        check("m1_0@192.0.2.1:10259", "7", 0);
        check("m1_0@192.0.2.1:10259", "", 15);
        check("m2_0@192.0.2.2:10259", "7", 15);
    }
}

//! The Lease as a standby has observed it, and the time at which the standby may acquire it.

use super::{
    config::ElectionConfig,
    probe::{Probe, Verdict, is_predecessor},
};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use meta::epoch::EPOCH_ANNOTATION;
use std::{future::pending, time::Duration};
use tokio::time::Instant;

/// The last observed Lease.
#[derive(Clone, Debug)]
pub(super) struct Observed {
    pub(super) lease: Lease,
    /// The local time at which this resourceVersion was first observed.
    since: Instant,
    /// Whether no renewal has been seen yet, as after a power cut of all masters.
    is_first: bool,
    probe: Option<Probe>,
}

impl Observed {
    /// Records the current Lease. Its age counts from when this version was first seen.
    pub(super) fn after(previous: Option<Self>, lease: Lease, config: &ElectionConfig) -> Self {
        let is_first = previous.is_none();
        let probe = match previous {
            Some(same) if same.lease.metadata.resource_version == lease.metadata.resource_version => {
                return same;
            }
            Some(Self { lease: old, probe: Some(mut probe), .. }) if holder(&old) == holder(&lease) => {
                probe.renewed(config.retry);
                Some(probe)
            }
            _ => Probe::new(holder(&lease)).filter(|_| is_fenced(&lease)),
        };
        Self { lease, since: Instant::now(), is_first, probe }
    }

    /// Makes the next probe of the holder, or never returns if it cannot be probed. It is cancel safe.
    pub(super) async fn probe(observed: &mut Option<Self>) {
        match observed.as_mut().and_then(|observed| observed.probe.as_mut()) {
            Some(probe) => probe.run().await,
            None => pending().await,
        }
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
        term.saturating_sub(self.since.elapsed())
    }
}

pub(super) fn holder(lease: &Lease) -> &str {
    lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref()).unwrap_or_default()
}

fn duration(lease: &Lease) -> Duration {
    let seconds = lease.spec.as_ref().and_then(|s| s.lease_duration_seconds).unwrap_or_default();
    Duration::from_secs(u64::try_from(seconds).unwrap_or_default())
}

/// Whether the Lease has an epoch, which API servers other than Trireme's do not assign.
pub(super) fn is_fenced(lease: &Lease) -> bool {
    let epoch = lease.metadata.annotations.as_ref().and_then(|all| all.get(EPOCH_ANNOTATION));
    epoch.is_some_and(|epoch| !epoch.is_empty())
}

/// Whether a Lease expired by the wall clock, with its duration as a margin for skew. Only a Lease with an epoch
/// can count as expired: if the clocks differ by more, its holder's writes are fenced.
fn has_long_expired(lease: &Lease) -> bool {
    let renewed = lease.spec.as_ref().and_then(|s| s.renew_time.as_ref());
    let age = renewed.and_then(|time| Duration::try_from(Timestamp::now().duration_since(time.0)).ok());
    is_fenced(lease) && age.is_some_and(|age| age > 2 * duration(lease))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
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

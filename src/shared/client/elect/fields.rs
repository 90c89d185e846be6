//! The fields of an election's Lease.

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use meta::epoch::EPOCH_ANNOTATION;
use std::time::Duration;

pub(super) fn holder(lease: &Lease) -> &str {
    lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref()).unwrap_or_default()
}

pub(super) fn renew_time(lease: &Lease) -> Option<Timestamp> {
    Some(lease.spec.as_ref()?.renew_time.as_ref()?.0)
}

pub(super) fn duration(lease: &Lease) -> Duration {
    let seconds = lease.spec.as_ref().and_then(|s| s.lease_duration_seconds).unwrap_or_default();
    Duration::from_secs(u64::try_from(seconds).unwrap_or_default())
}

/// Whether the Lease has an epoch, which API servers other than Trireme's do not assign.
pub(super) fn is_fenced(lease: &Lease) -> bool {
    let epoch = lease.metadata.annotations.as_ref().and_then(|all| all.get(EPOCH_ANNOTATION));
    epoch.is_some_and(|epoch| !epoch.is_empty())
}

/// A duration as `leaseDurationSeconds`: rounded up, at least 1.
pub(super) fn seconds(term: Duration) -> i32 {
    i32::try_from(term.as_millis().div_ceil(1000).max(1)).unwrap_or(i32::MAX)
}

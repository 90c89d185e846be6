//! Pod cgroups as systemd slices. With the systemd cgroup driver, limits must be set through systemd, which resets
//! values that are written directly.

use zbus::{Connection, Error, Result, Variant};

use super::Limits;
use crate::{
    os::systemd::{Properties, SystemdProxy},
    podspec::resources::{CPU_PERIOD, cpu_weight},
};

async fn systemd() -> Result<SystemdProxy<'static>> {
    SystemdProxy::new(&Connection::system().await?).await
}

/// The unit name of a cgroup: the last component of its path.
fn unit(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn is_systemd_error(error: &Error, name: &str) -> bool {
    let Error::MethodError(found, ..) = error else { return false };
    found.strip_prefix("org.freedesktop.systemd1.") == Some(name)
}

/// Creates the slice with these limits, or updates the limits of an existing one.
pub(super) async fn set(path: &str, limits: Limits, is_unified: bool) -> Result<()> {
    let (systemd, unit, limits) = (systemd().await?, unit(path), properties(limits, is_unified));
    let fixed = [
        ("Description", "Pods of Kubernetes".into()),
        ("DefaultDependencies", false.into()),
        ("CPUAccounting", true.into()),
        ("MemoryAccounting", true.into()),
        ("TasksAccounting", true.into()),
    ];
    let all = fixed.into_iter().chain(limits.clone()).collect();
    match systemd.start_transient_unit(unit, "replace", &all, &[]).await {
        Err(error) if is_systemd_error(&error, "UnitExists") => {
            systemd.set_unit_properties(unit, true, &limits).await
        }
        started => started.map(|_| ()),
    }
}

/// Sets the CPU weight of a slice.
pub(super) async fn set_cpu_weight(path: &str, shares: i64) -> Result<()> {
    systemd().await?.set_unit_properties(unit(path), true, &vec![weight(shares)]).await
}

/// Stops a slice, if it exists.
pub(super) async fn stop(path: &str) -> Result<()> {
    match systemd().await?.stop_unit(unit(path), "replace").await {
        Err(error) if is_systemd_error(&error, "NoSuchUnit") => Ok(()),
        stopped => stopped.map(|_| ()),
    }
}

fn weight(shares: i64) -> (&'static str, Variant<'static>) {
    ("CPUWeight", cpu_weight(shares).unsigned_abs().into())
}

/// Limits as unit properties; systemd translates them for either cgroup version.
fn properties(limits: Limits, is_unified: bool) -> Properties<'static> {
    let or_none = |limit: i64| u64::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(u64::MAX);
    let mut all = vec![
        weight(limits.shares),
        ("CPUQuotaPerSecUSec", or_none(quota_per_second(limits.quota)).into()),
        ("MemoryMax", or_none(limits.memory).into()),
        ("TasksMax", or_none(limits.pids).into()),
    ];
    all.extend(is_unified.then(|| ("MemorySwapMax", 0_u64.into())));
    all
}

/// A CPU quota in microseconds per second, rounded up to systemd's granularity of 1 % of a CPU, because a container's
/// quota must not exceed its pod's.
fn quota_per_second(quota: i64) -> i64 {
    const PERCENT: i64 = 10_000;
    let exact = quota.saturating_mul(1_000_000) / CPU_PERIOD;
    exact.saturating_add(PERCENT - 1) / PERCENT * PERCENT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_in_systemds_terms() {
        assert_eq!([0, 1, 100, 5_000, 150_000].map(quota_per_second), [0, 10_000, 10_000, 50_000, 1_500_000]);
        let of = |limits: Limits| {
            properties(limits, false).into_iter().map(|(_, value)| value).collect::<Vec<_>>()
        };
        let none = Limits { shares: 2, quota: 0, memory: 0, pids: 0 };
        assert_eq!(of(none), [Variant::from(1_u64), u64::MAX.into(), u64::MAX.into(), u64::MAX.into()]);
        let some = Limits { shares: 1024, quota: 50_000, memory: 1 << 20, pids: 7 };
        assert_eq!(of(some)[1..], [Variant::from(500_000_u64), (1_u64 << 20).into(), 7_u64.into()]);
        assert_eq!(properties(none, true).pop(), Some(("MemorySwapMax", Variant::from(0_u64))));
    }
}

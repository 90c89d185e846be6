//! Whether a host's components work after a restart.
//!
//! Invariants:
//! - Only events after the restart count, because a Node stays Ready for a while without its kubelet.
//! - Timestamps of different hosts are never compared.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use host_base::{Error, Result, StepProgress, os::exec, waiting::wait};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use kube::Api;

use crate::api::connect;

/// How long a process must stay up. Components that fail at startup exit sooner.
const MIN_UPTIME: Duration = Duration::from_secs(3);
/// Waiting for a unit ends with an error once systemd has restarted it this many times.
const MAX_RESTARTS: u32 = 10;
/// Timeout for reading a Lease.
const LEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Success, or the reason to keep waiting.
type CheckResult = std::result::Result<(), String>;

/// Tracks a node's Lease across polls.
#[derive(Default)]
pub struct Heartbeat {
    first: Option<Timestamp>,
}

impl Heartbeat {
    /// Succeeds once the kubelet has renewed the Lease since the first poll.
    pub async fn check(&mut self, kubeconfig: &Path, node: &str) -> CheckResult {
        let asked = async {
            let leases: Api<Lease> = Api::namespaced(connect(kubeconfig).await?, "kube-node-lease");
            leases.get_opt(node).await.map_err(Error::api(format!("read the Lease of {node}")))
        };
        let answer =
            tokio::time::timeout(LEASE_TIMEOUT, asked).await.map_err(|_| "the API does not answer")?;
        let lease = answer.map_err(|error| error.with_cause())?;
        if self.has_moved(lease.and_then(|lease| lease.spec?.renew_time).map(|time| time.0)) {
            Ok(())
        } else {
            Err(format!("the kubelet of {node} has not renewed its Lease since the restart"))
        }
    }

    fn has_moved(&mut self, renewed: Option<Timestamp>) -> bool {
        renewed.is_some_and(|time| *self.first.get_or_insert(time) != time)
    }
}

/// The state of a unit, from `systemctl show`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct UnitState {
    /// Its main process; 0 while there is none.
    process: u32,
    restarts: u32,
}

impl UnitState {
    fn of(unit: &str) -> Result<Self> {
        Ok(Self::parse(&exec::systemctl(&["show", "--property=MainPID,NRestarts", unit])?))
    }

    fn parse(shown: &str) -> Self {
        let number = |key: &str| shown.lines().find_map(|line| line.strip_prefix(key)?.parse().ok());
        Self { process: number("MainPID=").unwrap_or(0), restarts: number("NRestarts=").unwrap_or(0) }
    }
}

/// Tracks a unit's state since its restart.
struct UnitTracker {
    first: UnitState,
    last: UnitState,
    /// When `last` was first seen.
    since: Instant,
}

impl UnitTracker {
    fn new(state: UnitState, now: Instant) -> Self {
        Self { first: state, last: state, since: now }
    }

    /// Whether the same process has been up for [`MIN_UPTIME`].
    fn is_stable(&mut self, state: UnitState, now: Instant) -> bool {
        if state != self.last {
            (self.last, self.since) = (state, now);
        }
        state.process != 0 && now.duration_since(self.since) >= MIN_UPTIME
    }

    fn is_crash_looping(&self) -> bool {
        self.last.restarts.saturating_sub(self.first.restarts) >= MAX_RESTARTS
    }
}

/// Waits until a restarted unit passes the check `works` and its process has stayed up.
pub async fn wait_until_stable(
    unit: &str,
    progress: &mut StepProgress,
    mut works: impl AsyncFnMut() -> CheckResult,
) -> Result<()> {
    let hint = format!("journalctl -u {} has details", unit.trim_end_matches(".service"));
    let mut watch = UnitTracker::new(UnitState::of(unit)?, Instant::now());
    let look = async || {
        let verdict = works().await;
        let is_steady =
            watch.is_stable(UnitState::of(unit).map_err(|error| error.with_cause())?, Instant::now());
        match is_steady {
            _ if watch.is_crash_looping() => Ok(false),
            true => verdict.map(|()| true),
            false => Err(format!("{unit} has not run for {} s yet", MIN_UPTIME.as_secs())),
        }
    };
    if wait(&format!("{unit} to become healthy"), &hint, progress, look).await? {
        Ok(())
    } else {
        Err(Error::Refused(format!("{unit} has exited {MAX_RESTARTS} times since its restart: {hint}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_change_of_the_renew_time_is_a_heartbeat() {
        let check = |renewals: &[Option<i64>], expect: &[bool]| {
            let mut heartbeat = Heartbeat::default();
            let times = renewals.iter().map(|second| second.map(|at| Timestamp::from_second(at).unwrap()));
            let found: Vec<bool> = times.map(|time| heartbeat.has_moved(time)).collect();
            assert_eq!(found, expect, "{renewals:?}");
        };
        check(&[Some(100), Some(100), Some(100)], &[false, false, false]);
        check(&[Some(100), Some(110), Some(110)], &[false, true, true]);
        check(&[Some(100), Some(5)], &[false, true]);
        check(&[None, Some(100), None, Some(110)], &[false, false, false, true]);
    }

    #[test]
    fn a_crash_looping_unit_is_not_stable() {
        let start = Instant::now();
        let state = |process: u32, restarts: u32| {
            UnitState::parse(&format!("MainPID={process}\nNRestarts={restarts}\n"))
        };
        let mut watch = UnitTracker::new(state(7, 20), start);
        let mut at = |second, state| {
            (watch.is_stable(state, start + Duration::from_secs(second)), watch.is_crash_looping())
        };
        assert_eq!(at(2, state(7, 20)), (false, false));
        assert_eq!(at(3, state(7, 20)), (true, false));
        assert_eq!(at(4, state(0, 20)), (false, false));
        assert_eq!(at(9, state(0, 20)), (false, false), "it has no process");
        assert_eq!(at(10, state(8, 21)), (false, false));
        assert_eq!(at(13, state(8, 21)), (true, false));
        assert_eq!(at(30, state(9, 30)), (false, true));
    }
}

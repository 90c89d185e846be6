//! The running cluster, as the faults and the checks see it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sandbox::{Sandbox, error_chain, interrupt};

use super::supervisor::Supervisor;
use crate::history::{Failover, Recorder};
use crate::workloads::Workloads;
use crate::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a check, or the reason why its condition is not met yet.
type CheckResult<T> = std::result::Result<T, String>;

/// A cluster with its workloads.
pub(crate) struct Testbed {
    pub(crate) sandbox: Arc<Sandbox>,
    pub(crate) supervisor: Supervisor,
    pub(crate) workloads: Workloads,
    pub(super) recorder: Arc<Recorder>,
    /// See [`super::Run::await_failover`].
    pub(super) await_failover: bool,
    /// The limit for each wait.
    pub(super) recovery_timeout: Duration,
}

impl Testbed {
    pub(crate) fn is_upstream(&self) -> bool {
        self.sandbox.spec().upstream.is_some()
    }

    /// Sleeps, unless the run is interrupted.
    pub(crate) fn sleep(&self, length: Duration) {
        let end = Instant::now() + length;
        while Instant::now() < end && !interrupt::is_set() {
            std::thread::sleep(end.saturating_duration_since(Instant::now()).min(POLL_INTERVAL));
        }
    }

    /// Repeats `check` until it succeeds or `self.patience` has elapsed. An error from `check` is treated
    /// like a condition that is not met yet.
    pub(super) fn poll<T>(&self, mut check: impl FnMut() -> Result<CheckResult<T>>) -> CheckResult<T> {
        let start = Instant::now();
        loop {
            let found = check().unwrap_or_else(|error| Err(error_chain(&error)));
            if found.is_ok() || start.elapsed() > self.recovery_timeout || interrupt::is_set() {
                return found;
            }
            self.sleep(POLL_INTERVAL);
        }
    }

    /// Like [`Testbed::poll`], with an error that names `what` was waited for.
    pub(crate) fn wait<T>(&self, what: &str, check: impl FnMut() -> Result<CheckResult<T>>) -> Result<T> {
        self.poll(check).map_err(|hint| Error::Timeout {
            what: what.into(),
            seconds: self.recovery_timeout.as_secs(),
            hint,
        })
    }

    pub(crate) fn wait_for_store(&self) -> Result<()> {
        self.wait("the recovery of all store members", || self.sandbox.store_health())
    }

    pub(crate) fn wait_for_control_plane(&self) -> Result<()> {
        self.wait("the readiness of all API servers", || Ok(self.workloads.api_servers_are_ready()))?;
        self.wait_for_store()
    }

    /// Waits until a new Deployment has a ready pod while the master `lost` is away, and records the result. That
    /// takes a store leader, an API server, a controller manager and a scheduler on the other masters.
    pub(crate) fn check_failover(&self, lost: &str) {
        let name = format!("failover-{}", self.recorder.now());
        let missing = self.poll(|| Ok(self.workloads.deploy_avoiding(&name, lost))).err();
        self.recorder.record(Failover { at: self.recorder.now(), lost: lost.into(), missing });
        // A Deployment that remains disturbs no rule.
        let _ = self.poll(|| Ok(self.workloads.delete_deployment(&name)));
    }

    pub(super) fn wait_for_applications(&self) -> Result<()> {
        self.wait("the start of the applications", || Ok(self.workloads.desired_state()))
    }
}

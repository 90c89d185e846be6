//! The running cluster, as the faults and the checks see it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::supervisor::Supervisor;
use crate::history::Recorder;
use crate::workloads::Work;
use crate::{Error, Result, Sandbox, api, interrupt};

const POLL: Duration = Duration::from_millis(200);

/// The result of a check, or the reason why its condition is not met yet.
type Found<T> = std::result::Result<T, String>;

/// A cluster with its workloads.
pub(crate) struct Stage {
    pub(crate) sandbox: Arc<Sandbox>,
    pub(crate) supervisor: Supervisor,
    pub(crate) work: Work,
    pub(super) recorder: Arc<Recorder>,
    /// The limit for each wait.
    pub(super) patience: Duration,
}

impl Stage {
    pub(crate) fn is_upstream(&self) -> bool {
        self.sandbox.spec().rig.as_ref().is_some_and(|rig| rig.upstream.is_some())
    }

    /// Sleeps, unless the run is interrupted.
    pub(crate) fn sleep(&self, length: Duration) {
        let end = Instant::now() + length;
        while Instant::now() < end && !interrupt::is_set() {
            std::thread::sleep(end.saturating_duration_since(Instant::now()).min(POLL));
        }
    }

    /// Repeats `check` until it succeeds or `self.patience` has elapsed. An error from `check` is treated
    /// like a condition that is not met yet.
    pub(super) fn poll<T>(&self, mut check: impl FnMut() -> Result<Found<T>>) -> Found<T> {
        let start = Instant::now();
        loop {
            let found = check().unwrap_or_else(|error| Err(api::text(&error)));
            if found.is_ok() || start.elapsed() > self.patience || interrupt::is_set() {
                return found;
            }
            self.sleep(POLL);
        }
    }

    /// Like [`Stage::poll`], with an error that names `what` was waited for.
    pub(crate) fn wait<T>(&self, what: &str, check: impl FnMut() -> Result<Found<T>>) -> Result<T> {
        self.poll(check).map_err(|hint| Error::Late {
            what: what.into(),
            seconds: self.patience.as_secs(),
            hint,
        })
    }

    pub(crate) fn wait_for_store(&self) -> Result<()> {
        self.wait("the recovery of all store members", || self.sandbox.store_health())
    }

    pub(crate) fn wait_for_control_plane(&self) -> Result<()> {
        self.wait("the readiness of all API servers", || Ok(self.work.api_servers_are_ready()))?;
        self.wait_for_store()
    }

    pub(super) fn wait_for_applications(&self) -> Result<()> {
        self.wait("the start of the applications", || Ok(self.work.desired_state()))
    }
}

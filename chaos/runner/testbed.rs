//! The running sandbox, as the script and the faults see it.

use std::sync::Arc;
use std::time::Duration;

use sandbox::layout::SWITCH;
use sandbox::{Sandbox, error_chain, namespace, network};
use tokio::runtime::{Builder, Runtime};

use super::supervisor::Supervisor;
use crate::history::Recorder;
use crate::script::{self, Script, Settings};
use crate::workloads::{Workloads, address};
use crate::{Error, Result};

/// The result of a check, or the reason why its condition is not met yet.
type CheckResult<T> = std::result::Result<T, String>;

/// A sandbox with its workloads.
pub(crate) struct Testbed {
    pub(crate) sandbox: Arc<Sandbox>,
    pub(crate) supervisor: Supervisor,
    pub(crate) script: Script,
    runtime: Runtime,
}

/// A runtime whose one worker thread is in the switch's network namespace.
pub(crate) fn client_runtime(sandbox: &Sandbox) -> Result<Runtime> {
    namespace::within(&sandbox.layout.namespace(SWITCH), || {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        runtime.map_err(Error::file("start", "the clients' runtime"))
    })
}

impl Testbed {
    pub(super) fn new(sandbox: Sandbox, recorder: Arc<Recorder>, settings: Settings) -> Result<Self> {
        network::connect_clients(&sandbox.layout)?;
        let (runtime, hosts, kubeconfig) = (client_runtime(&sandbox)?, sandbox.hosts(), sandbox.kubeconfig());
        let workloads = Workloads::new(
            hosts.clone(),
            &kubeconfig,
            runtime.handle().clone(),
            recorder.clone(),
            settings.conditions.value_bytes,
        );
        let (workloads, sandbox) = (runtime.block_on(workloads)?, Arc::new(sandbox));
        let supervisor = Supervisor::new(sandbox.clone(), recorder.clone());
        Ok(Self { sandbox, supervisor, script: Script { hosts, workloads, recorder, settings }, runtime })
    }

    pub(crate) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Creates the applications and waits until they run, with `has_pool` also behind a load balancer address.
    pub(super) fn deploy(&self, has_pool: bool) -> Result<()> {
        self.block_on(self.script.deploy(&self.sandbox.layout.folder.join("volumes")))?;
        if !has_pool {
            return Ok(());
        }
        let publish = async || address::publish(&self.script.workloads.client).await;
        self.block_on(self.script.wait("the load balancer address", publish))
    }

    pub(crate) fn is_upstream(&self) -> bool {
        self.sandbox.spec().upstream.is_some()
    }

    /// Sleeps, unless the run is interrupted.
    pub(crate) fn sleep(&self, length: Duration) {
        self.block_on(script::pause(length));
    }

    /// See [`Script::wait`]. An error from `check` is treated like a condition that is not met yet.
    pub(crate) fn wait<T>(&self, what: &str, mut check: impl FnMut() -> Result<CheckResult<T>>) -> Result<T> {
        self.block_on(self.script.wait(what, async || flatten(check())))
    }

    pub(crate) fn wait_for_store(self: &Arc<Self>) -> Result<()> {
        self.block_on(self.script.wait_for_store(self))
    }
}

pub(crate) fn flatten<T>(checked: Result<CheckResult<T>>) -> CheckResult<T> {
    checked.unwrap_or_else(|error| Err(error_chain(&error)))
}

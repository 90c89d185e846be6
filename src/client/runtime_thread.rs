//! A dedicated thread and runtime for work that must not queue behind other tasks of the process.

use std::{io, thread};
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};
use tokio_util::task::AbortOnDropHandle;

/// The thread's nice value. Without `CAP_SYS_NICE` the thread keeps the default priority.
const NICE: i32 = -10;

/// A handle to the thread. Dropping it stops the thread.
pub struct RuntimeThread {
    runtime: Handle,
    /// Dropping this sender stops the thread.
    _alive: oneshot::Sender<()>,
}

impl RuntimeThread {
    /// Starts a thread of this name.
    pub fn start(name: &str) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (alive, ended) = oneshot::channel::<()>();
        thread::Builder::new().name(name.into()).spawn(move || {
            if let Err(error) = rustix::process::setpriority_process(None, NICE) {
                tracing::debug!(%error, "cannot raise the priority of a thread that renews a Lease");
            }
            // The sender never sends; it is only dropped.
            let _ = runtime.block_on(ended);
        })?;
        Ok(Self { runtime: handle, _alive: alive })
    }

    /// Calls `make` in the thread's runtime context, so that the tasks it spawns (client connections) run
    /// there.
    pub fn within<T>(&self, make: impl FnOnce() -> T) -> T {
        let _guard = self.runtime.enter();
        make()
    }

    /// Spawns `work` on the thread. Dropping the handle aborts it.
    pub fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        AbortOnDropHandle::new(self.runtime.spawn(work))
    }
}

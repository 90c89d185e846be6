//! Threads for work that blocks, or that must not queue behind other tasks. In a simulation all of them take turns
//! on one thread.

use std::{any::Any, io, thread};

use futures::future::BoxFuture;
use tokio::{
    runtime::{Builder, Handle, Runtime, RuntimeFlavor},
    sync::oneshot,
};
use tokio_util::task::AbortOnDropHandle;

use crate::tasks::vital;

/// The nice value of [`Priority::High`].
const HIGH_PRIORITY: i32 = -10;

/// Runs `work` on a new thread, where it may block. It may use channels, but neither timers nor sockets.
/// The work is [`vital`].
pub fn spawn(name: &str, work: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
    crate::current().spawn_thread(name, Box::pin(vital(work)))
}

/// Runs slow or blocking work off the async threads. Fails if it panics.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    // The caller may have given up.
    crate::current().spawn_blocking(Box::new(move || drop(done.send(work())))).await?;
    result.await.map_err(io::Error::other)
}

/// Runs briefly blocking work on the current thread. Other tasks move to another thread meanwhile, if the runtime
/// can have one.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// The scheduling priority of a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The priority of the process.
    Normal,
    /// Ahead of other threads, if the process has `CAP_SYS_NICE`.
    High,
}

/// A thread with a runtime of its own. Dropping it ends its tasks, without waiting for them.
pub struct RuntimeThread {
    handle: Handle,
    _owner: Box<dyn Any + Send + Sync>,
}

impl RuntimeThread {
    /// Starts a thread of this name.
    pub fn start(name: &str, priority: Priority) -> io::Result<Self> {
        crate::current().start_runtime(name, priority)
    }

    /// Wraps a runtime that ends when `owner` is dropped.
    pub fn new(handle: Handle, owner: impl Any + Send + Sync) -> Self {
        Self { handle, _owner: Box::new(owner) }
    }

    /// The handle for spawning tasks that last as long as the thread.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Calls `make` in the thread's runtime context, so that the tasks it spawns (client connections) run
    /// there.
    pub fn within<T>(&self, make: impl FnOnce() -> T) -> T {
        let _guard = self.handle.enter();
        make()
    }

    /// Spawns `work` on the thread, as a [`vital`] task. Dropping the handle aborts it.
    pub fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        AbortOnDropHandle::new(self.handle.spawn(vital(work)))
    }
}

pub(crate) fn spawn_os_thread(name: &str, work: BoxFuture<'static, ()>) -> io::Result<()> {
    thread::Builder::new().name(name.into()).spawn(|| futures::executor::block_on(work)).map(drop)
}

pub(crate) fn start_os_runtime(name: &str, priority: Priority) -> io::Result<RuntimeThread> {
    let mut builder = Builder::new_multi_thread();
    if priority == Priority::High {
        builder.on_thread_start(raise_priority);
    }
    let runtime = builder.worker_threads(1).thread_name(name).enable_all().build()?;
    Ok(RuntimeThread::new(runtime.handle().clone(), Background(Some(runtime))))
}

/// Gives [`Priority::High`] to this thread, and to the threads that it starts from now on.
pub fn raise_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, HIGH_PRIORITY) {
        tracing::debug!(%error, "cannot raise the priority of a thread");
    }
}

/// A runtime that may be dropped inside another one.
struct Background(Option<Runtime>);

impl Drop for Background {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

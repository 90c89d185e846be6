//! Runs one or more components in one process, such as a whole master or a whole worker.
//!
//! Invariants:
//! - Each component has its own threads, so it never waits for another component's work.
//! - When one component exits, all are stopped.
//! - Components stop one at a time in reverse order, so the store outlives the API server, and the API server
//!   outlives the controllers.
//! - Only the store and the API server call each other in-process. All other components use the API endpoint.

use std::thread::JoinHandle;

use etcd::InProcess;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::{BoxError, Component};

/// Stack size of a component's first thread, the same as that of a process's main thread.
const STACK_BYTES: usize = 8 << 20;

struct Running {
    stop: CancellationToken,
    /// Returns whether the component exited without an error.
    thread: JoinHandle<bool>,
}

/// Runs the components until one exits or the process receives SIGTERM or SIGINT. Returns whether all exited
/// without an error; errors have already been logged.
pub(crate) fn run(components: Vec<Component>) -> Result<bool, BoxError> {
    let mut stores = components.iter().filter_map(Component::in_process);
    let store = stores.next().unwrap_or_default();
    if stores.next().is_some() {
        return Err("a process can run only one store: run the others in separate processes".into());
    }
    let exited = CancellationToken::new();
    let runtime = Builder::new_current_thread().enable_all().build()?;
    // From here on, signals are handled and no longer kill the process. `trireme run` is the exception: it would
    // lose a handled signal when it replaces the process, and systemd would wait for its timeout.
    let replaces_process = components.iter().any(|one| matches!(one, Component::Host(host::Command::Run(_))));
    let handle = || Ok::<_, BoxError>((signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?));
    let signals = runtime.block_on(async { (!replaces_process).then(handle).transpose() })?;
    let start = |component| start(component, store.clone(), exited.clone());
    let running = components.into_iter().map(start).collect::<Result<Vec<_>, _>>()?;
    runtime.block_on(async {
        let Some((mut terminate, mut interrupt)) = signals else { return exited.cancelled().await };
        tokio::select! {
            _ = terminate.recv() => tracing::info!("stopping"),
            _ = interrupt.recv() => tracing::info!("stopping"),
            () = exited.cancelled() => {}
        }
    });
    let mut success = true;
    for Running { stop, thread } in running.into_iter().rev() {
        stop.cancel();
        // The panic hook has already logged a panic.
        success &= thread.join().unwrap_or(false);
    }
    Ok(success)
}

fn start(component: Component, store: InProcess, exited: CancellationToken) -> std::io::Result<Running> {
    let stop = CancellationToken::new();
    let (cancel_token, is_command) = (stop.clone(), component.is_interactive());
    let work = move || {
        let _exited = exited.drop_guard();
        let mut threads = Builder::new_multi_thread();
        let runtime = threads.worker_threads(component.threads()).thread_name("trireme").enable_all().build();
        let done = runtime
            .map_err(BoxError::from)
            .and_then(|runtime| runtime.block_on(component.run(store, cancel_token)));
        done.inspect_err(|failure| match serve::error::chain(failure.as_ref()) {
            text if is_command => eprintln!("error: {text}"),
            text => tracing::error!("{text}"),
        })
        .is_ok()
    };
    let thread = std::thread::Builder::new().name("trireme".into()).stack_size(STACK_BYTES).spawn(work)?;
    Ok(Running { stop, thread })
}

//! Runs one or more components in one process, such as a whole master or a whole worker. `plane` decides when
//! they stop.
//!
//! Invariant: each component has its own threads, so it never waits for another component's work.

use std::{future::pending, time::Duration};

use launch::{BoxError, Shared};
use platform::tasks::vital_failure;
use platform::threads::{Priority, raise_priority};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::Component;

/// Stack size of a component's first thread, the same as that of a process's main thread.
const STACK_BYTES: usize = 8 << 20;
/// The longest orderly stop after a vital task has panicked. A component may wait for that task for ever.
const FAILURE_STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the components until one exits, a vital task panics, or the process receives SIGTERM or SIGINT. Returns whether
/// all exited without an error; errors have already been logged.
pub(crate) fn run(components: Vec<Component>) -> Result<bool, BoxError> {
    let mut shared = Shared::among(components.iter().filter_map(Component::of_plane))?;
    if components.iter().any(|one| matches!(one, Component::Agent { .. })) {
        shared.host_metrics = Some(commands::register_metrics);
        commands::remember_history();
    }
    let runtime = Builder::new_current_thread().enable_all().build()?;
    // From here on, signals are handled and no longer kill the process. `trireme run` is the exception: it would
    // lose a handled signal when it replaces the process, and systemd would wait for its timeout.
    let replaces_process =
        components.iter().any(|one| matches!(one, Component::Host(commands::Command::Run(_))));
    let handle = || Ok::<_, BoxError>((signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?));
    let signals = if replaces_process { None } else { Some(runtime.block_on(async { handle() })?) };
    let signalled = async {
        let Some((mut terminate, mut interrupt)) = signals else { return pending().await };
        tokio::select! {
            _ = terminate.recv() => tracing::info!("stopping"),
            _ = interrupt.recv() => tracing::info!("stopping"),
        }
    };
    let is_alone = components.len() == 1;
    let start = |component: Component, stop| {
        let priority = match component.of_plane() {
            Some(part) if !is_alone => part.priority(),
            _ => Priority::Normal,
        };
        start(component, priority, shared.clone(), stop)
    };
    let failed = CancellationToken::new();
    let stop = async {
        failed.run_until_cancelled(signalled).await;
    };
    let give_up = async {
        vital_failure().await;
        tracing::error!("stopping, because a task that this process needs has panicked");
        failed.cancel();
        tokio::time::sleep(FAILURE_STOP_TIMEOUT).await;
    };
    runtime.block_on(async {
        tokio::select! {
            biased;
            () = give_up => Ok(false),
            success = launch::run_together(components, start, stop) => Ok(success? && !failed.is_cancelled()),
        }
    })
}

/// Starts a component on its own threads. The future returns whether it exited without an error.
fn start(
    component: Component,
    priority: Priority,
    shared: Shared,
    stop: CancellationToken,
) -> std::io::Result<impl Future<Output = bool>> {
    let is_command = component.is_interactive();
    let (exit, exited) = oneshot::channel();
    let name = component.thread_name();
    let work = move || {
        if priority == Priority::High {
            raise_priority();
        }
        let runtime = component.runtime().map_err(BoxError::from);
        let done = runtime.and_then(|runtime| runtime.block_on(component.run(shared, stop)));
        let done = done.inspect_err(|failure| match serve::error::chain(failure.as_ref()) {
            text if is_command => eprintln!("error: {text}"),
            text => tracing::error!("{text}"),
        });
        // The receiver is dropped only if another component could not be started.
        let _ = exit.send(done.is_ok());
    };
    std::thread::Builder::new().name(name.into()).stack_size(STACK_BYTES).spawn(work)?;
    // The panic hook has already logged a panic.
    Ok(async { exited.await.unwrap_or(false) })
}

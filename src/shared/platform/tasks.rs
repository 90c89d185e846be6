//! The owners of tasks. Tokio ends a task that panics and tells only its handle, so each long-lived task uses one of these:
//!
//! - [`contain`] and [`contained`] for the work on one object. The caller retries that object, and goes on with the others.
//! - [`restarting`] for a loop that can start again.
//! - [`vital`] for a task that cannot. It stops the process, so it must contain its work on objects.
//! - [`isolated`] for a component whose vital tasks must stop only that component.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    panic::{self, AssertUnwindSafe},
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::FutureExt;
use tokio::{task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;

const INITIAL_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(30);

static PANICS: AtomicU64 = AtomicU64::new(0);
static VITAL_FAILURE: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);

tokio::task_local! {
    /// Takes the place of [`VITAL_FAILURE`] inside [`isolated`].
    static COMPONENT_FAILURE: CancellationToken;
}

/// Logs and counts every panic of this process from now on. Tests search logs for ` panicked at `.
pub fn report_panics() {
    panic::set_hook(Box::new(|info| {
        // `println!` panics when the reader of a pipe has exited, as `head` does.
        if info
            .payload_as_str()
            .is_some_and(|text| text.starts_with("failed printing to stdout: Broken pipe"))
        {
            return;
        }
        PANICS.fetch_add(1, Ordering::Relaxed);
        let thread = std::thread::current();
        let name = thread.name().unwrap_or_default();
        let text = info.to_string().replace('\n', " ");
        // The logger is not used: it may be what has panicked, and RUST_LOG must not hide this line.
        let mut line = format!("ERROR thread '{name}' {text}. This is a bug in Trireme: please report it\n");
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            line += &backtrace.to_string();
        }
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
    }));
}

/// The number of panics since [`report_panics`].
pub fn panics() -> u64 {
    PANICS.load(Ordering::Relaxed)
}

/// Calls `work`. Returns `None` if it panics.
pub fn contain<T>(work: impl FnOnce() -> T) -> Option<T> {
    panic::catch_unwind(AssertUnwindSafe(work)).ok()
}

/// Runs `work`. Returns `None` if it panics.
pub fn contained<F: Future>(work: F) -> impl Future<Output = Option<F::Output>> {
    AssertUnwindSafe(work).catch_unwind().map(Result::ok)
}

/// Runs the future that `start` returns, and after a panic a new one. The pause doubles while panics repeat.
pub async fn restarting<F: Future>(task: &'static str, mut start: impl FnMut() -> F) -> F::Output {
    let mut delay = INITIAL_DELAY;
    loop {
        let begun = Instant::now();
        if let Some(output) = contained(Box::pin(start())).await {
            return output;
        }
        if begun.elapsed() > MAX_DELAY {
            delay = INITIAL_DELAY;
        }
        tracing::error!(task, ?delay, "restarting a task after a panic");
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(MAX_DELAY);
    }
}

/// Spawns a [`restarting`] task. Each start gets a clone of `state`.
pub fn spawn_restarting<S, F>(
    tasks: &mut JoinSet<()>,
    task: &'static str,
    state: S,
    start: impl Fn(S) -> F + Send + 'static,
) where
    S: Clone + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    tasks.spawn(restarting(task, move || start(state.clone())));
}

/// Runs `work`. A panic ends the caller's [`isolated`] component, or else completes [`vital_failure`], and then continues
/// to unwind.
pub fn vital<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let failure = failure_signal();
    AssertUnwindSafe(work).catch_unwind().map(move |result| {
        result.unwrap_or_else(|cause| {
            failure.cancel();
            panic::resume_unwind(cause)
        })
    })
}

fn failure_signal() -> CancellationToken {
    COMPONENT_FAILURE.try_get().unwrap_or_else(|_| VITAL_FAILURE.clone())
}

/// Runs `component`. Drops it and returns `None` if it panics, or a task for which it has called [`vital`].
pub async fn isolated<F: Future>(component: F) -> Option<F::Output> {
    let failure = CancellationToken::new();
    failure.run_until_cancelled(contained(COMPONENT_FAILURE.scope(failure.clone(), component))).await?
}

/// Completes when a [`vital`] task has panicked. The process must then stop.
pub async fn vital_failure() {
    VITAL_FAILURE.cancelled().await;
}

/// Removes the tasks that end from `tasks`, and completes only when one has panicked.
pub async fn first_panic(tasks: &mut JoinSet<()>) {
    while let Some(ended) = tasks.join_next().await {
        if ended.is_err_and(|error| error.is_panic()) {
            return;
        }
    }
    std::future::pending().await
}

/// Marks a place between a check and its commit, at which a simulation may delay the task as a busy machine would.
pub async fn preemption_point() {
    let delay = crate::current().preemption();
    if let Some(delay) = delay {
        Box::pin(tokio::time::sleep(delay)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_is_restarted_ever_more_slowly_until_it_returns() {
        let begun = Instant::now();
        let mut starts = Vec::new();
        let start = || {
            starts.push(begun.elapsed().as_secs());
            async { assert!(begun.elapsed().as_secs() > 90, "planted") }
        };
        restarting("test", start).await;
        assert_eq!(starts, [0, 1, 3, 7, 15, 31, 61, 91]);
    }

    #[tokio::test]
    async fn only_the_panic_of_a_vital_task_stops_the_process() {
        report_panics();
        assert_eq!(vital(async { contain(|| panic!("planted")) }).await, None::<()>);
        assert!(panics() > 0);
        assert_eq!(isolated(async { panic!("planted") }).await, None::<()>);
        let component = async {
            tokio::spawn(vital(async { panic!("planted") }));
            std::future::pending().await
        };
        assert_eq!(isolated(component).await, None::<()>);
        assert!(vital_failure().now_or_never().is_none());
        let mut tasks = JoinSet::new();
        tasks.spawn(async {});
        tasks.spawn(vital(async { panic!("planted") }));
        first_panic(&mut tasks).await;
        assert!(vital_failure().now_or_never().is_some());
    }
}

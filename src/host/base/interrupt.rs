//! Interruption of a command by SIGINT or SIGTERM.
//!
//! Commands block, so each runs on its own thread and runtime, which an interruption leaves running until the
//! process exits. A short step is completed first, a long step is abandoned, and no new step starts.

use std::{sync::Arc, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{Error, Result, Steps, steps::Position};

/// How long an interrupted command may take to complete its current step. This is enough for the steps that
/// write files.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the programs that a step has started to exit.
const CHILD_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs `work` until it returns or `stop` interrupts it. `abandon` runs when a step is left unfinished.
pub async fn run(
    steps: Steps,
    stop: &CancellationToken,
    work: impl FnOnce(Arc<Steps>, &Handle) -> Result<String> + Send + 'static,
    abandon: impl AsyncFnOnce(),
) -> Result<String> {
    let steps = Arc::new(steps);
    let mut result = spawn(steps.clone(), work)?;
    if let Some(result) = stop.run_until_cancelled(&mut result).await {
        return result.map_err(Error::api("continue: the command panicked"))?;
    }
    steps.halt();
    tokio::select! {
        // An error is ignored here: Ctrl-C also kills the programs that the step runs.
        result = result => if let Ok(Ok(text)) = result { return Ok(text) },
        () = until(|| steps.position().is_parked) => {}
        () = sleep(STEP_TIMEOUT) => abandon().await,
    }
    Err(interrupted(&steps.position()))
}

fn spawn(
    steps: Arc<Steps>,
    work: impl FnOnce(Arc<Steps>, &Handle) -> Result<String> + Send + 'static,
) -> Result<oneshot::Receiver<Result<String>>> {
    let (sender, receiver) = oneshot::channel();
    let command = move || {
        let result = match Builder::new_multi_thread().worker_threads(1).enable_all().build() {
            Ok(runtime) => {
                let _context = runtime.enter();
                work(steps, runtime.handle())
            }
            Err(error) => Err(Error::api("start a runtime")(error)),
        };
        let _ = sender.send(result);
    };
    std::thread::Builder::new().spawn(command).map_err(Error::api("start a thread"))?;
    Ok(receiver)
}

fn interrupted(position: &Position) -> Error {
    let place = match &position.step {
        Some(step) if position.is_done => format!(" after the step {step:?}"),
        Some(step) => format!(" in the step {step:?}"),
        None => String::new(),
    };
    Error::Refused(format!("interrupted{place}: run the same command again to finish it"))
}

/// Terminates this process's children. A surviving one, such as the store of `trireme recover`, would block
/// the next run.
pub async fn stop_children() {
    for child in children() {
        let _ = kill(child, Signal::SIGTERM);
    }
    let _ = timeout(CHILD_EXIT_TIMEOUT, until(|| children().is_empty())).await;
}

fn children() -> Vec<Pid> {
    let own = Pid::this().as_raw();
    let all = procfs::process::all_processes().into_iter().flatten();
    let stats = all.filter_map(|process| process.ok()?.stat().ok());
    stats.filter(|stat| stat.ppid == own && stat.state != 'Z').map(|stat| Pid::from_raw(stat.pid)).collect()
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Interrupts a three-step command in its second step, which takes `time`. Returns the error and whether
    /// the step was abandoned.
    async fn interrupt(time: Duration) -> (String, bool) {
        let (stop, mut is_abandoned) = (CancellationToken::new(), false);
        let signal = stop.clone();
        let work = move |steps: Arc<Steps>, handle: &Handle| {
            steps.step("checks", |_| Ok::<_, Error>(()))?;
            steps.step("start", |_| {
                signal.cancel();
                steps.halt();
                handle.block_on(sleep(time));
                Ok::<_, Error>(())
            })?;
            steps.step("ready", |_| Ok("the last step has run".to_owned()))
        };
        let error = run(Steps::quiet(), &stop, work, async || is_abandoned = true).await.unwrap_err();
        (error.to_string(), is_abandoned)
    }

    #[tokio::test]
    async fn a_short_step_is_completed_and_no_further_one_begins() {
        let expect = "interrupted after the step \"start\": run the same command again to finish it";
        assert_eq!(interrupt(Duration::ZERO).await, (expect.to_owned(), false));
    }

    #[tokio::test]
    async fn a_step_that_waits_is_abandoned() {
        let expect = "interrupted in the step \"start\": run the same command again to finish it";
        assert_eq!(interrupt(Duration::from_secs(3600)).await, (expect.to_owned(), true));
    }
}

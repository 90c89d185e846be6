//! A master's backup schedule. The agent only checks when work is due. Each round of work (backing up,
//! deleting expired files, uploading) runs in a separate process, `trireme backup --scheduled`, so a slow
//! disk or bucket neither delays the control plane's shutdown nor adds to its memory.

use std::{os::unix::process::CommandExt, time::Duration};

use machine::records::setup;
use process::{Limit, Program};
use tokio::task::spawn_blocking;

use super::round::Round;

/// How often the agent checks whether a backup is due.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout of a round, which may have to upload gigabytes over a slow link.
const ROUND_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// The agent's backup loop. On a worker it returns immediately; on a master it runs forever.
pub async fn run() {
    if !setup::read().is_ok_and(|setup| setup.host.is_master()) {
        return;
    }
    // A restore, a recovery and a copy all start the agent, so its first round finds a new history.
    let mut is_first = true;
    let mut pause = POLL_INTERVAL;
    let mut said = String::new();
    loop {
        tokio::time::sleep(pause).await;
        pause = POLL_INTERVAL;
        // On another thread: the directory may be a network mount.
        let has_work = spawn_blocking(move || Round::read().is_ok_and(|round| round.has_work(is_first)));
        if !has_work.await.unwrap_or_default() {
            continue;
        }
        let failure = run_round().await.err().unwrap_or_default();
        if !failure.is_empty() && failure != said {
            tracing::warn!("scheduled backup: {failure}");
        }
        let after = spawn_blocking(|| Round::read().ok()?.pause()).await;
        is_first = is_first && !failure.is_empty();
        pause = after.ok().flatten().unwrap_or(POLL_INTERVAL);
        said = failure;
    }
}

async fn run_round() -> std::result::Result<(), String> {
    // `/proc/self/exe` is the running binary even after a package upgrade.
    let round = Program::new("/proc/self/exe", Limit::Total(ROUND_TIMEOUT)).named("trireme backup");
    let round = round.with(|command| command.arg0("trireme").args(["backup", "--scheduled"]));
    let output = round.output_async().await.map_err(|error| host_base::Error::from(error).with_cause())?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{} ({})", output.errors.trim().trim_start_matches("error: "), output.status))
    }
}

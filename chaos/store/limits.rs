//! `chaos/run limits`: makes the network and the disks worse step by step, until Trireme's store and etcd fail.
//!
//! Invariants: both stores have their default timers and the same steps. Each step has three new members, which start
//! under fast conditions.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use etcd_client::GetOptions;
use futures::future::try_join_all;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::links::{LinkState, Links};
use super::members::{Kind, Members, Ports};
use crate::{Error, Result};

const MEMBERS: usize = 3;
/// The time in which a store must serve, beyond [`DELAYS_TO_SERVE`] times the delay of the step.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(30);
const DELAYS_TO_SERVE: u32 = 30;
/// The successive writes and reads that must succeed.
const PROOFS: usize = 2;
/// The values that a follower misses before it gets a slow link, and their size.
const MISSED_VALUES: usize = 800;
const VALUE_BYTES: usize = 5000;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug)]
enum Condition {
    RoundTrip,
    SyncTime,
    Bandwidth,
}

/// One row of the result.
struct Dimension {
    condition: Condition,
    title: &'static str,
    unit: &'static str,
    /// From the easiest to the hardest.
    steps: &'static [u32],
}

const DELAYS: &[u32] = &[150, 300, 600, 1200, 1800, 2400, 3600, 4800, 7200];

const DIMENSIONS: [Dimension; 3] = [
    Dimension {
        condition: Condition::RoundTrip,
        title: "Round trip at which it serves, also after the leader's death",
        unit: "ms",
        steps: DELAYS,
    },
    Dimension {
        condition: Condition::SyncTime,
        title: "Sync time at which it serves, also after the leader's death",
        unit: "ms",
        steps: DELAYS,
    },
    Dimension {
        condition: Condition::Bandwidth,
        title: "Slowest link on which a member catches up with 4 MB",
        unit: "kbit/s",
        steps: &[10_000, 5000, 2000, 1000, 500, 250],
    },
];

/// The options of `chaos/run limits`.
#[derive(Args)]
pub struct Options {
    /// The trireme binary to test [default: the release build].
    #[arg(long, value_name = "FILE", env = "TRIREME_BIN")]
    trireme: Option<PathBuf>,
    /// The etcd to compare it with.
    #[arg(long, value_name = "FILE", default_value = "/usr/bin/etcd")]
    etcd: PathBuf,
    /// Try at most this many steps of each dimension.
    #[arg(long, default_value_t = DELAYS.len())]
    steps: usize,
}

impl Options {
    /// Prints each step's result, and then the table. Returns whether Trireme went as far as etcd in every row.
    pub fn execute(self) -> Result<bool> {
        let beside_this = || std::env::current_exe().unwrap_or_default().with_file_name("trireme");
        let kinds = [Kind::Ours(self.trireme.unwrap_or_else(beside_this)), Kind::Etcd(self.etcd)];
        let row = async |dimension: &Dimension| {
            let steps = &dimension.steps[..dimension.steps.len().min(self.steps)];
            let passed = try_join_all(kinds.iter().map(|kind| count_passed(kind, dimension, steps))).await?;
            let cells = passed.iter().map(|passed| format!(" {} |", cell(steps, *passed, dimension.unit)));
            Result::Ok((
                format!("| {} |{}\n", dimension.title, String::from_iter(cells)),
                passed[0] >= passed[1],
            ))
        };
        let runtime = tokio::runtime::Runtime::new().map_err(Error::api("start the runtime"))?;
        let rows = runtime.block_on(async {
            tokio::select! {
                rows = try_join_all(DIMENSIONS.iter().map(row)) => rows,
                _ = tokio::signal::ctrl_c() => Err(Error::Interrupted),
            }
        })?;
        let table = String::from_iter(rows.iter().map(|(line, _)| line.as_str()));
        host_base::print(&format!("\n| | Trireme | etcd |\n|---|--:|--:|\n{table}"))?;
        Ok(rows.iter().all(|(_, is_as_good)| *is_as_good))
    }
}

/// The text for a store that has `passed` the first steps.
fn cell(steps: &[u32], passed: usize, unit: &str) -> String {
    match (passed.checked_sub(1).map(|last| steps[last]), steps.get(passed)) {
        (Some(limit), Some(failed)) => format!("{limit} {unit}; fails at {failed}"),
        (Some(limit), None) => format!("{limit} {unit}, the last step"),
        (None, failed) => format!("fails at {} {unit}", failed.unwrap_or(&0)),
    }
}

/// The number of steps before the first that fails.
async fn count_passed(kind: &Kind, dimension: &Dimension, steps: &[u32]) -> Result<usize> {
    for (index, step) in steps.iter().enumerate() {
        let folder = tempfile::tempdir().map_err(Error::file("make", std::env::temp_dir()))?;
        let passes = Box::pin(passes(kind, folder.path(), dimension.condition, *step)).await?;
        let verdict = if passes { "passes" } else { "fails" };
        host_base::print(&format!(
            "{:8}{:?} of {step} {}: {verdict}\n",
            kind.name(),
            dimension.condition,
            dimension.unit
        ))?;
        if !passes {
            return Ok(index);
        }
    }
    Ok(steps.len())
}

async fn passes(kind: &Kind, folder: &Path, condition: Condition, step: u32) -> Result<bool> {
    let mut ports = (0..MEMBERS).map(|_| Ports::free()).collect::<Result<Vec<_>>>()?;
    let links = Links::start_by_receiver(&Vec::from_iter(ports.iter().map(|ports| ports.peer))).await?;
    ports.iter_mut().zip(links.ports()).for_each(|(ports, proxy)| ports.advertised = *proxy);
    // Pre-vote is etcd's default from version 3.5 on.
    let mut members = Members::start_on(kind.clone(), folder, &ports, &["--pre-vote"]).await?;
    let delay = Duration::from_millis(step.into());
    match condition {
        Condition::RoundTrip => {
            links.set(|_, _| true, LinkState::Delayed(delay / 2));
            survives_its_leader(&mut members, delay).await
        }
        Condition::SyncTime => {
            let pids = (0..MEMBERS).filter_map(|number| members.pid(number));
            let _tracers = try_join_all(pids.map(|pid| delay_syncs(pid, step))).await?;
            survives_its_leader(&mut members, delay).await
        }
        Condition::Bandwidth => Box::pin(catches_up(&mut members, &links, step * 1000 / 8)).await,
    }
}

/// Delays each sync of a process until the result is dropped. `LD_PRELOAD` would not reach a program in Go.
async fn delay_syncs(pid: u32, milliseconds: u32) -> Result<Child> {
    let inject = format!("inject=fsync,fdatasync:delay_enter={milliseconds}ms");
    let mut command = Command::new("strace");
    command.args([
        "-fqq",
        "-o",
        "/dev/null",
        "-e",
        "trace=fsync,fdatasync",
        "-e",
        &inject,
        "-p",
        &pid.to_string(),
    ]);
    let tracer = command.stderr(Stdio::null()).kill_on_drop(true).spawn();
    let tracer = tracer.map_err(|source| Error::Program { program: "strace".into(), source })?;
    let is_traced = || {
        procfs::process::Process::new(pid.cast_signed())
            .and_then(|it| it.status())
            .is_ok_and(|it| it.tracerpid != 0)
    };
    let attached = timeout(SERVICE_TIMEOUT, until(async || is_traced().then_some(()))).await;
    attached.map(|()| tracer).map_err(|_| Error::NoEffect("strace cannot attach to a member".into()))
}

async fn until<T>(attempt: impl AsyncFn() -> Option<T>) -> T {
    loop {
        if let Some(done) = attempt().await {
            return done;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Whether a follower serves, before and after the leader is killed.
async fn survives_its_leader(members: &mut Members, delay: Duration) -> Result<bool> {
    let limit = SERVICE_TIMEOUT + DELAYS_TO_SERVE * delay;
    let Ok(leader) = timeout(limit, until(async || serving_leader(members).await)).await else {
        return Ok(false);
    };
    members.kill(leader)?;
    Ok(timeout(limit, until(async || serving_leader(members).await)).await.is_ok())
}

/// The leader, if writes and linearizable reads through one of its followers succeed.
async fn serving_leader(members: &Members) -> Option<usize> {
    let leader = members.leader().await?;
    let follower = (0..MEMBERS).find(|number| *number != leader && members.pid(*number).is_some())?;
    let mut client = members.client(follower).await.ok()?;
    for _ in 0..PROOFS {
        client.put("key", "value", None).await.ok()?;
        client.get("key", None).await.ok()?;
    }
    members.leader().await
}

/// Whether a follower gets what it has missed in three times the time that the link needs for it.
async fn catches_up(members: &mut Members, links: &Links, bytes_per_second: u32) -> Result<bool> {
    let stalled = |_| Error::NoEffect("the store does not serve, even before the fault".into());
    let leader = timeout(SERVICE_TIMEOUT, until(async || members.leader().await)).await.map_err(stalled)?;
    let follower = (leader + 1) % MEMBERS;
    members.stop(follower).await?;
    let client = members.client(leader).await?;
    for number in 1..=MISSED_VALUES {
        let value = Vec::from_iter(std::iter::repeat_with(rand::random::<u8>).take(VALUE_BYTES));
        let put = async || client.kv_client().put(number.to_string(), value.clone(), None).await.ok();
        timeout(SERVICE_TIMEOUT, until(put)).await.map_err(stalled)?;
    }
    // etcd receives entries on a connection that the follower opens, so every port is limited.
    links.set(|_, _| true, LinkState::Limited(bytes_per_second));
    members.start_member(follower)?;
    let has_last = async || {
        let local = Some(GetOptions::new().with_serializable());
        let found = members.client(follower).await.ok()?.get(MISSED_VALUES.to_string(), local).await.ok()?;
        (found.count() > 0).then_some(())
    };
    let needed = Duration::from_secs((MISSED_VALUES * VALUE_BYTES) as u64) / bytes_per_second;
    Ok(timeout(SERVICE_TIMEOUT + 3 * needed, until(has_last)).await.is_ok())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_cell_names_the_last_step_that_passed_and_the_first_that_failed() {
        let table = [(0, "fails at 5 ms"), (1, "5 ms; fails at 9"), (2, "9 ms, the last step")];
        table.into_iter().for_each(|(passed, expect)| assert_eq!(super::cell(&[5, 9], passed, "ms"), expect));
    }
}

//! The watchdog of self-fencing: a separate process that kills the cgroups of pods whose deadline has expired.
//!
//! Invariants:
//! - It depends only on its file, the clock and the cgroup file system, not on the kubelet or the container runtime.
//! - It holds the lock file while it runs, so a node has one watchdog and the kubelet can tell whether it is alive.

use std::{
    collections::HashSet,
    fs::{self, File, TryLockError},
    io::{self, Write},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use nix::time::{ClockId, clock_gettime};
use tokio::process::{Child, Command};
use tokio_util::sync::CancellationToken;

use super::deadlines::{Deadlines, NEVER};
use crate::{
    error::{Error, Result},
    os::cgroup::{Cgroups, Names},
};

/// The file of [`Deadlines`], which the kubelet replaces atomically.
pub(super) const DEADLINES_FILE: &str = "deadlines.json";
const LOCK_FILE: &str = "watchdog.lock";
/// The hidden subcommand that calls [`run`].
const SUBCOMMAND: &str = "fence-watchdog";
/// Interval of checking the deadlines.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The time since boot. It is the same for all processes, never jumps, and includes time in suspend.
pub(super) fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has CLOCK_BOOTTIME").into()
}

pub(super) fn read(directory: &Path) -> io::Result<Deadlines> {
    Ok(serde_json::from_slice(&fs::read(directory.join(DEADLINES_FILE))?)?)
}

/// Whether a watchdog holds the lock.
pub(super) fn is_running(directory: &Path) -> bool {
    let lock = File::open(directory.join(LOCK_FILE));
    lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Starts a watchdog that outlives this process.
pub(super) fn spawn(directory: &Path) -> io::Result<Child> {
    // This path also works after an upgrade has replaced the binary.
    let program = format!("/proc/{}/exe", std::process::id());
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let mut command;
    if Path::new("/run/systemd/system").exists() && is_service(&cgroups) {
        // When a service stops or crashes, systemd kills all its processes, so the watchdog needs its own unit. Without
        // default dependencies, that unit outlasts the containers at a shutdown.
        command = Command::new("systemd-run");
        command.args(["--scope", "--quiet", "--collect", "--property=DefaultDependencies=no"]);
        command.args(["--description=Trireme: self-fencing watchdog", "--", program.as_str()]);
    } else {
        command = Command::new(program);
        command.arg0("trireme");
    }
    command.arg(SUBCOMMAND).arg(directory).stdin(Stdio::null()).stdout(Stdio::null()).spawn()
}

/// Whether the process with this `/proc/PID/cgroup` belongs to a systemd service.
fn is_service(cgroups: &str) -> bool {
    let of_systemd = |line: &str| line.starts_with("0::") || line.contains(":name=systemd:");
    cgroups.lines().any(|line| of_systemd(line) && line.ends_with(".service"))
}

/// Runs the watchdog for the kubelet's fencing `directory`, until the kubelet removes the file of deadlines. At `stop`
/// it kills all pods that have a deadline, because it could not do so later.
///
/// # Errors
/// When the lock file cannot be opened, or another watchdog holds it.
pub async fn run(directory: PathBuf, stop: CancellationToken) -> Result<()> {
    // Signals to the kubelet's process group or terminal must not reach the watchdog.
    let _ = nix::unistd::setsid();
    let path = directory.join(LOCK_FILE);
    let _lock = lock(&path).await.map_err(Error::file("lock", &path))?;
    let cgroups = Cgroups::detect(&Names::default());
    let (mut deadlines, mut reported) = (Deadlines::default(), HashSet::new());
    loop {
        let is_stopping = stop.is_cancelled();
        // Read the clock before the file. Otherwise, if this process were paused between the two, it would
        // compare old deadlines with a later time and kill pods whose deadlines had been extended.
        let time = if is_stopping { NEVER - POLL_INTERVAL } else { now() };
        match read(&directory) {
            Ok(new) => deadlines = new,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            // The last deadlines that could be read still apply.
            Err(_) => {}
        }
        // Killing is repeated, because a container start may have been in progress.
        let killed = deadlines.expired(time).filter(|(_, cgroup)| cgroups.kill(cgroup));
        let killed: HashSet<String> = killed.map(|(uid, _)| uid.to_owned()).collect();
        for uid in killed.difference(&reported) {
            // Unlike the logger, this does not panic if the kubelet's standard error is closed.
            let _ = writeln!(io::stderr(), "{} self-fencing: killed pod {uid}", jiff::Timestamp::now());
        }
        reported = killed;
        if is_stopping {
            return Ok(());
        }
        stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await;
    }
}

/// Takes the lock. It retries for a second, because [`is_running`] holds the lock for an instant.
async fn lock(path: &Path) -> io::Result<File> {
    let file = File::options().append(true).create(true).open(path)?;
    for _ in 0..5 {
        if file.try_lock().is_ok() {
            return Ok(file);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    file.try_lock()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_are_recognized() {
        assert!(is_service("0::/trireme.slice/kubelet.service\n"));
        assert!(is_service("2:cpu:/\n1:name=systemd:/trireme.slice/kubelet.service\n"));
        assert!(!is_service("0::/user.slice/user-0.slice/session-1.scope\n"));
    }

    #[tokio::test]
    async fn the_lock_shows_whether_a_watchdog_runs() {
        let directory = tempfile::tempdir().unwrap();
        assert!(!is_running(directory.path()));
        let held = lock(&directory.path().join(LOCK_FILE)).await.unwrap();
        assert!(is_running(directory.path()));
        assert!(lock(&directory.path().join(LOCK_FILE)).await.is_err());
        held.unlock().unwrap();
        assert!(!is_running(directory.path()));
    }
}

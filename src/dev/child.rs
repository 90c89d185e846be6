//! Child processes that end with this one. The kernel sends the signal, so that it also follows a SIGKILL and reaches a
//! paused child. Only the child itself can request it, so every child begins as this binary.

use std::ffi::{CStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, getppid};
use tokio::process::{Child, Command};

use crate::Error;

/// The name that a child takes once it follows its parent. Until then, `ps` shows "exe".
const NAME: &CStr = c"trireme";
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A shell's exit statuses for a command that cannot be run, and for one that does not exist.
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// A subcommand of this binary that takes `--parent`. It also works after a build has replaced the binary's file.
pub(crate) fn own(subcommand: &[&str]) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("trireme").args(subcommand).arg(format!("--parent={}", std::process::id()));
    command
}

/// Makes the kernel kill this process when `parent` exits. Call it on the main thread.
///
/// # Errors
/// If the parent has exited already.
pub fn follow_parent(parent: i32) -> Result<(), Error> {
    follow(parent, Signal::SIGKILL)
}

fn follow(parent: i32, signal: Signal) -> Result<(), Error> {
    let request = || {
        prctl::set_pdeathsig(signal)?;
        prctl::set_name(NAME)?;
        // The signals that the parent has blocked are inherited.
        SigSet::empty().thread_set_mask()?;
        if getppid().as_raw() == parent { Ok(()) } else { Err(io::Error::other("it has exited")) }
    };
    request().map_err(Error::system(format!("follow the parent process {parent}")))
}

/// Waits until a new child follows this process, or has exited. If it were paused earlier, it could outlive it.
pub(crate) async fn until_following(child: &mut Child) {
    let is_new = |pid: u32| {
        let name = std::fs::read(format!("/proc/{pid}/comm"));
        name.is_ok_and(|name| name.trim_ascii_end() != NAME.to_bytes())
    };
    while child.id().is_some_and(is_new) && matches!(child.try_wait(), Ok(None)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Replaces this process with the user's command, which gets SIGTERM when `parent` exits.
pub(crate) fn exec(parent: i32, command: &[OsString]) -> Result<ExitCode, Error> {
    follow(parent, Signal::SIGTERM)?;
    let Some((program, arguments)) = command.split_first() else { return Ok(ExitCode::SUCCESS) };
    let error = std::process::Command::new(program).args(arguments).exec();
    crate::view::say(&format!("error: cannot run {}: {error}", program.display()));
    Ok(if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE }.into())
}

/// Sends a signal to a child, unless it has exited.
pub(crate) fn signal(child: &Child, signal: Signal) {
    if let Some(pid) = child.id() {
        // A child keeps its PID until it is reaped. Only a setuid program refuses the signal.
        let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
    }
}

/// The status that a shell reports for a process.
pub(crate) fn exit_code(status: ExitStatus) -> ExitCode {
    status.code().map_or_else(|| killed_by(status.signal().unwrap_or_default()), |code| (code as u8).into())
}

/// The status that a shell reports for a process that a signal has ended.
pub(crate) fn killed_by(signal: i32) -> ExitCode {
    (128 + signal as u8).into()
}

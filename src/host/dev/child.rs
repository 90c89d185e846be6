//! Child processes that end with this one. The kernel sends the signal, so that it also follows a SIGKILL and reaches a
//! paused child. Only the child itself can request it, so every child begins as this binary.

use std::ffi::{CStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, getpgid, getpgrp, getppid};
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
pub(crate) fn exec(
    parent: i32,
    max_open_files: Option<u64>,
    command: &[OsString],
) -> Result<ExitCode, Error> {
    follow(parent, Signal::SIGTERM)?;
    platform::files::limit_open_files(max_open_files);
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

/// Whether a child gets the terminal's signals together with this process. Some programs, such as `timeout`, leave the group.
pub(crate) fn shares_process_group(child: &Child) -> bool {
    child.id().is_some_and(|pid| getpgid(Some(Pid::from_raw(pid.cast_signed()))) == Ok(getpgrp()))
}

/// The variable that has the cluster's folder, in the user's command and in all that it starts.
pub(crate) const MARK: &str = "TRIREME_DEV_FOLDER";

/// Sends SIGTERM to the processes that the user's command has left running.
pub(crate) fn terminate_marked(folder: &std::path::Path) {
    let is_marked = |process: &procfs::process::Process| {
        process.environ().is_ok_and(|all| all.get(&OsString::from(MARK)).is_some_and(|mark| mark == folder))
    };
    for process in procfs::process::all_processes().into_iter().flatten().flatten().filter(is_marked) {
        // It may have exited meanwhile.
        let _ = kill(Pid::from_raw(process.pid), Signal::SIGTERM);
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

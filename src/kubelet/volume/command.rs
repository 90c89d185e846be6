//! Runs mount(8) and the other programs that volumes need.
//!
//! An abandoned command is killed together with its helpers, and the next one on the same path starts only after all
//! have exited.

use std::{
    io,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};

use crate::os::blocking;

/// Timeout of a mount command, after which it is retried.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// Polling interval of a running command.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Prefixes of options that would make mount(8) do something other than mount a file system.
const FORBIDDEN_OPTIONS: [&str; 9] =
    ["bind", "rbind", "move", "remount", "loop", "verity.", "helper=", "uhelper=", "x-mount."];

/// The arguments of mount(8).
pub(super) fn mount_arguments(
    kind: &str,
    options: &[String],
    source: &str,
    target: &Path,
) -> Result<Vec<String>, String> {
    let is_refused = |option: &&str| {
        let name = option.trim().to_lowercase();
        option.starts_with('-') || FORBIDDEN_OPTIONS.iter().any(|operation| name.starts_with(operation))
    };
    if let Some(option) = options.iter().flat_map(|list| list.split(',')).find(is_refused) {
        return Err(format!("{option:?} is not a mount option of {kind}: remove it from mountOptions"));
    }
    let mut all = vec!["-t".to_owned(), kind.to_owned()];
    if !options.is_empty() {
        all.extend(["-o".to_owned(), options.join(",")]);
    }
    all.extend(["--".to_owned(), source.to_owned(), target.display().to_string()]);
    Ok(all)
}

/// Runs mount(8) for `target`, which exists.
pub(super) async fn mount(arguments: &[String], target: &Path) -> Result<(), String> {
    succeed("mount", arguments, target, MOUNT_TIMEOUT).await
}

/// Runs a program on `path`. The error has the command and its message.
pub(super) async fn succeed(
    program: &str,
    arguments: &[String],
    path: &Path,
    limit: Duration,
) -> Result<(), String> {
    let mut command = Command::new(program);
    command.args(arguments);
    let what = format!("{program} {}", arguments.join(" "));
    match run(command, path, limit).await {
        Err(error) if error.kind() == io::ErrorKind::TimedOut => {
            Err(format!("{what}: no answer from the server or disk in {} s", limit.as_secs()))
        }
        Err(error) => Err(format!("{what}: {error}")),
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("{what}: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}

/// Runs a command on `path`. Its standard output is discarded.
pub(super) async fn run(mut command: Command, path: &Path, limit: Duration) -> io::Result<Output> {
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let run = move |abandoned: &AtomicBool| {
        let mut child = command.spawn()?;
        while child.try_wait()?.is_none() {
            if abandoned.load(Ordering::Relaxed) {
                killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL)?;
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        // A helper holds the pipe too, so its EOF means that both have exited.
        child.wait_with_output()
    };
    blocking::call(path, "command", limit, run).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_abandoned_mount_is_killed_with_its_helper() {
        let target = tempfile::tempdir().unwrap();
        let shell = |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script]).current_dir(target.path());
            run(command, target.path(), MOUNT_TIMEOUT)
        };
        let helper = async {
            loop {
                let text = std::fs::read_to_string(target.path().join("helper")).unwrap_or_default();
                match text.strip_suffix('\n') {
                    Some(pid) => return pid.to_owned(),
                    None => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };
        let helper = tokio::select! {
            ended = shell("sleep 100 & echo $! > helper; wait") => panic!("{ended:?}"),
            helper = helper => helper,
        };
        // A process that was killed has no command line, also before it is reaped.
        let next = shell(&format!("echo next $(cat /proc/{helper}/cmdline 2>/dev/null) >&2")).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&next.stderr), "next\n");
    }
}

//! The settings and the errors of the programs that volumes need.

use std::{
    io::{self, PipeReader, PipeWriter},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use process::{Limit, Output, Program};

use crate::{Error, error::Result, os::blocking};

const MAX_LINE_CHARS: usize = 400;

impl From<process::Error> for Error {
    fn from(error: process::Error) -> Self {
        match error {
            process::Error::Start { program, source } => {
                Self::File { action: "run", path: program.into(), source }
            }
            error => Self::Volume(serve::error::chain(&error)),
        }
    }
}

/// A program whose messages are in English. Even a short one may wait until a busy disk has written all its changes.
pub(crate) fn command(program: &str) -> Program {
    Program::new(program, Limit::BULK)
        .named(program)
        .in_own_group()
        .with(|command| command.env("LC_ALL", "C"))
}

/// Fails unless the program has succeeded.
pub fn checked(output: Output) -> Result<Output> {
    if output.status.success() {
        return Ok(output);
    }
    let name = format!("{}: ", output.command);
    Err(Error::Volume(name.clone() + output.summary(MAX_LINE_CHARS).trim_start_matches(&name)))
}

/// Runs a program, and returns its output.
pub fn output(program: &str, options: &[&str], paths: &[&Path]) -> Result<String> {
    let name = format!("{program} {}", options.join(" "));
    Ok(checked(command(program).named(name).args(options).args(paths).output()?)?.text())
}

pub(crate) fn pipe() -> Result<(PipeReader, PipeWriter)> {
    io::pipe().map_err(|error| Error::Volume(format!("cannot open a pipe: {error}")))
}

/// Runs two functions at the same time, the second one on another thread.
pub fn together<A, B: Send>(first: impl FnOnce() -> A, second: impl FnOnce() -> B + Send) -> (A, B) {
    std::thread::scope(|scope| {
        let second = scope.spawn(second);
        (first(), second.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Runs a program on a `path` that may hang, after the last one on that path. It is killed when the future is dropped.
pub async fn run_on(program: &str, arguments: &[String], path: &Path, limit: Duration) -> Result<Output> {
    let name = format!("{program} {}", arguments.join(" "));
    let command = command(program).args(arguments).named(&name);
    let work = move |abandoned: &AtomicBool| {
        command.output_while(|| {
            if abandoned.load(Ordering::Relaxed) {
                return Err(Error::Volume("the program is no longer needed".into()));
            }
            Ok(())
        })
    };
    match blocking::call(path, "command", limit, work).await {
        Ok(output) => output,
        Err(error) if error.kind() == io::ErrorKind::TimedOut => {
            Err(Error::Volume(format!("{name}: no answer from the server or disk in {} s", limit.as_secs())))
        }
        Err(error) => Err(Error::Volume(format!("{name}: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_abandoned_mount_is_killed_with_its_helper() {
        let target = tempfile::tempdir().unwrap();
        let shell = async |script: &str| {
            let arguments = ["-c".to_owned(), format!("cd {}; {script}", target.path().display())];
            run_on("sh", &arguments, target.path(), Duration::from_secs(60)).await.unwrap().errors
        };
        let helper = async {
            loop {
                let text = std::fs::read_to_string(target.path().join("helper")).unwrap_or_default();
                match text.strip_suffix('\n') {
                    Some(pid) => return pid.to_owned(),
                    None => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        };
        let helper = tokio::select! {
            ended = shell("sleep 100 & echo $! > helper; wait") => panic!("{ended:?}"),
            helper = helper => helper,
        };
        // A process that was killed has no command line, also before it is reaped.
        let next = shell(&format!("echo next $(cat /proc/{helper}/cmdline 2>/dev/null) >&2")).await;
        assert_eq!(next, "next\n");
    }
}

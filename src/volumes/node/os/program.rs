//! Runs the programs that volumes need.
//!
//! Invariant: a program is killed together with its helpers, and the call returns only after all have exited.

use std::{
    io::{self, BufRead, BufReader, PipeReader, PipeWriter, Read},
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};

use crate::{Error, error::Result, os::blocking};

const MAX_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_MESSAGE_LINES: usize = 4;
const MAX_LINE_CHARS: usize = 400;

/// The end of a program.
pub struct Exit {
    /// The exit status.
    pub status: ExitStatus,
    /// The first messages that are not ignored.
    pub message: Option<String>,
    /// The command, as errors name it.
    name: String,
}

impl Exit {
    /// Gives the command another name in errors.
    pub fn named(self, name: &str) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Fails with the messages, unless the program has succeeded.
    pub fn into_result(self) -> Result<()> {
        let Self { status, message, name } = self;
        if status.success() {
            return Ok(());
        }
        let why = message.unwrap_or_else(|| status.to_string());
        Err(Error::Volume(format!("{name}: {}", why.trim_start_matches(&format!("{name}: ")))))
    }
}

/// A command without input and output, whose messages are in English.
pub fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("LC_ALL", "C").process_group(0).stdin(Stdio::null()).stdout(Stdio::null());
    command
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

/// Runs a program, and returns its output.
pub fn output(program: &str, options: &[&str], paths: &[&Path]) -> Result<String> {
    let mut command = command(program);
    command.args(options).args(paths);
    let (exit, text) = capture(command)?;
    Exit { name: format!("{program} {}", options.join(" ")), ..exit }.into_result().map(|()| text)
}

/// Runs a [`command`], and returns its output even if it fails.
pub fn capture(mut command: Command) -> Result<(Exit, String)> {
    let (mut reader, writer) = pipe()?;
    command.stdout(writer);
    let mut bytes = Vec::new();
    let (exit, read) = together(|| run(command, || Ok(())), || reader.read_to_end(&mut bytes));
    read.map_err(|error| Error::Volume(format!("cannot read a program's output: {error}")))?;
    Ok((exit?, String::from_utf8_lossy(&bytes).into_owned()))
}

/// Runs a program on a `path` that may hang, after the last one on that path. It is killed when the future is dropped.
pub async fn run_on(program: &str, arguments: &[String], path: &Path, limit: Duration) -> Result<Exit> {
    let mut command = command(program);
    command.args(arguments);
    let work = move |abandoned: &AtomicBool| {
        run(command, || {
            if abandoned.load(Ordering::Relaxed) {
                return Err(Error::Volume("the program is no longer needed".into()));
            }
            Ok(())
        })
    };
    let name = format!("{program} {}", arguments.join(" "));
    match blocking::call(path, "command", limit, work).await {
        Ok(exit) => Ok(Exit { name, ..exit? }),
        Err(error) if error.kind() == io::ErrorKind::TimedOut => {
            Err(Error::Volume(format!("{name}: no answer from the server or disk in {} s", limit.as_secs())))
        }
        Err(error) => Err(Error::Volume(format!("{name}: {error}"))),
    }
}

/// Runs a [`command`]. It is killed as soon as `check` fails, which is also called after its end.
pub fn run(command: Command, check: impl Fn() -> Result<()>) -> Result<Exit> {
    run_ignoring(command, |_| false, check)
}

/// As [`run`], for a program with messages that do not matter.
pub fn run_ignoring(
    mut command: Command,
    is_harmless: fn(&str) -> bool,
    check: impl Fn() -> Result<()>,
) -> Result<Exit> {
    let name = command.get_program().to_string_lossy().into_owned();
    let mut child = command.stderr(Stdio::piped()).spawn().map_err(Error::file("run", Path::new(&name)))?;
    // The command keeps its ends of the pipes open.
    drop(command);
    // Helpers hold this pipe too, so its end means that all have exited.
    let stderr = child.stderr.take();
    let (status, message) = together(|| wait(&mut child, check), || first_messages(stderr?, is_harmless));
    Ok(Exit { status: status?, message, name })
}

fn wait(child: &mut Child, check: impl Fn() -> Result<()>) -> Result<ExitStatus> {
    let failed = |error| Error::Volume(format!("cannot wait for a program: {error}"));
    let mut pause = Duration::ZERO;
    loop {
        if let Some(status) = child.try_wait().map_err(failed)? {
            return check().map(|()| status);
        }
        if let Err(error) = check() {
            let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL).map(|()| child.wait());
            return Err(error);
        }
        pause = MAX_POLL_INTERVAL.min(pause + Duration::from_millis(1));
        std::thread::sleep(pause);
    }
}

/// Reads to the end, and returns the first lines that matter as one. They may quote the name of a user's file.
fn first_messages(stream: impl Read, is_harmless: fn(&str) -> bool) -> Option<String> {
    let mut stream = BufReader::new(stream);
    let lines = (&mut stream).split(b'\n').map_while(io::Result::ok);
    let lines = lines.map(|line| String::from_utf8_lossy(&line).replace(char::is_control, " "));
    let first = lines.filter(|line| !is_harmless(line)).take(MAX_MESSAGE_LINES);
    let first: Vec<String> = first.map(|line| format!("{:.MAX_LINE_CHARS$}", line.trim())).collect();
    let _ = io::copy(&mut stream, &mut io::sink());
    (!first.is_empty()).then(|| first.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_abandoned_mount_is_killed_with_its_helper() {
        let target = tempfile::tempdir().unwrap();
        let shell = async |script: &str| {
            let arguments = ["-c".to_owned(), format!("cd {}; {script}", target.path().display())];
            run_on("sh", &arguments, target.path(), Duration::from_secs(60)).await.unwrap().message
        };
        let helper = async {
            loop {
                let text = std::fs::read_to_string(target.path().join("helper")).unwrap_or_default();
                match text.strip_suffix('\n') {
                    Some(pid) => return pid.to_owned(),
                    None => tokio::time::sleep(MAX_POLL_INTERVAL).await,
                }
            }
        };
        let helper = tokio::select! {
            ended = shell("sleep 100 & echo $! > helper; wait") => panic!("{ended:?}"),
            helper = helper => helper,
        };
        // A process that was killed has no command line, also before it is reaped.
        let next = shell(&format!("echo next $(cat /proc/{helper}/cmdline 2>/dev/null) >&2")).await;
        assert_eq!(next.as_deref(), Some("next"));
    }

    #[test]
    fn a_failure_has_the_command_and_its_messages() {
        let shell = |script: &str| output("sh", &["-c"], &[Path::new(script)]).map_err(|error| error.chain());
        assert_eq!(shell("echo a; echo b >&2"), Ok("a\n".into()));
        assert_eq!(shell("seq 100000 >&2; false"), Err("sh -c: 1 2 3 4".into()));
        assert_eq!(shell("exit 3"), Err("sh -c: exit status: 3".into()));
    }
}

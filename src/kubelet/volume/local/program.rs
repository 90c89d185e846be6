//! Runs the programs that write or read the stream of a copy.

use std::{
    io::{self, BufRead, BufReader, PipeReader, PipeWriter, Read},
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use crate::{Error, error::Result};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_MESSAGE_CHARS: usize = 400;

/// The end of a program.
pub(super) struct Exit {
    pub(super) status: ExitStatus,
    /// The first message that is not ignored.
    pub(super) message: Option<String>,
    program: PathBuf,
}

impl Exit {
    pub(super) fn into_result(self) -> Result<()> {
        let Self { status, message, program } = self;
        if status.success() {
            return Ok(());
        }
        Err(Error::Volume(message.unwrap_or_else(|| format!("{}: {status}", program.display()))))
    }
}

/// A command without input and output, whose messages are in English.
pub(super) fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("LC_ALL", "C").stdin(Stdio::null()).stdout(Stdio::null());
    command
}

pub(super) fn pipe() -> Result<(PipeReader, PipeWriter)> {
    io::pipe().map_err(|error| Error::Volume(format!("cannot open a pipe: {error}")))
}

/// Runs two functions at the same time, the second one on another thread.
pub(super) fn together<A, B: Send>(first: impl FnOnce() -> A, second: impl FnOnce() -> B + Send) -> (A, B) {
    std::thread::scope(|scope| {
        let second = scope.spawn(second);
        (first(), second.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Runs a program. It is killed as soon as `check` fails, which is also called after its end.
pub(super) fn run(command: Command, check: impl Fn() -> Result<()>) -> Result<Exit> {
    run_ignoring(command, |_| false, check)
}

/// As [`run`], for a program with messages that do not matter.
pub(super) fn run_ignoring(
    mut command: Command,
    is_harmless: fn(&str) -> bool,
    check: impl Fn() -> Result<()>,
) -> Result<Exit> {
    let program = PathBuf::from(command.get_program());
    let mut child = command.stderr(Stdio::piped()).spawn().map_err(Error::file("run", &program))?;
    // The command keeps its ends of the pipes open.
    drop(command);
    let stderr = child.stderr.take();
    let (status, message) = together(|| wait(&mut child, check), || first_message(stderr?, is_harmless));
    Ok(Exit { status: status?, message, program })
}

fn wait(child: &mut Child, check: impl Fn() -> Result<()>) -> Result<ExitStatus> {
    loop {
        let status =
            child.try_wait().map_err(|error| Error::Volume(format!("cannot wait for a program: {error}")));
        match check().and(status) {
            Ok(Some(status)) => return Ok(status),
            Ok(None) => std::thread::sleep(POLL_INTERVAL),
            Err(error) => {
                let _ = child.kill().and_then(|()| child.wait());
                return Err(error);
            }
        }
    }
}

/// Reads to the end, and returns the first line that matters. It may quote the name of a user's file.
fn first_message(stream: impl Read, is_harmless: fn(&str) -> bool) -> Option<String> {
    let mut stream = BufReader::new(stream);
    let lines = (&mut stream).split(b'\n').map_while(io::Result::ok);
    let first = lines.map(|line| String::from_utf8_lossy(&line).into_owned()).find(|line| !is_harmless(line));
    let _ = io::copy(&mut stream, &mut io::sink());
    Some(first?.replace(char::is_control, " ").chars().take(MAX_MESSAGE_CHARS).collect())
}

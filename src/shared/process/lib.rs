//! Runs other programs, each with a time limit. `tests/tidy/programs.rs` lists the few long-lived children without one.
//!
//! Invariants:
//! - A program is killed together with its descendants, and a blocking call returns only after all have exited. An
//!   asynchronous one returns after the signal, so its limit also holds if they wait for a disk.
//! - It stays in the caller's process group, so Ctrl-C reaches it, and it can ask on the terminal.
//! - Its input and both outputs flow at the same time, so a full pipe never blocks it.

mod family;
mod limit;
mod output;
mod running;
#[cfg(test)]
mod tests;

use std::{
    ffi::OsStr,
    io::{self, PipeReader, Read},
    os::unix::process::CommandExt,
    process::{Command, Stdio},
};

pub use limit::Limit;
pub use output::{Error, Output, Result, shorten};
pub use running::Running;
use running::Supervisor;
use tokio::net::unix::pipe;

/// Runs a program that must succeed, and returns its standard output.
pub fn run<S: AsRef<OsStr>>(program: impl AsRef<OsStr>, arguments: &[S], limit: Limit) -> Result<String> {
    Program::new(program, limit).args(arguments).run()
}

/// Runs a program, whatever its exit status.
pub fn output<S: AsRef<OsStr>>(program: impl AsRef<OsStr>, arguments: &[S], limit: Limit) -> Result<Output> {
    Program::new(program, limit).args(arguments).output()
}

/// A program that has yet to be started. It has no input, and both its outputs are collected.
#[must_use]
pub struct Program {
    command: Command,
    limit: Limit,
    name: Option<String>,
    input: Option<Box<dyn Read + Send>>,
    is_harmless: fn(&str) -> bool,
}

impl Program {
    /// `program` is a path, or a name in `PATH`.
    pub fn new(program: impl AsRef<OsStr>, limit: Limit) -> Self {
        let mut command = Command::new(program);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Self { command, limit, name: None, input: None, is_harmless: |_| false }
    }

    /// Adds arguments.
    pub fn args(self, arguments: impl IntoIterator<Item: AsRef<OsStr>>) -> Self {
        self.with(|command| command.args(arguments))
    }

    /// Sets the environment or the directory, or redirects a stream.
    pub fn with(mut self, set: impl FnOnce(&mut Command) -> &mut Command) -> Self {
        set(&mut self.command);
        self
    }

    /// Sets the name in errors, which otherwise quote the command line.
    pub fn named(self, name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..self }
    }

    /// Sets a text as the standard input.
    pub fn input(self, bytes: impl Into<Vec<u8>>) -> Self {
        self.input_from(io::Cursor::new(bytes.into()))
    }

    /// Sets the standard input. If `reader` fails, the program is killed before it can take that for the end.
    pub fn input_from(self, reader: impl Read + Send + 'static) -> Self {
        Self { input: Some(Box::new(reader)), ..self }.with(|command| command.stdin(Stdio::piped()))
    }

    /// Leaves lines out of [`Output::errors`].
    pub fn ignoring(self, is_harmless: fn(&str) -> bool) -> Self {
        Self { is_harmless, ..self }
    }

    /// Gives the program a process group of its own, through which a kill also finds the helpers whose parent has
    /// exited. Only for components, because the terminal is then out of reach.
    pub fn in_own_group(self) -> Self {
        self.with(|command| command.process_group(0))
    }

    /// Returns the standard output, and fails unless the program succeeds.
    pub fn run(self) -> Result<String> {
        Ok(self.output()?.checked()?.text())
    }

    /// Waits for the end, whatever the exit status.
    pub fn output(self) -> Result<Output> {
        self.output_while(|| Ok(()))
    }

    /// As [`Self::output`], but kills the program as soon as `check` fails, which is also called after its end.
    pub fn output_while<E: From<Error>>(self, check: impl Fn() -> Result<(), E>) -> Result<Output, E> {
        Supervisor::spawn(self)?.wait(check, |done| done)
    }

    /// As [`Self::output`]. The program is killed when the future is dropped.
    pub async fn output_async(self) -> Result<Output> {
        self.start()?.ended().await
    }

    /// Starts the program, whose limit then applies whatever the caller does.
    pub fn start(self) -> Result<Running> {
        Running::new(Supervisor::spawn(self)?)
    }

    /// Starts the program for a caller that reads its standard output.
    pub fn start_piped(self) -> Result<(PipeReader, Running)> {
        let (reader, writer) = io::pipe().map_err(Error::start(self.command.get_program()))?;
        Ok((reader, self.with(|command| command.stdout(writer)).start()?))
    }

    /// As [`Self::start_piped`], for an asynchronous caller.
    pub fn start_piped_async(self) -> Result<(pipe::Receiver, Running)> {
        let failed = Error::start(self.command.get_program());
        let (reader, running) = self.start_piped()?;
        Ok((pipe::Receiver::from_owned_fd(reader.into()).map_err(failed)?, running))
    }
}

//! The output and the errors of a program.

use std::{ffi::OsStr, io, process::ExitStatus};

use crate::Limit;

const MAX_MESSAGE_CHARS: usize = 600;
const MAX_SUMMARY_LINES: usize = 4;

/// A result with this crate's error.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a program has not done its work.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The program could not be started.
    #[error("cannot run {program}: is its package installed, and its folder in PATH?")]
    Start {
        /// The program.
        program: String,
        /// The cause.
        source: io::Error,
    },
    /// The program has reported a failure.
    #[error("{command} failed: {message}")]
    Failed {
        /// The command line, or its name.
        command: String,
        /// The program's messages, shortened.
        message: String,
    },
    /// The program has exceeded its limit, and was killed.
    #[error(
        "{command} was killed: {limit}. Check the disk, server or service that it waits for, and try again"
    )]
    Late {
        /// The command line, or its name.
        command: String,
        /// The limit.
        limit: Limit,
        /// Both its outputs until then.
        printed: String,
    },
    /// The input, the output or the exit status could not be read.
    #[error("cannot exchange data with {command}")]
    Exchange {
        /// The command line, or its name.
        command: String,
        /// The cause.
        source: io::Error,
    },
}

impl Error {
    /// For `map_err` of a program's start.
    pub fn start(program: &OsStr) -> impl FnOnce(io::Error) -> Self + use<> {
        let program = program.display().to_string();
        |source| Self::Start { program, source }
    }
}

/// The end of a program.
#[derive(Debug, Default)]
pub struct Output {
    /// The command line, or its name.
    pub command: String,
    /// The exit status.
    pub status: ExitStatus,
    /// The standard output.
    pub bytes: Vec<u8>,
    /// The standard error.
    pub errors: String,
}

impl Output {
    /// The standard output.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes).into_owned()
    }

    /// Fails unless the program has succeeded.
    pub fn checked(self) -> Result<Self> {
        if self.status.success() {
            return Ok(self);
        }
        Err(Error::Failed { message: shorten(&self.reason()), command: self.command })
    }

    /// The first lines of a failure's messages as one, for logs and Events. They may quote the name of a user's file,
    /// or a whole rule that another line underlines.
    pub fn summary(&self, max_line_chars: usize) -> String {
        let reason = self.reason();
        let lines = reason.lines().filter(|line| line.chars().any(char::is_alphanumeric));
        let lines =
            lines.map(|line| format!("{:.max_line_chars$}", line.trim().replace(char::is_control, " ")));
        Vec::from_iter(lines.take(MAX_SUMMARY_LINES)).join("; ")
    }

    /// Some programs, such as CNI plugins, print their errors to the standard output.
    fn reason(&self) -> String {
        let printed = [self.errors.clone(), self.text()].into_iter().find(|text| !text.trim().is_empty());
        printed.unwrap_or_else(|| self.status.to_string())
    }
}

/// Trims a text and truncates it to 600 characters.
pub fn shorten(text: &str) -> String {
    let text = text.trim();
    match text.char_indices().nth(MAX_MESSAGE_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.into(),
    }
}

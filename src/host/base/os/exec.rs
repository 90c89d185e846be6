//! Runs external programs, and turns their failures into clear errors.

use std::ffi::OsStr;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::{Error, Result};

/// The output of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Output {
    /// Its standard output.
    pub text: String,
    /// Its standard error.
    pub errors: String,
    /// Whether it exited with 0.
    pub success: bool,
}

/// Runs a program to completion, whatever its exit status. Fails only if it cannot be started.
pub fn output<S: AsRef<OsStr>>(program: &str, arguments: &[S]) -> Result<Output> {
    finish(Command::new(program).args(arguments), program, "")
}

/// Runs a program that must succeed, and returns its standard output.
pub fn run<S: AsRef<OsStr>>(program: &str, arguments: &[S]) -> Result<String> {
    run_with_input(program, arguments, "")
}

/// Runs a program that must succeed, and kills it after `limit`.
pub fn run_within(limit: Duration, program: &str, arguments: &[&str]) -> Result<()> {
    let seconds = limit.as_secs_f64().to_string();
    let begun = Instant::now();
    // In the foreground, the program gets the terminal's interrupt.
    let done =
        output("timeout", &[&["--foreground", "--kill-after=1", &seconds, program], arguments].concat())?;
    if done.success {
        return Ok(());
    }
    let message =
        if begun.elapsed() < limit { shorten(&done.errors) } else { format!("no result within {seconds} s") };
    Err(Error::Failed { command: format!("{program} {}", arguments.join(" ")), message })
}

/// Runs a program that must succeed, with a text as its standard input.
pub fn run_with_input<S: AsRef<OsStr>>(program: &str, arguments: &[S], input: &str) -> Result<String> {
    let done = finish(Command::new(program).args(arguments), program, input)?;
    if done.success {
        return Ok(done.text);
    }
    let words: Vec<_> = arguments.iter().map(|a| a.as_ref().to_string_lossy()).collect();
    Err(Error::Failed {
        command: format!("{program} {}", words.join(" ")),
        message: shorten(if done.errors.trim().is_empty() { &done.text } else { &done.errors }),
    })
}

fn finish(command: &mut Command, program: &str, input: &str) -> Result<Output> {
    let failed = |source| Error::Program { program: program.into(), source };
    command.stdin(if input.is_empty() { Stdio::null() } else { Stdio::piped() });
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(failed)?;
    if let Some(mut pipe) = child.stdin.take() {
        // A write error is ignored: a program that stops reading reports the reason on its standard error.
        let _ = pipe.write_all(input.as_bytes());
    }
    let done = child.wait_with_output().map_err(failed)?;
    Ok(Output {
        text: String::from_utf8_lossy(&done.stdout).into_owned(),
        errors: String::from_utf8_lossy(&done.stderr).into_owned(),
        success: done.status.success(),
    })
}

/// Whether a program is in one of the system's directories.
pub fn is_installed(program: &str) -> bool {
    find(program).is_some()
}

/// The path of a program in the system's directories. The distribution's own is preferred.
pub fn find(program: &str) -> Option<PathBuf> {
    let folders = ["/usr/sbin", "/usr/bin", "/sbin", "/bin", "/usr/local/sbin", "/usr/local/bin"];
    folders.iter().map(|folder| Path::new(folder).join(program)).find(|path| path.is_file())
}

/// The path at which this program is installed.
pub fn installed_program() -> Result<PathBuf> {
    std::env::current_exe().map(installed_path).map_err(Error::file("find", "this program"))
}

/// Removes the suffix that Linux adds to the path of a running program after a package has replaced the file.
fn installed_path(running: PathBuf) -> PathBuf {
    running.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from).unwrap_or(running)
}

/// Trims a text and truncates it to 600 characters.
pub fn shorten(text: &str) -> String {
    let text = text.trim();
    match text.char_indices().nth(600) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_name_the_installed_program_after_an_upgrade() {
        for running in ["/usr/bin/trireme", "/usr/bin/trireme (deleted)"] {
            assert_eq!(installed_path(running.into()), Path::new("/usr/bin/trireme"));
        }
    }

    #[test]
    fn a_program_that_hangs_is_killed() {
        let error = run_within(Duration::from_millis(100), "sleep", &["600"]).unwrap_err();
        assert_eq!(error.to_string(), "sleep 600 failed: no result within 0.1 s");
    }
}

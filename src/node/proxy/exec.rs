//! Runs the programs that change the kernel: `nft`, `ip`, `bridge`, `wg` and `portmap`, and the hook of load balancers.
//!
//! No shell is involved. Arguments are constants, interface names, this node's name, or addresses that were parsed and
//! formatted again. Text from an API object is never passed as an argument.

use std::process::Stdio;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::Error;

/// Limits of an error message, which goes into logs and Events: nft quotes whole rules.
const MAX_LINES: usize = 4;
const MAX_LINE_LENGTH: usize = 200;

/// Runs a program with `input` on its stdin, and returns its stdout. `package` is the Debian package to
/// suggest if the program cannot be run.
pub(crate) async fn run(mut command: Command, package: &'static str, input: &str) -> Result<String, Error> {
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    let failed = |source| Error::Run { program: program.clone(), package, source };
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(failed)?;
    let stdin = child.stdin.take();
    // Ignore write errors: a program that exits early prints the reason, which is the more useful error.
    let write = async { stdin?.write_all(input.as_bytes()).await.ok() };
    let output = tokio::join!(write, child.wait_with_output()).1.map_err(failed)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    // CNI plugins print their errors to stdout.
    let printed = if output.stderr.is_empty() { output.stdout } else { output.stderr };
    let message = summary(&String::from_utf8_lossy(&printed));
    Err(Error::Refused { message: if message.is_empty() { output.status.to_string() } else { message } })
}

/// The first lines of the output, truncated, and without the lines in which nft underlines a word.
fn summary(printed: &str) -> String {
    let lines = printed.lines().map(str::trim).filter(|line| line.chars().any(char::is_alphanumeric));
    let lines: Vec<String> =
        lines.take(MAX_LINES).map(|line| line.chars().take(MAX_LINE_LENGTH).collect()).collect();
    lines.join("; ")
}

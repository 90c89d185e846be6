//! Runs scripts as root on the hosts, with ssh(1) and sudo(8).
//!
//! Invariants:
//! - Secrets travel on the standard input, because sudo logs command lines.
//! - A script waits for that of an interrupted run, which outlives its connection.

use std::{
    io::{BufRead, BufReader, Read, Write},
    process::{Child, Command, Stdio},
    thread,
};

use host_base::{Error, Result, os::address, printable};
use jiff::Timestamp;

use crate::file::Entry;

/// The file that a run locks from its survey to its end. It names its holder.
const RUN_LOCK: &str = "/run/trireme-apply.lock";
const SCRIPT_LOCK: &str = "/run/trireme-apply-script.lock";
const SSH_OPTIONS: &str = "-T -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=10 --";
/// The line before a script's output. A login shell may print text of its own.
const MARK: &str = "--- trireme apply ---\n";
/// The most hosts that are worked on at once.
const MAX_PARALLEL: usize = 8;
const MAX_ERROR_LINES: usize = 20;
/// Parts of the messages of ssh and sudo, each with its remedy.
const REMEDIES: [(&str, &str); 5] = [
    (
        "Host key verification failed",
        "its host key is unknown or has changed: verify it, and connect once with ssh",
    ),
    ("Permission denied (", "SSH refuses the login: check user in the file, and add your key there"),
    (
        "a password is required",
        "sudo asks for a password: give this user NOPASSWD in sudoers, or log in as root",
    ),
    ("sudo: not found", "it has no sudo: install that, or log in as root"),
    ("ssh: ", "it is unreachable: turn it on, or correct its entry"),
];

pub(crate) struct Ssh {
    program: String,
    arguments: Vec<String>,
    /// The description of this run in a lock.
    holder: String,
}

/// The session that holds a host's lock. The lock ends with its input.
pub(crate) struct Lock(Child);

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

impl Ssh {
    pub(crate) fn new(command: &str) -> Result<Self> {
        let mut words = shlex::split(command).unwrap_or_default().into_iter();
        let program =
            words.next().ok_or_else(|| Error::Refused("--ssh is empty, or has an open quote".into()))?;
        let holder = format!("on {}, since {}", address::name(None).unwrap_or_default(), Timestamp::now());
        Ok(Self { program, arguments: words.collect(), holder })
    }

    fn start(&self, host: &Entry, script: &str) -> Result<Child> {
        let script =
            format!("printf '\\n%s\\n' '{}'; PATH=$PATH:/usr/local/bin:/usr/sbin; {script}", MARK.trim());
        let as_root = r#"export LC_ALL=C; [ "$(id -u)" = 0 ] || set -- sudo -n "$@"; exec "$@""#;
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).args(SSH_OPTIONS.split(' ')).arg(&host.destination);
        command.arg(format!("sh -c {} sh sh -ec {}", quote(as_root), quote(&script)));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().map_err(|source| Error::Program { program: self.program.clone(), source })
    }

    /// Returns the script's output. It ends at the first command that fails.
    pub(crate) fn run(&self, host: &Entry, script: &str, input: &[u8]) -> Result<String> {
        let locked = format!(
            "(umask 077; touch {SCRIPT_LOCK}); exec flock --close {SCRIPT_LOCK} sh -ec {}",
            quote(script)
        );
        let mut child = self.start(host, &locked)?;
        let pipe = child.stdin.take();
        let done = thread::scope(|scope| {
            // A script that stops reading says why.
            scope.spawn(|| pipe.map(|mut pipe| pipe.write_all(input)));
            child.wait_with_output()
        });
        let done = done.map_err(|source| Error::Program { program: self.program.clone(), source })?;
        match String::from_utf8_lossy(&done.stdout).split_once(MARK) {
            Some((_, output)) if done.status.success() => Ok(output.into()),
            Some(_) => Err(failure(host, &done.stderr, &[])),
            None => Err(failure(host, &done.stderr, &REMEDIES)),
        }
    }

    /// Keeps other runs away from a host.
    pub(crate) fn lock(&self, host: &Entry) -> Result<Lock> {
        let script = format!(
            "umask 077; exec 9>>{RUN_LOCK}; flock --wait 2 9 || exec cat {RUN_LOCK}; \
             echo {}. If it has ended, run kill $$ on this host >{RUN_LOCK}; echo; exec cat",
            quote(&self.holder)
        );
        let mut lock = Lock(self.start(host, &script)?);
        let lines = lock
            .0
            .stdout
            .as_mut()
            .into_iter()
            .flat_map(|pipe| BufReader::new(pipe).lines().map_while(|line| line.ok()));
        let answer = lines.skip_while(|line| line != MARK.trim()).nth(1);
        let mut why = Vec::new();
        match answer {
            Some(holder) if holder.is_empty() => return Ok(lock),
            Some(holder) if holder.starts_with(&self.holder) => {
                why.extend(b"this machine is listed twice: keep one entry")
            }
            Some(holder) => why.extend(format!("another trireme apply is running {holder}").bytes()),
            None => drop(lock.0.stderr.as_mut().map(|pipe| pipe.read_to_end(&mut why))),
        }
        Err(failure(host, &why, &REMEDIES))
    }
}

fn failure(host: &Entry, errors: &[u8], remedies: &[(&str, &str)]) -> Error {
    let text = String::from_utf8_lossy(errors);
    let lines: Vec<String> =
        text.trim().lines().map(|line| printable(line.trim_start_matches("error: "))).collect();
    let said = lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join("\n    ");
    Error::Refused(match remedies.iter().find(|(part, _)| said.contains(part)) {
        Some((_, remedy)) => format!("{}: {remedy}\n    {said}", host.address),
        None if said.is_empty() => {
            format!("{}: ssh has failed without a message: try it by hand", host.address)
        }
        None => format!("{}: {said}", host.address),
    })
}

/// One word of a script, or of the command for a login shell. Backslashes stay outside the quotes, because fish
/// interprets them inside. `shlex` writes escapes in double quotes, which tcsh lacks.
pub(crate) fn quote(text: &str) -> String {
    let parts: Vec<String> = text.split('\\').map(|part| part.replace('\'', r"'\''")).collect();
    format!("'{}'", parts.join(r"'\\'"))
}

/// The results for all items, in their order.
pub(crate) fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let batch = |items: &[T]| {
        thread::scope(|scope| {
            let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
            Vec::from_iter(
                threads
                    .into_iter()
                    .map(|one| one.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))),
            )
        })
    };
    items.chunks(MAX_PARALLEL).flat_map(batch).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_backslash_is_inside_quotes() {
        assert_eq!(quote(r"a\b'c"), r"'a'\\'b'\''c'");
        let nested = quote(r#"printf '\0' "$x" \\"#);
        assert_eq!(shlex::split(&quote(&nested)).unwrap(), [nested]);
    }
}

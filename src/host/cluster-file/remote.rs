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
/// The lines by which the command tells how far it has come. Each sudo and each shell words its errors differently.
const CALLS_SUDO: &str = "--- trireme apply: sudo ---";
const LACKS_SUDO: &str = "--- trireme apply: no sudo ---";
/// Parts of the errors of a script that has not begun, each with its remedy. The first match counts.
const REMEDIES: [(&str, &str); 5] = [
    (
        CALLS_SUDO,
        "sudo asks for a password, or refuses this user: give the user NOPASSWD in sudoers, or log in as root",
    ),
    (LACKS_SUDO, "it has no sudo: install that, or log in as root"),
    (
        "Host key verification failed",
        "its host key is unknown or has changed: verify it, and connect once with ssh",
    ),
    ("Permission denied (", "SSH refuses the login: check user in the file, and add your key there"),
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
        let as_root = format!(
            "export LC_ALL=C; [ \"$(id -u)\" = 0 ] && exec \"$@\"; \
             command -v sudo >/dev/null || {{ echo {LACKS_SUDO} >&2; exit 1; }}; echo {CALLS_SUDO} >&2; exec sudo -n \"$@\""
        );
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).args(SSH_OPTIONS.split(' ')).arg(&host.destination);
        command.arg(format!("sh -c {} sh sh -ec {}", quote(&as_root), quote(&script)));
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
        let mut lines = lines.skip_while(|line| line != MARK.trim());
        let remedies: &[_] = if lines.next().is_some() { &[] } else { &REMEDIES };
        let answer = lines.next();
        let mut why = Vec::new();
        match answer {
            Some(holder) if holder.is_empty() => return Ok(lock),
            Some(holder) if holder.starts_with(&self.holder) => {
                why.extend(b"this machine is listed twice: keep one entry")
            }
            Some(holder) => why.extend(format!("another trireme apply is running {holder}").bytes()),
            None => drop(lock.0.stderr.as_mut().map(|pipe| pipe.read_to_end(&mut why))),
        }
        Err(failure(host, &why, remedies))
    }
}

fn failure(host: &Entry, errors: &[u8], remedies: &[(&str, &str)]) -> Error {
    let text = String::from_utf8_lossy(errors);
    let shown = [CALLS_SUDO, LACKS_SUDO]
        .iter()
        .fold(text.to_string(), |text, mark| text.replace(&format!("{mark}\n"), ""));
    let lines: Vec<String> =
        shown.trim().lines().map(|line| printable(line.trim_start_matches("error: "))).collect();
    let said = lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join("\n    ");
    Error::Refused(match remedies.iter().find(|(part, _)| text.contains(part)) {
        Some((_, remedy)) => format!("{}: {remedy}\n    {said}", host.address).trim_end().to_owned(),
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

    /// The errors of a script and of a lock on a host whose user is not root. `sudo` is that program's script, if the host has one.
    fn errors_with(sudo: Option<&str>) -> [String; 2] {
        let folder = tempfile::tempdir().unwrap();
        // The stand-in for ssh writes the programs, because a file that this process has written may be open in another test's fork.
        let program = |name: &str, text: &str| {
            format!("printf '#!/bin/sh\\n%s\\n' {} >{name}; chmod +x {name};", quote(text))
        };
        let ssh = format!(
            "cd {}; ln -sf /bin/sh .; {} {} for last; do :; done; PATH=$PWD exec /bin/sh -c \"$last\"",
            folder.path().display(),
            program("id", "echo 1000"),
            sudo.map(|text| program("sudo", text)).unwrap_or_default()
        );
        let ssh = Ssh::new(&format!("sh -c {} ssh", quote(&ssh))).unwrap();
        let host = Entry {
            address: [127, 0, 0, 1].into(),
            role: crate::file::Role::Worker,
            destination: "host".into(),
            keys: crate::file::Keys::default(),
        };
        [ssh.run(&host, "true", b"").map(drop), ssh.lock(&host).map(drop)]
            .map(|done| done.unwrap_err().to_string())
    }

    #[test]
    fn the_remedy_does_not_depend_on_the_words_of_sudo() {
        // The answers of sudo 1.9 and sudo-rs 0.2.
        for said in [
            "sudo: a password is required",
            "sudo-rs: interactive authentication is required",
            "sudo-rs: I'm sorry admin. I'm afraid I can't do that",
        ] {
            for error in errors_with(Some(&format!("echo {} >&2; exit 1", quote(said)))) {
                assert_eq!(error, format!("127.0.0.1: {}\n    {said}", REMEDIES[0].1));
            }
        }
        assert_eq!(errors_with(None), ["127.0.0.1: it has no sudo: install that, or log in as root"; 2]);
    }

    #[test]
    fn a_script_that_fails_under_sudo_gets_no_advice_about_sudo() {
        let sudo = format!("echo '{}'; echo no space >&2; exit 1", MARK.trim());
        assert_eq!(errors_with(Some(&sudo)), ["127.0.0.1: no space"; 2]);
    }

    #[test]
    fn no_backslash_is_inside_quotes() {
        assert_eq!(quote(r"a\b'c"), r"'a'\\'b'\''c'");
        let nested = quote(r#"printf '\0' "$x" \\"#);
        assert_eq!(shlex::split(&quote(&nested)).unwrap(), [nested]);
    }
}

//! Runs scripts as root on other hosts, with ssh(1) and sudo(8). A script ends at the first command that fails.
//!
//! Invariant: secrets travel on the standard input, because sudo logs command lines.

use std::{
    io::{self, BufRead, BufReader, Read},
    process::{Child, Command, Stdio},
};

use process::{Limit, Program};

use crate::{Error, Result, printable};

/// The line before a script's output. A login shell may print text of its own.
const MARK: &str = "--- trireme ---\n";
const MAX_ERROR_LINES: usize = 20;
/// The lines by which the command tells how far it has come. Each sudo and each shell words its errors differently.
const CALLS_SUDO: &str = "--- trireme: sudo ---";
const LACKS_SUDO: &str = "--- trireme: no sudo ---";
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
    ("Permission denied (", "SSH refuses the login: check the user, and add your key there"),
    ("ssh: ", "it is unreachable: turn it on, or correct its address"),
];

/// The command of `--ssh`.
pub struct Ssh {
    program: String,
    arguments: Vec<String>,
}

/// A script that runs until this is dropped, which ends its input.
pub struct Session(Child);

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

impl Ssh {
    /// Splits the command as a shell does.
    pub fn new(command: &str) -> Result<Self> {
        let mut words = shlex::split(command).unwrap_or_default().into_iter();
        let program =
            words.next().ok_or_else(|| Error::Refused("--ssh is empty, or has an open quote".into()))?;
        Ok(Self { program, arguments: words.collect() })
    }

    #[must_use]
    pub fn with_options(mut self, options: &str) -> Self {
        self.arguments.extend(options.split(' ').map(str::to_owned));
        self
    }

    /// Returns the script's output.
    pub fn run(&self, destination: &str, script: &str, input: impl Read + Send + 'static) -> Result<String> {
        let program = Program::new(&self.program, Limit::BULK).args(self.arguments(destination, script));
        finish(program.named(format!("{} {destination}", self.program)), input)
    }

    /// Starts a script that has no time limit, and returns the first line that it prints.
    pub fn open(&self, destination: &str, script: &str) -> Result<(Session, String)> {
        let mut command = Command::new(&self.program);
        command.args(self.arguments(destination, script));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut session = Session(command.spawn().map_err(process::Error::start(command.get_program()))?);
        let output = session.0.stdout.as_mut().into_iter();
        let lines = output.flat_map(|pipe| BufReader::new(pipe).split(b'\n').map_while(io::Result::ok));
        let lines = lines.map(|line| String::from_utf8_lossy(line.trim_ascii_end()).into_owned());
        let mut lines = lines.skip_while(|line| line != MARK.trim());
        let remedies: &[_] = if lines.next().is_some() { &[] } else { &REMEDIES };
        if let Some(line) = lines.next() {
            return Ok((session, line));
        }
        drop(session.0.stdin.take());
        let mut errors = Vec::new();
        if let Some(pipe) = &mut session.0.stderr {
            pipe.read_to_end(&mut errors).map_err(Error::api("read the errors of ssh"))?;
        }
        Err(failure(&String::from_utf8_lossy(&errors), remedies))
    }

    fn arguments(&self, destination: &str, script: &str) -> Vec<String> {
        let as_root = format!(
            "export LC_ALL=C; [ \"$(id -u)\" = 0 ] && exec \"$@\"; \
             command -v sudo >/dev/null || {{ echo {LACKS_SUDO} >&2; exit 1; }}; echo {CALLS_SUDO} >&2; exec sudo -n \"$@\""
        );
        let line = format!("sh -c {} sh sh -ec {}", quote(&as_root), quote(&marked(script)));
        [&self.arguments[..], &[destination.into(), line]].concat()
    }
}

/// As [`Ssh::run`], on this host.
pub fn run_here(script: &str, input: impl Read + Send + 'static) -> Result<String> {
    finish(Program::new("sh", Limit::BULK).args(["-ec", &marked(script)]).named("the script"), input)
}

fn marked(script: &str) -> String {
    format!("printf '\\n%s\\n' '{}'; PATH=$PATH:/usr/local/bin:/usr/sbin; {script}", MARK.trim())
}

fn finish(program: Program, input: impl Read + Send + 'static) -> Result<String> {
    let done = program.input_from(input).output()?;
    match done.text().split_once(MARK) {
        Some((_, output)) if done.status.success() => Ok(output.into()),
        Some(_) if done.errors.lines().all(|line| line.is_empty() || line == CALLS_SUDO) => {
            Err(Error::Refused(format!("{} has failed without a message ({})", done.command, done.status)))
        }
        Some(_) => Err(failure(&done.errors, &[])),
        None => Err(failure(&done.errors, &REMEDIES)),
    }
}

fn failure(errors: &str, remedies: &[(&str, &str)]) -> Error {
    let shown = [CALLS_SUDO, LACKS_SUDO]
        .iter()
        .fold(errors.to_owned(), |text, mark| text.replace(&format!("{mark}\n"), ""));
    let lines: Vec<String> =
        shown.trim().lines().map(|line| printable(line.trim_start_matches("error: "))).collect();
    let said = lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join("\n    ");
    Error::Refused(match remedies.iter().find(|(part, _)| errors.contains(part)) {
        Some((_, remedy)) => format!("{remedy}\n    {said}").trim_end().to_owned(),
        None if said.is_empty() => "ssh has failed without a message: try it by hand".into(),
        None => said,
    })
}

/// The script that keeps a package from the standard input for [`with_package`], unless that is cut off.
pub fn receive_package(file: &str, sha256: &str) -> String {
    on_package(file, sha256, "cat >$file") + "; trap - EXIT"
}

/// Wraps a script that gets the received package as `$file`, which is then removed. Its output is held back, because a
/// write to a closed connection would kill dpkg.
pub fn with_package(file: &str, sha256: &str, script: &str) -> String {
    on_package(file, sha256, ":")
        + &format!("; said=$(exec 2>&1; {script}) || {{ echo \"$said\" >&2; exit 1; }}")
}

fn on_package(file: &str, sha256: &str, fill: &str) -> String {
    format!(
        "file={file}; trap 'rm -f $file' EXIT; {fill}; echo \"{sha256}  $file\" | sha256sum --check --quiet >&2"
    )
}

/// One word of a script, or of the command for a login shell. Backslashes stay outside the quotes, because fish
/// interprets them inside. `shlex` writes escapes in double quotes, which tcsh lacks.
pub fn quote(text: &str) -> String {
    let parts: Vec<String> = text.split('\\').map(|part| part.replace('\'', r"'\''")).collect();
    format!("'{}'", parts.join(r"'\\'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The errors of a script and of a session on a host whose user is not root. `sudo` is that program's script, if the host has one.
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
        [ssh.run("host", "true", io::empty()).map(drop), ssh.open("host", "true").map(drop)]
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
                assert_eq!(error, format!("{}\n    {said}", REMEDIES[0].1));
            }
        }
        assert_eq!(errors_with(None), ["it has no sudo: install that, or log in as root"; 2]);
    }

    #[test]
    fn a_script_that_fails_under_sudo_gets_no_advice_about_sudo() {
        let sudo = format!("echo '{}'; echo no space >&2; exit 1", MARK.trim());
        assert_eq!(errors_with(Some(&sudo)), ["no space"; 2]);
    }

    #[test]
    fn a_greeting_need_not_be_utf8() {
        let ssh = |script: &str| Ssh::new(&format!("sh -c {}", quote(script))).unwrap();
        let greets = ssh(&format!(r"printf 'Gr\374sse\n%s\nlocked\n' '{}'; cat", MARK.trim()));
        assert_eq!(greets.open("host", "").unwrap().1, "locked");
        let refuses = ssh(r"printf 'Gr\374sse\nssh: no route\n' >&2");
        assert!(refuses.open("host", "").map(drop).unwrap_err().to_string().starts_with("it is unreachable"));
    }

    #[test]
    fn the_command_is_split_as_in_a_shell() {
        let words = |command| Ssh::new(command).map(|ssh| ssh.arguments("host", "true")[..3].to_vec()).ok();
        assert_eq!(words("ssh  -i '/root/my key'").unwrap(), ["-i", "/root/my key", "host"]);
        assert_eq!([words(" "), words("ssh -i 'key")], [None, None]);
    }

    #[test]
    fn a_package_that_is_cut_off_is_not_installed() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("package").display().to_string();
        let sha256 = Program::new("sha256sum", Limit::BRIEF).input("whole").run().unwrap();
        let script = receive_package(&file, &sha256[..64])
            + "; "
            + &with_package(&file, &sha256[..64], "cat $file; false");
        let error = |input: &'static str| run_here(&script, input.as_bytes()).unwrap_err().to_string();
        assert_eq!(error("whole"), "whole");
        assert!(error("who").contains("FAILED"));
        assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    }

    #[test]
    fn a_silent_failure_has_its_status() {
        let error = run_here("exit 3", io::empty()).unwrap_err().to_string();
        assert_eq!(error, "the script has failed without a message (exit status: 3)");
    }

    #[test]
    fn no_backslash_is_inside_quotes() {
        assert_eq!(quote(r"a\b'c"), r"'a'\\'b'\''c'");
        let nested = quote(r#"printf '\0' "$x" \\"#);
        assert_eq!(shlex::split(&quote(&nested)).unwrap(), [nested]);
    }
}

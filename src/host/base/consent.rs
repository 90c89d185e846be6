//! The operator's consent: prompts, `--yes` and `--dry-run`.
//!
//! A loss of data needs a yes. Changes of a host's kernel and firewall are always listed, and never block a script: without
//! a terminal there is no prompt, and an unanswered prompt, as under `ssh -t`, times out as a yes.

use std::{
    io::{self, IsTerminal, Write},
    sync::mpsc,
    thread,
    time::Duration,
};

use crate::{Error, Result, steps::StepProgress};

/// Timeout of the prompt.
const PROMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// The `--yes` flag, shared by the commands that set up a host.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct Consent {
    /// Do not ask for confirmation, for example of changes to kernel modules, sysctls and firewall rules.
    #[arg(long, short)]
    pub yes: bool,
}

impl Consent {
    /// Lists the changes, and fails if the operator declines them.
    pub fn ask(self, changes: &[String], progress: &mut StepProgress) -> Result<()> {
        changes.iter().for_each(|change| progress.note(change));
        if changes.is_empty() || self.yes || !is_interactive() {
            return Ok(());
        }
        progress.note(&format!("Go on? [Y/n] (yes after {} s)", PROMPT_TIMEOUT.as_secs()));
        let (sender, answer) = mpsc::channel();
        thread::spawn(move || sender.send(io::stdin().lines().next()));
        match answer.recv_timeout(PROMPT_TIMEOUT) {
            Ok(Some(answer)) if !answer.as_deref().is_ok_and(is_yes) => {
                Err(Error::Refused("nothing was changed".into()))
            }
            _ => Ok(()),
        }
    }

    /// Like [`Self::ask`], for changes that cannot be undone: at a terminal, only a yes goes on.
    pub fn insist(self, changes: &[String], progress: &mut StepProgress) -> Result<()> {
        changes.iter().for_each(|change| progress.note(change));
        confirm("This cannot be undone.", self.yes || !is_interactive())
    }
}

/// Asks before something that cannot be undone, unless the operator has said yes already.
pub fn confirm(what: &str, yes: bool) -> Result<()> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Error::Refused(format!("{what} There is no terminal to confirm this: use --yes")));
    }
    pki::print(&format!("{what} Go on? [y/N] "))?;
    io::stdout().flush().map_err(Error::file("write", "the terminal"))?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(Error::file("read", "the terminal"))?;
    if !answer.trim().is_empty() && is_yes(&answer) {
        Ok(())
    } else {
        Err(Error::Refused("nothing was changed".into()))
    }
}

/// The `--dry-run` flag.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct DryRun {
    /// Run the checks and print the plan, but change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

impl DryRun {
    /// A dry run asks nothing.
    pub fn consent(self, given: Consent) -> Consent {
        Consent { yes: given.yes || self.dry_run }
    }

    /// Performs a command that has one action, or only names that.
    pub fn perform(self, action: &str, work: impl FnOnce() -> Result<String>) -> Result<String> {
        if self.dry_run { Ok(Self::report([action.into()])) } else { work() }
    }

    /// The result of a dry run.
    pub fn report(actions: impl IntoIterator<Item = String>) -> String {
        let lines: String = actions.into_iter().map(|action| format!("  {action}\n")).collect();
        format!("\nThe plan:\n{lines}\nNothing was changed.\n")
    }
}

/// Whether a user at a terminal can answer a prompt. A background job would be stopped when it reads its
/// terminal, and input that is already pending is the rest of a script.
fn is_interactive() -> bool {
    let stat = procfs::process::Process::myself().and_then(|process| process.stat());
    let is_foreground = stat.is_ok_and(|stat| stat.pgrp == stat.tpgid);
    let is_idle = rustix::io::ioctl_fionread(io::stdin()) == Ok(0);
    io::stdin().is_terminal() && io::stdout().is_terminal() && is_foreground && is_idle
}

fn is_yes(answer: &str) -> bool {
    ["", "y", "yes"].iter().any(|yes| answer.trim().eq_ignore_ascii_case(yes))
}

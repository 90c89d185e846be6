//! The record of an `init`, `join` or `restore` that has started to change this host but has not succeeded
//! yet. It lets the same command resume instead of rejecting the host as already set up.

use host_base::{Error, Result, sha256_hex};
use serde_json::json;

use host_config::{options::Options, setup::Setup};

use crate::{
    durable,
    records::{journal::Entry, leaving::Leaving, setup},
};

/// A command with its options.
#[derive(Debug, Eq, PartialEq)]
pub struct Job {
    /// The options are hashed, because they may hold passwords.
    hash: String,
    /// The command's name; empty if the record lacks it.
    pub command: String,
}

impl Job {
    /// `words` are the command's name and any other arguments that identify the job.
    pub fn new(words: &[&str], flags: &Options) -> Self {
        let hash = sha256_hex(json!([words, flags]).to_string().as_bytes());
        Self { hash, command: words.first().copied().unwrap_or_default().into() }
    }

    /// The job that is unfinished.
    pub fn read() -> Option<Self> {
        Some(Self::parse(&Entry::Setup.record().text().ok()??))
    }

    /// Parses the journal's entry.
    pub fn parse(text: &str) -> Self {
        let (hash, command) = text.split_once(' ').unwrap_or((text, ""));
        Self { hash: hash.into(), command: command.into() }
    }

    pub fn begin(&self) -> Result<()> {
        // A forced reset that has left something keeps its record, which is not about the new cluster.
        Leaving::forget()?;
        Entry::Setup.record().write_text(&format!("{} {}", self.hash, self.command))
    }

    pub fn is_begun(&self) -> bool {
        Self::read().is_some_and(|job| job.hash == self.hash)
    }

    /// Whether the same command is unfinished, with these options or others.
    pub fn is_begun_with_any_options(&self) -> bool {
        Self::read().is_some_and(|job| job.hash == self.hash || job.command == self.command)
    }

    /// The saved setup, if an earlier run of this job wrote one.
    pub fn resume(&self) -> Result<Option<Setup>> {
        (self.is_begun() && setup::exists()).then(setup::read).transpose()
    }

    /// Fails if another unfinished job has left files that this one must not build on.
    pub fn refuse_other(&self) -> Result<()> {
        Self::read()
            .and_then(|other| self.conflict(&other, setup::exists()))
            .map_or(Ok(()), |why| Err(Error::Refused(why)))
    }

    /// Options may be corrected until the host is set up.
    fn conflict(&self, other: &Self, is_set_up: bool) -> Option<String> {
        match other.command.as_str() {
            _ if other.hash == self.hash => None,
            "takeover" => Some("trireme takeover has not finished on this host: run it again".into()),
            name @ ("init" | "join") if is_set_up || name != self.command => Some(format!(
                "this host belongs to a cluster already, and its trireme {name} has not finished: run that again with \
                 the same options, or take it back with trireme reset"
            )),
            _ => None,
        }
    }
}

/// Records that the job has succeeded.
pub fn finish() -> Result<()> {
    durable::sync()?;
    forget()
}

/// Like [`finish`], for a job that has synced its changes.
pub fn forget() -> Result<()> {
    Entry::Takeover.record().remove()?;
    Entry::Setup.record().remove()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_does_not_build_on_another() {
        let (init, join) =
            (Job::new(&["init"], &Options::default()), Job::new(&["join"], &Options::default()));
        let corrected = Job::new(&["init"], &Options { name: Some("m1".into()), ..Options::default() });
        assert_eq!((init.conflict(&init, true), corrected.conflict(&init, false)), (None, None));
        assert!(corrected.conflict(&init, true).is_some_and(|why| why.contains("with the same options")));
        assert!(init.conflict(&join, false).is_some_and(|why| why.contains("trireme join has not finished")));
    }

    #[test]
    fn jobs_differ_by_command_and_options() {
        let job = |command, endpoint: &str| {
            Job::new(&[command], &Options { endpoint: Some(endpoint.into()), ..Options::default() })
        };
        assert_eq!(job("init", "a.test"), job("init", "a.test"));
        assert_ne!(job("init", "a.test"), job("init", "b.test"));
        assert_ne!(job("init", "a.test"), job("join", "a.test"));
    }
}

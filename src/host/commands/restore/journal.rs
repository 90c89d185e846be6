//! The record of a restore that has begun to change this host. It holds all decisions, so that a second run finishes
//! the same restore, also with a relative `--to-time`. The record of the last finished restore stays for `--roll-back`.

use std::{
    fs::{self, File},
    io::ErrorKind,
    net::IpAddr,
    path::{Path, PathBuf},
};

use host_base::{
    Error, Result,
    os::{files, locks},
    sha256_hex,
};
use host_config::{paths::LAST_RESTORE, setup::Setup};
use jiff::Timestamp;
use machine::{records::journal::Entry, set_aside::SetAside};
use serde::{Deserialize, Serialize};

use super::{endpoint::Endpoint, rivals::Rivals};

const LOCK_FILE: &str = "/run/trireme-restore.lock";
/// The arguments that do not change the result of a restore.
const CONSENT_FLAGS: [&str; 6] = ["--force", "-f", "--yes", "-y", "-fy", "-yf"];

/// The last completed part of a restore.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Phase {
    /// The new store and keys are ready beside the old ones.
    Staged,
    /// The control plane is stopped, and `config.yaml` has the command's flags.
    Stopped,
    /// The old store and keys are set aside.
    Cleared,
    /// The new store and keys are in place, and may have been started.
    Installed,
}

/// A planned restore and its progress.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Journal {
    /// The [`job`] of the command.
    pub(super) job: String,
    pub(super) phase: Phase,
    pub(super) is_rolling_back: bool,
    /// The time of the restored state.
    pub(super) time: Timestamp,
    /// The start that the restored history must exceed, whatever this host's clock says.
    #[serde(default)]
    pub(super) history_floor: u64,
    /// The restored master.
    pub(super) setup: Setup,
    pub(super) endpoint: Endpoint,
    /// The endpoint that the workers use.
    pub(super) former: Endpoint,
    /// Whether this host was a master before.
    pub(super) was_master: bool,
    /// The directory of the old store, if `--data-dir` names another.
    pub(super) former_store: Option<PathBuf>,
    pub(super) rivals: Rivals,
    /// The masters that joined the restored cluster before a roll-back.
    #[serde(default)]
    pub(super) joined: Vec<IpAddr>,
    /// The directory with the new store and keys.
    pub(super) stage: PathBuf,
    /// The files that are written anew, or that the restored cluster must not find.
    pub(super) replaced: Vec<PathBuf>,
    /// The files that get the command's flags.
    pub(super) edited: Vec<PathBuf>,
    /// The resources whose restored objects are encrypted again, with the present key.
    #[serde(default)]
    pub(super) rewritten: Vec<String>,
    /// The sentence that says where the old files are.
    pub(super) set_aside: Option<String>,
}

/// Identifies a restore by its raw arguments, because a relative time parses differently in each run. It is a hash,
/// because options may hold passwords.
pub(super) fn job(arguments: impl Iterator<Item = String>) -> String {
    let words: Vec<String> = arguments.filter(|word| !CONSENT_FLAGS.contains(&word.as_str())).collect();
    sha256_hex(words.join("\0").as_bytes())
}

/// Takes the lock that allows one restore at a time.
pub(super) fn lock() -> Result<File> {
    locks::try_take(Path::new(LOCK_FILE))?.ok_or_else(|| {
        Error::Refused("another trireme restore runs on this host: wait until it has ended".into())
    })
}

impl Journal {
    pub(super) fn unfinished() -> Result<Option<Self>> {
        Self::read(Entry::Restore.file())
    }

    pub(super) fn last_finished() -> Result<Option<Self>> {
        Self::read(Path::new(LAST_RESTORE))
    }

    fn read(file: &Path) -> Result<Option<Self>> {
        let text = match fs::read(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(Error::file("read", file))?,
        };
        serde_json::from_slice(&text).map(Some).map_err(|error| {
            Error::Refused(format!(
                "{} is damaged: {error}. Move it away and restore again; what was set aside stays in /var/lib/{}",
                file.display(), files::SET_ASIDE
            ))
        })
    }

    /// Records that `phase` is complete.
    pub(super) fn reach(&mut self, phase: Phase) -> Result<()> {
        self.phase = phase;
        Entry::Restore.record().write(self)
    }

    /// Records that the restore has succeeded.
    pub(super) fn finish() -> Result<()> {
        fs::rename(Entry::Restore.file(), LAST_RESTORE).map_err(Error::file("rename", Entry::Restore.file()))
    }

    /// Records that the restore was taken back.
    pub(super) fn forget(&self) -> Result<()> {
        let is_same = |last: &Self| last.setup.cluster.token == self.setup.cluster.token;
        if Self::last_finished().ok().flatten().as_ref().is_some_and(is_same) {
            files::remove(Path::new(LAST_RESTORE))?;
        }
        Entry::Restore.record().remove()
    }

    /// The folder for this restore's old files. Its name is unique to the restore, and it is never finished, so
    /// that a later run and `--roll-back` open it again, and another restore does not.
    pub(super) fn aside(&self) -> Result<SetAside> {
        SetAside::begin(&format!("restore-{}", self.setup.cluster.token))
    }

    /// Whether the cluster was taken over from kubeadm, whose kubelets may still run.
    pub(super) fn is_taken_over(&self) -> bool {
        !self.setup.cluster.settings.inherited_flags.is_empty()
    }

    /// The restored time, for messages.
    pub(super) fn moment(&self) -> String {
        self.time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_run_may_add_or_omit_its_consent() {
        let of = |line: &str| job(line.split(' ').map(str::to_owned));
        assert_eq!(of("restore --to-time 15m"), of("restore --force --to-time 15m -y"));
        assert_ne!(of("restore --to-time 15m"), of("restore --to-time 16m"));
    }
}

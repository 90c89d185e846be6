//! The outcome of a master's latest rounds. It is stored in `/run`, so that a full disk can still be reported.

use std::{collections::BTreeSet, path::PathBuf};

use host_base::Result;
use jiff::Timestamp;
use machine::records::Record;
use serde::{Deserialize, Serialize};

use super::{audit::Audit, folder::Folder, mirror::Declined};

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Attempts {
    /// The history that the store has last named.
    pub(super) history: Option<String>,
    /// A failure to read or record the history.
    pub(super) store: Option<Failure>,
    pub(super) backup: Option<Failure>,
    pub(super) check: Option<Failure>,
    /// When a check last found damage in the archive. Such a check is costly to repeat.
    pub(super) damaged: Option<Timestamp>,
    pub(super) upload: Option<Failure>,
    /// When the bucket was last brought up to date.
    pub(super) uploaded: Option<Timestamp>,
    pub(super) declined: Declined,
    pub(super) audit: Audit,
    /// The cluster's other histories.
    pub(super) others: Vec<Other>,
    /// The histories of which the bucket has plain objects.
    pub(super) plain: BTreeSet<String>,
}

/// The latest of a series of failures.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Failure {
    pub(super) since: Timestamp,
    pub(super) why: String,
}

/// A history that nothing on this master expires.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Other {
    pub(super) id: String,
    pub(super) bytes: u64,
    pub(super) ended: Timestamp,
}

/// Updates a series of failures with another attempt.
pub(super) fn note<T>(failure: &mut Option<Failure>, attempt: &Result<T>) {
    let since = failure.as_ref().map_or_else(Timestamp::now, |failure| failure.since);
    *failure = attempt.as_ref().err().map(|error| Failure { since, why: error.with_cause() });
}

/// The file that names an unfinished upload in parts.
pub(super) fn journal(folder: &Folder) -> PathBuf {
    Attempts::file(folder).with_extension("upload")
}

impl Attempts {
    fn file(folder: &Folder) -> PathBuf {
        format!("/run/trireme-backups-{}.json", folder.id).into()
    }

    pub(super) fn read(folder: &Folder) -> Self {
        Record::secret(Self::file(folder)).find().unwrap_or_default()
    }

    pub(super) fn write(&self, folder: &Folder) -> Result<()> {
        Record::secret(Self::file(folder)).write(self)
    }
}

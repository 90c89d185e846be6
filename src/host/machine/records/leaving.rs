//! The record of a `leave` or `reset` that is done with the cluster and has begun to clean the host. A second run
//! continues from it, because the credentials for asking the cluster may be deleted already.

use host_base::{Result, os::files};
use serde::{Deserialize, Serialize};

use host_config::setup::Setup;

use crate::records::journal::Entry;

/// A host that is being cleaned.
#[derive(Debug, Deserialize, Serialize)]
pub struct Leaving {
    pub setup: Setup,
    pub departure: Departure,
}

/// How a host has parted from its cluster.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Departure {
    /// A worker, which has no part in the store.
    Worker,
    /// A majority has just removed the master's member, and so has all its data.
    Removed,
    /// The store no longer had the member. After a recovery or a restore, this master may have later writes.
    RemovedEarlier,
    /// The store's only member.
    Last,
    /// The member could not be removed.
    StillMember,
    /// A copy of a host that does not answer.
    Copy,
    /// A copy of a host that runs.
    CopyOfRunning,
}

impl Departure {
    /// Whether a master's store may be the last or the newest copy of the cluster's data.
    pub fn keeps_store(self) -> bool {
        matches!(self, Self::RemovedEarlier | Self::Last | Self::StillMember | Self::Copy)
    }
}

impl Leaving {
    pub fn read() -> Option<Self> {
        Entry::Leave.record().find()
    }

    pub fn write(&self) -> Result<()> {
        Entry::Leave.record().write(self)
    }

    /// Deletes the record, when the host is clean or runs again.
    pub fn forget() -> Result<()> {
        files::remove_with_empty_folder(Entry::Leave.file())
    }
}

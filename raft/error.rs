//! The errors that stop a member. Each tells the operator what failed, where, and what to do.
//!
//! Corruption and data loss are distinct from temporary disk errors, because waiting does not fix them.

use crate::backup::error::BackupError;
use std::{
    io,
    path::{Path, PathBuf},
};

/// An invalid flag value.
#[derive(Debug, thiserror::Error)]
#[error("--{flag}: {problem}")]
pub struct FlagError {
    flag: &'static str,
    problem: String,
}

pub(crate) fn invalid_flag<T>(flag: &'static str, problem: impl Into<String>) -> Result<T, FlagError> {
    Err(FlagError { flag, problem: problem.into() })
}

/// Why a member cannot run, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag is wrong.
    #[error(transparent)]
    Flag(#[from] FlagError),
    /// TLS cannot be set up.
    #[error(transparent)]
    Tls(#[from] serve::Error),
    /// A port cannot be listened on.
    #[error(
        "cannot listen on {url}: check that no other store runs there and that the address is this machine's"
    )]
    Listen {
        /// The URL.
        url: String,
        /// The cause.
        source: io::Error,
    },
    /// The data directory cannot be used.
    #[error("cannot open the data directory {}: check that there is space, and that this user may write there and no other store runs on it", path.display())]
    Disk {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The data directory belongs to another member, cluster or program.
    #[error("the data directory {} {problem}: give this member a directory of its own", path.display())]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// Completes the sentence "the data directory PATH".
        problem: String,
    },
    /// Another version of the program wrote the data directory.
    #[error("the data directory {} was written by another version of this program: run that version, or give this member a directory of its own", path.display())]
    Version {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The data directory is corrupt.
    #[error("the data directory {} is damaged, and this member must not use it. Restore it, \
        or remove the member (etcdctl member remove) and add a new one", path.display())]
    Damaged {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The state is damaged or older than the purged entries, and the log is whole.
    #[error("the state in {} is damaged or missing. Start another member, from which this one gets a copy, or \
        restore a backup", path.display())]
    LostState {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The running member found a damaged file in its log.
    #[error("the log in {} is damaged. Restore a backup, or continue from the state with --force-new-cluster \
        if no other member is left", path.display())]
    DamagedLog {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The data directory has a log but no identity file.
    #[error("the data directory {} has a log but no identity file: give this member a directory of its own", path.display())]
    NoIdentity {
        /// The directory.
        path: PathBuf,
    },
    /// The log lacks entries that were applied, or the state lacks entries that were purged from the log.
    #[error("the data directory {} lost entries that were acknowledged: replace this member", path.display())]
    LostLog {
        /// The directory.
        path: PathBuf,
    },
    /// The data were deleted while the member waited for free space.
    #[error("the data in {} were deleted while this member waited for free space: restore them, or start it \
        again if other members have the data", path.display())]
    Deleted {
        /// The directory.
        path: PathBuf,
    },
    /// This member's data differ from the majority's.
    #[error("the data in {} differ from those of the other members: replace this member", path.display())]
    Differs {
        /// The directory.
        path: PathBuf,
    },
    /// The cluster knows this member, but its data directory is empty.
    #[error("member {name} has already been bootstrapped: its data directory {} was lost. Running without it \
        could lose acknowledged writes: restore the directory, or remove the member and add a new one", path.display())]
    AlreadyBootstrapped {
        /// The member.
        name: String,
        /// Its directory.
        path: PathBuf,
    },
    /// The cluster to join is unreachable, or does not list this member.
    #[error("cannot fetch cluster info from peer urls: no member of --initial-cluster lists {}: check that \
        the cluster is running and that this member was added (etcdctl member add)", urls.join(","))]
    NotAdded {
        /// The member's own URLs.
        urls: Vec<String>,
    },
    /// `--force-new-cluster` was given with an empty data directory.
    #[error("--force-new-cluster: the data directory {} holds neither a log nor a state: use the data directory of a former member", path.display())]
    NothingToForce {
        /// The directory.
        path: PathBuf,
    },
    /// This member was removed from the cluster.
    #[error("the member has been permanently removed from the cluster: remove its data directory {} before you add a new one here", path.display())]
    Removed {
        /// The directory.
        path: PathBuf,
    },
    /// A snapshot or archive cannot be inspected or restored.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// Raft could not start, or stopped.
    #[error("the store stopped: {0}")]
    Stopped(String),
    /// The log or the state could not be written.
    #[error("the store stopped: {0}")]
    WriteFailed(io::Error),
}

impl Error {
    /// Classifies an I/O error of the data directory.
    pub(crate) fn from_disk_error(path: &Path, source: io::Error) -> Self {
        let path = path.into();
        match source.kind() {
            io::ErrorKind::InvalidData => Self::Damaged { path, source },
            io::ErrorKind::Unsupported => Self::Version { path, source },
            _ => Self::Disk { path, source },
        }
    }

    /// `problem` completes the sentence "the data directory PATH".
    pub(crate) fn foreign(path: &Path, problem: impl Into<String>) -> Self {
        Self::Foreign { path: path.into(), problem: problem.into() }
    }

    /// Whether a full disk or an exhausted disk quota caused the error.
    pub(crate) fn is_disk_full(&self) -> bool {
        let (Self::Disk { source, .. } | Self::WriteFailed(source)) = self else { return false };
        is_disk_full(source)
    }

    /// Whether the member may have lost votes or entries that it acknowledged.
    pub(crate) fn is_data_loss(&self) -> bool {
        matches!(
            self,
            Self::Damaged { .. }
                | Self::LostState { .. }
                | Self::DamagedLog { .. }
                | Self::NoIdentity { .. }
                | Self::LostLog { .. }
                | Self::Differs { .. }
                | Self::AlreadyBootstrapped { .. }
        )
    }
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || error.get_ref().and_then(|inner| inner.downcast_ref()).is_some_and(is_disk_full)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::work::Failure;

    #[test]
    fn a_full_disk_is_recognized_by_the_error_kind() {
        let check = |error: io::Error, expect: bool| {
            let failure = Failure::default();
            failure.set("the log", &error);
            assert_eq!(Error::WriteFailed(failure.stopped()).is_disk_full(), expect, "{error}");
            assert_eq!(Error::from_disk_error(Path::new("/data"), error).is_disk_full(), expect);
        };
        check(io::Error::from_raw_os_error(nix::libc::ENOSPC), true);
        check(io::Error::from_raw_os_error(nix::libc::EDQUOT), true);
        check(io::Error::from_raw_os_error(nix::libc::EIO), false);
        assert!(is_disk_full(&io::Error::other(io::Error::from(io::ErrorKind::StorageFull))));
    }
}

//! The errors of local volumes on a node.

use std::path::{Path, PathBuf};

use volume_model::protocol::Refusal;

/// Why work on a volume has failed. Each text is a complete message.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request is malformed.
    #[error("{0}")]
    Invalid(String),
    /// Another node may not change this folder.
    #[error("{0}")]
    Forbidden(String),
    /// A folder does not exist, although its disk is mounted.
    #[error("{0}")]
    Missing(String),
    /// A file or directory could not be read, written or mounted.
    #[error("cannot {action} {path}")]
    File {
        /// The operation, as an infinitive.
        action: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The volume's state does not permit the work, or a program has failed.
    #[error("{0}")]
    Volume(String),
    /// A folder cannot be removed while something uses it.
    #[error("{0}")]
    InUse(String),
    /// A volume cannot be used until a master has finished its work on it.
    #[error("{0}")]
    Busy(String),
    /// An image cannot grow for a snapshot.
    #[error("the copy of a volume in use needs headroom, and {0}. Or stop its pods")]
    NoHeadroom(String),
    /// The disk of a volume is not mounted.
    #[error("{0}")]
    DiskMissing(String),
}

impl Error {
    /// For `map_err` of file operations.
    pub fn file(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { action, path, source }
    }

    pub(crate) fn errno(action: &'static str, path: &Path) -> impl FnOnce(nix::errno::Errno) -> Self {
        move |errno| Self::file(action, path)(errno.into())
    }

    pub(crate) fn refusal(&self) -> Refusal {
        match self {
            Self::Invalid(_) => Refusal::Invalid,
            Self::Forbidden(_) => Refusal::Forbidden,
            Self::Missing(_) => Refusal::Missing,
            Self::Volume(_) | Self::InUse(_) => Refusal::Conflict,
            Self::File { .. } | Self::Busy(_) => Refusal::Unavailable,
            Self::NoHeadroom(_) => Refusal::NoHeadroom,
            Self::DiskMissing(_) => Refusal::NotMounted,
        }
    }

    /// The whole chain of causes in one line, for events and logs.
    #[must_use]
    pub fn chain(&self) -> String {
        serve::error::chain(self)
    }
}

/// The result of work on a volume.
pub type Result<T> = std::result::Result<T, Error>;

//! The requests to a kubelet about its folders. A refusal has a status, a [`REASON_HEADER`] and a text for people.
//!
//! Data leave only by POST, so that, as for exec, `get nodes/proxy` is not enough.

pub use meta::rules::local_volume::REASON_HEADER;
use std::fmt;

use jiff::Timestamp;
use serde::Deserialize;

/// GET answers with the inventory, and PUT stores the kubelet's peers.
pub const FOLDERS: &str = "/local-volumes";

/// The paths below `FOLDERS/NAME`. For that itself, GET checks that the folder exists, PUT takes it out of the trash,
/// PATCH enlarges it to `bytes`, and DELETE removes it or moves it to the trash for `keep`.
pub mod route {
    /// GET measures the folder.
    pub const USAGE: &str = "/usage";
    /// GET answers with a value that changes with its files, or with null.
    pub const DIGEST: &str = "/digest";
    /// GET lists the Btrfs subvolumes and the mounts whose files an archive lacks.
    pub const SUBVOLUMES: &str = "/subvolumes";
    /// PUT changes its label, if that is the expected one.
    pub const LABEL: &str = "/label";
    /// POST answers with a tar archive.
    pub const EXPORT: &str = "/export";
    /// POST answers with the reason why the last archive broke off.
    pub const EXPORT_FAILURE: &str = "/export/failure";
    /// POST creates it from the request's archive, or from the folder `from`.
    pub const IMPORT: &str = "/import";
    /// POST answers with the request for a round of a move; 204 if that is complete.
    pub const BEGIN_ROUND: &str = "/transfer/begin";
    /// POST answers such a request with the folder's changes.
    pub const SEND_ROUND: &str = "/transfer/send";
    /// POST applies such changes.
    pub const RECEIVE_ROUND: &str = "/transfer/receive";
    /// POST updates its standby now, and answers with the moment.
    pub const FLUSH: &str = "/standby/flush";
    /// POST chooses the data of a standby that is about to take over.
    pub const PROMOTE: &str = "/standby/promote";
}

/// The header of an export that is `true` if pods can change the files while they are read.
pub const IN_USE_HEADER: &str = "trireme-in-use";

/// The query of a request about a folder. It is displayed with its `?`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Options {
    /// The seconds for which the trash keeps a removed folder.
    pub keep: u64,
    /// The size of an image, or the limit of a snapshot's archive.
    pub bytes: u64,
    /// Whether a new image becomes larger if its files need that.
    pub grow: bool,
    /// Whether an export is for a backup, which is also made of a directory in use.
    pub live: bool,
    /// Whether a round or a flush is the last. The folder must then be closed and unused.
    pub last: bool,
    /// The folder on the same node that an import copies.
    pub from: Option<String>,
    /// The moment of the data that a promotion chooses.
    pub moment: Option<Timestamp>,
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { keep, bytes, grow, live, last, from, moment } = self;
        write!(f, "?keep={keep}&bytes={bytes}&grow={grow}&live={live}&last={last}")?;
        from.iter().try_for_each(|from| write!(f, "&from={from}"))?;
        moment.iter().try_for_each(|moment| write!(f, "&moment={moment}"))
    }
}

/// Why a kubelet has refused a request. The variants' names and statuses are a part of the protocol.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Refusal {
    /// The request is malformed.
    Invalid,
    /// The folder is no standby of the sender's.
    Forbidden,
    /// The folder does not exist, and its disk is mounted.
    Missing,
    /// The folder's state does not permit the request, or a program has failed.
    Conflict,
    /// The folder is in the trash.
    Trashed,
    /// A removal is incomplete.
    NotRemoved,
    /// The disk of the folders is not mounted.
    NotMounted,
    /// A file cannot be read or written, or the disk does not answer.
    Unavailable,
    /// The disk is too full for the snapshot that a copy needs.
    NoHeadroom,
}

impl Refusal {
    /// All variants.
    pub const ALL: [Self; 9] = [
        Self::Invalid,
        Self::Forbidden,
        Self::Missing,
        Self::Conflict,
        Self::Trashed,
        Self::NotRemoved,
        Self::NotMounted,
        Self::Unavailable,
        Self::NoHeadroom,
    ];

    /// The refusal in a response. Without a known `reason`, most statuses may also be those of an API server or of
    /// another kubelet, and say nothing about the folder.
    #[must_use]
    pub fn of(status: u16, reason: Option<&str>) -> Option<Self> {
        let named = Self::ALL.into_iter().find(|one| reason == Some(one.name().as_str()));
        named.or([Self::Trashed, Self::NoHeadroom].into_iter().find(|one| one.status() == status))
    }

    /// The value of [`REASON_HEADER`].
    #[must_use]
    pub fn name(self) -> String {
        format!("{self:?}")
    }

    /// The HTTP status.
    #[must_use]
    pub fn status(self) -> u16 {
        match self {
            Self::Invalid => 400,
            Self::Forbidden => 403,
            Self::Missing => 404,
            Self::Conflict => 409,
            Self::Trashed => 410,
            Self::NotRemoved => 500,
            Self::NotMounted | Self::Unavailable => 503,
            Self::NoHeadroom => 507,
        }
    }
}

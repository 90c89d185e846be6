//! A host's journal: an entry for each command that has begun and not finished, from which a second run continues.
//!
//! Each entry is a file of its own.

use std::{fs::File, path::Path};

use host_base::os::locks;
use host_config::paths;
use serde::{Deserialize, Serialize};

use crate::records::Record;

/// Running commands share a lock of this file.
const LOCK_FILE: &str = "/run/trireme-command.lock";

/// The kinds of entry.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Entry {
    /// The host's setup, because its files are being deleted.
    Leave,
    /// All decisions of the restore, and its phase.
    Restore,
    /// The files that the takeover creates.
    Takeover,
    /// The cluster's virtual IP, and whether the master has started alone.
    Recover,
    /// The command that sets the host up, and the hash of its options.
    Setup,
    /// The remaining stages, with the keys of the new CAs.
    Rotation,
    /// The remaining stages, with the new keys for tokens and encryption.
    KeyRotation,
    /// A line for each upgraded host, with the package's hash and the host's name.
    Upgrade,
}

impl Entry {
    /// In the order in which they must be finished.
    const ALL: [Self; 8] = [
        Self::Leave,
        Self::Restore,
        Self::Takeover,
        Self::Recover,
        Self::Setup,
        Self::Rotation,
        Self::KeyRotation,
        Self::Upgrade,
    ];

    /// The file, the command, and the way to finish it.
    fn row(self) -> (&'static str, &'static str, &'static str) {
        let again = "run it again there";
        match self {
            Self::Leave => (paths::LEAVING, "leave or reset", "run trireme reset there"),
            Self::Restore => (
                paths::UNFINISHED_RESTORE,
                "restore",
                "if trireme restore does not run, run it again, or take it back with trireme restore --roll-back",
            ),
            Self::Takeover => (paths::TAKEOVER, "takeover", again),
            Self::Recover => (paths::RECOVERING, "recover", again),
            Self::Setup => (paths::UNFINISHED, "init or join", "run it again there, with the same options"),
            Self::Rotation => (paths::ROTATION, "certs rotate-ca", again),
            Self::KeyRotation => (paths::KEY_ROTATION, "certs rotate-keys", again),
            Self::Upgrade => (paths::UPGRADED_HOSTS, "upgrade", again),
        }
    }

    pub fn record(self) -> Record {
        Record::secret(self.file())
    }

    /// The entry's file.
    pub fn file(self) -> &'static Path {
        Path::new(self.row().0)
    }

    /// The problem and its remedy, for `trireme doctor`.
    pub fn explain(self) -> (String, String) {
        let (_, command, remedy) = self.row();
        (format!("trireme {command} was interrupted, and is unfinished"), remedy.into())
    }

    /// Whether the command has begun and not finished.
    pub fn exists(self) -> bool {
        self.file().exists()
    }
}

fn lock_file() -> Option<File> {
    locks::open(Path::new(LOCK_FILE)).ok()
}

/// Keeps the entries from counting as interrupted until the file is closed. `None` for a user who is not root.
pub fn begin_command() -> Option<File> {
    lock_file().filter(|file| file.lock_shared().is_ok())
}

/// The entry that the operator must finish first; `None` while a command runs.
pub fn interrupted() -> Option<Entry> {
    let entry = Entry::ALL.into_iter().find(|entry| entry.exists())?;
    let _lock = lock_file().filter(|file| file.try_lock().is_ok())?;
    // The command may have finished just now.
    entry.exists().then_some(entry)
}

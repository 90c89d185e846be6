//! A host's journal: an entry for each command that has begun and not finished, from which a second run continues.
//!
//! Each entry is a file of its own, with the name and the contents that earlier releases read.

use std::{
    fs::{self, File},
    io::ErrorKind,
    path::Path,
};

use host_base::{
    Error, Result,
    os::{files, locks},
};
use pki::Mode;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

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
            Self::Leave => ("/etc/trireme/leaving.json", "leave or reset", "run trireme reset there"),
            Self::Restore => (
                "/var/lib/trireme/unfinished-restore.json",
                "restore",
                "if trireme restore does not run, run it again, or take it back with trireme restore --roll-back",
            ),
            Self::Takeover => ("/var/lib/trireme/takeover.json", "takeover", again),
            Self::Recover => ("/var/lib/trireme/recovering", "recover", again),
            Self::Setup => {
                ("/var/lib/trireme/unfinished", "init or join", "run it again there, with the same options")
            }
            Self::Rotation => ("/etc/trireme/rotation.json", "certs rotate-ca", again),
            Self::KeyRotation => ("/etc/trireme/key-rotation.json", "certs rotate-keys", again),
            Self::Upgrade => ("/var/lib/trireme/upgraded-hosts", "upgrade", again),
        }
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

    /// The entry's contents; `None` if the journal lacks it.
    pub fn text(self) -> Result<Option<String>> {
        match fs::read_to_string(self.file()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(Error::file("read", self.file())),
        }
    }

    /// Like [`Self::text`], for an entry in JSON.
    pub fn read<T: DeserializeOwned>(self) -> Result<Option<T>> {
        let parsed = self.text()?.map(|text| serde_json::from_str(&text)).transpose();
        parsed.map_err(Error::api(format!("read {}", self.file().display())))
    }

    /// Replaces the entry atomically, and syncs it.
    pub fn write_text(self, text: &str) -> Result<()> {
        Ok(pki::write(self.file(), text, Mode::Secret)?)
    }

    /// Like [`Self::write_text`], for an entry in JSON.
    pub fn write(self, value: &impl Serialize) -> Result<()> {
        let text = serde_json::to_string_pretty(value);
        self.write_text(&text.map_err(Error::api(format!("write {}", self.file().display())))?)
    }

    /// Removes the entry, if it exists.
    pub fn remove(self) -> Result<()> {
        files::remove(self.file())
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

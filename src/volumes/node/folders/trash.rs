//! The folders of deleted local volumes, which wait as `.deleted/NAME@EXPIRY` beside the others. EXPIRY is in seconds
//! since 1970.
//!
//! Invariant: a folder whose removal has begun has the expiry 0, and is never found again.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use jiff::Timestamp;

use super::locked;

const FOLDER: &str = ".deleted";

pub(super) struct Trash<'a> {
    /// The parent of all folders.
    volumes: &'a Path,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) expires: Timestamp,
    pub(super) name: String,
}

impl<'a> Trash<'a> {
    pub(super) fn of(volumes: &'a Path) -> Self {
        Self { volumes }
    }

    pub(super) fn directory(&self) -> PathBuf {
        self.volumes.join(FOLDER)
    }

    pub(super) fn put(&self, name: &str, expires: Timestamp) -> io::Result<()> {
        fs::create_dir_all(self.directory())?;
        locked::rename(&self.volumes.join(name), &self.path(name, expires))
    }

    /// The folder of the volume that was last deleted under this name.
    pub(super) fn find(&self, name: &str) -> Option<PathBuf> {
        let entry = self
            .entries()
            .filter(|entry| entry.name == name && entry.expires > Timestamp::UNIX_EPOCH)
            .max()?;
        Some(self.path(name, entry.expires))
    }

    /// The names of the folders that can be taken back.
    pub(super) fn names(&self) -> impl Iterator<Item = String> + use<> {
        self.entries().filter(|entry| entry.expires > Timestamp::UNIX_EPOCH).map(|entry| entry.name)
    }

    /// Marks an entry for removal, and returns its new path.
    pub(super) fn condemn(&self, entry: &Entry) -> io::Result<PathBuf> {
        let doomed = self.path(&entry.name, Timestamp::UNIX_EPOCH);
        locked::rename(&self.path(&entry.name, entry.expires), &doomed)?;
        fs::File::open(self.directory())?.sync_all().map(|()| doomed)
    }

    pub(super) fn path(&self, name: &str, expires: Timestamp) -> PathBuf {
        self.directory().join(format!("{name}@{}", expires.as_second()))
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> + use<> {
        fs::read_dir(self.directory()).into_iter().flatten().filter_map(|file| {
            let file = file.ok()?.file_name();
            let (name, seconds) = file.to_str()?.split_once('@')?;
            let expires = Timestamp::from_second(seconds.parse().ok()?).ok()?;
            // The entry's path must be that of the file.
            (expires.as_second().to_string() == seconds).then(|| Entry { expires, name: name.to_owned() })
        })
    }
}

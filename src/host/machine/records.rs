//! The files in which a host remembers its setup and the progress of its commands, and the one way to read and write
//! them.
//!
//! Invariant: a record is replaced atomically and synced, so a kill or a power cut leaves the old one or the new one.

pub mod applied;
pub mod journal;
pub mod last_known_good;
pub mod leaving;
pub mod previous_cluster;
pub mod recovering;
pub mod setup;
pub mod unfinished;

use std::{fs, io::ErrorKind, path::PathBuf};

use host_base::{Error, Result, os::files};
use host_config::units::PROXY_FAILURE_FILE;
use pki::Mode;
use serde::{Serialize, de::DeserializeOwned};

/// A file with JSON or a short text.
pub struct Record {
    file: PathBuf,
    mode: Mode,
}

impl Record {
    /// A record that every user may read.
    pub fn public(file: impl Into<PathBuf>) -> Self {
        Self { file: file.into(), mode: Mode::Public }
    }

    /// A record that only root may read.
    pub fn secret(file: impl Into<PathBuf>) -> Self {
        Self { file: file.into(), mode: Mode::Secret }
    }

    /// The contents; `None` if there is no such record.
    pub fn text(&self) -> Result<Option<String>> {
        match fs::read_to_string(&self.file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(Error::file("read", &self.file)),
        }
    }

    /// Whether the record exists with these contents.
    pub fn has_text(&self, text: &str) -> bool {
        self.text().is_ok_and(|found| found.as_deref() == Some(text))
    }

    /// Like [`Self::text`], for JSON.
    pub fn read<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        let parsed = self.text()?.map(|text| serde_json::from_str(&text)).transpose();
        parsed.map_err(Error::api(format!("read {}", self.file.display())))
    }

    /// Like [`Self::read`], for a record that counts as missing if it is unreadable.
    pub fn find<T: DeserializeOwned>(&self) -> Option<T> {
        self.read().ok()?
    }

    pub fn write_text(&self, text: &str) -> Result<()> {
        Ok(pki::write(&self.file, text, self.mode)?)
    }

    /// Like [`Self::write_text`], for JSON.
    pub fn write(&self, value: &impl Serialize) -> Result<()> {
        let text = serde_json::to_string_pretty(value);
        self.write_text(&text.map_err(Error::api(format!("write {}", self.file.display())))?)
    }

    /// Removes the record, if it exists.
    pub fn remove(&self) -> Result<()> {
        files::remove(&self.file)
    }
}

/// The reason why this master's kube-proxy does not start.
pub fn proxy_failure() -> Option<String> {
    Record::public(PROXY_FAILURE_FILE).text().ok()?
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_damaged_record_is_an_error_and_a_missing_one_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let record = Record::secret(folder.path().join("new/record"));
        assert_eq!(record.read::<[u8; 1]>().unwrap(), None);
        record.write(&[7]).unwrap();
        assert_eq!(record.read().unwrap(), Some([7]));
        assert_eq!(fs::metadata(&record.file).unwrap().permissions().mode() & 0o777, 0o600);
        record.write_text("[7").unwrap();
        assert!(record.read::<[u8; 1]>().unwrap_err().to_string().contains("new/record"));
        assert_eq!(record.find::<[u8; 1]>(), None);
    }
}
